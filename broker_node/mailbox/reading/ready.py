"""Finds out whether a consumer group has a message for a worker, without a FETCH."""

from __future__ import annotations

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.delivery import READY
from broker_node.mailbox.reading.fair_index import digest_of, has_keys_after
from broker_node.mailbox.reading.fair_taker import FairTaker
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.key_turns import Turns
from broker_node.storage.interface import Table
from broker_node.storage.layout import tier_range
from mq9.errors import NotLoaded
from mq9.limits import UNACKED_PER_GROUP_MAX


def has_ready(mailbox: Mailbox, group: Group, fair: FairTaker) -> bool:
    """Whether messages have returned to the group, or it has not reached some, and `key_limit` permits one of them."""
    places = (
        fair.fairness_of(mailbox, group).places
        if mailbox.definition.key_limit or group.fair is not None
        else None
    )
    for each in (
        delivery
        for cursor in group.tiers
        for _, delivery in cursor.ready
        if delivery.state == READY
    ):
        if places is None or each.msg_id in places.holders:
            return True
        digest = digest_of(mailbox, each.tier, each.msg_id)
        # it can be the message that continues the holder
        if not places.is_full(digest) or places.held.count(digest):
            return True
    try:
        return any(
            count and _has_unread(mailbox, group, tier) for tier, count in enumerate(mailbox.counts)
        )
    except NotLoaded:
        return True  # a block of the archive follows the position of the group


def _has_unread(mailbox: Mailbox, group: Group, tier: int) -> bool:
    """After a restart, ranges of acknowledged messages can follow the position of the group."""
    cursor, fair = group.tiers[tier], group.fair
    if (
        fair is not None
        and tier not in fair.turns
        and has_keys_after(mailbox, tier, cursor.last_delivered_id)
    ):
        fair.turns[tier] = Turns(mailbox, group, tier)
    if fair is not None and tier in fair.turns:
        return fair.turns[tier].may_deliver(fair.places)
    if group.unacked_count >= UNACKED_PER_GROUP_MAX:
        return False
    after_id = cursor.last_delivered_id
    for low, high in (*cursor.unread_ranges, (mailbox.visible_id, mailbox.visible_id)):
        if after_id < low and mailbox.store.keys(
            Table.MESSAGE, *tier_range(mailbox.id, tier, after_id, low), 1
        ):
            return True
        after_id = max(after_id, high)
    return False
