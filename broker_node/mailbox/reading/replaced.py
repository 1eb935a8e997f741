"""Lets running attempts continue after a compaction key has replaced their message.

The replaced message is deleted as usual, so readers and other groups get only the new one. But a
group whose worker has the old message keeps the delivery until this attempt ends, together with
its place under `key_limit` and its file. There is no further attempt.

The deletion ensures that no worker sees an old value after a new one. The attempt continues even
across a failover, and gets no dead letter. It loses its file only if it began during the replacing
commit. Keeping the old message would force every reader to hide it.
"""

from collections.abc import Iterable

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.state.delivery import LEASED, Delivery, StoredDelivery
from broker_node.mailbox.state.group import Group


def mark_replaced(
    mailbox: Mailbox, groups: GroupStore, msg_id: int, digest: bytes
) -> list[tuple[Group, Delivery]]:
    """Mark the running attempts of a replaced message, and return those that were not marked yet.

    The caller stores their rows. `digest` identifies the fair key of the message. It may be empty,
    because a group that counts places knows the key of each holder.
    """
    if not mailbox.groups_loaded:
        groups.load(mailbox)
    running = []
    for group in mailbox.groups.values():
        delivery = group.separate_by_id().get(msg_id) if group.leases else None
        if delivery is None or delivery.state != LEASED or is_replaced(group, msg_id):
            continue
        stored = group.stored.setdefault(msg_id, StoredDelivery(delivery.tier, delivery.count))
        stored.replaced = digest if group.fair is None else group.fair.key_of_place(msg_id, digest)
        running.append((group, delivery))
    if running:
        groups.reader.mailboxes.large_objects.keep(mailbox, msg_id, is_kept=True)
    return running


def is_replaced(group: Group, msg_id: int) -> bool:
    """Return whether the group has a delivery that has outlived its replaced message."""
    stored = group.stored.get(msg_id)
    return stored is not None and stored.replaced is not None


def end_replaced(
    mailbox: Mailbox, groups: GroupStore, group: Group, deliveries: Iterable[Delivery]
) -> list[Delivery]:
    """Forget those of the ended attempts whose message was replaced, and return the others.

    The file of such a message is released when no group works on it any more.
    """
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
