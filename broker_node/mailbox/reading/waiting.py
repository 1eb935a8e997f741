"""Counts and finds the messages that wait for a consumer of a group, without leasing them."""

from typing import Final

from broker_node.mailbox.model import UNTIL_ACKED, Mailbox
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.state.delivery import READY, Delivery
from broker_node.mailbox.state.fetch_request import FetchParams
from broker_node.mailbox.state.group import Group
from broker_node.storage.interface import Table
from broker_node.storage.layout import tier_range
from mq9.common.config.limits import GROUP_LAG_COUNT_MAX

# Counts are exact for up to this many deliveries. Above it, a deleted message may be included.
_EXAMINED_MAX: Final = 1000


def returned_to(group: Group) -> list[Delivery]:
    """Return the READY deliveries of a group, each once."""
    # The heaps can contain a delivery several times.
    by_id = {
        msg_id: each
        for cursor in group.tiers
        for msg_id, each in cursor.ready
        if each.state == READY
    }
    return list(by_id.values())


def count_waiting(groups: GroupStore, mailbox: Mailbox, name: str) -> int:
    """Return how many messages wait for the named group, including staged ones."""
    group = groups.find(mailbox, name)
    if group is None:
        return mailbox.messages
    returned = sum(len(cursor.ready) for cursor in group.tiers)
    if returned <= _EXAMINED_MAX:
        returned = len(returned_to(group))
    keeps_acked = mailbox.definition.retention != UNTIL_ACKED or len(mailbox.groups) > 1
    if keeps_acked and mailbox.messages > GROUP_LAG_COUNT_MAX:
        # Counting the acknowledged messages would read too many keys, so use the capped lag.
        summary = next(each for each in groups.summaries(mailbox) if each.name == name)
        return returned + summary.lag - summary.unacked
    reached = group.unacked_count
    if keeps_acked or reached <= _EXAMINED_MAX:
        reached = _count_reached(mailbox, group)
    return max(mailbox.messages - reached + returned, 0)


def _count_reached(mailbox: Mailbox, group: Group) -> int:
    """Count the stored messages that the group has reached or acknowledged."""
    reached = 0
    deleted = mailbox.staged.deletions  # The store still has these messages.
    for tier, cursor in enumerate(group.tiers):
        position = cursor.last_delivered_id
        ahead = [(max(low, position), high) for low, high in cursor.unread_ranges]
        for low, high in [(0, position), *ahead]:
            if low >= high or not mailbox.counts[tier]:
                continue
            start, stop = tier_range(mailbox.id, tier, low, high)
            keys = mailbox.store.keys(Table.MESSAGE, start, stop, mailbox.last_id)
            if deleted:
                reached += sum(int.from_bytes(key[-8:]) not in deleted for key in keys)
            else:
                reached += len(keys)
    return reached


def share_of_reader(mailbox: Mailbox, group: Group, readers: int) -> int:
    """Return how many messages one of several readers may take.

    This reads no row, so the result can be too high.
    """
    waiting = sum(
        len(cursor.ready) + min(count, mailbox.visible_id - cursor.last_delivered_id)
        for cursor, count in zip(group.tiers, mailbox.counts, strict=True)
    )
    rounded_up = (waiting + readers - 1) // readers
    return max(1, rounded_up)


def first_waiting(
    groups: GroupStore, mailbox: Mailbox, name: str, tier: int
) -> tuple[Group, Delivery] | None:
    """Return the named group and its next delivery in a tier, which stays READY.

    The group is created if necessary. The result is None if no message waits.
    """
    group = groups.find(mailbox, name) or groups.create_group(mailbox, None, FetchParams(0, name))
    cursor = group.tiers[tier]
    delivery = group.pop_ready(tier)
    while delivery is None and cursor.last_delivered_id < mailbox.visible_id:
        start, stop = tier_range(mailbox.id, tier, cursor.last_delivered_id, mailbox.visible_id)
        keys = mailbox.store.keys(Table.MESSAGE, start, stop, 1)
        if not keys:
            break
        msg_id = int.from_bytes(keys[0][-8:])
        if acked_id := cursor.acked_until(msg_id):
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
    """Keep a message from all consumers, and reject the reports of its last one."""
    group.delay([delivery])
    delivery.lease = None
