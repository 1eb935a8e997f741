"""The disk and the journal: order, corruption, locks, and the data after a crash."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import lmdb
import pytest

from meta_service.disk import JOURNAL, NODE, SLOTS, Disk
from meta_service.integrity import DIGEST_KEY, verified_payload, with_checksum
from meta_service.journal import INDEX, LmdbJournal
from mq9.errors import Mq9Error
from tests.support.small_disk import mounted_disk


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    disk = Disk(tmp_path / "node")
    yield disk
    disk.close()


def test_a_wrong_key_or_a_flipped_bit_is_corruption() -> None:
    row = with_checksum(b"key", b"value")
    assert verified_payload(b"key", row) == b"value"
    flipped = [(b"key", _flipped(row, place)) for place in range(len(row))]
    for key, corrupt in [(b"kez", row), (b"key", row[:-1]), (b"key", b""), *flipped]:
        with pytest.raises(Mq9Error, match="checksum"):
            verified_payload(key, corrupt)


def _flipped(row: bytes, place: int) -> bytes:
    return row[:place] + bytes([row[place] ^ 1]) + row[place + 1 :]


def test_only_committed_rows_survive_a_crash(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    disk.put(NODE, b"a", b"1")
    disk.commit()
    disk.put(NODE, b"b", b"2")
    assert disk.get(NODE, b"b") == b"2"
    disk.close()
    disk = Disk(tmp_path)
    with disk.snapshot() as snapshot:
        assert list(snapshot.rows(NODE, stop=DIGEST_KEY)) == [(b"a", b"1")]
    disk.close()


def test_the_error_names_the_process_that_locked_the_directory(disk: Disk) -> None:
    with pytest.raises(Mq9Error, match="in use by process"):
        Disk(disk.directory)


def test_full_disk_is_an_error_at_the_start(tmp_path: Path) -> None:
    """It was a signal without a message: "Bus error"."""
    with mounted_disk(tmp_path / "disk", "1m") as place:
        Disk(place / "node").close()
        (place / "node" / "lock.mdb").unlink()
        with suppress(OSError), (place / "filler").open("wb", buffering=0) as filler:
            while True:
                filler.write(bytes(4096))
        program = "import sys; from pathlib import Path; from meta_service.disk import Disk; Disk(Path(sys.argv[1]))"
        command = [sys.executable, "-c", program, str(place / "node")]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert (done.returncode, "No space left on device" in done.stderr) == (1, True), done


def test_ballast_lets_a_node_start_and_commit_on_a_full_disk(tmp_path: Path) -> None:
    with mounted_disk(tmp_path / "disk", "4m") as place:
        Disk(place / "node", ballast_bytes=1 << 20).close()
        with suppress(OSError), (place / "filler").open("wb", buffering=0) as filler:
            while True:
                filler.write(bytes(4096))
        disk = Disk(place / "node", ballast_bytes=1 << 20)
        for number in range(100):
            disk.put(JOURNAL, INDEX.pack(number), bytes(1000))
            disk.commit()
        disk.close()


def test_a_file_that_is_not_lmdb_is_corruption(tmp_path: Path) -> None:
    (tmp_path / "data.mdb").write_bytes(b"x" * 65536)
    with pytest.raises(Mq9Error, match="is not a meta page") as caught:
        Disk(tmp_path)
    assert caught.value.code == "DATA_DAMAGED"
    with pytest.raises(Mq9Error, match="is not a meta page"):
        Disk(tmp_path)  # the first attempt did not leave the directory locked


def test_ranges_are_read_and_deleted_in_key_order(disk: Disk) -> None:
    for number in range(10):
        disk.put(SLOTS, INDEX.pack(number), b"%d" % number)
    assert disk.delete_range(SLOTS, INDEX.pack(3), INDEX.pack(5)) == 2
    assert disk.delete_range(SLOTS, INDEX.pack(8), None) == 2
    assert [value for _, value in disk.written().rows(SLOTS, INDEX.pack(1), INDEX.pack(7))] == [
        b"1",
        b"2",
        b"5",
        b"6",
    ]
    disk.commit()


def test_later_commits_do_not_change_a_snapshot(disk: Disk) -> None:
    disk.put(NODE, b"a", b"1")
    disk.commit()
    with disk.snapshot() as before:
        disk.put(NODE, b"a", b"2")
        disk.commit()
        assert before.get(NODE, b"a") == b"1"
    with disk.snapshot() as after:
        assert after.get(NODE, b"a") == b"2"


def test_a_failed_write_is_a_storage_failure(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    # now the transaction has ended, as after an error of LMDB: later writes must fail, not vanish
    disk.write().commit()
    with pytest.raises(Mq9Error) as caught:
        disk.put(NODE, b"a", b"1")
    assert caught.value.code == "STORAGE_FAILED"
    with pytest.raises(Mq9Error):
        disk.commit()
    disk.close()


# --- Journal ----------------------------------------------------------------------------------------------------------


def test_only_flushed_entries_survive_a_crash(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    journal = LmdbJournal(disk)
    assert (journal.first_index, journal.last_index, journal.is_blank) == (1, 1, True)
    for index in range(2, 8):
        journal.add(b"\0%d" % index, index, index // 3)
    journal.setRaftCommitIndex(5)
    journal.flush()
    journal.add(b"\0lost", 8, 3)
    assert journal.is_dirty
    disk.close()  # a crash

    disk = Disk(tmp_path)
    journal = LmdbJournal(disk)
    assert list(journal[1:]) == [(b"\0%d" % index, index, index // 3) for index in range(2, 8)]
    assert journal.getRaftCommitIndex() == 5
    assert not journal.is_dirty
    disk.close()


def test_entries_are_deleted_at_both_ends_by_position(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    journal = LmdbJournal(disk)
    for index in range(2, 12):
        journal.add(b"\0x", index, 1)
    journal.deleteEntriesFrom(8)  # entry 9 and all later ones
    journal.deleteEntriesTo(3)  # all entries before entry 4
    journal.flush()
    assert (journal.first_index, journal.last_index, journal.bytes) == (4, 8, 10)
    assert journal.term_at(3) is None
    assert journal.term_at(9) is None
    journal.add(b"\0y", 9, 2)
    journal.flush()
    disk.close()
    disk = Disk(tmp_path)
    journal = LmdbJournal(disk)
    assert [index for _, index, _ in journal[:]] == [4, 5, 6, 7, 8, 9]
    assert journal.first_of_term(8, 5) == 5
    assert journal.first_of_term(9, 5) == 9
    disk.close()


def test_a_vote_is_durable_when_the_call_returns(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    LmdbJournal(disk).setCurrentTerm(7, "n2")
    disk.close()
    disk = Disk(tmp_path)
    journal = LmdbJournal(disk)
    assert (journal.getCurrentTerm(), journal.getVotedForNodeId()) == (7, "n2")
    disk.close()


def test_many_entries_need_one_fsync(disk: Disk) -> None:
    journal = LmdbJournal(disk)
    before = disk.commits
    for index in range(2, 500):
        journal.add(b"\0x", index, 1)
    journal.flush()
    journal.flush()
    assert disk.commits == before + 1


def test_a_gap_in_the_journal_is_corruption(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    journal = LmdbJournal(disk)
    for index in range(2, 6):
        journal.add(b"\0x", index, 1)
    disk.delete(JOURNAL, INDEX.pack(3))
    journal.flush()
    with pytest.raises(Mq9Error, match="from entry 2 to 4"):
        LmdbJournal(disk)
    disk.close()


def test_lmdb_syncs_by_default(disk: Disk) -> None:
    """Nobody may turn fsync off by accident. The replay of power cuts shows the effect."""
    flags = disk._env.flags()
    assert flags["sync"]
    assert flags["metasync"]
    assert not flags["writemap"]
    assert isinstance(disk._env, lmdb.Environment)
