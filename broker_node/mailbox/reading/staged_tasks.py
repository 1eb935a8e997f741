"""A shortcut for new tasks: a waiting window leases them in the commit that stores them.

This saves one of the three commits of a task. It is allowed only if it cannot change the order of
delivery. The window gets the tasks after the commit, as it gets every task. Until then, their group
is ahead of `Mailbox.visible_id`.

The order cannot change if the group has received everything durable, and the other messages of the
commit are new tasks of normal priority. That excludes delays, deadlines, alternatives, sessions,
task groups, files, fair keys, `rate_limit` and `overtake_limit`. If the lease ends before the
commit, the message waits until it is durable. If the commit fails, the caller gets the error and
the window stays open.

See docs/design/tasks.md#records for the rejected alternatives.
"""

from collections.abc import Iterator

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fair_index import last_fair_ids
from broker_node.mailbox.reading.fetch_batch import FetchBatch
from broker_node.mailbox.state.delivery import Delivery
from broker_node.mailbox.state.fetch_request import ALL_TIERS
from broker_node.mailbox.state.group import Group
from mq9.common.config.limits import UNACKED_PER_GROUP_MAX
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL


def reach_staged(
    mailbox: Mailbox, group: Group, batch: FetchBatch
) -> Iterator[tuple[Delivery, StoredMessage]]:
    """Let the group reach the staged tasks, while the batch has capacity.

    The caller leases each task before it takes the next.
    """
    staged, definition = mailbox.staged.openings, mailbox.definition
    has_other_staged = len(staged) < mailbox.last_id - mailbox.visible_id
    if has_other_staged or not group.has_read(mailbox.visible_id):
        return  # Another message may have to come first.
    if group.tags or batch.params.tags or batch.params.tiers != ALL_TIERS:
        return
    if definition.rate_limit or definition.overtake_limit or last_fair_ids(mailbox):
        return
    reached_id = max(group.tiers[NORMAL].last_delivered_id, mailbox.visible_id)
    for msg_id in range(reached_id + 1, mailbox.last_id + 1):
        if batch.is_full or group.unacked_count >= UNACKED_PER_GROUP_MAX:
            return
        yield group.track(NORMAL, msg_id), staged[msg_id]
    group.on_read(mailbox.last_id)
