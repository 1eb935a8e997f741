"""The agent key: programs with the same key run the same agents, and only they read their mail.

docs/design/routing.md#addresses describes which key counts.
"""

import logging
import os
import secrets
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from mq9.common.files.text_files import read_text

log = logging.getLogger("mq9.client")

VARIABLE: Final = "MQ9_AGENT_KEY"

# File systems in memory, and the layers of containers. Their files end with the machine or the
# container.
_TEMPORARY: Final = frozenset(("aufs", "fuse-overlayfs", "overlay", "ramfs", "tmpfs"))


def known_key() -> str:
    """Return the key in the environment, or else in the file, or "" if there is none.

    Raises INVALID_REQUEST if the file cannot be read.
    """
    key = os.environ.get(VARIABLE, "").strip()
    if key:
        return key
    file = _file()
    # `Path.exists` would raise an error in the folder of another user.
    if file is None or not os.access(file, os.F_OK):
        return ""
    return read_text(file).strip()


def own_key() -> str:
    """Return the known key, or create a random one in the file.

    Warns and returns "" if the file cannot be written, or would not outlive this container or
    machine.
    """
    key = known_key()
    if key:
        return key
    file = _file()
    if file is None:
        _warn("this user has no folder")
        return ""
    if is_temporary(file.parent):
        _warn(f"{file.parent} does not outlive this container or machine")
        return ""
    try:
        create_key(file)
        return known_key()
    except OSError as failure:
        _warn(str(failure))
        return ""


def _file() -> Path | None:
    """Return the file in which all programs of a user share a key."""
    try:
        config_folder = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    except RuntimeError:  # the user has no home directory
        return None
    return config_folder / "mq9" / "agent-key"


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
    """Return whether a folder, which may not exist yet, ends with the container or machine.

    Only Linux has the list of `mounts`. Elsewhere the result is False.
    """
    try:
        # A folder's name can contain any bytes, so split only at line feeds.
        lines = os.fsdecode(mounts.read_bytes()).removesuffix("\n").split("\n")
    except OSError:
        return False
    file_systems = {}  # by mount point
    for line in lines:
        # The mount point is the fifth field, and the type of the file system follows the dash.
        fields, _, source = line.partition(" - ")
        mount_point = Path(fields.split()[4].replace("\\040", " "))
        file_systems[mount_point] = source.split()[0]
    folder = folder.resolve()
    for candidate in (folder, *folder.parents):
        if candidate in file_systems:
            return file_systems[candidate] in _TEMPORARY
    return False


@cache  # one warning is enough for a program
def _warn(reason: str) -> None:
    log.warning(
        "the mailboxes of new agents have no owner, so every client can read them, "
        "because there is no agent key: %s. "
        "Set %s to the same secret text for all programs that run these agents",
        reason,
        VARIABLE,
    )
