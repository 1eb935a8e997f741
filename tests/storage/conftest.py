"""Stores for the storage tests. Their files are small, so that a test can copy and corrupt hundreds of
them."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.memory_store import MemoryStore

OpenLmdb = Callable[..., LmdbStore]


@pytest.fixture
def open_lmdb(tmp_path: Path) -> Iterator[OpenLmdb]:
    """open_lmdb(**options) -> LmdbStore in the test's directory. The fixture closes all stores at the end."""
    opened: list[LmdbStore] = []

    def open_store(directory: Path = tmp_path / "data", **options: Any) -> LmdbStore:
        store = LmdbStore(directory, **{"ballast_bytes": 64 * 1024, "reserve_bytes": 0, **options})
        opened.append(store)
        return store

    yield open_store
    for store in opened:
        store.close()


@pytest.fixture(params=["lmdb", "memory"])
def store(request: pytest.FixtureRequest) -> Iterator[Store]:
    """Each implementation of `Store`: the tests with this fixture define the contract."""
    if request.param == "lmdb":
        yield request.getfixturevalue("open_lmdb")()
        return
    memory = MemoryStore()
    yield memory
    memory.close()


def batch_of(*rows: tuple[Table, bytes, bytes | None]) -> Batch:
    """A batch of (table, key, value); None deletes."""
    batch = Batch()
    for table, key, value in rows:
        if value is None:
            batch.delete(table, key)
        else:
            batch.put(table, key, value)
    return batch
