"""The file in which a meta node stores its members. members.py decides what it contains.

It is not a row of the data file, for three reasons. A node reads it before it opens, repairs or
rewrites anything. It remains when corrupt data is set aside. And a backup does not contain it, so
a restored directory can belong to any set of nodes.
"""

from __future__ import annotations

import json
import logging
import os
from pathlib import Path
from typing import Final

from meta_service.integrity import seal, unseal
from mq9.disk import sync_file
from mq9.errors import Mq9Error

log = logging.getLogger(__name__)

MEMBERS_FILE: Final = "mq9-meta.members"

Names = frozenset[str]
# One list of members. During a change, the old list and then the new one.
MemberLists = tuple[Names, ...]


def read_members(directory: Path) -> MemberLists:
    """Return the stored lists, or none if the file is missing or corrupt. Raises OSError."""
    path = directory / MEMBERS_FILE
    try:
        content = unseal(MEMBERS_FILE.encode(), path.read_bytes())
    except FileNotFoundError:
        return ()
    except Mq9Error:
        log.warning("%s is damaged; this node gets its members from the leader", path)
        return ()
    return tuple(frozenset(names) for names in json.loads(content))


def write_members(directory: Path, lists: MemberLists) -> None:
    """Replace the file durably. A crash leaves the old file or the new one. Raises OSError."""
    content = json.dumps([sorted(names) for names in lists]).encode()
    unfinished = directory / f"{MEMBERS_FILE}.new"
    with unfinished.open("wb") as file:
        os.fchmod(file.fileno(), 0o600)
        file.write(seal(MEMBERS_FILE.encode(), content))
        file.flush()
        sync_file(file.fileno())
    unfinished.rename(directory / MEMBERS_FILE)

    descriptor = os.open(directory, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)
