"""Copies the files of messages for `mq9 mailbox export` and `import`.

A message with a file contains only a reference to it, and the broker stores the file in parts. The
parts stay as the broker has them, so that a sealed file needs no key. In a directory, their names
are `ID.NUMBER`.
"""

import asyncio
import hashlib
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from mq9.cli.common.files import file_errors
from mq9.client.client import Client
from mq9.client.data.message import Message
from mq9.client.data.reference import OBJECT, Reference, read_reference
from mq9.client.data.sealing import SEALED, header
from mq9.client.requests.commands import EncodedMessage
from mq9.client.requests.objects import PARTS_IN_FLIGHT, all_results
from mq9.common.files.text_files import read_bytes
from mq9.errors import NotFound, error
from mq9.protocol.address import public_address

_match_header: Final = re.compile(r"([0-9a-f]{32}) ([1-9][0-9]{0,8})").fullmatch


def _reference(payload: bytes, headers: Mapping[str, str], address: str) -> Reference:
    """Return the reference to the file of a message.

    The payload of a sealed message is unreadable, so its reference is built from the headers. Its
    file is in the mailbox to which the message was sent.
    """
    if header(headers, SEALED) is None:
        return read_reference(payload)
    named = _match_header(header(headers, OBJECT) or "")
    if named is None:
        raise error(
            "INVALID_HEADER",
            name=OBJECT,
            reason="needs the id of the file, a space, and the number of its parts",
        )
    mailbox = header(headers, "mq9-to") or header(headers, "mq9-dead-letter-from") or address
    file_id, parts = named.groups()
    return Reference(id=file_id, mailbox=mailbox, size=0, parts=int(parts), sha256="")


def _mailbox_address(client: Client, address: str) -> str:
    """Return the public address of the mailbox, also if `address` names an agent of this user."""
    return str(public_address(client.own_mailboxes.get(address, address)))


def _part_path(directory: str, reference: Reference, number: int) -> Path:
    return Path(directory, f"{reference.id}.{number}")


async def save_file(client: Client, message: Message, address: str, directory: str) -> None:
    """Write the parts of the file of a message."""
    reference = _reference(message.payload, message.headers, _mailbox_address(client, address))
    with file_errors():
        await asyncio.to_thread(Path(directory).mkdir, parents=True, exist_ok=True)
        for first in range(0, reference.parts, PARTS_IN_FLIGHT):
            parts = await client.objects.get_parts(reference, first, PARTS_IN_FLIGHT)
            for number, part in enumerate(parts, first):
                await asyncio.to_thread(_part_path(directory, reference, number).write_bytes, part)


async def with_own_file(
    client: Client, message: EncodedMessage, address: str, directory: str | None
) -> EncodedMessage:
    """Upload the file of a message, and return the message that refers to the upload.

    The file comes from the directory, or else from its old mailbox. The new id follows from the
    message, so that a repeated import uploads the same file. Only a sealed file keeps its id,
    because the reference inside of its message cannot be changed.
    """
    payload, headers = message
    is_sealed = header(headers, SEALED) is not None
    old = _reference(payload, headers, public_address(address))
    if is_sealed:
        new = old
    else:
        new_id = hashlib.sha256((old.id + headers["mq9-msg-id"]).encode()).hexdigest()[:32]
        new = msgspec.structs.replace(old, id=new_id)
    for first in range(0, old.parts, PARTS_IN_FLIGHT):
        parts = await _read_parts(client, old, first, directory)
        await all_results(
            client.objects.put_part(address, part, {OBJECT: new.id, "mq9-part": str(number)})
            for number, part in enumerate(parts, first)
        )
    if not is_sealed:
        payload = msgspec.structs.replace(new, mailbox=_mailbox_address(client, address)).encoded()
    return payload, {**headers, OBJECT: new.header}


async def _read_parts(
    client: Client, reference: Reference, first: int, directory: str | None
) -> list[bytes]:
    """Read the next parts of a file from `directory`, or from the broker if that is None.

    Raises INVALID_REQUEST if the parts are missing.
    """
    try:
        if directory is None:
            return await client.objects.get_parts(reference, first, PARTS_IN_FLIGHT)
        numbers = range(first, min(first + PARTS_IN_FLIGHT, reference.parts))
        return [
            await asyncio.to_thread(read_bytes, _part_path(directory, reference, number))
            for number in numbers
        ]
    except NotFound:
        reason = "this cluster does not have its file: use `mq9 mailbox export --files` and `mq9 mailbox import --files`"
    except OSError as failure:
        reason = f"its file cannot be read: {failure.filename}: {failure.strerror}"
    raise error("INVALID_REQUEST", reason=reason)
