"""Leases: begins, continues and ends them, and stores the deliveries that must survive a restart.

An ordinary lease exists only in memory, and ends with its connection. A lease with a fencing token also gets one
DELIVERY row for each message that it still holds after STORE_AFTER_S: messages that are processed quickly need no row.
It continues for RECONNECT_S after its connection has closed, and after a restart or a change of leader, so that its
worker can return. If the reply to the FETCH was lost, no worker has the messages, and nobody returns: the lease ends when the
FETCH is repeated (repeated_fetches.py).

    event                                 ordinary lease         lease with a fencing token
    the FETCH returns messages            in memory              in memory, then stored; for tasks, stored before the reply
    the connection closes                 ends                   ends after RECONNECT_S, or when it expires
    a broker ends it, or loses its link   ends                   ends after RECONNECT_S
    the broker restarts                   ends                   the same
    the connection moves to a broker      continues              continues
    the broker hands the shard over       becomes lasting        continues on the next leader (hand_over.py)
    the worker sends `working`            -                      starts again, for the connection of this request
    the FETCH is repeated                 (the same)             ends, if another connection repeats it
    the lease ends                        the messages are READY the same, and the rows contain the failed attempt
    then the worker reports               -                      the lease continues, if no other worker has got the message since
    the time limit of an attempt passes   this message fails, and the others stay in the lease; no later report for it counts

An ordinary lease with places of `key_limit` is *lasting*: it is stored before the reply, and continues until it expires if the
broker ends the connection, restarts or is replaced. Its worker may still run, and has no token to renew the lease.
A lease with a token is lasting if its FETCH asks for that. It also continues when the worker closes its connection.

A message that a worker has returned keeps a row until it is acknowledged (ack_processor.py).
A message with limits (attempts.py) is in `Group.stored` from its delivery on, and gets its row
like the others or when an attempt fails.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import groupby
from typing import Final, Protocol

import msgspec

from broker_node.base.callbacks import Done, ignore_result
from broker_node.base.holdings import holds
from broker_node.mailbox.model import ConnectionId, Mailbox
from broker_node.mailbox.reading.attempts import (
    definition_for,
    end_of_attempt_ms,
    for_crowded_retry,
    is_crowded,
    limits_of,
    may_have_limits,
    with_time_limit,
)
from broker_node.mailbox.reading.delivery import (
    DELAYED,
    LEASED,
    NO_CONNECTION,
    READY,
    Delivery,
    Lease,
    StoredDelivery,
    StoredLease,
)
from broker_node.mailbox.reading.fair_index import has_keys_after
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.group_store import FetchParams, GroupStore
from broker_node.mailbox.reading.key_turns import reach_stored
from broker_node.mailbox.reading.repeated_fetches import (
    RepeatedFetches,
    is_same_client,
    request_key,
)
from broker_node.mailbox.writing.replaced import end_replaced
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import TIERS, delivery_key, tier_range, unpack_delivery_key
from broker_node.storage.records import seal, unseal
from mq9.errors import Mq9Error, error
from mq9.limits import ATTEMPTS_KEPT, RECONNECT_S, RENEWED_S, UNACKED_PER_GROUP_MAX
from mq9.protocol.attempts import NO_ATTEMPTS, Attempts
from mq9.protocol.message import Fetched

EXPIRED: Final = "the lease expired"
DISCONNECTED: Final = "the worker disconnected"
# after a crash, a worker may have lost the messages that it got in this time
STORE_AFTER_S: Final = 1.0

# dead letters of one ACK, and time limits of one lease; the others follow
FAILURES_PER_TURN: Final = 200
# times that differ less are one: the two clocks are read a moment apart, and one of them is rounded
_SAME_TIME_S: Final = 0.01
_GROUPS_EXAMINED: Final = 8  # most connections use fewer groups; see `_GroupsOf`
_stored: Final = msgspec.msgpack.Decoder(StoredDelivery)


class _GroupsOf(set[tuple[Mailbox, Group]]):
    """Where one connection may have leases.

    Groups without one are removed when the set has doubled: they and their mailboxes may not exist any more, and a connection can
    stay open for months.
    """

    __slots__ = ("_examined_at",)

    def __init__(self) -> None:
        self._examined_at = _GROUPS_EXAMINED

    def include(self, mailbox: Mailbox, group: Group, owner: ConnectionId) -> None:
        if len(self) >= self._examined_at:
            self.difference_update([each for each in self if owner not in each[1].leases])
            self._examined_at = max(_GROUPS_EXAMINED, 2 * len(self))
        self.add((mailbox, group))


class LeaseEvents(Protocol):
    """What the leases report to their partition."""

    def on_returned(
        self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], reason: str | None = None
    ) -> None:
        """No worker has these messages any more. All of them have a DELIVERY row. Without `reason`, it is that of the
        latest failed attempt."""

    def on_resumed(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """The worker of an expired lease has this message again. It has a DELIVERY row."""

    def on_overdue(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        """These attempts have reached their time limit, and must end."""

    def on_waiting_letter(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """This dead letter must move in a later turn."""


@holds(for_clients="groups_of")
class Leases:
    """The leases of one partition."""

    def __init__(
        self,
        groups: GroupStore,
        wake: Callable[[Mailbox], None],
        on_missed: Callable[[Mailbox, Lease], None],
        events: LeaseEvents,
    ) -> None:
        """`wake` serves the waiting requests of a mailbox, after messages have returned.

        `on_missed` gets a lease whose worker has not reported in time.
        """
        self.mailboxes = groups.reader.mailboxes
        self.groups_of: dict[ConnectionId, _GroupsOf] = {}
        self._groups = groups
        self._wake = wake
        self._on_missed = on_missed
        self._events = events
        self._repeated: RepeatedFetches[Lease] = RepeatedFetches()
        # leases that are not stored, with their start
        self._new: deque[tuple[float, Mailbox, Group, Lease]] = deque()
        # by fence and message: the error for the next report
        self._withdrawn: dict[tuple[int, int], Mq9Error] = {}

    # --- Beginning and continuing ---------------------------------------------------------------------------------

    def begin(self, mailbox: Mailbox, group: Group, lease: Lease, lease_ms: int) -> None:
        """A FETCH returns the messages of this lease to its connection."""
        group.begin_lease(lease)
        lease.length_ms = lease_ms
        now_s = self.mailboxes.clock.monotonic_s()
        lease.deadline_s = now_s + lease_ms / 1000
        # most others end before `_store_next` sets their timer
        if not lease.fence or lease.deadline_s <= now_s + STORE_AFTER_S:
            self._set_timer(mailbox, group, lease)
        groups = self.groups_of.get(lease.owner)
        if groups is None or (mailbox, group) not in groups:
            self.groups_of.setdefault(lease.owner, _GroupsOf()).include(mailbox, group, lease.owner)
        if not lease.window:  # a window has no reply that could be lost as a whole
            self._repeated.add(lease.request, lease)
        if lease.fence:
            if not self._new:
                self.mailboxes.timers.at(now_s + STORE_AFTER_S, self._store_new)
            # it has ended: its timer would find nothing
            while self._new and not (self._new[0][3].held or self._new[0][3].late):
                self._new.popleft()
            self._new.append((now_s, mailbox, group, lease))

    def limit(
        self, mailbox: Mailbox, group: Group, lease: Lease, messages: list[Fetched]
    ) -> list[Fetched]:
        """After `begin`: apply the limits of attempts. Returns the messages as the worker gets them."""
        if not (mailbox.definition.attempt_timeout_ms or may_have_limits(messages)):
            for item in messages if group.stored else ():
                stored = group.stored.get(item.msg_id)
                # the mailbox has had a limit before
                if stored is not None and stored.limits is not None:
                    self._limit_one(mailbox, group, lease, item, NO_ATTEMPTS)
            return messages
        limited = []
        for item in messages:
            limits = limits_of(mailbox.definition, item.message.header)
            if item.deliveries > 1 and is_crowded(group):
                limits = for_crowded_retry(limits, mailbox.definition, lease.length_ms)
            self._limit_one(mailbox, group, lease, item, limits)
            limited.append(with_time_limit(item, limits.timeout_ms))
        if lease.ends_ms:
            self._set_timer(mailbox, group, lease)
        return limited

    def _limit_one(
        self, mailbox: Mailbox, group: Group, lease: Lease, item: Fetched, limits: Attempts
    ) -> None:
        stored = group.stored.get(item.msg_id)
        if limits == NO_ATTEMPTS and (stored is None or stored.limits is None):
            return
        delivery = group.separate_by_id()[item.msg_id]
        if stored is None:
            stored = group.stored[item.msg_id] = StoredDelivery(delivery.tier, delivery.count)
        stored.limits = limits
        stored.ends_ms = (
            self.mailboxes.clock.wall_ms() + limits.timeout_ms if limits.timeout_ms else 0
        )
        _end_by(lease, stored.ends_ms)
        # the row of this attempt is staged, and durable before the reply
        if stored.task or stored.fence or stored.lease:
            self.store_leased(mailbox, group, delivery)

    def is_overdue(self, group: Group, msg_id: int) -> bool:
        """Whether the time limit of the latest attempt has passed."""
        return 0 < end_of_attempt_ms(group, msg_id) <= self.mailboxes.clock.wall_ms()

    def _store_new(self) -> None:
        """Store the leases that have existed for STORE_AFTER_S."""
        now_s = self.mailboxes.clock.monotonic_s()
        # the same sum as for the timer, because of rounding
        while self._new and self._new[0][0] + STORE_AFTER_S <= now_s:
            self._store_next()
        if self._new:
            self.mailboxes.timers.at(self._new[0][0] + STORE_AFTER_S, self._store_new)

    def _store_next(self) -> None:
        _, mailbox, group, lease = self._new.popleft()
        if not lease.held:
            return
        if lease.timer is None:
            self._set_timer(mailbox, group, lease)
        self._store_held(mailbox, group, lease)

    def _store_held(self, mailbox: Mailbox, group: Group, lease: Lease) -> None:
        group.separate()
        held = [each for each in lease.deliveries if each.state == LEASED and each.lease is lease]
        if held and mailbox.has_group(group):
            for delivery in held:
                self.store(mailbox, group, delivery, fence=lease.fence)
            mailbox.after_ack_commit(ignore_result)

    def store_new_leases(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        """Store the leases of these deliveries, unless their rows already have them."""
        for delivery in deliveries:
            lease, row = delivery.lease, group.stored.get(delivery.msg_id)
            if lease is not None and (row is None or row.fence != lease.fence):
                self._store_held(mailbox, group, lease)

    def close(self) -> None:
        """The partition closes: store the newest leases too."""
        while self._new:
            self._store_next()

    def renew(
        self, mailbox: Mailbox, group: Group, lease: Lease, owner: ConnectionId, lease_ms: int
    ) -> None:
        """The worker still processes the messages of this lease, perhaps over another connection."""
        lease.is_deserted = False
        if lease.owner != owner:
            if _has_stored_end(group, lease):
                self._store_held(mailbox, group, lease)  # the next leader must not use that end
            lease.former_owner = lease.owner or lease.former_owner
            group.move_lease(lease, owner)
            self.groups_of.setdefault(owner, _GroupsOf()).include(mailbox, group, owner)
        if lease.lasting:
            now_ms = self.mailboxes.clock.wall_ms()
            if now_ms + lease_ms <= lease.lasting.until_ms:
                return
            lease.lasting = StoredLease(now_ms + lease_ms, lease.fence)
            self._store_held(mailbox, group, lease)
        self._start_timer(mailbox, group, lease, lease_ms / 1000)

    def hold(self, mailbox: Mailbox, group: Group, fence: int, msg_ids: Iterable[int]) -> int:
        """Check that the lease with this number holds all these messages. Returns the first one that it does not hold, or 0.

        An expired lease continues if the group has not delivered the messages since. Its worker was late, for example because
        its machine stood still, but its work is as good as a repetition.
        """
        late: list[Delivery] = []
        for msg_id in msg_ids:
            if group.stored and self.is_overdue(group, msg_id):
                return msg_id
            if group.fenced(fence, msg_id) is None:
                delivery = group.late(fence, msg_id)
                if delivery is None:
                    return msg_id
                late.append(delivery)
        for delivery in late:
            self._resume(mailbox, group, delivery)
        return 0

    def loss(self, fence: int, msg_id: int) -> Mq9Error:
        """The error for a report on a message that the lease with this number does not hold."""
        return self._withdrawn.pop((fence, msg_id), None) or error("DELIVERY_LOST", msg_id=msg_id)

    def _resume(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """Continue the expired lease of a message."""
        lease = delivery.lease
        assert lease is not None
        is_new = not lease.held  # otherwise, it has already continued for another message
        group.resume(delivery, lease)
        if is_new:
            lease.former_owner = lease.former_owner or lease.owner
            lease.owner = NO_CONNECTION  # until `renew`
            group.begin_lease(lease)
            self._start_timer(mailbox, group, lease, RECONNECT_S)
        if delivery.msg_id in group.stored:
            _end_by(lease, end_of_attempt_ms(group, delivery.msg_id))
            self._set_timer(mailbox, group, lease)
            self.store(mailbox, group, delivery, fence=lease.fence)
            self._events.on_resumed(mailbox, group, delivery)
            mailbox.backend.commit.then(ignore_result)

    def _start_timer(self, mailbox: Mailbox, group: Group, lease: Lease, duration_s: float) -> None:
        lease.deadline_s = self.mailboxes.clock.monotonic_s() + duration_s
        self._set_timer(mailbox, group, lease)

    def _set_timer(self, mailbox: Mailbox, group: Group, lease: Lease) -> None:
        """For the end of the lease, or for the earliest time limit of its messages."""
        if lease.timer is not None:
            lease.timer.cancel()
        due_s, call = lease.deadline_s, self._on_expired
        if lease.ends_ms:
            clock = self.mailboxes.clock
            ends_s = clock.monotonic_s() + (lease.ends_ms - clock.wall_ms()) / 1000
            if ends_s <= due_s + _SAME_TIME_S:  # at the same time, the limit is the better reason
                due_s, call = ends_s, self._on_time_limit
        lease.timer = self.mailboxes.timers.at(due_s, call, mailbox, group, lease)

    # --- Ending ---------------------------------------------------------------------------------------------------

    def _on_expired(self, mailbox: Mailbox, group: Group, lease: Lease) -> int:
        reason = EXPIRED if lease.owner != NO_CONNECTION else DISCONNECTED
        returned = group.end_lease(lease)
        lease.late.update([delivery.msg_id for delivery in returned])
        if returned:
            self.mailboxes.counters.leases_expired += 1
            self._on_missed(mailbox, lease)
            self._on_ended(mailbox, group, returned, reason)
        return len(returned)

    def _on_time_limit(self, mailbox: Mailbox, group: Group, lease: Lease) -> int:
        now_ms = self.mailboxes.clock.wall_ms()
        # the two clocks can differ by a millisecond
        due_ms, lease.ends_ms = max(lease.ends_ms, now_ms), 0
        overdue: list[Delivery] = []
        for delivery in [
            each for each in lease.deliveries if each.state == LEASED and each.lease is lease
        ]:
            ends_ms = end_of_attempt_ms(group, delivery.msg_id)
            if 0 < ends_ms <= due_ms and len(overdue) < FAILURES_PER_TURN:
                group.stored[delivery.msg_id].ends_ms = min(ends_ms, now_ms)
                overdue.append(delivery)
            else:
                _end_by(lease, ends_ms)
        self._set_timer(mailbox, group, lease)
        self.mailboxes.counters.attempts_timed_out += len(overdue)
        if overdue:
            self._on_missed(mailbox, lease)
        self._events.on_overdue(mailbox, group, overdue)
        return len(lease.deliveries)

    def withdraw(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, failure: Mq9Error
    ) -> None:
        """Acknowledge a message whose task has ended, so that its places are free. Its worker gets `failure` when it reports."""
        lease = delivery.lease
        if (
            lease is not None
            and not lease.fence
            and delivery.state == LEASED
            and delivery.index
            and lease.held > 1
        ):
            # it stays, because its ACK can stand for the messages before it
            group.on_ended([delivery.msg_id])
            return
        if (
            lease is not None
            and lease.fence
            and (delivery.state == LEASED or delivery.msg_id in lease.late)
        ):
            key = lease.fence, delivery.msg_id
            self._withdrawn[key] = failure
            until_s = max(lease.deadline_s, self.mailboxes.clock.monotonic_s() + RECONNECT_S)
            self.mailboxes.timers.at(until_s, self._forget_withdrawn, key)
        GroupStore.stage_changes(mailbox, group, group.ack([delivery]))

    def _forget_withdrawn(self, key: tuple[int, int]) -> None:
        self._withdrawn.pop(key, None)

    def end_all(self, mailbox: Mailbox, group: Group) -> None:
        """End the leases of all connections, before the group is replaced or removed."""
        group.end_all_leases()
        if group.stored:
            self.on_returned(
                mailbox,
                group,
                [each for each in group.separate_by_id().values() if each.msg_id in group.stored],
            )

    def remove_group(self, mailbox: Mailbox, name: str, done: Done) -> None:
        """Remove a group with its position, and call `done` when that is durable. Raises GROUP_NOT_FOUND."""
        group = self._groups.find(mailbox, name)
        if group is None:
            raise error("GROUP_NOT_FOUND", name=name)
        self.end_all(mailbox, group)
        self._groups.remove(mailbox, group)
        mailbox.after_ack_commit(done)

    def end_of(self, mailbox: Mailbox, group: Group, owner: ConnectionId) -> None:
        """End the leases of a connection, whose next FETCH gets the messages again."""
        returned = group.end_leases_of(owner)
        if group.stored and returned:
            self._record_failure(mailbox, group, returned, "")

    def end_lost(self, mailbox: Mailbox, group: Group, params: FetchParams) -> None:
        """End the lease of an earlier attempt of this FETCH, whose reply was lost."""
        lost = self._repeated.find(params.request)
        if (
            lost is not None
            and lost.owner != params.owner
            and lost in group.leases.get(lost.owner, ())
        ):
            self.take_back(mailbox, group, lost)  # this FETCH may ask for fewer messages
        if params.keep_leases:
            return
        # The client has missed a reply, but has not repeated the request in a way that tells which one. If it has the messages
        # of a lease, it renews this lease soon, because its connection is new.
        for lease in list(group.leases.get(NO_CONNECTION, ())):
            if not is_same_client(lease.request, params.request or request_key(params.reply_to)):
                continue
            if not lease.fence:  # as if the connection were the same
                self._record_failure(mailbox, group, group.end_lease(lease), "")
            elif lease.is_deserted and params.request:
                lease.is_deserted = False
                left_s = lease.deadline_s - self.mailboxes.clock.monotonic_s()
                self._start_timer(mailbox, group, lease, min(left_s, RENEWED_S))

    def take_back(self, mailbox: Mailbox, group: Group, lease: Lease, received: int = 0) -> None:
        """Return the messages of a lease that no worker has seen: all after the first `received` ones."""
        group.separate()
        returned = [
            each
            for each in lease.deliveries[received:]
            if each.state == LEASED and each.lease is lease
        ]
        for delivery in returned:
            delivery.count -= 1
        group.nack(returned)
        self._record_failure(mailbox, group, returned, "")
        self._wake(mailbox)

    def detach(self, owner: ConnectionId) -> None:
        """A connection is about to end because of a broker. Its lasting leases continue, and its worker has time to return."""
        return_s = self.mailboxes.clock.monotonic_s() + RECONNECT_S
        for _, group in self.groups_of.get(owner, ()):
            for lease in list(group.leases.get(owner, ())):
                if lease.lasting:
                    group.move_lease(lease, NO_CONNECTION)
                elif lease.fence:
                    # `on_disconnected` sets the timer
                    lease.deadline_s = max(lease.deadline_s, return_s)

    def on_moving(self, owner: ConnectionId) -> None:
        """A connection moves to another broker. Its leases continue until they expire, and its client can end them from there."""
        for _, group in self.groups_of.pop(owner, ()):
            for lease in list(group.leases.get(owner, ())):
                if not lease.fence:
                    lease.request = lease.request or request_key(lease.reply_to)  # see `end_lost`
                group.move_lease(lease, NO_CONNECTION)

    def on_disconnected(self, owner: ConnectionId) -> None:
        """A connection closed: its ordinary leases end, and the others wait for their worker."""
        for mailbox, group in self.groups_of.pop(owner, ()):
            returned: list[Delivery] = []
            for lease in list(group.leases.get(owner, ())):
                if lease.fence and lease.lasting:
                    continue
                if lease.fence:
                    group.move_lease(lease, NO_CONNECTION)
                    lease.is_deserted = True
                    left_s = lease.deadline_s - self.mailboxes.clock.monotonic_s()
                    self._start_timer(mailbox, group, lease, min(left_s, RECONNECT_S))
                else:
                    returned += group.end_lease(lease)
            if returned:
                self._on_ended(mailbox, group, returned, DISCONNECTED)

    def _on_ended(
        self, mailbox: Mailbox, group: Group, returned: list[Delivery], reason: str
    ) -> None:
        """The messages of a lease are READY again, or wait for their `retry_delay`."""
        if group.stored:
            self._record_failure(mailbox, group, returned, reason)
        for delivery in returned if mailbox.definition.retry_delay_ms or group.stored else ():
            definition = definition_for(mailbox, group, delivery.msg_id)
            if definition.retry_delay_ms and delivery.state == READY:
                pause_ms = definition.retry_ms(delivery.count)
                self.delay(mailbox, group, [delivery], pause_ms / 1000)
                if delivery.msg_id in group.stored:
                    self.store(
                        mailbox, group, delivery, due_ms=self.mailboxes.clock.wall_ms() + pause_ms
                    )
        self._wake(mailbox)

    def _record_failure(
        self, mailbox: Mailbox, group: Group, returned: list[Delivery], reason: str
    ) -> None:
        """Update the rows of those messages that have one: no worker has them any more."""
        stored = [delivery for delivery in returned if delivery.msg_id in group.stored]
        for delivery in stored:
            self.store(mailbox, group, delivery, reason=reason)
        if stored:
            self.on_returned(mailbox, group, stored)
            mailbox.backend.commit.then(ignore_result)

    def on_returned(
        self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], reason: str | None = None
    ) -> None:
        """No worker has these messages any more: see `LeaseEvents`."""
        self._events.on_returned(
            mailbox, group, end_replaced(mailbox, self._groups, group, deliveries), reason
        )

    # --- Returning messages for later -----------------------------------------------------------------------------

    def delay(
        self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], delay_s: float
    ) -> None:
        """Deliver the messages to no client before `delay_s` has passed."""
        group.delay(deliveries)
        group.pauses += delay_s > 0
        due_ms = self.mailboxes.clock.wall_ms() + round(delay_s * 1000)
        for delivery in deliveries:
            delivery.due_ms = due_ms
        deadline_s = self.mailboxes.clock.monotonic_s() + delay_s
        self.mailboxes.timers.at(deadline_s, self._on_delay_over, mailbox, group, deliveries)

    def shorten_pause(self, mailbox: Mailbox, group: Group, msg_id: int) -> None:
        """Another message waits behind this one. In a crowded group, it must not wait for a long pause of the sender."""
        stored = group.stored.get(msg_id)
        if (
            stored is None
            or stored.limits is None
            or not stored.limits.retry_delay_ms
            or not is_crowded(group)
        ):
            return
        delivery = group.separate_by_id()[msg_id]
        pause_ms = mailbox.definition.retry_ms(delivery.count)
        due_ms = self.mailboxes.clock.wall_ms() + pause_ms
        if stored.due_ms > due_ms and delivery.state == DELAYED:
            self.store(mailbox, group, delivery, due_ms=due_ms)
            self.delay(mailbox, group, [delivery], pause_ms / 1000)

    def _on_delay_over(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        # After an expired lease has continued, its worker may have returned the message for a later time.
        now_ms, stored = self.mailboxes.clock.wall_ms(), group.stored
        for delivery in deliveries:
            left_s = (
                (stored[delivery.msg_id].due_ms - now_ms) / 1000 if delivery.msg_id in stored else 0
            )
            if delivery.state == DELAYED and left_s > _SAME_TIME_S:
                self.delay(mailbox, group, [delivery], left_s)
            else:
                group.end_delay([delivery])
        self._wake(mailbox)

    # --- Rows -----------------------------------------------------------------------------------------------------

    def store(
        self,
        mailbox: Mailbox,
        group: Group,
        delivery: Delivery,
        *,
        fence: int = 0,
        due_ms: int = 0,
        reason: str = "",
    ) -> StoredDelivery:
        """Put the DELIVERY row of a message into the open batch. A `reason` is one more failed attempt."""
        stored = group.stored.get(delivery.msg_id)
        if stored is None:
            stored = group.stored[delivery.msg_id] = StoredDelivery(delivery.tier, delivery.count)
        stored.count, stored.fence, stored.due_ms, stored.dead = delivery.count, fence, due_ms, ""
        lease = delivery.lease
        stored.request, stored.lease = (
            (lease.request, lease.lasting) if fence and lease is not None else (b"", None)
        )
        if reason:
            stored.attempts = [
                *stored.attempts[1 - ATTEMPTS_KEPT :],
                (self.mailboxes.clock.wall_ms(), reason),
            ]
        _put(mailbox, group, delivery.msg_id, stored)
        return stored

    def store_dead(self, mailbox: Mailbox, group: Group, delivery: Delivery, reason: str) -> None:
        """`store` for a dead letter that waits for its move."""
        stored = self.store(mailbox, group, delivery)
        stored.dead = reason
        _put(mailbox, group, delivery.msg_id, stored)

    def store_leased(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """`store` for a message that a worker has, so that its lease can continue after a restart."""
        lease = delivery.lease
        assert lease is not None
        known = group.stored.get(delivery.msg_id)
        # a restart changes the latter
        index = known.index if known and known.lease == lease.lasting else delivery.index
        stored = self.store(mailbox, group, delivery, fence=lease.fence)
        if lease.lasting:
            stored.lease, stored.index, stored.request = lease.lasting, index, lease.request
            _put(mailbox, group, delivery.msg_id, stored)

    def restore(self, mailbox: Mailbox, rows: Iterable[Row]) -> None:
        """The groups of a mailbox were loaded: continue the deliveries in these DELIVERY rows."""
        by_group: dict[int, dict[int, StoredDelivery]] = {}
        for key, row in rows:
            _, group_id, msg_id = unpack_delivery_key(key)
            by_group.setdefault(group_id, {})[msg_id] = _stored.decode(unseal(key, row))
        for group in mailbox.groups.values():
            if group.group_id in by_group:
                self._restore_group(mailbox, group, by_group[group.group_id])

    def _restore_group(
        self, mailbox: Mailbox, group: Group, rows: dict[int, StoredDelivery]
    ) -> None:
        """Let the group reach its messages again, up to the last one with a row."""
        now_ms = self.mailboxes.clock.wall_ms()
        leased: dict[int | StoredLease, list[Delivery]] = {}
        returned: list[Delivery] = []
        for delivery in self._reach(mailbox, group, rows):
            stored = rows.get(delivery.msg_id)
            if stored is None:
                group.skip(delivery)
                continue
            group.stored[delivery.msg_id] = stored
            delivery.count = stored.count
            if stored.fence or (stored.lease and stored.lease.until_ms > now_ms):
                leased.setdefault(stored.lease or stored.fence, []).append(delivery)
            elif stored.dead:
                group.delay([delivery])
                self._events.on_waiting_letter(mailbox, group, delivery)
            elif stored.due_ms > now_ms:
                self.delay(mailbox, group, [delivery], (stored.due_ms - now_ms) / 1000)
            else:
                group.skip(delivery)
                returned.append(delivery)
        # these messages were deleted while the group was not in memory
        for msg_id in rows.keys() - group.stored.keys():
            mailbox.backend.commit.batch.delete(
                Table.DELIVERY, delivery_key(mailbox.id, group.group_id, msg_id)
            )
        for deliveries in leased.values():
            self._restore_lease(
                mailbox, group, sorted(deliveries, key=lambda each: rows[each.msg_id].index)
            )
        if returned:
            self.on_returned(mailbox, group, returned)

    def _restore_lease(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        stored = group.stored[deliveries[-1].msg_id]
        lease = Lease(NO_CONNECTION, stored.fence, request=stored.request, lasting=stored.lease)
        lease.ends_ms = min(
            filter(None, [group.stored[each.msg_id].ends_ms for each in deliveries]), default=0
        )
        group.restore_lease(lease, deliveries)
        self._repeated.add(lease.request, lease)
        # this is set if the former leader has handed over
        until_ms = stored.lease.until_ms if stored.lease else stored.due_ms
        left_s = (until_ms - self.mailboxes.clock.wall_ms()) / 1000
        self._start_timer(mailbox, group, lease, left_s if left_s > 0 else RECONNECT_S)

    def _reach(
        self, mailbox: Mailbox, group: Group, rows: dict[int, StoredDelivery]
    ) -> Iterable[Delivery]:
        for tier in range(TIERS):
            cursor = group.tiers[tier]
            msg_ids = [msg_id for msg_id, stored in rows.items() if stored.tier == tier]
            last_id = max(msg_ids, default=0)
            if last_id <= cursor.floor:
                continue
            is_out_of_order = has_keys_after(mailbox, tier, cursor.floor) or any(
                stored.is_ahead for stored in rows.values()
            )
            if not is_out_of_order:
                yield from _reach_in_order(mailbox, group, tier, last_id)
            yield from reach_stored(mailbox, group, tier, msg_ids)
        for msg_id, stored in rows.items():
            if stored.replaced is not None and msg_id not in group.separate_by_id():
                yield group.track_ahead(stored.tier, msg_id - 1, msg_id)


def _reach_in_order(mailbox: Mailbox, group: Group, tier: int, last_id: int) -> Iterable[Delivery]:
    """Let a group that was just loaded reach its unacknowledged messages of a tier, up to an id.

    The work is limited, so it can end earlier: one long pause keeps the floor low, while the group
    acknowledges any number of later messages.
    """
    cursor = group.tiers[tier]
    start, stop = tier_range(mailbox.id, tier, cursor.floor, last_id)
    keys = mailbox.store.keys(Table.MESSAGE, start, stop, 2 * UNACKED_PER_GROUP_MAX)
    msg_ids = [int.from_bytes(key[-8:]) for key in keys]
    for acked_until, run in groupby(
        msg_ids, cursor.acked_until if cursor.unread_ranges else lambda _: 0
    ):
        if acked_until:
            cursor.last_delivered_id = acked_until
        else:
            yield from group.track_all(tier, list(run))


def _put(mailbox: Mailbox, group: Group, msg_id: int, stored: StoredDelivery) -> None:
    if not mailbox.is_removed:
        key = delivery_key(mailbox.id, group.group_id, msg_id)
        mailbox.backend.commit.batch.put(
            Table.DELIVERY, key, seal(key, msgspec.msgpack.encode(stored))
        )


def _has_stored_end(group: Group, lease: Lease) -> bool:
    """Whether the rows of a lease are still those of a hand-over."""
    rows = (group.stored.get(delivery.msg_id) for delivery in lease.deliveries)
    return any(row is not None and row.fence and row.due_ms for row in rows)


def _end_by(lease: Lease, ends_ms: int) -> None:
    """The attempt for a message of the lease ends at this time; 0: never."""
    if ends_ms and not 0 < lease.ends_ms <= ends_ms:
        lease.ends_ms = ends_ms
