"""Stores a DELIVERY row for each delivery, so that the next leader of a shard can continue them.

Without these rows, a new leader forgets failed attempts and the newest leases. That is unavoidable
after a crash, but not when the leader hands the shard over. It waits for a moment in which no
ordinary lease exists, because such a lease ends with its connection, which may close before the
next leader has found it.

Many busy slots never have such a moment together. So after PATIENCE_S, their ordinary leases become
lasting (leases.py), long leases continue too, and queue groups of v1 clients pause. If a worker
stops before the next leader has found it, its messages return when its lease expires. If there is
still no such moment, the cluster stores the deliveries as they are
(cluster/membership/hand_overs.py).

If there are many leases, their rows are stored ahead, in steps, while clients are still served
(docs/design/cluster.md#hand-over).
"""

from collections.abc import Callable, Iterator
from math import inf
from typing import Final
from weakref import WeakKeyDictionary

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.leases import Leases
from broker_node.mailbox.reading.repeated_fetches import request_key
from broker_node.mailbox.state.delivery import DELAYED, LEASED, Delivery, Lease, StoredLease
from broker_node.mailbox.state.group import Group
from mq9.common.config.limits import ACK_WAIT_MS_MAX

# Longer leases delay a hand-over: the next leader may not notice soon that a worker has stopped.
LEASE_S_MAX: Final = 60.0
# Clients wait while the next leader loads the rows. These are the limits for one slot and for many.
DELIVERIES_MAX: Final = 10_000
SHARD_DELIVERIES_MAX: Final = 40_000
PATIENCE_S: Final = 0.5  # This is half of the time that one attempt of a hand-over has.
# Ends that are this close count as equal. All rows of a lease need the same end, although the
# clocks are read again each time that rows are staged.
_SAME_END_MS: Final = 1000
_FORGET_S: Final = 30.0  # An `ask` after a longer pause belongs to another hand-over.


class HandOver:
    """Finds the moment in which a partition can close, and stores its deliveries."""

    def __init__(self, leases: Leases, pause_claims: Callable[[], None]) -> None:
        self._leases = leases
        self._clock = leases.mailboxes.clock
        self._pause_claims = pause_claims
        self._first_asked_s = self._last_asked_s = -inf
        # The leases whose rows are stored ahead, each with the deadline that these rows have.
        self._stored_deadlines_s: WeakKeyDictionary[Lease, float] = WeakKeyDictionary()

    def ask(self, *, is_of_many: bool) -> str:
        """Return why the next leader could not continue all deliveries, or "" if it can.

        `is_of_many` says that several slots close together.
        """
        now_s, now_ms = self._clock.monotonic_s(), self._clock.wall_ms()
        if now_s > self._last_asked_s + _FORGET_S:
            self._first_asked_s = now_s
        self._last_asked_s = now_s
        is_urgent = is_of_many and now_s >= self._first_asked_s + PATIENCE_S
        if is_urgent:
            self._pause_claims()
        rows_left = SHARD_DELIVERIES_MAX if is_of_many else DELIVERIES_MAX
        for mailbox, group in self._groups():
            if mailbox.backend.is_memory and mailbox.waiters.windows and mailbox.staged.tasks:
                # This lasts for one iteration. A closed partition could not take the task back.
                return "a task in memory is being delivered"
            if group.claimed:
                return "a queue group has not received its messages"
            if not (is_urgent or _has_only_short_fences(group, now_s)):
                return "clients hold leases that end with their connection, or that are long"
            rows_left -= sum(lease.held for lease in _leases_of(group))
            unsaved = _unsaved(group) if rows_left >= 0 else []
            rows_left -= len(unsaved)
            if rows_left < 0:
                return "clients hold very many leases"
            # A delay without a time is that of a dead letter, until its mailbox has replied.
            if any(each.state == DELAYED and each.due_ms < now_ms for each in unsaved):
                return "a dead letter waits for its mailbox"
        return ""

    def stage_ahead(self, step_rows: int) -> Iterator[None]:
        """Stage the rows of the current leases in steps, unless one step is enough for all.

        The caller waits for the commit after each step.
        """
        found = [
            (mailbox, group, lease)
            for mailbox, group in self._groups()
            for lease in self._unstored(group)
        ]
        if sum(lease.held for _, _, lease in found) <= step_rows:
            return
        self._leases.close()  # See `stage_deliveries`.
        rows = 0
        for mailbox, group, lease in found:
            if not (lease.held and mailbox.has_group(group)) or _is_of_feed(lease):
                continue
            self._stage_lease(mailbox, group, lease)
            mailbox.backend.commit.then(ignore_result)
            self._stored_deadlines_s[lease] = lease.deadline_s
            rows += lease.held
            if rows >= step_rows:
                rows = 0
                yield

    def stage_deliveries(self) -> None:
        """Stage all rows that the next leader still needs."""
        # `Leases` stores its newest leases without their ends. Let it do that first, so that it
        # cannot overwrite the rows below.
        self._leases.close()
        for mailbox, group in self._groups():
            for lease in self._unstored(group):
                self._stage_lease(mailbox, group, lease)
            for delivery in _unsaved(group):
                due_ms = delivery.due_ms if delivery.state == DELAYED else 0
                self._leases.store(mailbox, group, delivery, due_ms=due_ms)
            mailbox.backend.commit.then(ignore_result)

    def _unstored(self, group: Group) -> list[Lease]:
        """Return the leases that were not stored ahead, or were renewed since."""
        deadlines_s = self._stored_deadlines_s
        return [lease for lease in _leases_of(group) if deadlines_s.get(lease) != lease.deadline_s]

    def _stage_lease(self, mailbox: Mailbox, group: Group, lease: Lease) -> None:
        """Stage the rows of a lease with its end. An ordinary lease becomes lasting."""
        group.separate()
        held = lease.held_deliveries()
        now_ms, left_s = self._clock.wall_ms(), lease.deadline_s - self._clock.monotonic_s()
        if lease.fence:
            # Its worker stays connected, and relies on the end that a reply has confirmed.
            due_ms = now_ms + round(left_s * 1000)
            for delivery in held:
                self._leases.store(mailbox, group, delivery, fence=lease.fence, due_ms=due_ms)
        elif held and group.reader is None:
            # A group with `reader` needs no rows: its only reader gets the messages again, in
            # order, and recognizes them.
            lease.request = lease.request or request_key(lease.reply_to)
            # An inherited lease may be that of a feed too. Its tenure keeps the later end.
            may_be_of_feed = _is_of_feed(lease) or lease.is_inherited
            duration_s = min(left_s, LEASE_S_MAX) if may_be_of_feed else left_s
            until_ms = now_ms + round(duration_s * 1000)
            if lease.lasting is None or lease.lasting.until_ms < until_ms - _SAME_END_MS:
                lease.lasting = StoredLease(until_ms, held[0].msg_id)
            for delivery in held:
                self._leases.store_leased(mailbox, group, delivery)

    def _groups(self) -> list[tuple[Mailbox, Group]]:
        """Return the groups that have unacknowledged deliveries, each with its mailbox."""
        active = self._leases.mailboxes.active.values()
        return [
            (mailbox, group)
            for mailbox in active
            for group in mailbox.groups.values()
            if group.unacked_count
        ]


def _leases_of(group: Group) -> Iterator[Lease]:
    return (lease for of_connection in group.leases.values() for lease in of_connection)


def _is_of_feed(lease: Lease) -> bool:
    """Whether the lease belongs to a feed, so that only its connection would end it."""
    return lease.length_ms == ACK_WAIT_MS_MAX and not lease.reply_to


def _has_only_short_fences(group: Group, now_s: float) -> bool:
    return all(
        lease.fence and lease.deadline_s - now_s <= LEASE_S_MAX for lease in _leases_of(group)
    )


def _unsaved(group: Group) -> list[Delivery]:
    """Return the delivered messages that have neither a lease nor a row."""
    return [
        each
        for each in group.separate_by_id().values()
        if each.state != LEASED and each.count and each.msg_id not in group.stored
    ]
