"""The stores of several brokers become one store with the newest copy of each slot."""

from contextlib import closing
from pathlib import Path

import pytest

from broker_node.cluster.membership.combined_store import combine_stores
from broker_node.cluster.replication.shard_log import SLOT_TABLES, ShardLog, SlotRow, encode
from broker_node.mailbox.idempotency import ENTRY
from broker_node.restoration.data_files import FileReader, FileWriter
from broker_node.restoration.slot_copies import SlotCopies
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import (
    OF_SHARD,
    ids_key,
    ids_scope,
    sequence_key,
    slot_range,
    unpack_expiry_key,
)
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.records import verified_payload, with_checksum
from mq9.errors import Mq9Error


def broker(directory: Path, slots: dict[int, SlotRow]) -> Path:
    """A store with one row of each slot in each table. Their keys end with the name of the directory."""
    batch, name = Batch(), directory.name.encode()
    for slot, row in slots.items():
        key = slot_range(slot)[0]
        batch.put(Table.SLOT, key, with_checksum(key, encode(row)))
        batch.put(Table.META, sequence_key(slot), name)
        for table in SLOT_TABLES:
            batch.put(table, key + name, b"row")
    with closing(LmdbStore(directory)) as store:
        store.commit(batch)
    return directory


def test_each_slot_comes_from_its_newest_complete_copy(tmp_path: Path) -> None:
    old, new, longer, incomplete = (
        SlotRow(9, [(1, 1)]),
        SlotRow(5, [(1, 1), (7, 5)]),
        SlotRow(10, [(1, 1)]),
        SlotRow(0, [], True),
    )
    one = broker(tmp_path / "one", {0: old, 1: new, 2: old, 3: old, 255: incomplete})
    two = broker(tmp_path / "two", {1: old, 2: longer, 3: incomplete, 255: new})
    (one / "pushed-2.receipts").write_text("old")
    (two / "pushed-2.receipts").write_text("new")
    combine_stores([one, two], tmp_path / "all")
    expected = {0: b"one", 1: b"one", 2: b"two", 3: b"one", 255: b"two"}
    with closing(LmdbStore(tmp_path / "all")) as store:
        for table in SLOT_TABLES:
            assert store.keys(table, *slot_range(None), 99) == [
                slot_range(slot)[0] + name for slot, name in expected.items()
            ]
        assert {slot: store.get(Table.META, sequence_key(slot)) for slot in expected} == expected
        assert {
            (log.epoch, log.last)
            for log in (ShardLog(store, range(slot, slot + 1)) for slot in range(256))
        } == {(0, 1)}
    assert (tmp_path / "all" / "pushed-2.receipts").read_text() == "new"


def test_missing_data_is_an_error(tmp_path: Path) -> None:
    one = broker(tmp_path / "one", {3: SlotRow(needs_snapshot=True)})
    with pytest.raises(Mq9Error, match="no broker has a complete copy of slot 3"):
        combine_stores([one], tmp_path / "all")
    with pytest.raises(Mq9Error, match=r"two/data\.mdb is missing"):
        combine_stores([one, tmp_path / "two"], tmp_path / "all")


def with_shard(
    directory: Path, shard: range, epoch: int, ids: dict[bytes, list[tuple[int, ...]]]
) -> Path:
    batch = Batch()
    with closing(LmdbStore(directory)) as store:
        ShardLog(store, shard).restart(batch, 1, needs_snapshot=False, history=[(epoch, 1)])
        for slot in shard:
            batch.put(Table.AGENT, slot_range(slot)[0], directory.name.encode())
        for key, entries in ids.items():
            batch.put(
                Table.IDS,
                key,
                with_checksum(key, b"".join(ENTRY.pack(*entry) for entry in entries)),
            )
        store.commit(batch)
    return directory


def restore_stores(sources: list[Path], target: Path) -> None:
    target.mkdir()
    with closing(FileWriter(target / "data.mdb")) as writer:
        copies = SlotCopies(writer)
        for source in sources:
            with closing(FileReader(source / "data.mdb")) as reader:
                copies.add(reader)


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("is_restore", [False, True])
def test_copies_with_different_shards_give_each_slot_its_ids(
    tmp_path: Path, is_restore: bool, step: int
) -> None:
    def entry(slot: int, until_ms: int, end: int = 1) -> tuple[int, ...]:
        return end, 7, until_ms, ids_scope(slot) + 1

    shared, full = ids_key(ids_scope(4), b"id", OF_SHARD), (0, 0, 90, 0)
    own = {slot: ids_key(ids_scope(slot), b"id") for slot in range(4, 8)}
    ids = {
        shared: [entry(4, 10), entry(5, 10), entry(6, 10), entry(6, 30, 2), full],
        own[6]: [entry(6, 20), entry(6, 20, 2)],
    }
    whole = with_shard(tmp_path / "whole", range(4, 8), 1, ids)
    half = with_shard(tmp_path / "half", range(4, 6), 3, {shared: [entry(5, 40)]})
    (restore_stores if is_restore else combine_stores)([whole, half][::step], tmp_path / "all")
    with closing(FileReader(tmp_path / "all" / "data.mdb")) as result:
        assert [name for _, name in result.rows(Table.AGENT)] == [
            b"half",
            b"half",
            b"whole",
            b"whole",
        ]
        found = {
            key: set(ENTRY.iter_unpack(verified_payload(key, row)))
            for key, row in result.rows(Table.IDS)
        }
        assert found == {
            own[5]: {entry(5, 40)},
            own[6]: {entry(6, 20), entry(6, 30, 2), full},
            own[7]: {full},
        }
        ends = [(key[1], *unpack_expiry_key(key)[::2]) for key, _ in result.rows(Table.EXPIRY)]
        assert ends == [(5, 40, own[5]), (6, 90, own[6]), (7, 90, own[7])]
