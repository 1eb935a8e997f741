"""A backup has the members of the meta service, and also fits other nodes."""

from pathlib import Path
from typing import Any

import pytest

from meta_service.members_file import MEMBERS_FILE, StoredMembers, read_members_file
from meta_service.restored_members import adopt_restored_members
from meta_service.roster import Roster
from tests.meta.restored_node import ADDRESSES, NAMES, ROSTER, restore


@pytest.mark.parametrize(
    ("roster", "flags", "is_adopted"),
    [
        (ROSTER, {"node": "d", "join": True}, True),
        (ROSTER, {"node": "a", "raft_host": "10.0.0.1"}, True),
        (ROSTER, {"node": "a", "raft_host": "::"}, True),
        (ROSTER, {"node": "a", "members": "a=10.0.0.1,b=10.0.0.2,c=10.0.0.3"}, True),
        (ROSTER, {"node": "c", "members": "a=10.0.0.1,b=10.0.0.2,c=10.0.0.3"}, True),
        (ROSTER, {"node": "a", "members": ADDRESSES.replace("10.0.", "10.9.")}, False),
        (ROSTER, {"node": "a"}, False),
        (ROSTER, {"node": "x", "raft_host": "10.0.0.1"}, False),
        (None, {"node": "a", "members": ADDRESSES, "join": True}, True),
        (None, {"node": "a", "raft_host": "10.0.0.1"}, False),
    ],
)
def test_members_apply_unless_the_flags_name_other_nodes(
    tmp_path: Path, roster: Roster | None, flags: dict[str, Any], is_adopted: bool
) -> None:
    restore(tmp_path, roster, **flags)
    expected = StoredMembers((NAMES,), roster) if is_adopted else StoredMembers()
    assert read_members_file(tmp_path / "new") == expected


def test_deleted_members_do_not_return_from_the_backup(tmp_path: Path) -> None:
    settings = restore(tmp_path, ROSTER, node="a", raft_host="10.0.0.1")
    (tmp_path / "new" / MEMBERS_FILE).unlink()
    adopt_restored_members(settings)
    assert read_members_file(tmp_path / "new") == StoredMembers()
