"""Finds out whether a consumer group has a message for a worker, without a FETCH."""

from itertools import chain

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fair_index import digest_of, has_keys_after
from broker_node.mailbox.reading.fair_taker import Fairness, FairTaker
from broker_node.mailbox.reading.key_places import KeyPlaces
from broker_node.mailbox.reading.key_rotation import KeyRotation
from broker_node.mailbox.state.delivery import READY, Delivery
from broker_node.mailbox.state.group import Group
from broker_node.storage.interface import Table
from broker_node.storage.layout import tier_range
from mq9.common.config.limits import UNACKED_PER_GROUP_MAX
from mq9.errors import NotLoaded


def has_ready(mailbox: Mailbox, group: Group, fair: FairTaker) -> bool:
    """Whether the group has a returned or new message that `key_limit` permits."""
    fairness = places = None
    if mailbox.definition.key_limit or group.fair is not None:
        fairness = fair.fairness_of(mailbox, group)
        places = fairness.places
    for cursor in group.tiers:
        for _, delivery in cursor.ready:
            if delivery.state == READY and _may_get_place(mailbox, places, delivery):
                return True
    try:
        return any(
            count and _has_unread(mailbox, group, fairness, tier)
            for tier, count in enumerate(mailbox.counts)
        )
    except NotLoaded:
        return True  # A block of the archive follows the position of the group.


def _may_get_place(mailbox: Mailbox, places: KeyPlaces | None, delivery: Delivery) -> bool:
    """Whether `key_limit` may let the group get a READY delivery."""
    if places is None or delivery.msg_id in places.holders:
        return True
    digest = digest_of(mailbox, delivery.tier, delivery.msg_id)
    # If a waiting task holds a place of the key, this may be the message that continues it.
    return not places.is_full(digest) or places.held.count(digest) > 0


def _has_unread(mailbox: Mailbox, group: Group, fair: Fairness | None, tier: int) -> bool:
    """Whether the group can get a message of this tier that it has not reached yet."""
    cursor = group.tiers[tier]
    if fair is not None:
        if tier not in fair.rotations and has_keys_after(mailbox, tier, cursor.last_delivered_id):
            fair.rotations[tier] = KeyRotation(mailbox, group, tier)
        if tier in fair.rotations:
            return fair.rotations[tier].may_deliver(fair.places)
    if group.unacked_count >= UNACKED_PER_GROUP_MAX:
        return False

    # After a restart, acknowledged ranges can follow the position, so search the gaps between them.
    # An empty range at the end of the mailbox closes the last gap.
    after_id = cursor.last_delivered_id
    for low, high in chain(cursor.unread_ranges, [(mailbox.visible_id, mailbox.visible_id)]):
        if after_id < low:
            start, stop = tier_range(mailbox.id, tier, after_id, low)
            if mailbox.store.keys(Table.MESSAGE, start, stop, 1):
                return True
        after_id = max(after_id, high)
    return False
