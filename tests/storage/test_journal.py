"""A crash can leave the data file in any state since the last checkpoint. The journal contains the later commits."""

import shutil
from pathlib import Path

import pytest

from broker_node.storage.interface import Table
from broker_node.storage.journal import JOURNAL_FILE, read_headers
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.verify import verify_directory
from mq9.common.config.limits import JOURNAL_BYTES
from mq9.errors import StorageError
from mq9.lmdb_format.lmdb_file import DATA_FILE
from tests.storage import workload
from tests.storage.conftest import OpenLmdb, batch_of
from tests.storage.copies import copy_data, crash

ROW_BYTES = 10_000


def write(store: LmdbStore, number: int, rows: int = 1) -> None:
    store.commit(
        batch_of(
            *(
                (Table.MESSAGE, b"%04d-%04d" % (number, row), bytes(ROW_BYTES))
                for row in range(rows)
            )
        )
    )


def test_journal_contains_all_commits_after_the_checkpoint(
    open_lmdb: OpenLmdb, tmp_path: Path
) -> None:
    store = open_lmdb()
    old = shutil.copy(store.directory / DATA_FILE, tmp_path / "old.mdb")
    for number in range(5):
        write(store, number)
    assert (
        len(
            open_lmdb(crash(store, tmp_path / "crashed", old)).keys(
                Table.MESSAGE, b"", workload.END, 100
            )
        )
        == 5
    )


def test_backup_after_crash_contains_the_journal(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    store = open_lmdb()
    old = shutil.copy(store.directory / DATA_FILE, tmp_path / "old.mdb")
    write(store, 0)
    copy_data(crash(store, tmp_path / "crashed", old), tmp_path / "backup")
    assert len(open_lmdb(tmp_path / "backup").keys(Table.MESSAGE, b"", workload.END, 100)) == 1


def test_journal_is_small_again_after_a_very_large_commit(
    open_lmdb: OpenLmdb, tmp_path: Path
) -> None:
    store = open_lmdb()
    rows = JOURNAL_BYTES // ROW_BYTES + 100
    write(store, 0, rows)
    write(store, 1)
    crashed = open_lmdb(crash(store, tmp_path / "crashed"))
    assert len(crashed.keys(Table.MESSAGE, b"", workload.END, 2 * rows)) == rows + 1
    store.close()
    assert (store.directory / JOURNAL_FILE).stat().st_size < JOURNAL_BYTES + ROW_BYTES


def test_recovery_can_crash(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    """The first start after a crash fails in the middle. The next one repeats everything."""
    store = open_lmdb()
    for number in range(5):
        write(store, number)
    crashed = crash(store, tmp_path / "crashed")
    content = (crashed / JOURNAL_FILE).read_bytes()
    open_lmdb(crashed).close()
    # as before the start, but LMDB has written its pages again
    (crashed / JOURNAL_FILE).write_bytes(content)
    assert len(open_lmdb(crashed).keys(Table.MESSAGE, b"", workload.END, 100)) == 5


def test_other_data_file_is_rejected_and_not_changed(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    store, other = open_lmdb(), open_lmdb(tmp_path / "other")
    write(store, 0)
    store.close()
    store = open_lmdb()  # its journal begins at another transaction than that of `other`
    crashed = crash(store, tmp_path / "crashed", other.directory / DATA_FILE)
    content = (crashed / DATA_FILE).read_bytes()
    with pytest.raises(StorageError, match=r"remove .*journal"):
        open_lmdb(crashed)
    assert (crashed / DATA_FILE).read_bytes() == content


def test_verify_reads_directory_after_crash(open_lmdb: OpenLmdb, tmp_path: Path) -> None:
    store = open_lmdb()
    old = shutil.copy(store.directory / DATA_FILE, tmp_path / "old.mdb")
    write(store, 0)
    for data_file in (None, old):
        crashed = crash(store, tmp_path / f"crashed-{data_file is None}", data_file)
        report = verify_directory(crashed)
        assert report.ok
        assert report.summary().endswith("; the next start adds the journal (commits: 1)")


@pytest.mark.slow
def test_scattered_changes_bring_the_checkpoint_forward(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb()
    keys = [b"%08d" % number for number in range(10_000)]
    store.commit_together([batch_of(*((Table.SUBJECT, key, bytes(1200)) for key in keys))])
    before = read_headers(store.directory).checkpoint
    for repeat in range(3):  # each copies all 13 MB
        store.commit(batch_of(*((Table.SUBJECT, key + b"%d" % repeat, b"x") for key in keys[::3])))
        store.flush()
    store.close()
    # two belong to `close`
    assert read_headers(store.directory).checkpoint.number == before.number + 3
