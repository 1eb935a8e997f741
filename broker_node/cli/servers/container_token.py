"""The token that the image generates for a server without credentials.

It is a file in the data directory.
"""

import os
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from broker_node.cli.servers.container_volumes import TOKEN_FILE
from broker_node.maintenance.folders import make_directory, sync_directory
from mq9.common.config.limits import SECRET_FILE_BYTES_MAX
from mq9.common.config.settings import is_local, split_list, url_host
from mq9.common.files.disk import sync_file
from mq9.common.files.text_files import read_bytes
from mq9.errors import error

# The name while the server runs with other credentials, or with none. Commands then neither send
# nor print the token.
_UNUSED_FILE: Final = f"{TOKEN_FILE}.unused"
_CREDENTIAL_FLAGS: Final = (
    "--token",
    "--token-file",
    "--user",
    "--password",
    "--password-file",
    "--creds",
    "--context",
)
_CREDENTIAL_VARIABLES: Final = (
    "MQ9_TOKEN",
    "MQ9_TOKEN_FILE",
    "MQ9_USER",
    "MQ9_PASSWORD",
    "MQ9_PASSWORD_FILE",
    "MQ9_CREDS",
    "NATS_CREDS",
    "MQ9_CONTEXT",
)


def read(directory: Path) -> str:
    """The generated token that the server uses; empty if it uses none. Raises OSError."""
    try:
        content = read_bytes(directory / TOKEN_FILE, SECRET_FILE_BYTES_MAX)
    except FileNotFoundError:
        return ""
    return content.decode(errors="replace").strip()


def read_or_create(directory: Path) -> str:
    """The token, which stays the same for this directory. Raises OSError or an Mq9Error."""
    path = directory / TOKEN_FILE
    if not path.exists():
        make_directory(directory)
        unused = directory / _UNUSED_FILE
        source = unused if unused.exists() else _write_draft(directory)
        source.replace(path)
        sync_directory(directory)
    if not (token := read(directory)):
        raise error(
            "INVALID_REQUEST",
            reason=f"{path} is empty. Delete it to get a new token, or set MQ9_TOKEN",
        )
    return token


def _write_draft(directory: Path) -> Path:
    """Write a new token to a file beside the token file, and return its path."""
    draft = directory / f"{TOKEN_FILE}.new"
    with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as file:
        file.write(f"{secrets.token_hex(32)}\n")
        file.flush()
        sync_file(file.fileno())
    return draft


def set_aside(directory: Path) -> None:
    """Rename the token file, so that the server starts without it and a later start has it."""
    with suppress(OSError):  # Usually there is none.
        (directory / TOKEN_FILE).replace(directory / _UNUSED_FILE)


def is_for_own_server(arguments: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Whether a command has no credentials, and connects to this container.

    No other server may get the token.
    """
    # This module needs click, and most containers have no generated token.
    from mq9.cli.common.connection import read_contexts  # noqa: PLC0415

    if any(map(environ.get, _CREDENTIAL_VARIABLES)):
        return False
    if any(flag_values(arguments, flag) for flag in _CREDENTIAL_FLAGS):
        return False
    urls = _named_urls(arguments, environ)
    if not urls:
        return not read_contexts().current  # A saved context can name any server.
    return all(is_local(url_host(url)) and "@" not in url for url in urls)


def _named_urls(arguments: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return all URLs of servers in the flags and variables, each with `//` before its host."""
    lists = []
    for flag in ("--server", "-s", "--monitor"):
        lists += flag_values(arguments, flag)
    lists += [environ.get(name, "") for name in ("MQ9_URL", "NATS_URL", "MQ9_MONITOR")]
    return [url if "//" in url else f"//{url}" for text in lists for url in split_list(text)]


def flag_values(arguments: Sequence[str], flag: str) -> list[str]:
    """The values of an option, in the forms `--flag value`, `--flag=value` and `-fvalue`."""
    prefix = f"{flag}=" if flag.startswith("--") else flag
    values = []
    for word, following in zip(arguments, [*arguments[1:], ""], strict=False):
        if word == flag:
            values.append(following)
        elif word.startswith(prefix):
            values.append(word.removeprefix(prefix))
    return values
