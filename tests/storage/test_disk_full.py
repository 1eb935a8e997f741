"""A full_store disk: the store rejects new data, accepts deletes and acknowledgements, and recovers when
there is space."""

import os
import resource
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_store import LmdbStore
from mq9.common.files.disk import allocate
from mq9.errors import CapacityError
from tests.storage import workload
from tests.storage.conftest import batch_of
from tests.support.small_disk import mounted_disk

DISK_BYTES = 24 * 1024 * 1024
BALLAST = 1024 * 1024
ROWS = 32  # in one batch of messages
SMALL = b"floor"


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A separate file system with DISK_BYTES."""
    with mounted_disk(tmp_path / "disk", str(DISK_BYTES)) as place:
        yield place


@pytest.fixture
def full_store(disk: Path) -> Iterator[LmdbStore]:
    """A store on that disk."""
    store = LmdbStore(disk / "data", reserve_bytes=0, ballast_bytes=BALLAST)
    yield store
    store.close()


def send(store: LmdbStore, number: int) -> None:
    """Commit ROWS messages of 1 kB."""
    store.commit(
        batch_of(
            *(
                (Table.MESSAGE, (number * ROWS + row).to_bytes(4, "big"), os.urandom(1000))
                for row in range(ROWS)
            )
        )
    )


def send_until_full(store: LmdbStore) -> int:
    """Send until the store rejects a batch. Returns the number of accepted ones."""
    for number in range(10_000):
        try:
            send(store, number)
        except CapacityError:
            return number
    raise AssertionError("the disk never filled up")


def delete(store: LmdbStore, number: int) -> None:
    """Delete the messages of `send` with the same number."""
    store.commit(
        batch_of(
            *(
                (Table.MESSAGE, (number * ROWS + row).to_bytes(4, "big"), None)
                for row in range(ROWS)
            )
        )
    )


def row_count(store: LmdbStore) -> int:
    return len(store.scan(Table.MESSAGE, b"", workload.END, 1 << 30))


def test_full_disk_rejects_new_data_and_loses_nothing(full_store: LmdbStore) -> None:
    accepted = send_until_full(full_store)
    assert accepted * ROWS * 1000 > DISK_BYTES // 2
    assert row_count(full_store) == accepted * ROWS, "a rejected batch stores nothing"
    assert not full_store.stat().writable
    for _ in range(3):
        with pytest.raises(CapacityError):
            send(full_store, accepted)


def test_store_reports_full_disk_before_it_rejects(full_store: LmdbStore) -> None:
    number = 0
    while full_store.stat().writable:
        send(full_store, number)
        number += 1
    assert number > 10


@pytest.mark.slow
def test_full_disk_accepts_acknowledgements(full_store: LmdbStore) -> None:
    send_until_full(full_store)
    for number in range(2000):
        full_store.commit(
            batch_of(
                (Table.GROUP, b"group", b"%d" % number),
                (Table.ACKED, (number % 50).to_bytes(4, "big"), SMALL),
            )
        )
    assert full_store.get(Table.GROUP, b"group") == b"1999"


@pytest.mark.slow
def test_deletes_make_full_store_writable(full_store: LmdbStore) -> None:
    accepted = send_until_full(full_store)
    for number in range(accepted):
        delete(full_store, number)
    assert row_count(full_store) == 0
    assert full_store.stat().writable
    assert send_until_full(full_store) > accepted // 2, "the store reuses the space inside the file"


def test_store_recovers_when_other_file_is_deleted(full_store: LmdbStore, disk: Path) -> None:
    other = disk / "filler"
    other.write_bytes(bytes(DISK_BYTES // 2))
    accepted = send_until_full(full_store)
    assert not full_store.stat().writable
    other.unlink()
    assert full_store.stat().writable
    send(full_store, accepted)
    assert row_count(full_store) == (accepted + 1) * ROWS


@pytest.mark.slow
def test_store_opens_on_full_disk_and_accepts_deletes(full_store: LmdbStore, disk: Path) -> None:
    accepted = send_until_full(full_store)
    full_store.close()
    again = LmdbStore(disk / "data", reserve_bytes=0, ballast_bytes=BALLAST)
    assert row_count(again) == accepted * ROWS
    for number in range(accepted):
        delete(again, number)
    assert again.stat().writable
    again.close()


def test_creating_store_on_full_disk_reports_error(disk: Path) -> None:
    filler = disk / "filler"
    while shutil.disk_usage(disk).free:
        with filler.open("ab") as file:
            file.write(bytes(4096))
    with pytest.raises(Exception, match="cannot be created"):
        LmdbStore(disk / "data")
    filler.unlink()
    LmdbStore(disk / "data").close()


@pytest.mark.slow
def test_file_size_limit_counts_as_full_disk(tmp_path: Path) -> None:
    """For machines without the right to mount: a limit of the process replaces the small disk. Other processes use the
    same disk, so the test also frees more space than they need."""
    filler = tmp_path / "filler"
    with filler.open("wb") as file:
        allocate(file.fileno(), 0, shutil.disk_usage(tmp_path).free // 8)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    handler = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (8 * 1024 * 1024, limits[1]))
    store = LmdbStore(tmp_path / "data", reserve_bytes=0, ballast_bytes=BALLAST)
    try:
        accepted = send_until_full(store)
        assert row_count(store) == accepted * ROWS
        for number in range(accepted):
            delete(store, number)
        filler.unlink()
        send(store, 0)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)
        store.close()


def test_full_disk_rejects_large_batch_and_accepts_small(full_store: LmdbStore) -> None:
    large = Batch()
    for number in range(40):
        large.put(Table.MESSAGE, b"large%d" % number, os.urandom(1_000_000))
    with pytest.raises(CapacityError):
        full_store.commit(large)
    assert row_count(full_store) == 0
    full_store.commit(batch_of((Table.GROUP, b"g", SMALL)))


def test_large_change_is_complete_or_has_no_effect(full_store: LmdbStore) -> None:
    """`commit_together` reads the old rows while it replaces them."""
    rows = 4000

    def changes(size: int) -> Iterator[Batch]:
        for number in range(rows):
            key = number.to_bytes(4, "big")
            old = full_store.get(Table.KEY, key)
            assert old == number.to_bytes(4, "big") * 100
            yield batch_of((Table.KEY, key, None), (Table.DEDUP, key, old * size))

    full_store.commit(
        batch_of(
            *(
                (Table.KEY, number.to_bytes(4, "big"), number.to_bytes(4, "big") * 100)
                for number in range(rows)
            )
        )
    )
    with pytest.raises(CapacityError):
        full_store.commit_together(changes(size=20))
    assert len(full_store.scan(Table.KEY, b"", workload.END, rows + 1)) == rows
    assert not full_store.scan(Table.DEDUP, b"", workload.END, 1)
    full_store.commit_together(changes(size=1))
    assert not full_store.scan(Table.KEY, b"", workload.END, 1)
    assert len(full_store.scan(Table.DEDUP, b"", workload.END, rows + 1)) == rows


# --- The hard floor -------------------------------------------------------------------------------

RESERVE = DISK_BYTES // 2


@pytest.fixture
def reserved_store(disk: Path) -> Iterator[LmdbStore]:
    store = LmdbStore(disk / "data", reserve_bytes=RESERVE, ballast_bytes=BALLAST)
    yield store
    store.close()


@pytest.mark.slow
def test_file_stops_at_the_hard_floor_and_deletes_still_work(
    reserved_store: LmdbStore, disk: Path
) -> None:
    accepted = send_until_full(reserved_store)
    assert RESERVE // 4 <= shutil.disk_usage(disk).free < RESERVE // 2
    for number in range(accepted):
        delete(reserved_store, number)
    assert reserved_store.stat().writable
    assert send_until_full(reserved_store) > accepted // 2
    assert shutil.disk_usage(disk).free >= RESERVE // 4 - BALLAST // 2


@pytest.mark.slow
def test_scattered_free_pages_do_not_cost_the_reserve(
    reserved_store: LmdbStore, disk: Path
) -> None:
    """A large value needs adjacent pages."""
    keys = [b"%06d" % number for number in range(1300)]
    for key in keys:
        reserved_store.commit(batch_of((Table.MESSAGE, key, bytes(8000))))
    reserved_store.commit(batch_of(*((Table.MESSAGE, key, None) for key in keys[::2])))
    reserved_store.flush()
    assert reserved_store.stat().reusable_bytes > 4 * BALLAST
    number = 0
    while reserved_store.stat().writable:
        reserved_store.commit(batch_of((Table.MESSAGE, b"large%d" % number, bytes(200_000))))
        number += 1
    assert shutil.disk_usage(disk).free >= RESERVE // 4

    rest = reserved_store.keys(Table.MESSAGE, b"", workload.END, 1 << 30)
    reserved_store.commit(batch_of(*((Table.MESSAGE, key, None) for key in rest)))
    stat = reserved_store.stat()
    assert (stat.writable, stat.unusable_bytes) == (True, 0)


@pytest.mark.slow
def test_journal_keeps_to_its_share_of_a_small_disk(full_store: LmdbStore, disk: Path) -> None:
    for number in range(200):
        send(full_store, number)
    assert (disk / "data" / "journal").stat().st_size < DISK_BYTES // 60
