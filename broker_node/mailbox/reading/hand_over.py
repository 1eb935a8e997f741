"""What the next leader of a slot needs to continue the deliveries of its groups: a DELIVERY row for each of them.

Without these rows, a new leader forgets failed attempts and the newest leases. That is unavoidable after a crash, but not when
the leader hands the slot over. It waits for a moment in which no ordinary lease exists: these leases end with their connection,
and the next leader does not know the connection.
"""

from __future__ import annotations

from typing import Final

from broker_node.mailbox.mailboxes import ignore_result
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.delivery import CLAIMED, DELAYED, LEASED, Delivery
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.leases import Leases
from mq9.limits import RECONNECT_S

LEASE_S_MAX: Final = 60.0  # the next leader does not notice at once that the worker has stopped
DELIVERIES_MAX: Final = 10_000  # clients wait while their rows are stored


def stage_deliveries(leases: Leases) -> bool:
    """Put the rows into the open batch. False: the slot must stay here for now, and nothing is staged."""
    groups = [(mailbox, group) for mailbox in leases.mailboxes.active.values() for group in mailbox.groups.values()]
    now_s = leases.mailboxes.clock.monotonic_s()
    if not all(_can_continue(group, now_s) for _, group in groups):
        return False
    found = [(mailbox, group, each) for mailbox, group in groups for each in group.by_id.values() if each.count]
    if len(found) > DELIVERIES_MAX or not all(_has_next_time(group, delivery) for _, group, delivery in found):
        return False
    leases.close()  # it stores the newest leases in its own way, so it must not do that after this function
    now_ms = leases.mailboxes.clock.wall_ms()
    changed: dict[Mailbox, None] = {}
    for mailbox, group, delivery in found:
        lease = delivery.lease
        if delivery.state == LEASED and lease is not None:
            left_s = lease.deadline_s - now_s
            # A worker continues its lease whenever a third of it has passed.
            due_ms = now_ms + round(min(left_s, max(RECONNECT_S, left_s / 2)) * 1000)
            leases.store(mailbox, group, delivery, fence=lease.fence, due_ms=due_ms)
        elif delivery.msg_id not in group.stored:
            leases.store(mailbox, group, delivery)
        changed[mailbox] = None
    for mailbox in changed:
        mailbox.backend.commit.then(ignore_result)
    return True


def _can_continue(group: Group, now_s: float) -> bool:
    """Whether the next leader can continue all leases of the group."""
    leases = [lease for of_connection in group.leases.values() for lease in of_connection]
    return not group.claimed and all(lease.fence and lease.deadline_s - now_s <= LEASE_S_MAX for lease in leases)


def _has_next_time(group: Group, delivery: Delivery) -> bool:
    """Whether the next leader can know when the group gets the message again."""
    return delivery.state != CLAIMED and (delivery.state != DELAYED or delivery.msg_id in group.stored)
