"""The parts of LmdbStore that are not in the contract: the directory, its lock, its format, the map and the
ballast."""

import os
import random
import signal
import stat
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from broker_node.storage import records
from broker_node.storage.format import FORMAT_VERSION, Format
from broker_node.storage.interface import TABLE_COUNT, Batch, Table
from broker_node.storage.layout import FORMAT_KEY
from mq9.common.config import limits
from mq9.common.config.features import FEATURE_LEVEL
from mq9.errors import Mq9Error, StorageError
from mq9.lmdb_format.lmdb_file import DATA_FILE, Ballast, check_file
from tests.storage import workload
from tests.storage.conftest import OpenLmdb, batch_of
from tests.storage.processes import ROOT, command, run


def test_committed_rows_exist_after_reopening(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb()
    run = workload.Workload()
    for _ in range(20):
        store.commit(run.next_batch())
    store.close()
    assert workload.check(open_lmdb()) == 20


def test_close_can_be_called_twice(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb()
    store.close()
    store.close()


# --- The directory ----------------------------------------------------------------------------------------------------


def test_directory_and_files_are_private(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    open_lmdb(tmp_path / "a" / "b")
    assert stat.S_IMODE((tmp_path / "a" / "b").stat().st_mode) == 0o700
    for path in (tmp_path / "a" / "b").iterdir():
        assert stat.S_IMODE(path.stat().st_mode) == 0o600, path


def test_second_store_in_process_is_rejected(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    open_lmdb()
    with pytest.raises(StorageError) as failure:
        open_lmdb()
    assert str(tmp_path / "data") in failure.value.text
    assert f"in use by process {os.getpid()}" in failure.value.text


@pytest.mark.slow
def test_second_process_gets_id_of_lock_holder(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    directory = tmp_path / "data"
    holding = subprocess.Popen(
        command("hold", str(directory)),
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    with holding:
        assert holding.stdout is not None
        assert holding.stdout.readline() == "open\n"
        with pytest.raises(StorageError, match=f"{directory} is in use by process {holding.pid} "):
            open_lmdb(directory)
        holding.send_signal(signal.SIGKILL)
    open_lmdb(directory)  # the kernel releases the lock of a killed process


def test_path_below_a_file_is_rejected(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StorageError, match="cannot be created"):
        open_lmdb(tmp_path / "file" / "data")


def test_interrupted_creation_is_repeated(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    left_over = tmp_path / "data" / "new"
    left_over.mkdir(parents=True)
    (left_over / DATA_FILE).write_bytes(bytes(8192))
    (left_over / "lock.mdb").write_bytes(b"")
    open_lmdb().commit(batch_of((Table.KEY, b"k", b"v")))
    assert not left_over.exists()


def test_file_without_lmdb_data_is_rejected(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / DATA_FILE).write_text("hello " * 10_000)
    with pytest.raises(StorageError, match="not a meta page") as failure:
        open_lmdb()
    assert failure.value.code == "DATA_DAMAGED"


# --- The format -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("found", "code", "text"),
    [
        (Format(FORMAT_VERSION + 1, limits.SLOTS), "STORAGE_FAILED", "use a newer mq9"),
        (
            Format(FORMAT_VERSION, limits.SLOTS, TABLE_COUNT + 1),
            "STORAGE_FAILED",
            "use a newer mq9",
        ),
        (
            Format(FORMAT_VERSION, limits.SLOTS, TABLE_COUNT, FEATURE_LEVEL + 1),
            "STORAGE_FAILED",
            "use a newer mq9",
        ),
        (Format(FORMAT_VERSION, 16), "STORAGE_FAILED", "made with 16 slots"),
        (None, "DATA_DAMAGED", "no format row"),
    ],
)
def test_other_format_is_rejected_and_unchanged(
    open_lmdb: OpenLmdb, tmp_path: Path, found: Format | None, code: str, text: str
) -> None:
    store = open_lmdb()
    row = (
        None if found is None else records.with_checksum(FORMAT_KEY, msgspec.msgpack.encode(found))
    )
    store.commit(batch_of((Table.META, FORMAT_KEY, row)))
    store.close()
    before = (tmp_path / "data" / DATA_FILE).read_bytes()
    with pytest.raises(StorageError, match=text) as failure:
        open_lmdb()
    assert failure.value.code == code
    assert (tmp_path / "data" / DATA_FILE).read_bytes() == before


# --- The map ----------------------------------------------------------------------------------------------------------


def test_map_grows_before_it_is_full(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb(map_bytes=1024 * 1024)
    value = os.urandom(100_000)
    for number in range(100):
        store.commit(batch_of((Table.MESSAGE, b"%d" % number, value)))
    info = store._env.info()
    assert (
        info["map_size"] - (info["last_pgno"] + 1) * store._page_bytes >= limits.MAP_RESERVE_BYTES
    )
    assert store.get(Table.MESSAGE, b"99") == value


def test_commit_on_full_map_grows_it_and_succeeds(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb(map_bytes=1024 * 1024)
    store.commit(batch_of((Table.MESSAGE, b"a", b"v")))
    # It is hard to create a batch that changes more pages than expected. A map that is smaller than expected
    # has the same effect.
    store._env.set_mapsize(100 * store._page_bytes)
    value = os.urandom(2_000_000)
    store.commit(batch_of((Table.MESSAGE, b"b", value)))
    assert store.get(Table.MESSAGE, b"a") == b"v"
    assert store.get(Table.MESSAGE, b"b") == value


@pytest.mark.slow
def test_reads_on_other_threads_while_map_grows(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb(map_bytes=1024 * 1024)
    store.commit(batch_of(*((Table.STATE, bytes([n]), b"%d" % n) for n in range(50))))
    done = threading.Event()
    seen: list[int] = []

    def read() -> None:
        while not done.is_set():
            seen.append(len(store.scan(Table.STATE, b"", workload.END, 100)))
            assert store.get(Table.STATE, b"\x07") == b"7"

    readers = [threading.Thread(target=read) for _ in range(3)]
    for reader in readers:
        reader.start()
    for number in range(60):
        store._grow(store._map_bytes + 1) if number % 6 == 0 else None
        store.commit(batch_of((Table.MESSAGE, b"%d" % number, os.urandom(50_000))))
    done.set()
    for reader in readers:
        reader.join()
    assert set(seen) == {50}


@pytest.mark.slow
def test_missing_address_space_counts_as_full_store(tmp_path: Path) -> None:
    result = run("limited_memory", str(tmp_path / "data"))
    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == ["STORAGE_FULL", "readable", "deleted"]


def test_read_includes_changes_that_move_to_lmdb_meanwhile(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb()
    store.commit(batch_of((Table.KEY, b"k", b"v")))
    move = threading.Thread(target=store.commit, args=(Batch(),))

    def keys() -> Iterator[tuple[Table, bytes]]:
        move.start()  # after the read has begun
        move.join(0.2)
        yield Table.KEY, b"k"

    assert store.get_many(keys()) == [b"v"]
    move.join()


@pytest.mark.slow
def test_reads_between_commits_find_recent_changes_in_order(open_lmdb: OpenLmdb) -> None:
    """The store sorts many new keys in another way than few."""
    store, rng = open_lmdb(), random.Random(1)
    rows: dict[bytes, bytes] = {}
    for count in (500, 1, 3, 1, 200, 2, 1, limits.RECENT_ROWS_MAX * 2, 1, 300, 1):
        batch = Batch()
        for key in (b"%05d" % rng.randrange(20_000) for _ in range(count)):
            rows[key] = b"%d" % count
            batch.put(Table.KEY, key, rows[key])
        deleted = rng.choice(sorted(rows))
        del rows[deleted]
        batch.delete(Table.KEY, deleted)
        store.commit(batch)
        expected = sorted(row for row in rows.items() if b"02" <= row[0] < b"19")
        assert store.scan(Table.KEY, b"02", b"19", 1 << 20) == expected
        assert store.last(Table.KEY, b"02", b"19") == expected[-1]


# --- Disk space -------------------------------------------------------------------------------------------------------------


def test_ballast_is_allocated_after_the_data(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    ballast = 4 * 1024 * 1024
    store = open_lmdb(ballast_bytes=ballast)
    path = tmp_path / "data" / DATA_FILE
    for number in range(20):
        store.commit(batch_of((Table.MESSAGE, b"%d" % number, os.urandom(200_000))))
        used = (check_file(path).last_page + 1) * store._page_bytes
        # the commit itself has used some of it
        assert path.stat().st_blocks * 512 >= used + ballast - 2 * 300_000


def test_file_system_without_allocation_has_no_ballast() -> None:
    read_end, write_end = os.pipe()
    os.close(write_end)
    ballast = Ballast(Path(f"/dev/fd/{read_end}"), 1024 * 1024)
    ballast.top_up(0, 0)
    assert not ballast.starved
    assert ballast.size == 0
    ballast.close()
    os.close(read_end)


def test_store_below_disk_reserve_still_commits(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb(reserve_bytes=1 << 62)
    assert not store.stat().writable
    store.commit(batch_of((Table.GROUP, b"g", b"floor")))
    store.commit(batch_of((Table.GROUP, b"g", None)))
    assert store.get(Table.GROUP, b"g") is None


def test_free_pages_inside_file_count_as_space(open_lmdb: OpenLmdb) -> None:
    """LMDB returns no page to the disk, so the store must accept new data again after enough deletes."""
    store = open_lmdb(reserve_bytes=1 << 62)
    keys = [b"%d" % number for number in range(100)]
    for key in keys:
        store.commit(batch_of((Table.MESSAGE, key, os.urandom(100_000))))
    assert not store.stat().writable
    store.commit(batch_of(*((Table.MESSAGE, key, None) for key in keys)))
    assert store.stat().writable


def test_stat_counts_in_bytes(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    store = open_lmdb()
    store.commit(batch_of((Table.MESSAGE, b"k", os.urandom(1_000_000))))
    store.flush()  # then the sizes include all earlier commits
    measured = store.stat()
    assert 1_000_000 < measured.used_bytes < 1_100_000
    assert measured.file_bytes == (tmp_path / "data" / DATA_FILE).stat().st_size
    assert 0 < measured.disk_free_bytes < measured.disk_total_bytes
    assert measured.writable


# --- Many rows --------------------------------------------------------------------------------------------------------


def test_batch_with_many_rows_in_any_order(open_lmdb: OpenLmdb) -> None:
    """The batch appends rows after the last key, and inserts other rows between existing ones."""
    store = open_lmdb()
    expected: dict[bytes, bytes] = {}
    for step in range(5):
        batch = Batch()
        for number in range(0, 3000, 1 + step):
            key = (number * 7919 % 4001).to_bytes(4, "big")
            value = None if (number + step) % 5 == 0 else b"%d-%d" % (step, number)
            if value is None:
                batch.delete(Table.DEDUP, key)
                expected.pop(key, None)
            else:
                batch.put(Table.DEDUP, key, value)
                expected[key] = value
        for number in range(1000):
            batch.put(Table.EXPIRY, (step * 1000 + number).to_bytes(8, "big"), b"")
        store.commit(batch)
    assert store.scan(Table.DEDUP, b"", workload.END, 1 << 30) == sorted(expected.items())
    assert len(store.scan(Table.EXPIRY, b"", workload.END, 1 << 30)) == 5000


def test_store_measures_last_sync(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb()
    assert store.sync_s == 0.0
    store.commit(batch_of((Table.KEY, b"k", b"v")))
    assert store.sync_s > 0.0


def test_closed_store_has_its_last_sizes(open_lmdb: OpenLmdb) -> None:
    """A broker that stops still sends heartbeats, which say whether its disk is full."""
    store = open_lmdb()
    last = store.stat()
    store.close()
    assert store.stat() == last


def test_closed_store_raises_errors(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb()
    store.close()
    with pytest.raises(Mq9Error):
        store.get(Table.KEY, b"k")
    with pytest.raises(Mq9Error):
        store.commit(batch_of((Table.KEY, b"k", b"v")))


def test_ascending_keys_before_other_rows_fill_their_pages(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb(sync=False)
    store.commit(batch_of((Table.SUBJECT, b"z", b"x")))
    # with the 10 bytes that LMDB adds, 500 kB
    rows = [(b"%020d" % number, bytes(70)) for number in range(5000)]
    store.commit(batch_of(*((Table.SUBJECT, *row) for row in rows)))
    assert store.scan(Table.SUBJECT, b"0", b"z", 9999) == rows
    assert store.stat().used_bytes < 750_000
