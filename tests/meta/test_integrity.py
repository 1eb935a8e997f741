"""A node detects any corruption of one of its files at its start, unless the rows are whole."""

import logging
import os
import random
from collections import Counter
from pathlib import Path

import lmdb
import pytest

from meta_service import integrity
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.disk import NODE, OFFSETS, SLOTS, Disk, check_rows
from meta_service.integrity import DIGEST_KEY, TABLE_NAMES, Digest, Table, with_checksum
from meta_service.repair import open_or_repair
from meta_service.snapshot import Snapshots, checksum, state_rows
from mq9.errors import Mq9Error
from tests.meta.faults import FILE_FAULTS, Files, copy_of, corrupt_file, put_back

Rows = list[dict[bytes, bytes]]
FAULTS_PER_DIRECTORY = 70


class UsedCorruptionError(Exception):
    """A node has started with other rows than it had committed."""


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def change(disk: Disk, rng: random.Random) -> None:
    """One commit. Most change only the values of rows, so older pages have the right keys."""
    disk.put(NODE, b"hard", rng.randbytes(16))
    disk.put(NODE, b"applied", rng.randbytes(8))
    for _ in range(rng.randrange(1, 4)):
        disk.put(SLOTS, b"%03d" % rng.randrange(60), rng.randbytes(100))
    if rng.random() < 0.2:
        disk.put(OFFSETS, b"%03d" % rng.randrange(5), rng.randbytes(rng.choice([8, 5000])))
    if rng.random() < 0.05:
        disk.delete_range(OFFSETS, b"002", None)
    disk.commit()


def rows_of(disk: Disk) -> Rows:
    """The rows as they are in the file, without a check."""
    with disk._env.begin() as txn:
        return [
            {key: row for key, row in txn.cursor(db=table) if key != DIGEST_KEY}
            for table in disk._tables
        ]


def history(directory: Path, rng: random.Random) -> tuple[list[Files], Rows]:
    """Copies of a directory after each commit, and its last rows."""
    put_back(directory, {})
    disk = Disk(directory, sync=False)
    for number in range(60):
        disk.put(SLOTS, b"%03d" % number, bytes(100))
    copies = []
    for _ in range(rng.randrange(6, 14)):
        change(disk, rng)
        copies.append(copy_of(directory))
    rows = rows_of(disk)
    disk.close()
    return copies, rows


def try_faults(directory: Path, directories: int, kind: type[Disk] = Disk) -> Counter[str]:
    """The number of faults of each kind that were detected. Raises UsedCorruptionError."""
    detected: Counter[str] = Counter()
    for seed in range(directories):
        rng = random.Random(seed)
        (*older, last), rows = history(directory, rng)
        for number in range(FAULTS_PER_DIRECTORY):
            fault = FILE_FAULTS[number % len(FILE_FAULTS)]
            put_back(directory, last)
            corrupt_file(directory, fault, rng.choice(older[-4:]), rng)
            try:
                disk = kind(directory, sync=False)
            except Mq9Error as failure:
                if failure.code != "DATA_DAMAGED":
                    raise
                detected[fault] += 1
                continue
            found = rows_of(disk)
            for _ in range(3):
                change(disk, rng)
            disk.close()
            if found != rows:
                raise UsedCorruptionError(f"seed {seed}, fault {number}: {fault}")
            check_rows(directory)
    return detected


def test_corruption_is_detected_or_harmless(ram: Path) -> None:
    assert try_faults(ram, 4).keys() == set(FILE_FAULTS)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_much_corruption_is_detected_or_harmless(ram: Path) -> None:
    print(try_faults(ram, 1000))  # noqa: T201


class WithoutCommitCount(Disk):
    def _read(self) -> tuple[list[Table], Digest]:
        (self.directory / integrity.COMMITS_FILE).unlink(missing_ok=True)
        return super()._read()


class WithoutDigest(Disk):
    def _read(self) -> tuple[list[Table], Digest]:
        try:
            return super()._read()
        except Mq9Error as failure:
            if "other rows than the last commit" not in failure.text:
                raise
        return integrity._read_pages(self._path), Digest()


class WithoutMissingFiles(Disk):
    def _read(self) -> tuple[list[Table], Digest]:
        return super()._read() if self._path.exists() else ([{} for _ in TABLE_NAMES], Digest())


@pytest.mark.parametrize("kind", [WithoutCommitCount, WithoutDigest, WithoutMissingFiles])
def test_the_faults_find_a_missing_check(ram: Path, kind: type[Disk]) -> None:
    with pytest.raises(UsedCorruptionError):
        try_faults(ram, 100, kind)


def test_an_intact_file_may_end_before_its_last_page(ram: Path) -> None:
    """LMDB does not write pages that their own transaction has freed."""
    rng, short = random.Random(1), 0
    disk = Disk(ram, sync=False)
    for _ in range(40):
        for _ in range(rng.randrange(200)):
            disk.put(SLOTS, b"%03d" % rng.randrange(500), bytes(rng.choice([100, 5000])))
        disk.delete_range(SLOTS, b"000", b"%03d" % rng.randrange(500))
        disk.commit()
        if (ram / "data.mdb").stat().st_size <= disk._env.info()["last_pgno"] * disk._env.stat()[
            "psize"
        ]:
            short += 1
            disk.close()
            disk = Disk(ram, sync=False)
    disk.close()
    assert short


def write_without_digest(directory: Path, rows: dict[tuple[bytes, bytes], bytes]) -> None:
    with (
        lmdb.Environment(str(directory), max_dbs=len(TABLE_NAMES), map_size=1 << 30) as env,
        env.begin(write=True) as txn,
    ):
        for (table, key), row in rows.items():
            txn.put(key, row, db=env.open_db(table, txn=txn))


def test_commits_of_an_older_release_are_not_corruption(ram: Path) -> None:
    history(ram, random.Random(1))
    write_without_digest(
        ram,
        {
            (b"node", b"hard"): with_checksum(b"hard", b"later"),
            (b"slots", b"000"): with_checksum(b"000", b"changed"),
        },
    )
    for _ in range(2):
        disk = Disk(ram, sync=False)
        assert disk.get(SLOTS, b"000") == b"changed"
        disk.close()


@pytest.mark.parametrize(
    ("keys", "text"), [([b"hard"], "wrong version"), ([b"hard", b"applied"], "use a newer mq9")]
)
def test_one_row_of_a_newer_version_is_corruption(ram: Path, keys: list[bytes], text: str) -> None:
    history(ram, random.Random(1))
    write_without_digest(
        ram, {(b"node", key): b"\3" + with_checksum(key, b"x")[1:] for key in keys}
    )
    with pytest.raises(Mq9Error, match=text):
        Disk(ram, sync=False)


def test_the_only_node_names_the_remedy_and_changes_no_data(ram: Path) -> None:
    history(ram, random.Random(1))
    os.truncate(ram / "data.mdb", 12_288)
    before = copy_of(ram)
    with pytest.raises(Mq9Error, match=r"damaged data: .*(cut short|missing).*restore a backup"):
        open_or_repair(ram, 0, lambda: Disk(ram, sync=False))
    assert copy_of(ram) == before


# --- Corruption while the node runs -----------------------------------------------------------------------------------


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_running_node_stops_if_its_file_is_cut_or_deleted(ram: Path, is_deleted: bool) -> None:
    disk = Disk(ram, sync=False)
    change(disk, random.Random(1))
    (ram / "data.mdb").unlink() if is_deleted else os.truncate(ram / "data.mdb", 100)
    with pytest.raises(Mq9Error, match="while the node ran"):
        disk.put(NODE, b"a", b"1")
    disk.close()


def test_an_older_row_reaches_no_peer_and_stops_the_node(ram: Path) -> None:
    disk = Disk(ram, sync=False)
    change(disk, random.Random(1))
    disk.write().put(b"000", with_checksum(b"000", b"of a lost write"), db=disk._tables[SLOTS])
    disk.commit()
    with pytest.raises(Mq9Error, match="a write was lost"), disk.snapshot() as snapshot:
        list(state_rows(snapshot))
    with pytest.raises(Mq9Error, match="a write was lost"):
        disk.put(NODE, b"a", b"1")
    disk.close()


def test_a_snapshot_that_changes_on_the_disk_is_corruption(ram: Path) -> None:
    chunk = pb.SnapshotChunk(
        index=2, last=True, row_count=1, checksum=checksum(SLOTS, b"key", b"value")
    )
    chunk.entries.extend([pb.Entry(), pb.Entry()])
    chunk.rows.add(table=SLOTS, key=b"key", value=b"value")
    disk = Disk(ram, sync=False)
    incoming = Snapshots(disk, disk.commit).receive(chunk)
    disk.close()
    assert incoming is not None
    incoming.path.write_bytes(incoming.path.read_bytes().replace(b"value", b"valve"))
    with pytest.raises(Mq9Error, match="other rows than the node wrote"):
        list(incoming.rows())
