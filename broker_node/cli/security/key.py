"""`mq9 key`: makes the key files for sealed messages, and shows which keys are in use.

A key file has the private keys of one agent, one in each line, and the newest one last. The file
with the extension .pub beside it has their public keys, for the agents files of other agents.
"""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import output
from mq9.cli.common.command import Json, MailboxSession, command
from mq9.cli.common.mailbox_search import AddressOrAll, find_mailboxes
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.common.files.text_files import read_text
from mq9.errors import error
from mq9.protocol.address import public_address

if TYPE_CHECKING:
    from mq9.client.client import Client
    from mq9.client.data.keys import Key

app = Verbs(help="Manage keys for end-to-end encryption between agents.")

_PRIVATE_MODE: Final = 0o600
_PUBLIC_MODE: Final = 0o644

File = Annotated[str, argument("The key file, for example planner.key.")]


@command(app, "new")
def new(
    file: File,
    name: Annotated[
        str | None, option(help="Agent name; default: the file name without its extension.")
    ] = None,
    json: Json = False,
) -> None:
    """Write a new key file, and its public line to a file with the extension .pub.
    Print this line.
    """
    from mq9.client.data.keys import new_key  # noqa: PLC0415  # needs cryptography

    path = Path(_checked_file_name(file))
    key = new_key(path.stem if name is None else name)
    if path.suffix == ".pub":
        raise click.UsageError(
            "the extension .pub is for the public line; name the key file, for example planner.key"
        )
    for each in (path, path.with_suffix(".pub")):
        if each.exists():
            raise error(
                "INVALID_REQUEST",
                reason=f"{each} exists; `mq9 key add` adds a new key to a key file",
            )
    _write(path, f"{key.private_line()}\n", _PRIVATE_MODE)
    _publish(path, [key], as_json=json)


@command(app, "add")
def add(file: File, json: Json = False) -> None:
    """Add a new key to a key file and to its .pub file, and print all public lines.
    The old keys still decrypt their messages.
    """
    from mq9.client.data.keys import new_key  # noqa: PLC0415  # needs cryptography

    old_keys = _read_keys(file)
    path = Path(file).resolve()
    key = new_key(old_keys[0].name)
    _write(path, f"{read_text(path).rstrip()}\n{key.private_line()}\n", _PRIVATE_MODE)
    _publish(Path(file), [*old_keys, key], as_json=json)


@command(app, "public")
def public(file: File, json: Json = False) -> None:
    """Print the public lines of a key file."""
    _print_public_lines(_read_keys(file), as_json=json)


@command(app, "usage")
async def usage(session: MailboxSession, address: AddressOrAll = None) -> None:
    """Show which keys the stored messages, tasks and conversations need.

    The command fails while unfinished work or a conversation needs an old key.
    """
    from broker_node.cli.security.key_usage import RECORDS  # noqa: PLC0415  # --help does not need it

    rows = await _count_uses(session, address)
    if session.json:
        output.json_line({"uses": rows})
    elif rows:
        output.table([title.upper() for title in rows[0]], [list(row.values()) for row in rows])
    else:
        output.note("nothing is sealed")
    needed = {row["key"] for row in rows if row["state"] == "old" and row["kind"] not in RECORDS}
    if needed:
        raise click.ClickException(f"these old keys are still needed: {', '.join(sorted(needed))}")


async def _count_uses(session: MailboxSession, address: str | None) -> list[dict[str, Any]]:
    """Return one row for each combination of key, mailbox, kind of data and role."""
    from broker_node.cli.security.key_usage import KeyScan  # noqa: PLC0415  # --help does not need it
    from mq9.client.data.sealing import Sealer  # noqa: PLC0415

    known = _key_states(session)
    sealer = Sealer(session.key_file, session.agents_file)
    rows: dict[tuple[str, ...], dict[str, Any]] = {}
    async with session.open(address) as client:
        client.sealer.forget_keys()
        addresses = [address] if address else await _all_addresses(client)
        for each in addresses:
            mailbox = str(public_address(each))
            async for use in KeyScan(client, sealer, each).uses():
                name, state = known.get(use.key_id, ("", "unknown"))
                new_row = {
                    "key": use.key_id,
                    "name": name,
                    "state": state,
                    "role": use.role,
                    "mailbox": mailbox,
                    "kind": use.kind,
                    "count": 0,
                    "example": use.item,
                }
                row = rows.setdefault((name, use.key_id, mailbox, use.kind, use.role), new_row)
                row["count"] += 1
    return [rows[combination] for combination in sorted(rows)]


async def _all_addresses(client: Client) -> list[str]:
    return [each["mail_address"] async for each in find_mailboxes(client, all=True)]


def _key_states(session: MailboxSession) -> dict[str, tuple[str, str]]:
    """Return the agent of each known key, and whether the key is "current" or "old"."""
    from mq9.client.data.keys import Keyring  # noqa: PLC0415  # needs cryptography

    if not (session.key_file or session.agents_file):
        raise click.UsageError("use --key-file or --agents-file, which say which keys are old")
    keys = Keyring(session.key_file, session.agents_file)
    newest = dict(keys.by_name)
    if keys.own:
        # The agents file may still name an earlier key of the key file as the newest one.
        own = keys.own[-1]
        if newest[own.name].id in keys.private_keys:
            newest[own.name] = own
    return {
        key.id: (key.name, "current" if key.id == newest[key.name].id else "old")
        for key in keys.by_public.values()
    }


def _checked_file_name(file: str) -> str:
    from mq9.client.data.keys import is_content  # noqa: PLC0415  # needs cryptography

    if not file or is_content(file):
        raise click.UsageError("FILE must be the name of a key file, and not a key")
    return file


def _read_keys(file: str) -> list[Key]:
    from mq9.client.data.keys import Keyring  # noqa: PLC0415  # needs cryptography

    return Keyring(_checked_file_name(file), "").own


def _publish(path: Path, keys: list[Key], *, as_json: bool) -> None:
    """Write the public lines beside the key file at `path`, and print them."""
    text = "".join(f"{key.public_line()}\n" for key in keys)
    _write(path.with_suffix(".pub"), text, _PUBLIC_MODE)
    _print_public_lines(keys, as_json=as_json)


def _print_public_lines(keys: list[Key], *, as_json: bool) -> None:
    for key in keys:
        line = key.public_line()
        output.result({"name": key.name, "id": key.id, "line": line}, line, as_json=as_json)


def _write(path: Path, text: str, mode: int) -> None:
    """Replace a file atomically, so that a crash loses no key."""
    draft = path.with_name(f"{path.name}.new")
    try:
        draft.unlink(missing_ok=True)
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(text.encode())
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
    except OSError as failure:
        raise error("INVALID_REQUEST", reason=f"cannot write {path}: {failure.strerror}") from None
