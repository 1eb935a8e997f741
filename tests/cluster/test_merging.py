"""The stores of several brokers become one store with the newest copy of each slot."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from broker_node.cluster.membership.merging import merge_stores
from broker_node.cluster.replication.slot_log import SLOT_TABLES, SlotLog, SlotRow, encode
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import sequence_key, slot_range
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.records import seal
from mq9.errors import Mq9Error


def broker(directory: Path, slots: dict[int, SlotRow]) -> Path:
    """A store with one row of each slot in each table. Their keys end with the name of the directory."""
    batch, name = Batch(), directory.name.encode()
    for slot, row in slots.items():
        key = slot_range(slot)[0]
        batch.put(Table.SLOT, key, seal(key, encode(row)))
        batch.put(Table.META, sequence_key(slot), name)
        for table in SLOT_TABLES:
            batch.put(table, key + name, b"row")
    with closing(LmdbStore(directory)) as store:
        store.commit(batch)
    return directory


def test_each_slot_comes_from_its_newest_complete_copy(tmp_path: Path) -> None:
    old, new, longer, incomplete = SlotRow(9, [(1, 1)]), SlotRow(5, [(1, 1), (7, 5)]), SlotRow(10, [(1, 1)]), SlotRow(0, [], True)
    one = broker(tmp_path / "one", {0: old, 1: new, 2: old, 3: old, 255: incomplete})
    two = broker(tmp_path / "two", {1: old, 2: longer, 3: incomplete, 255: new})
    (one / "pushed-2.receipts").write_text("old")
    (two / "pushed-2.receipts").write_text("new")
    merge_stores([one, two], tmp_path / "all")
    expected = {0: b"one", 1: b"one", 2: b"two", 3: b"one", 255: b"two"}
    with closing(LmdbStore(tmp_path / "all")) as store:
        for table in SLOT_TABLES:
            assert store.keys(table, *slot_range(None), 99) == [slot_range(slot)[0] + name for slot, name in expected.items()]
        assert {slot: store.get(Table.META, sequence_key(slot)) for slot in expected} == expected
        assert {(log.epoch, log.last) for log in (SlotLog(store, slot) for slot in range(256))} == {(0, 1)}
    assert (tmp_path / "all" / "pushed-2.receipts").read_text() == "new"


def test_missing_data_is_an_error(tmp_path: Path) -> None:
    one = broker(tmp_path / "one", {3: SlotRow(needs_snapshot=True)})
    with pytest.raises(Mq9Error, match="no broker has a complete copy of slot 3"):
        merge_stores([one], tmp_path / "all")
    with pytest.raises(Mq9Error, match=r"two/data\.mdb is missing"):
        merge_stores([one, tmp_path / "two"], tmp_path / "all")
