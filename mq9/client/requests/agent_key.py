"""The agent key: programs with the same key run the same agents, and no other program reads their mail.

docs/design/routing.md#addresses describes which key counts.
"""

from __future__ import annotations

import logging
import os
import secrets
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from mq9.text_files import read_text

log = logging.getLogger("mq9.client")

VARIABLE: Final = "MQ9_AGENT_KEY"

# File systems in memory, and the layers of containers: their files end with the machine or the container.
_TEMPORARY: Final = frozenset(("aufs", "fuse-overlayfs", "overlay", "ramfs", "tmpfs"))


def known_key() -> str:
    """The key in the environment, or in the file; empty if there is none. Raises INVALID_REQUEST if the file cannot be read."""
    file = _file()
    # `exists` raises an error in the folder of another user
    is_stored = file is not None and os.access(file, os.F_OK)
    return os.environ.get(VARIABLE, "").strip() or (
        read_text(file).strip() if file is not None and is_stored else ""
    )


def own_key() -> str:
    """The known key, or a new random one in the file. Empty if the folder of the file does not outlive this program."""
    key, file = known_key(), _file()
    if key:
        return key
    if file is None or is_temporary(file.parent):
        _warn(
            f"{file.parent} does not outlive this container or machine"
            if file is not None
            else "this user has no folder"
        )
        return ""
    try:
        create_key(file)
        return known_key()
    except OSError as failure:
        _warn(str(failure))
        return ""


def _file() -> Path | None:
    """Where all programs of a user share a key."""
    try:
        return (
            Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "mq9" / "agent-key"
        )
    except RuntimeError:  # the user has no home directory
        return None


def create_key(file: Path) -> None:
    """Create the file with a random key, unless another program is faster. Raises OSError."""
    file.parent.mkdir(parents=True, exist_ok=True)
    draft = file.with_name(f"{file.name}.{secrets.token_hex(8)}")
    try:
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as stream:
            stream.write(secrets.token_urlsafe(32) + "\n")
            stream.flush()
            os.fsync(stream.fileno())
        with suppress(FileExistsError):
            # unlike `replace`, this does not overwrite the key of another program
            os.link(draft, file)
    finally:
        draft.unlink(missing_ok=True)


def is_temporary(folder: Path, mounts: Path = Path("/proc/self/mountinfo")) -> bool:
    """Whether a folder, which may not exist yet, ends with the container or the machine. Only Linux has the list of `mounts`."""
    try:
        # a folder can have any name
        lines = os.fsdecode(mounts.read_bytes()).removesuffix("\n").split("\n")
    except OSError:
        return False
    kinds = {}
    for line in lines:
        fields, _, source = line.partition(" - ")
        kinds[Path(fields.split()[4].replace("\\040", " "))] = source.split()[0]
    folder = folder.resolve()
    return (
        next((kinds[each] for each in (folder, *folder.parents) if each in kinds), "") in _TEMPORARY
    )


@cache  # one warning is enough for a program
def _warn(reason: str) -> None:
    log.warning(
        "the mailboxes of new agents have no owner, so every client can read them, because there is no agent key: %s. Set %s to "
        "the same secret text for all programs that run these agents",
        reason,
        VARIABLE,
    )
