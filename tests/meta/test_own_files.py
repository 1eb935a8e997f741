"""What a meta node does to its own files, and what it must tolerate."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from meta_service.disk import SLOTS, Disk
from meta_service.raft import RaftNode
from meta_service.repair import open_or_repair
from meta_service.transport import Message
from mq9.lmdb_format.lmdb_file import DATA_FILE
from tests.meta.fleet import TUNING, History


def store(disk: Disk, value: bytes) -> None:
    disk.put(SLOTS, b"key", value)
    disk.commit()


@pytest.mark.parametrize("is_corrupt", [True, False])
def test_only_corrupt_files_are_set_aside(tmp_path: Path, is_corrupt: bool) -> None:
    """The copy is like a snapshot of the volume of a running node, which has two peers."""
    running, copy = tmp_path / "running", tmp_path / "copy"
    with closing(Disk(running, sync=False)) as disk:
        store(disk, b"committed")
        disk.put(SLOTS, b"key", b"not committed")
        shutil.copytree(running, copy)
    if is_corrupt:
        os.truncate(copy / DATA_FILE, 100)
    with closing(open_or_repair(copy, 2, lambda: Disk(copy, sync=False))) as disk:
        assert disk.get(SLOTS, b"key") == (None if is_corrupt else b"committed")
    assert bool(list(copy.glob(f"damaged/*/{DATA_FILE}"))) is is_corrupt


def test_node_continues_if_its_file_gets_other_attributes(tmp_path: Path) -> None:
    """Backup tools and volume drivers change them."""
    with closing(Disk(tmp_path / "node", sync=False)) as disk:
        store(disk, b"before")
        path = disk.directory / DATA_FILE
        path.chmod(0o660)
        os.utime(path, (0, 0))
        (tmp_path / "link").hardlink_to(path)
        store(disk, b"after")
        assert disk.get(SLOTS, b"key") == b"after"


class SilentPeer:
    def send(self, peer: str, message: Message) -> None:
        return

    def has_capacity(self, peer: str) -> bool:
        return True


def test_long_log_loses_only_applied_entries(tmp_path: Path) -> None:
    last = 2 * TUNING.log_entries_max

    def receive(entries: list[tuple[bytes, int, int]], after: int, commit: int) -> None:
        message = {
            "type": "append_entries",
            "term": 1,
            "commit_index": commit,
            "last_index": last,
            "prevLogIdx": after,
            "prevLogTerm": int(after > 1),
            "entries": entries,
        }
        node.on_message("leader", message)
        for _ in range(2):
            node.tick()

    with closing(Disk(tmp_path, sync=False)) as disk:
        node = RaftNode("me", ["leader"], disk, History(disk), SilentPeer(), TUNING)
        node.on_connected("leader")
        receive([(b"\0command", index, 1) for index in range(2, last + 1)], after=1, commit=1)
        assert (node.journal.first_index, node.journal.last_index) == (1, last)
        receive([], after=last, commit=last)
        assert node.journal.first_index == last - TUNING.log_entries_kept
