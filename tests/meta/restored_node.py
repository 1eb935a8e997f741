"""A meta node that starts on the backup of a service whose members have changed."""

from contextlib import closing
from pathlib import Path
from typing import Any

from broker_node.maintenance.backup_part import LocalPart
from meta_service.disk import Disk
from meta_service.members_file import write_members
from meta_service.restored_members import adopt_restored_members
from meta_service.roster import Roster
from meta_service.settings import MetaSettings, parse_nodes

NAMES = frozenset("abd")
ADDRESSES = "a=10.0.0.1,b=10.0.0.2,d=10.0.0.4"
# A command has replaced the node c with d.
ROSTER = Roster(
    wanted=NAMES,
    addresses=parse_nodes(ADDRESSES.split(",")),
    former=tuple(parse_nodes(["c=10.0.0.3"]).items()),
)


def restore(tmp_path: Path, roster: Roster | None, **flags: Any) -> MetaSettings:
    Disk(tmp_path / "old", sync=False).close()
    write_members(tmp_path / "old", (NAMES,), roster)
    with closing(LocalPart(tmp_path / "old", print)) as part:
        part.hold()
        part.copy(tmp_path / "new")
    settings = MetaSettings(data_dir=str(tmp_path / "new"), secret="s" * 32, **flags)
    adopt_restored_members(settings)
    return settings
