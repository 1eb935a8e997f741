"""The tasks that a worker could not open, and that the other workers of its group try first.

Replicas of an agent can have different keys, and one that refuses tasks is the fastest of all. So
its refusal counts only for its own connection. Nothing here is stored: after a restart, a worker
refuses again. See docs/design/encryption.md#missing-keys.
"""

from collections.abc import Iterable
from typing import Final

from broker_node.mailbox.model import ConnectionId, Mailbox
from broker_node.mailbox.state.delivery import NO_CONNECTION, Delivery
from broker_node.mailbox.state.fetch_request import responding_polls
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.state.reserved import Decline
from mq9.common.config.limits import DECLINED_TASK_WAIT_MS

# The clients begin the reason of such an ACK with one of these error codes.
KEY_REASONS: Final = ("NOT_SEALED", "NO_KEY")


def note_decline(group: Group, delivery: Delivery) -> Decline | None:
    """Record that the worker of a task cannot open it. Returns None if that is no news."""
    stored, lease = group.stored.get(delivery.msg_id), delivery.lease
    if stored is None or not stored.task or lease is None:
        return None
    group.declines = group.declines or {}
    decline = group.declines.setdefault(delivery.msg_id, Decline())
    if lease.owner in decline.owners:
        return None
    decline.owners |= {lease.owner}
    return decline


def waits_for_others(
    mailbox: Mailbox,
    group: Group,
    decline: Decline,
    now_ms: int,
    recent: Iterable[ConnectionId] = (),
) -> bool:
    """Return whether a worker that has not declined the task may still take it.

    A worker between two requests is invisible, so the task waits some time after it has seen one.
    `recent` are further connections that count as workers.
    """
    waiting = (
        poll.params.owner
        for poll in responding_polls(mailbox)
        if poll.params.group == group.name and (group.tags or not poll.params.tags)
    )
    if {*waiting, *group.leases, *recent} - decline.owners - {NO_CONNECTION}:
        decline.until_ms = now_ms + DECLINED_TASK_WAIT_MS
    return now_ms < decline.until_ms
