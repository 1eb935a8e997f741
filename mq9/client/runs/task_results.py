"""Stores the result of a function: as a value, with its files, or as an object."""

import inspect
import io
from typing import Any

import msgspec

from mq9.client.data.files import File, is_stored
from mq9.client.data.reference import BYTES
from mq9.client.data.values import JSON, TEXT, FileInValue, encode_json, encode_with_files, is_file
from mq9.client.runs.task_link import TaskLink
from mq9.common.config.limits import PAYLOAD_BYTES_HARD_MAX
from mq9.errors import RequestError


async def store_result(link: TaskLink, result: Any, sends: list[dict[str, Any]] | None) -> None:
    """Complete the task with this result, and send `sends` in the same commit.

    A value becomes an object only if it is too large for a request, because clients of earlier
    releases cannot follow a reference.
    """
    source, kind, files = result, BYTES, ""
    if not is_file(result) or is_stored(result):
        try:
            encoded = encode_json(result, "result")
        except FileInValue:
            encoded, files = await _attach_files(link, result)
        try:
            if len(encoded) <= PAYLOAD_BYTES_HARD_MAX:  # No broker accepts more.
                await link.update(
                    None, files, state="completed", result=msgspec.Raw(encoded), sends=sends
                )
                return
        except RequestError as failure:
            if failure.code != "PAYLOAD_TOO_LARGE":
                raise
        is_json_string = encoded.startswith(b'"')
        if is_json_string:
            source, kind = io.BytesIO(msgspec.json.decode(encoded).encode()), TEXT
        else:
            source, kind = io.BytesIO(encoded), JSON
    reference = await link.upload(source, kind, is_sealed=link.is_sealed)
    await link.update(
        reference, files, state="completed", result=msgspec.Raw(reference.encoded()), sends=sends
    )


async def _attach_files(link: TaskLink, result: Any) -> tuple[bytes, str]:
    """Upload the files inside a result. Returns its JSON, and the header that lists them."""
    encoded, files = encode_with_files(result, "result")
    try:
        return await link.client.objects.attach(
            link.address, encoded, files, link.put_part, is_sealed=link.is_sealed
        )
    finally:
        for file in files.values():
            await close_file(file)


async def close_file(file: Any) -> None:
    """Close a file object that a function has returned."""
    source = file.source if isinstance(file, File) else file
    if not hasattr(source, "close"):
        return
    closing = source.close()
    if inspect.isawaitable(closing):
        await closing
