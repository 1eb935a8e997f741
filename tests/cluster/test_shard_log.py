"""The log of a slot: its limits, and what it knows after a restart."""

import pytest

from broker_node.cluster.replication.shard_log import ShardLog
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import slot_range
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import SHARD_LOG_BYTES_MAX, SLOT_LOG_BYTES_MAX, SLOT_LOG_ENTRIES_MAX
from tests.cluster.simulation import Simulation, small_limits

SLOT = 3
SHARD = range(SLOT, SLOT + 1)
ROWS = {int(Table.MESSAGE): {b"key": b"value"}}


def append(log: ShardLog, *offsets: int) -> None:
    for offset in offsets:
        batch = Batch()
        log.append(batch, offset, ROWS)
        log.store.commit(batch)


def stored(log: ShardLog) -> list[int]:
    """The last offset of each entry in the store."""
    keys = log.store.keys(Table.SLOT_LOG, *slot_range(SLOT), 1 << 20)
    return [int.from_bytes(key[2:]) for key in keys]


def check_restart(log: ShardLog) -> None:
    """A restarted broker knows the same."""
    restarted = ShardLog(log.store, SHARD)
    assert (restarted.log_start, restarted.last, restarted.needs_snapshot) == (
        log.log_start,
        log.last,
        False,
    )


@pytest.mark.slow
def test_number_of_entries_has_a_limit() -> None:
    log = ShardLog(MemoryStore(), SHARD)
    batch = Batch()
    for offset in range(1, SLOT_LOG_ENTRIES_MAX + 1):
        log.append(batch, offset, ROWS)
    log.store.commit(batch)
    assert log.log_start == 1
    last = SLOT_LOG_ENTRIES_MAX + 3
    append(log, *range(last - 2, last + 1))
    assert (log.log_start, stored(log)) == (4, list(range(4, last + 1)))
    check_restart(log)


def test_log_that_is_too_long_becomes_shorter_in_steps() -> None:
    """One commit should not delete the rows of a hundred thousand."""
    log = ShardLog(MemoryStore(), SHARD)
    starts = []
    for offset in range(SLOT_LOG_ENTRIES_MAX + 250, SLOT_LOG_ENTRIES_MAX + 254):
        append(log, offset)
        starts.append(log.log_start)
    assert starts == [101, 201, 253, 254]


def test_size_of_the_keys_has_a_limit() -> None:
    log = ShardLog(MemoryStore(), SHARD)
    append(log, *range(1, 300))
    batch = Batch()
    log.append(
        batch,
        300,
        {int(Table.MESSAGE): {b"%500d" % key: b"" for key in range(SLOT_LOG_BYTES_MAX // 500)}},
    )
    log.store.commit(batch)
    assert (log.log_start, stored(log)) == (300, [300])
    check_restart(log)


@pytest.mark.parametrize(
    ("offset", "log_start", "rows"),
    [(12, 1, [1, 2, 10, 11, 12]), (10, 1, [1, 2, 10]), (6, 7, []), (2, 1, [1, 2])],
)
def test_truncated_joint_entry_is_useless(offset: int, log_start: int, rows: list[int]) -> None:
    """The entries 3 to 10 are joint."""
    log = ShardLog(MemoryStore(), SHARD)
    append(log, 1, 2, 10, 11, 12, 13)
    batch = Batch()
    log.truncate(batch, offset)
    log._stage(batch)
    log.sweep(batch, 100)
    log.store.commit(batch)
    assert (log.last, log.log_start, stored(log)) == (offset, log_start, rows)
    check_restart(log)


def test_slot_without_replicas_removes_its_log_in_steps() -> None:
    log, rows = ShardLog(MemoryStore(), SHARD), Batch()
    append(log, *range(1, 151))
    rows.update(ROWS)
    for expected in (list(range(101, 151)), [], []):
        batch = Batch()
        log.append_unlogged(batch, rows)
        log.sweep(batch, 100)
        log.store.commit(batch)
        assert stored(log) == expected
        check_restart(log)
    append(log, 154)
    assert (log.log_start, stored(log)) == (154, [154])
    check_restart(log)


def test_new_log_replaces_a_corrupt_one() -> None:
    log = ShardLog(MemoryStore(), SHARD)
    append(log, 1, 2, 3)
    batch = Batch()
    batch.put(Table.SLOT_LOG, log.store.keys(Table.SLOT_LOG, *slot_range(SLOT), 2)[1], b"damaged")
    log.store.commit(batch)
    log = ShardLog(log.store, SHARD)
    assert (log.needs_snapshot, log.last, log.log_start) == (True, 0, 1)
    batch = Batch()
    log.restart(batch, 7, needs_snapshot=False)
    log.sweep(batch, 100)
    log.store.commit(batch)
    append(log, 8)
    assert (log.log_start, stored(log)) == (8, [8])
    check_restart(log)


def test_start_reads_only_the_end_of_a_long_log() -> None:
    """The start would count a corrupt entry as a loss if it read it."""
    shard, rows = (
        range(SLOT, SLOT + 10),
        {int(Table.MESSAGE): {b"%500d" % key: b"" for key in range(100)}},
    )
    log, batch = ShardLog(MemoryStore(), shard), Batch()
    log.set_long(True)
    for offset in range(1, 1001):
        log.append(batch, offset, rows)
    log.store.commit(batch)
    assert (log.log_start, stored(log)) == (1, list(range(1, 1001)))
    batch = Batch()
    batch.put(
        Table.SLOT_LOG, log.store.keys(Table.SLOT_LOG, *slot_range(SLOT), 500)[-1], b"damaged"
    )
    log.store.commit(batch)
    restarted = ShardLog(log.store, shard)
    log.set_long(False)
    assert (restarted.needs_snapshot, restarted.log_start) == (False, log.log_start)
    assert 1000 - log.log_start == pytest.approx(SHARD_LOG_BYTES_MAX / 50_300, abs=2)
    restarted.sweep(batch, 1000)
    log.store.commit(batch)
    assert stored(log) == list(range(log.log_start, 1001))


def test_log_is_long_only_while_a_replica_can_use_it() -> None:
    """With the small limits, a log has 12 entries, and a long one up to 45."""
    with small_limits(1):
        world = Simulation(1, width=3)
        world.reply_s = (0.01,)
        world.run(3)
        log = world.brokers["a"].replicator.leaders[0].log

        def length_after(writes: int) -> int:
            for _ in range(writes):
                world.brokers["a"].partitions[0].write()
                world.run(world.now_s + 0.2)
            world.run(world.now_s + 2)
            assert (
                len(world.stores["a"].keys(Table.SLOT_LOG, *slot_range(0), 100))
                == log.last + 1 - log.log_start
            )
            return log.last + 1 - log.log_start

        assert length_after(20) == 12
        world.kill("c")
        assert (length_after(0), length_after(20)) == (12, 32)
        world.start("c")
        assert (length_after(0), "c" in world.view.slots[0].isr) == (12, True)
        world.kill("c")
        assert length_after(60) == 12
        world.settle()
