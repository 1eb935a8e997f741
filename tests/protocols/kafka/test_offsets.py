"""The committed offsets of groups on disk: their limits, and how long the broker keeps them."""

import asyncio

import pytest

from broker_node.protocols.kafka.offsets import Offset, Place, StoredOffsets, delete_unused
from broker_node.storage.interface import Table
from mq9.common.config.limits import (
    KAFKA_GROUPS_PER_SLOT_MAX,
    KAFKA_GROUPS_PER_USER_MAX,
    KAFKA_OFFSETS_KEPT_DAYS,
    KAFKA_OFFSETS_PER_GROUP_MAX,
)
from mq9.errors import Mq9Error
from mq9.testing.broker import InProcessBroker
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster

pytestmark = pytest.mark.anyio
SLOT = 3
DAY_S = 86_400


def group(
    broker: InProcessBroker, name: str = "g", slot: int = SLOT, user: str = "", account: str = ""
) -> StoredOffsets:
    return StoredOffsets(broker.broker.partition, slot, name, user, account)


async def commit(
    broker: InProcessBroker, offsets: StoredOffsets, found: dict[Place, Offset]
) -> None:
    async def run_broker() -> None:
        broker.loop.run()

    await asyncio.gather(offsets.commit(found), run_broker())


def stored(broker: InProcessBroker, name: str = "g") -> dict[Place, int]:
    return {place: offset.offset for place, offset in group(broker, name).all().items()}


def rows(broker: InProcessBroker) -> int:
    return len(broker.broker.store.keys(Table.KAFKA_OFFSET, b"", b"\xff" * 9, 1 << 20))


async def test_group_has_its_own_offsets(broker: InProcessBroker) -> None:
    await commit(
        broker, group(broker), {("box", 0): Offset(7, "half"), ("mq9.audit", 200): Offset(8)}
    )
    await commit(broker, group(broker, "other"), {("box", 0): Offset(1)})
    assert stored(broker) == {("box", 0): 7, ("mq9.audit", 200): 8}
    assert [
        offset.metadata for offset in group(broker).find([("box", 0), ("box", 1)]).values()
    ] == ["half"]


async def test_unused_offsets_are_deleted(broker: InProcessBroker) -> None:
    await commit(broker, group(broker, "used"), {("box", 0): Offset(7)})
    await commit(broker, group(broker, "unused"), {("box", 0): Offset(7), ("other", 0): Offset(7)})
    for _ in range(KAFKA_OFFSETS_KEPT_DAYS + 1):
        broker.clock.jump_wall(DAY_S)
        group(broker, "used").keep()
        group(broker, "without offsets").keep()
        delete_unused(broker.broker.partition, SLOT)
        broker.loop.run()
    assert stored(broker, "used") == {("box", 0): 7}
    assert stored(broker, "unused") == {}
    assert rows(broker) == 2, "the offset, and the day of the last use"


@pytest.mark.slow
async def test_offsets_and_groups_have_limits(broker: InProcessBroker) -> None:
    await commit(
        broker,
        group(broker),
        {("box", number): Offset(1) for number in range(KAFKA_OFFSETS_PER_GROUP_MAX)},
    )
    with pytest.raises(Mq9Error, match="offsets of one group"):
        await commit(broker, group(broker), {("another", 0): Offset(1)})
    await commit(broker, group(broker), {("box", 0): Offset(2)})
    for number in range(1, KAFKA_GROUPS_PER_SLOT_MAX):
        await commit(broker, group(broker, f"g{number}"), {("box", 0): Offset(1)})
    with pytest.raises(Mq9Error, match="groups of Kafka clients"):
        await commit(broker, group(broker, "one more"), {("box", 0): Offset(1)})
    await commit(broker, group(broker, "in another slot", SLOT + 1), {("box", 0): Offset(1)})


async def test_each_user_has_groups_of_its_own(broker: InProcessBroker) -> None:
    """They continue from the offsets that the group had without access control."""
    anna, bob = (group(broker, user=name) for name in ("anna", "bob"))
    await commit(broker, group(broker), {("box", 0): Offset(7), ("other", 0): Offset(1)})
    await commit(broker, anna, {("box", 0): Offset(9)})
    assert [found.all()["box", 0].offset for found in (anna, bob, group(broker))] == [9, 7, 7]
    assert anna.find([("other", 0)])["other", 0].offset == 1
    for number in range(1, KAFKA_GROUPS_PER_USER_MAX):
        await commit(broker, group(broker, f"g{number}", user="anna"), {("box", 0): Offset(1)})
    with pytest.raises(Mq9Error, match="groups of Kafka clients"):
        await commit(broker, group(broker, "one more", user="anna"), {("box", 0): Offset(1)})
    await commit(broker, bob, {("box", 0): Offset(2)})


@pytest.mark.parametrize("committed", [[], ["busy"], ["busy", "quiet"]])
async def test_inherited_offsets_stay_while_a_group_needs_them(broker, committed):
    """Access control begins, and the group has no new message to commit in some partitions."""
    anna = group(broker, user="anna")
    await commit(broker, group(broker), {("busy", 0): Offset(7), ("quiet", 0): Offset(7)})
    for topic in committed:
        await commit(broker, anna, {(topic, 0): Offset(7)})

    def pass_days(*, is_used):
        for _ in range(KAFKA_OFFSETS_KEPT_DAYS + 1):
            broker.clock.jump_wall(DAY_S)
            if is_used:
                anna.keep()
            delete_unused(broker.broker.partition, SLOT)
            broker.loop.run()

    pass_days(is_used=True)
    assert [each.offset for each in anna.all().values()] == [7, 7]
    assert bool(stored(broker)) == ("quiet" not in committed)
    pass_days(is_used=False)
    assert rows(broker) == 0


async def test_one_network_cannot_create_all_groups_of_a_slot(broker: InProcessBroker) -> None:
    for number in range(KAFKA_GROUPS_PER_SLOT_MAX * 9 // 10):
        await commit(
            broker, group(broker, f"g{number}", account="192.0.2.1"), {("box", 0): Offset(1)}
        )
    with pytest.raises(Mq9Error, match="groups of Kafka clients"):
        await commit(
            broker, group(broker, "one more", account="192.0.2.1"), {("box", 0): Offset(1)}
        )
    await commit(broker, group(broker, "g0", account="192.0.2.1"), {("box", 0): Offset(2)})
    await commit(broker, group(broker, "another", account="192.0.2.2"), {("box", 0): Offset(1)})


async def test_new_offsets_replace_old_ones_in_a_full_group(broker: InProcessBroker) -> None:
    """For example a group that reads many mailboxes, each of which exists for a day."""
    await commit(
        broker,
        group(broker),
        {(f"old{number}", 0): Offset(1) for number in range(KAFKA_OFFSETS_PER_GROUP_MAX - 1)},
    )
    broker.clock.jump_wall((KAFKA_OFFSETS_KEPT_DAYS + 1) * DAY_S)
    await commit(broker, group(broker), {("recent", 0): Offset(2)})
    await commit(broker, group(broker), {("new", 0): Offset(3), ("old1", 0): Offset(4)})
    assert stored(broker) == {("recent", 0): 2, ("new", 0): 3, ("old1", 0): 4}


async def test_offsets_stay_in_their_slot_across_merges_and_splits() -> None:
    cluster = InProcessCluster("ab")
    for number, shards in enumerate(
        ({range(SLOTS): "a"}, {range(2): "a", range(2, SLOTS): "b"}, {range(SLOTS): "a"})
    ):
        cluster.reshape(shards)
        leader = cluster[cluster.leaders[SLOT][0]]
        offsets = StoredOffsets(leader.router.partition(SLOT), SLOT, "g", "")
        assert [each.offset for each in offsets.all().values()] == list(range(number))
        await commit(leader, offsets, {("box", number): Offset(number)})
    assert {
        int.from_bytes(key[:2])
        for key in cluster.store.keys(Table.KAFKA_OFFSET, b"", b"\xff" * 9, 99)
    } == {SLOT}
    cluster.close()
