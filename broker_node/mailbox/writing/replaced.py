"""Attempts that continue after a key has replaced their message.

The message is deleted like every replaced one, so readers and other groups get only the new one. But a group whose worker has the
message keeps the delivery, with its place of `key_limit` and its file, until this attempt ends. There is no further attempt.
"""

from __future__ import annotations

from collections.abc import Iterable

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.delivery import LEASED, Delivery, StoredDelivery
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.group_store import GroupStore
from mq9.features import REPLACED_FILES


def mark_replaced(
    mailbox: Mailbox, groups: GroupStore, msg_id: int, digest: bytes
) -> list[tuple[Group, Delivery]]:
    """A message is replaced. Returns its running attempts that are not marked yet, whose rows the caller stores.

    `digest`: of its fair key. Without one, the places of each group tell it.
    """
    if not mailbox.groups_loaded:
        groups.load(mailbox)
    running = []
    for group in mailbox.groups.values():
        delivery = group.separate_by_id().get(msg_id) if group.leases else None
        if delivery is not None and delivery.state == LEASED and not is_replaced(group, msg_id):
            places = group.fair.places if group.fair is not None else None
            stored = group.stored.setdefault(msg_id, StoredDelivery(delivery.tier, delivery.count))
            stored.replaced = digest if places is None else places.holders.get(msg_id, digest)
            running.append((group, delivery))
    if running and groups.reader.mailboxes.owner.feature_level >= REPLACED_FILES:
        groups.reader.mailboxes.large_objects.keep(mailbox, msg_id, is_kept=True)
    return running


def is_replaced(group: Group, msg_id: int) -> bool:
    """Whether the group has a delivery that has outlived its message."""
    stored = group.stored.get(msg_id)
    return stored is not None and stored.replaced is not None


def end_replaced(
    mailbox: Mailbox, groups: GroupStore, group: Group, deliveries: Iterable[Delivery]
) -> list[Delivery]:
    """These attempts have ended: the group forgets those whose message is replaced. Returns the others."""
    others = []
    for delivery in deliveries:
        msg_id = delivery.msg_id
        if not is_replaced(group, msg_id):
            others.append(delivery)
            continue
        with mailbox.backend.commit.atomic():
            groups.stage_changes(mailbox, group, group.untrack(msg_id))
            if not any(is_replaced(each, msg_id) for each in mailbox.groups.values()):
                groups.reader.mailboxes.large_objects.keep(mailbox, msg_id, is_kept=False)
    return others
