"""A broker pauses its commits for a backup, and a backup holds the data of one moment."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from broker_node.storage.commit import GroupCommit
from broker_node.storage.held_data import HeldData
from broker_node.storage.interface import Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.pause import POLL_S, BackupPauses, PauseRequest
from mq9.common.config.limits import BACKUP_PAUSE_S_MAX
from mq9.testing.clock import ManualClock, ManualLoop
from tests.storage.conftest import OpenLmdb, batch_of


class Writer:
    """The store and the commit of a broker. `done` contains the keys that are durable."""

    def __init__(self, store: LmdbStore, mode: str = "inline") -> None:
        clock = ManualClock()
        self.store = store
        self.loop = ManualLoop(clock)
        self.from_thread: SimpleQueue[Any] = SimpleQueue()
        self.commit = GroupCommit(
            store,
            clock,
            call_soon=self.loop.call_soon,
            call_soon_threadsafe=self.from_thread.put,
            mode=mode,
        )
        self.pauses = BackupPauses(store, self.commit, clock, self.loop.call_later)
        self.done: list[bytes] = []

    def put(self, key: bytes) -> None:
        self.commit.batch.put(Table.MESSAGE, key, b"value")
        self.commit.then(lambda failure: self.done.extend([] if failure else [key]))
        self.loop.run()

    def tick(self) -> None:
        self.pauses.tick()
        self.loop.run()


@pytest.fixture
def writer(open_lmdb: OpenLmdb) -> Writer:
    return Writer(open_lmdb())


@pytest.fixture
def asked(writer: Writer) -> Iterator[PauseRequest]:
    with closing(PauseRequest(writer.store.directory)) as request:
        yield request


def test_commits_wait_until_the_backup_has_its_moment(writer: Writer, asked: PauseRequest) -> None:
    writer.put(b"before")
    assert (asked.is_waiting(), asked.is_paused()) == (True, False)
    writer.tick()
    writer.put(b"during")
    writer.loop.advance(BACKUP_PAUSE_S_MAX / 2)
    assert (asked.is_paused(), writer.done) == (True, [b"before"])
    asked.close()
    writer.loop.advance(POLL_S)
    assert writer.done == [b"before", b"during"]


def test_pause_ends_although_the_backup_hangs(writer: Writer, asked: PauseRequest) -> None:
    writer.tick()
    writer.put(b"during")
    writer.loop.advance(BACKUP_PAUSE_S_MAX + POLL_S)
    writer.tick()  # the same request causes no second pause
    writer.put(b"after")
    assert (asked.is_paused(), writer.done) == (False, [b"during", b"after"])


def test_request_of_a_backup_that_has_died_is_ignored(writer: Writer) -> None:
    (writer.store.directory / "pause").write_bytes(b"?")
    writer.tick()
    writer.put(b"key")
    assert writer.done == [b"key"]


def test_pause_begins_after_the_commit_of_the_writer_thread(open_lmdb: OpenLmdb) -> None:
    writer = Writer(open_lmdb(), "thread")
    with closing(PauseRequest(writer.store.directory)) as request:
        writer.put(b"running")
        writer.tick()
        writer.put(b"during")
        assert not request.is_paused()
        writer.from_thread.get(timeout=30)()
        assert (request.is_paused(), writer.done) == (True, [b"running"])
        writer.pauses.end()
        assert not request.is_paused()
    writer.commit.close()
    assert writer.done == [b"running", b"during"]


@pytest.mark.slow
def test_rows_can_be_copied_one_by_one(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    """For a data file that LMDB cannot copy compactly."""
    store = open_lmdb()
    rows = [(b"%02d" % number, bytes([number]) * 1_000_000) for number in range(20)]
    store.commit(batch_of(*((Table.MESSAGE, *row) for row in rows), (Table.TASK, b"task", b"")))
    store.close()
    (tmp_path / "rows").mkdir()
    with closing(HeldData(store.directory)) as data:
        data.hold()
        data.copy_rows(tmp_path / "rows")
    shutil.rmtree(store.directory)
    with closing(HeldData(tmp_path / "rows")) as data:
        data.hold()
        data.copy(tmp_path / "copy")
    copy = open_lmdb(tmp_path / "copy")
    assert (copy.scan(Table.MESSAGE, b"", b"z", 100), copy.get(Table.TASK, b"task")) == (rows, b"")
