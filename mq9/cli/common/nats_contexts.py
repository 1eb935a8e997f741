"""Reads the contexts of the NATS command line: the JSON files that `nats context add` writes."""

import json
import os
from pathlib import Path
from typing import Any, Final

from mq9.common.files.text_files import decode_text, read_bytes
from mq9.errors import Mq9Error, error

URL_DEFAULT: Final = "nats://127.0.0.1:4222"
# These fields select the server or the credentials in a way that mq9 does not know. A context with
# one of them is refused, because a command that ignored it could use the wrong ones.
UNSUPPORTED: Final = ("nsc", "socks_proxy", "inbox_prefix", "user_jwt", "windows_cert_store")


def names() -> list[str]:
    """Return the names of all contexts, sorted."""
    return sorted(path.stem for path in _folder().glob("*.json"))


def read(name: str) -> dict[str, Any]:
    """Return a context as connection options. Raises INVALID_REQUEST if it cannot be used."""
    path = _folder() / f"{name}.json"
    try:
        found = dict(json.loads(decode_text(read_bytes(path))))
    except (OSError, ValueError, TypeError, RecursionError) as failure:  # TypeError: no object
        raise error(
            "INVALID_REQUEST", reason=f"cannot read the NATS context {path}: {failure}"
        ) from None
    unsupported = [field for field in UNSUPPORTED if found.get(field)]
    if unsupported:
        raise error(
            "INVALID_REQUEST",
            reason=f"mq9 does not support {', '.join(unsupported)} in the NATS context {path}",
        )
    # The NATS command line uses the first of these credentials.
    credentials: dict[str, Any] = {}
    if found.get("user"):
        credentials = {"user": found["user"], "password": found.get("password")}
    elif key := found.get("creds") or found.get("nkey"):
        credentials = {"creds": _expanded(key)}
    files = {f"tls_{name}": _expanded(found.get(name) or "") for name in ("ca", "cert", "key")}
    options = {
        "server": found.get("url") or URL_DEFAULT,
        "token": found.get("token"),
        **credentials,
        **files,
        "tls_first": found.get("tls_first"),
    }
    return {option: value for option, value in options.items() if value}


def read_usable(name: str) -> dict[str, Any]:
    """Return a context as connection options, or no options if it cannot be used."""
    try:
        return read(name)
    except Mq9Error:
        return {}


def _folder() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "nats" / "context"


def _expanded(path: str) -> str:
    # `Path.expanduser` would turn an empty path into ".".
    return os.path.expanduser(os.path.expandvars(path))  # noqa: PTH111
