"""The file in which a meta node stores its members. members.py decides what it contains.

It is not a row of the data file, for three reasons. A node reads it before it opens, repairs or
rewrites anything. It remains when corrupt data is set aside. And a backup has it under another
name, so a restored directory can belong to any set of nodes (restored_members.py).
"""

import logging
import os
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from meta_service.integrity import verified_payload, with_checksum
from meta_service.roster import Roster
from mq9.common.files.disk import sync_file
from mq9.errors import Mq9Error

log = logging.getLogger(__name__)

MEMBERS_FILE: Final = "mq9-meta.members"
RESTORED_MEMBERS_FILE: Final = "mq9-meta.restored-members"

Names = frozenset[str]
# One list of members. During a change, the old list and then the new one.
MemberLists = tuple[Names, ...]


class StoredMembers(NamedTuple):
    """The content of the file."""

    lists: MemberLists = ()
    roster: Roster | None = None


class _WithRoster(msgspec.Struct):
    """The format from the first command on. Until then, the file has only the lists, as in 0.7."""

    lists: MemberLists
    roster: Roster


def read_members_file(directory: Path, name: str = MEMBERS_FILE) -> StoredMembers:
    """Return the content, which is empty if the file is missing or corrupt. Raises OSError."""
    path = directory / name
    try:
        content = bytes(verified_payload(MEMBERS_FILE.encode(), path.read_bytes()))
    except FileNotFoundError:
        return StoredMembers()
    except Mq9Error:
        log.warning("%s is damaged; this node gets its members from the leader", path)
        return StoredMembers()
    if content.startswith(b"["):
        return StoredMembers(msgspec.json.decode(content, type=MemberLists))
    stored = msgspec.json.decode(content, type=_WithRoster)
    return StoredMembers(stored.lists, stored.roster)


def read_members(directory: Path) -> MemberLists:
    """Return only the stored lists. Raises OSError."""
    return read_members_file(directory).lists


def encode_members(lists: MemberLists, roster: Roster | None) -> bytes:
    """Return the content of the file."""
    stored = lists if roster is None else _WithRoster(lists, roster)
    return with_checksum(MEMBERS_FILE.encode(), msgspec.json.encode(stored, order="deterministic"))


def write_members(directory: Path, lists: MemberLists, roster: Roster | None = None) -> None:
    """Replace the file durably. A crash leaves the old file or the new one. Raises OSError."""
    unfinished = directory / f"{MEMBERS_FILE}.new"
    with unfinished.open("wb") as file:
        os.fchmod(file.fileno(), 0o600)
        file.write(encode_members(lists, roster))
        file.flush()
        sync_file(file.fileno())
    unfinished.rename(directory / MEMBERS_FILE)

    descriptor = os.open(directory, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)
    (directory / RESTORED_MEMBERS_FILE).unlink(missing_ok=True)
