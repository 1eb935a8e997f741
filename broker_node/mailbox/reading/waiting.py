"""The messages that wait for a consumer of a group: how many they are, and which one is the next."""

from __future__ import annotations

from typing import Final

from broker_node.mailbox.model import UNTIL_ACKED, Mailbox
from broker_node.mailbox.reading.delivery import READY, Delivery
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.group_store import FetchParams, GroupStore
from broker_node.storage.interface import Table
from broker_node.storage.layout import tier_range
from mq9.limits import GROUP_LAG_COUNT_MAX

# deliveries of a group; above it, one that was deleted meanwhile can count
_EXAMINED_MAX: Final = 1000


def returned_to(group: Group) -> list[Delivery]:
    """The deliveries that the group has reached, and that wait."""
    return list(
        {
            msg_id: each
            for cursor in group.tiers
            for msg_id, each in cursor.ready
            if each.state == READY
        }.values()
    )


def count_waiting(groups: GroupStore, mailbox: Mailbox, name: str) -> int:
    """It includes staged messages."""
    if (group := groups.find(mailbox, name)) is None:
        return mailbox.messages
    returned = sum(len(cursor.ready) for cursor in group.tiers)
    if returned <= _EXAMINED_MAX:
        returned = len(returned_to(group))
    keeps_acked = mailbox.definition.retention != UNTIL_ACKED or len(mailbox.groups) > 1
    if keeps_acked and mailbox.messages > GROUP_LAG_COUNT_MAX:
        return returned + next(
            each.lag - each.unacked for each in groups.summaries(mailbox) if each.name == name
        )
    reached = group.unacked_count
    if keeps_acked or reached <= _EXAMINED_MAX:
        reached = _count_reached(mailbox, group)
    return max(mailbox.messages - reached + returned, 0)


def _count_reached(mailbox: Mailbox, group: Group) -> int:
    """The stored messages that the group has reached or acknowledged."""
    reached, staged = 0, mailbox.staged.deletions
    for tier, cursor in enumerate(group.tiers):
        position = cursor.last_delivered_id
        for low, high in [
            (0, position),
            *((max(low, position), high) for low, high in cursor.unread_ranges),
        ]:
            if low < high and mailbox.counts[tier]:
                keys = mailbox.store.keys(
                    Table.MESSAGE, *tier_range(mailbox.id, tier, low, high), mailbox.last_id
                )
                reached += (
                    sum(int.from_bytes(key[-8:]) not in staged for key in keys)
                    if staged
                    else len(keys)
                )
    return reached


def share_of_one(mailbox: Mailbox, group: Group, readers: int) -> int:
    """How many messages one of several readers may take. It reads no row, so it can be too high."""
    waiting = sum(
        len(cursor.ready) + min(count, mailbox.visible_id - cursor.last_delivered_id)
        for cursor, count in zip(group.tiers, mailbox.counts, strict=True)
    )
    return max(1, -(-waiting // readers))


def first_waiting(
    groups: GroupStore, mailbox: Mailbox, name: str, tier: int
) -> tuple[Group, Delivery] | None:
    """The next delivery of a tier. It stays READY."""
    group = groups.find(mailbox, name) or groups.create_group(mailbox, None, FetchParams(0, name))
    cursor, delivery = group.tiers[tier], group.pop_ready(tier)
    while delivery is None and cursor.last_delivered_id < mailbox.visible_id:
        keys = mailbox.store.keys(
            Table.MESSAGE,
            *tier_range(mailbox.id, tier, cursor.last_delivered_id, mailbox.visible_id),
            1,
        )
        if not keys:
            break
        if acked_id := cursor.acked_until(msg_id := int.from_bytes(keys[0][-8:])):
            cursor.last_delivered_id = acked_id
        elif msg_id in group.separate_by_id():
            group.catch_up(group.separate_by_id()[msg_id])
        else:
            delivery = group.track(tier, msg_id)
    if delivery is None:
        return None
    group.skip(delivery)
    return group, delivery


def withhold(group: Group, delivery: Delivery) -> None:
    """No consumer gets the message any more, and its last one cannot report on it."""
    group.delay([delivery])
    delivery.lease = None
