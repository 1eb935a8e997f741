"""Lets a task that continues after a wait or a question go before the new tasks of its tier.

Until a worker gets the message of such a task, a row marks it. The value of the row is the name of
the task's group. Each tier has two *queues* of these rows:

    STEP    mailbox, CONTINUED, tier, msg_id            an ordinary task
            mailbox, CONTINUED, TIERS + tier, msg_id    a *holder* of a place (held_places.py)

The group reaches these messages ahead of its position (group.py), and then treats them like
returned ones, so fair keys and key limits apply as usual. It reaches only as many as it needs soon,
because a million tasks can continue at the same time. A crowded group still reaches the holders,
because the messages that crowd it may be waiting for their keys.

The queues are rows, because a list in memory would be too large, and not survive a restart.
"""

from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.attempts import is_crowded
from broker_node.mailbox.reading.fair_index import id_before
from broker_node.mailbox.reading.fetch_batch import FetchBatch
from broker_node.mailbox.state.group import Group
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, StepRow, step_key, unpack_u64
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.limits import FAIR_GAPS_MAX

# A group reaches at least this many at a time, so that the rotation of fair keys sees most of them.
_READY_MIN: Final = 100


def put_continued(mailbox: Mailbox, tier: int, msg_id: int, group: str, *, is_holder: bool) -> None:
    """Stage the row that marks a continued task, in the atomic block of its message."""
    queue = tier + TIERS if is_holder else tier
    key = step_key(mailbox.id, StepRow.CONTINUED, queue, msg_id)
    mailbox.backend.commit.batch.put(Table.STEP, key, with_checksum(key, group.encode()))
    mailbox.hints.continued_id = msg_id


def delete_continued(mailbox: Mailbox, tier: int, msg_id: int) -> None:
    """Stage the deletion of the row, from whichever queue has it."""
    for queue in (tier, tier + TIERS):
        mailbox.backend.commit.batch.delete(
            Table.STEP, step_key(mailbox.id, StepRow.CONTINUED, queue, msg_id)
        )


def reach_continued(mailbox: Mailbox, group: Group, batch: FetchBatch) -> None:
    """Make the next continued tasks READY, before the batch is filled."""
    if mailbox.hints.continued_id is None:
        # After the mailbox was loaded, find out once whether any queue has a row.
        start = step_key(mailbox.id, StepRow.CONTINUED, 0, 0)
        stop = step_key(mailbox.id, StepRow.CONTINUED, 2 * TIERS, 0)
        has_rows = bool(mailbox.backend.store.keys(Table.STEP, start, stop, 1))
        mailbox.hints.continued_id = mailbox.last_id if has_rows else 0
    last_id = min(mailbox.hints.continued_id, mailbox.visible_id)
    limit = max(batch.limit, _READY_MIN)
    for tier, cursor in enumerate(group.tiers):
        if not mailbox.counts[tier] or len(cursor.ready) >= limit:
            continue
        if mailbox.definition.key_limit:
            after_id = max(cursor.holder_id, cursor.last_delivered_id)
            if after_id < last_id:
                cursor.holder_id = _reach(
                    mailbox, group, tier + TIERS, after_id=after_id, last_id=last_id, limit=limit
                )
        after_id = max(cursor.continued_id, cursor.last_delivered_id)
        if after_id >= last_id:
            continue
        if len(cursor.unread_ranges) < FAIR_GAPS_MAX and not is_crowded(group):
            cursor.continued_id = _reach(
                mailbox, group, tier, after_id=after_id, last_id=last_id, limit=limit
            )


def _reach(
    mailbox: Mailbox, group: Group, queue: int, *, after_id: int, last_id: int, limit: int
) -> int:
    """Make the group's next messages in one queue READY. Return the id up to which it has read."""
    tier = queue % TIERS
    cursor, name = group.tiers[tier], group.name.encode()
    start = step_key(mailbox.id, StepRow.CONTINUED, queue, after_id + 1)
    stop = step_key(mailbox.id, StepRow.CONTINUED, queue, last_id + 1)
    rows = mailbox.backend.store.scan(Table.STEP, start, stop, limit)
    for key, row in rows:
        msg_id = unpack_u64(key[-8:])
        if verified_payload(key, row) != name or group.has_reached(tier, msg_id):
            continue
        low = id_before(mailbox, tier, cursor.last_delivered_id, msg_id)
        if low == cursor.last_delivered_id:  # It is the next message anyway.
            group.skip(group.track(tier, msg_id))
        else:
            group.skip(group.track_ahead(tier, low, msg_id))
    return last_id if len(rows) < limit else unpack_u64(rows[-1][0][-8:])
