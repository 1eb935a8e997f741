"""`mq9 key`: makes the key files for sealed messages. It needs no broker."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import click

from mq9.cli import output
from mq9.cli.command import Json, command
from mq9.cli.parameters import Verbs, argument, option
from mq9.errors import error
from mq9.text_files import read_text

if TYPE_CHECKING:
    from mq9.client.data.keys import Key

app = Verbs(help="Manage keys for end-to-end encryption between agents.")

File = Annotated[str, argument("The key file, for example planner.key.")]


@command(app, "new")
def new(
    file: File,
    name: Annotated[
        str | None, option(help="Agent name; default: the file name without its extension.")
    ] = None,
    json: Json = False,
) -> None:
    """Write a new key file, and its public line to a file with the extension .pub. Print this line."""
    from mq9.client.data.keys import new_key  # noqa: PLC0415  # needs cryptography

    path = Path(_checked(file))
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
    _write(path, f"{key.private_line()}\n", 0o600)
    _publish(path, [key], as_json=json)


@command(app, "add")
def add(file: File, json: Json = False) -> None:
    """Add a new key to a key file and to its .pub file, and print all public lines. The old keys still decrypt their messages."""
    from mq9.client.data.keys import new_key  # noqa: PLC0415  # needs cryptography

    keys, path = _read(file), Path(file).resolve()
    keys.append(new_key(keys[0].name))
    _write(path, f"{read_text(path).rstrip()}\n{keys[-1].private_line()}\n", 0o600)
    _publish(Path(file), keys, as_json=json)


@command(app, "public")
def public(file: File, json: Json = False) -> None:
    """Print the public lines of a key file."""
    _print(_read(file), as_json=json)


def _checked(file: str) -> str:
    from mq9.client.data.keys import is_content  # noqa: PLC0415  # needs cryptography

    if not file or is_content(file):
        raise click.UsageError("FILE must be the name of a key file, and not a key")
    return file


def _read(file: str) -> list[Key]:
    from mq9.client.data.keys import Keyring  # noqa: PLC0415  # needs cryptography

    return Keyring(_checked(file), "").own


def _publish(path: Path, keys: list[Key], *, as_json: bool) -> None:
    _write(path.with_suffix(".pub"), "".join(f"{key.public_line()}\n" for key in keys), 0o644)
    _print(keys, as_json=as_json)


def _print(keys: list[Key], *, as_json: bool) -> None:
    for key in keys:
        output.result(
            {"name": key.name, "id": key.id, "line": key.public_line()},
            key.public_line(),
            as_json=as_json,
        )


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
