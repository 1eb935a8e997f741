"""A streamed data file is one that LMDB accepts, and a backup does not endanger its server."""

import itertools
import os
import random
from contextlib import closing, nullcontext
from pathlib import Path

import lmdb
import lmdb.verify
import pytest

from broker_node.storage.backup import back_up, restore
from broker_node.storage.backup_progress import BackupProgress
from broker_node.storage.backup_space import ask_for_more_space, wanted_fraction
from broker_node.storage.directory import DirectoryLock, write_reserve
from broker_node.storage.held_data import HeldData
from broker_node.storage.interface import Table
from broker_node.storage.records import with_checksum
from mq9.common.config.limits import BALLAST_BYTES
from mq9.errors import Mq9Error
from mq9.lmdb_format.lmdb_file import DATA_FILE
from mq9.lmdb_format.page_writer import PageWriter
from mq9.testing.broker import InProcessBroker
from tests.storage.conftest import OpenLmdb, batch_of
from tests.storage.copies import crash
from tests.support.small_disk import mounted_disk

MIB = 1 << 20


def _row(key: bytes, payload: bytes) -> tuple[Table, bytes, bytes]:
    return Table.TASK, key, with_checksum(key, payload)


def _stream(directory: Path, folder: Path) -> None:
    pages: list[bytes] = []
    with closing(HeldData(directory)) as data:
        data.hold()
        header, _ = data.stream(pages.append, lambda _: None)
    folder.mkdir()
    (folder / DATA_FILE).write_bytes(header + b"".join(pages))


@pytest.mark.parametrize("page_bytes", [4096, 16384])
def test_lmdb_reads_and_changes_trees_of_each_shape(tmp_path: Path, page_bytes: int) -> None:
    """Long keys make deep trees. The values lie around the sizes that need a further page."""
    chance = random.Random(1)
    sizes = [0, 1, *range(page_bytes // 2 - 530, page_bytes // 2 - 510)]
    sizes += range(page_bytes - 18, page_bytes - 13)
    tables = {
        b"%d" % count: {b"%0501d" % key: b"v" * chance.choice(sizes) for key in range(count)}
        for count in (*range(30), 300)
    }
    pages: list[bytes] = []
    writer = PageWriter(pages.append, page_bytes)
    for name, rows in tables.items():
        writer.add_table(name, rows.items())
    header = writer.finish()
    (tmp_path / DATA_FILE).write_bytes(header + b"".join(pages))

    assert lmdb.verify.verify(str(tmp_path / DATA_FILE)) == []  # type: ignore[no-untyped-call]
    with (
        lmdb.Environment(str(tmp_path), max_dbs=40, map_size=1 << 30, sync=False) as env,
        env.begin(write=True) as txn,
    ):
        for name, rows in tables.items():
            table = env.open_db(name, txn, create=False)
            assert list(txn.cursor(table)) == list(rows.items())
            for key in chance.sample(list(rows), len(rows)):
                assert txn.pop(key, db=table) == rows[key]


def test_keys_out_of_order_are_corruption() -> None:
    with pytest.raises(Mq9Error, match="out of order"):
        PageWriter(print, 4096).add_table(b"table", [(b"b", b""), (b"a", b"")])


def test_stream_has_the_commits_of_the_journal(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    store = open_lmdb()
    store.commit(batch_of(*(_row(key, b"old") for key in (b"b", b"c", b"d"))))
    store.flush()
    store.commit(batch_of(_row(b"a", b"new"), _row(b"b", b"new"), (Table.TASK, b"c", None)))
    running = crash(store, tmp_path / "running")
    lock = DirectoryLock(running)  # as a server, it keeps the backup from recovering the data
    _stream(running, tmp_path / "copy")
    lock.release()
    expected = [_row(b"a", b"new"), _row(b"b", b"new"), _row(b"d", b"old")]
    rows = open_lmdb(tmp_path / "copy").scan(Table.TASK, b"", b"z", 10)
    assert rows == [row[1:] for row in expected]


def test_stream_ends_at_a_corrupt_row(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    store = open_lmdb()
    store.commit(batch_of((Table.TASK, b"key", with_checksum(b"another key", b"payload"))))
    store.close()
    with pytest.raises(Mq9Error, match="damaged data: record, table TASK"):
        _stream(store.directory, tmp_path / "copy")


@pytest.mark.slow
@pytest.mark.parametrize("is_streamed", [True, False])
@pytest.mark.parametrize(
    ("reserve", "growth", "stops"),
    [(1 << 60, BALLAST_BYTES + MIB, True), (1 << 60, MIB, False), (1, BALLAST_BYTES + MIB, False)],
)
def test_copy_stops_if_the_file_grows_into_the_reserve(
    open_lmdb: OpenLmdb, tmp_path: Path, reserve: int, growth: int, stops: bool, is_streamed: bool
) -> None:
    store = open_lmdb(sync=False)
    store.commit(batch_of(_row(b"key", bytes(2 * MIB))))
    store.close()
    write_reserve(store.directory, reserve)
    path = store.directory / DATA_FILE
    end = path.stat().st_size
    os.truncate(path, end + growth // 2)  # Half of the growth fills a hole, as in a trimmed file.
    with closing(HeldData(store.directory)) as data, path.open("r+b") as file:
        data.hold()
        os.pwrite(file.fileno(), os.urandom(MIB) * (growth // MIB), end)
        with pytest.raises(Mq9Error, match="disk reserve") if stops else nullcontext():
            if is_streamed:
                data.stream(lambda _: None, lambda _: None)
            else:
                data.copy(tmp_path / "copy")
    assert wanted_fraction(store.directory) == (0.25 if stops else 0)


@pytest.mark.slow
def test_history_leaves_space_after_a_backup_has_lacked_it(tmp_path: Path) -> None:
    with (
        mounted_disk(tmp_path / "disk", "100m") as disk,
        closing(InProcessBroker(disk / "data", disk_reserve=8 * MIB, embedding="none")) as host,
    ):
        client = host.client()
        for name in ("box", "unread"):
            client.command("MAILBOX.CREATE", {"name": name})
        client.send("unread", b"stays")

        def history_after(count: int) -> int:
            for _ in range(count):
                client.send("box", bytes(500_000))
                (message,) = client.command("MSG.FETCH.box", {"group_name": "g"})["messages"]
                client.command("MSG.ACK.box", {"group_name": "g", "msg_id": message["msg_id"]})
            host.advance(3)
            return int(client.command("MAILBOX.INFO.box")["bytes"])

        before = history_after(90)
        assert ask_for_more_space(disk / "data")
        assert history_after(0) == before, "an idle broker deletes nothing"
        sizes = [history_after(3) for _ in range(10)]
        assert 6 * MIB < before - min(sizes) < 18 * MIB
        assert [ask_for_more_space(disk / "data") for _ in range(2)] == [True, False]
        assert client.command("MSG.QUERY.unread")["messages"]


def test_restore_reports_the_bytes_that_it_reads(tmp_path: Path) -> None:
    def copy(folder: Path) -> int:
        (folder / "file").write_bytes(bytes(2 * MIB))
        return 0

    back_up(str(tmp_path / "backup"), copy)
    reported: list[int] = []
    times_s = itertools.count(step=10)
    progress = BackupProgress(lambda _, done, __: reported.append(done), now_s=times_s.__next__)
    restore(str(tmp_path / "backup"), tmp_path / "restored", progress=progress)
    assert reported == [0, MIB, 2 * MIB]


def test_progress_is_reported_until_the_deadline() -> None:
    reported: list[int] = []
    times_s = iter([0, 0, 1, 3, 4, 14, 21])
    progress = BackupProgress(lambda _, done, __: reported.append(done), 20, times_s.__next__)
    advance = progress.begin("writing", 9 * MIB)
    for _ in range(4):
        advance(MIB)
    assert reported == [2 * MIB, 4 * MIB]
    with pytest.raises(Mq9Error, match="deadline of 20 s while writing"):
        advance(MIB)
