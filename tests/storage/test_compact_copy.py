"""A copy for a backup needs only the space of the data, and is a complete store."""

import shutil
from pathlib import Path

import pytest

from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_store import LmdbStore
from tests.storage.copies import copy_data

ROWS = 2000
VALUE = b"x" * 4000


def _commit(store: LmdbStore, values: dict[int, bytes | None]) -> None:
    batch = Batch()
    batch.update({Table.MESSAGE: {b"%04d" % key: value for key, value in values.items()}})
    store.commit(batch)


@pytest.mark.parametrize("is_closed", [True, False])
def test_copy_lacks_the_space_of_deleted_rows(tmp_path: Path, *, is_closed: bool) -> None:
    store = LmdbStore(tmp_path / "store", reserve_bytes=0)
    _commit(store, dict.fromkeys(range(ROWS), VALUE))
    _commit(store, dict.fromkeys(range(1, ROWS)))
    if is_closed:
        store.close()
    # otherwise, this is the state after a crash
    shutil.copytree(tmp_path / "store", tmp_path / "data")
    store.close()
    copy_data(tmp_path / "data", tmp_path / "copy")
    size, copied = ((tmp_path / name / "data.mdb").stat().st_size for name in ("data", "copy"))
    assert size > ROWS * len(VALUE)
    assert copied < size / 20
    for number in range(2):  # the copy accepts commits, and opens again
        store = LmdbStore(tmp_path / "copy", reserve_bytes=0)
        assert store.keys(Table.MESSAGE, b"", b"9", ROWS) == [
            b"%04d" % key for key in range(number + 1)
        ]
        _commit(store, {number + 1: VALUE})
        store.close()
