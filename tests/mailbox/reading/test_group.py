"""The bookkeeping of a consumer group, without a broker."""

import gc

import pytest

from broker_node.mailbox.state.delivery import READY, Delivery, Lease
from broker_node.mailbox.state.group import Group

NORMAL = 2


def fetch(group: Group, owner: int, count: int) -> list[Delivery]:
    """What a FETCH of a connection gets in a tier with the messages 1 to 5."""
    lease = Lease(owner)
    while len(lease.deliveries) < count:
        delivery = group.pop_ready(NORMAL) or group.track(
            NORMAL, group.tiers[NORMAL].last_delivered_id + 1
        )
        group.lease(lease, delivery)
    group.begin_lease(lease)
    return lease.deliveries


def test_example_in_the_module_docstring() -> None:
    group = Group("g", 1, (0, 0, 0, 0))
    cursor = group.tiers[NORMAL]
    first, second, third = fetch(group, 1, 3)
    fetch(group, 2, 2)
    assert (cursor.floor, cursor.ranges) == (0, {})
    group.ack(group.deliveries_up_to((5,)))
    assert (cursor.floor, cursor.ranges) == (0, {3: 5})
    assert group.ack(group.deliveries_of((second.msg_id,))).put == [(NORMAL, 1, 2)]
    assert (cursor.floor, cursor.ranges) == (0, {1: 2, 3: 5})
    assert group.ack([first]).delete == [(NORMAL, 1)]
    assert (cursor.floor, cursor.ranges) == (2, {3: 5})
    assert group.end_leases_of(1) == [third]
    assert third.state == READY
    assert fetch(group, 2, 1) == [third]
    group.ack(group.deliveries_up_to((3,)))
    assert (cursor.floor, cursor.ranges, group.unacked_count) == (5, {}, 0)


def test_descending_acks_leave_one_range_for_the_floor_to_delete() -> None:
    """A bulk cancel goes from the newest task to the oldest one."""
    group = Group("g", 1, (0, 0, 0, 0))
    first, *later = fetch(group, 1, 3000)
    rows = {}
    for delivery in reversed(later):
        changes = group.ack([delivery])
        for _, low in changes.delete:
            del rows[low]
        rows.update({low: high for _, low, high in changes.put})
    assert rows == group.tiers[NORMAL].ranges == {1: 3000}
    assert len(group.tiers[NORMAL].range_starts) < len(later) / 2
    assert group.ack([first]).delete == [(NORMAL, 1)]
    assert group.tiers[NORMAL].floor == 3000


@pytest.mark.parametrize("end", ["ack", "untrack", "removal"])
def test_leases_are_freed_without_the_garbage_collector(end: str) -> None:
    """In a broker, it rarely examines old objects."""
    gc.disable()
    gc.collect(0)  # now the youngest generation gets only the objects of this test
    try:
        group = Group("g", 1, (0, 0, 0, 0))
        fetch(group, 1, 3)
        if end == "ack":
            group.ack(group.deliveries_up_to((3,)))
        elif end == "untrack":
            for msg_id in (1, 2, 3):
                group.untrack(msg_id)
        else:
            group.end_all_leases()
            del group
        assert not [each for each in gc.get_objects(0) if isinstance(each, Lease)]
    finally:
        gc.enable()
