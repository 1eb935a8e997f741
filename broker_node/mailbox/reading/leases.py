"""Begins, renews and ends leases, and stores the deliveries that must survive a restart.

Kinds of leases
===============
An *ordinary* lease ends with its connection. On a single server, it exists only in memory.

A *fenced* lease has a fencing token. It gets one DELIVERY row for each message that it still holds
after STORE_AFTER_S, so that messages which are processed quickly need no row. It continues for
RECONNECT_S after its connection has closed, also by a restart, so that its worker can return. If
the reply to the FETCH was lost, no worker has the messages and nobody returns: the lease then ends
when the FETCH is repeated (repeated_fetches.py).

In a cluster, a connection can outlive the leader. So leases of both kinds are stored there, with
their *tenure*: their connection and their end. The next leader finds the connection (holders.py).

    event                           ordinary lease     fenced lease
    the FETCH returns messages      in memory          in memory, then stored; for tasks, stored
                                                       before the reply
    the connection closes           ends               ends after RECONNECT_S, or when it expires
    a broker ends the connection,   ends               ends after RECONNECT_S
      or loses its link
    the client's broker restarts    ends               ends after RECONNECT_S
    the leader changes              continues          continues
    the connection moves            continues          continues
    the shard is handed over        becomes lasting    continues on the next leader (hand_over.py)
    the worker sends `working`      -                  starts again, on the worker's connection
    the FETCH is repeated           as for fenced      ends, if another connection repeats it
    the lease ends                  messages return    messages return; their rows lose the lease
    the worker reports after that   -                  continues, unless another worker has got
                                                       the message since

A lease of either kind can be *lasting*, which means that it continues until it expires if the
broker ends the connection, restarts or is replaced. An ordinary lease is lasting if it has places
of `key_limit`, because its worker may still run, and has no token with which to renew it. It is
stored before the reply. A fenced lease is lasting if its FETCH asks for that, and then also
continues when the worker closes its connection.

After a lease
=============
If a lease expires or loses its connection, `_on_ended` applies the pause of `retry_delay`. If a
later FETCH ends it, there is no pause, and the rows record no failure. ack_processor.py decides the
pause after a report or a time limit.

`Delivery.count` does not tell an expiry from a disconnect or a retry. Why an attempt failed is
known only for a message in `Group.stored`, and only for its last ATTEMPTS_KEPT failures.

Time limits
===========
The time limit of an attempt (attempts.py) belongs to one message. When it passes, that message
fails, the others stay in the lease, and no later report on it counts. A lease has one timer, which
is set to its deadline or to the earliest time limit, whichever comes first.

Other rows
==========
A message that a worker has returned keeps a row until it is acknowledged (ack_processor.py). A
message with limits is in `Group.stored` from its delivery on, but its row is written only when
those of its lease are, or when an attempt fails.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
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
from broker_node.mailbox.reading.fair_index import has_keys_after
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reading.key_rotation import reach_stored
from broker_node.mailbox.reading.release import Release
from broker_node.mailbox.reading.repeated_fetches import (
    RepeatedFetches,
    is_same_client,
    names_request,
    request_key,
)
from broker_node.mailbox.reading.replaced import end_replaced
from broker_node.mailbox.state.delivery import (
    DELAYED,
    LEASED,
    NO_CONNECTION,
    READY,
    Delivery,
    Lease,
    StoredDelivery,
    StoredLease,
    Tenure,
)
from broker_node.mailbox.state.fetch_request import FetchParams
from broker_node.mailbox.state.group import Group
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import TIERS, delivery_key, tier_range, unpack_delivery_key
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    ATTEMPTS_KEPT,
    RECONNECT_S,
    RENEWED_S,
    SCANS_S,
    UNACKED_PER_GROUP_MAX,
)
from mq9.errors import Mq9Error, error
from mq9.protocol.attempts import NO_ATTEMPTS, Attempts
from mq9.protocol.message import Fetched

EXPIRED: Final = "the lease expired"
DISCONNECTED: Final = "the worker disconnected"
# A lease is stored at this age. A crash loses the younger ones.
STORE_AFTER_S: Final = 1.0

# One ACK moves this many dead letters at once, and one timer ends this many attempts. The rest
# follow in later iterations of the event loop.
FAILURES_PER_SLICE: Final = internal_bound("mailbox.leases.failures_per_slice", 25)
# After this many rows, a timer stores no further lease.
_STORED_PER_SLICE: Final = internal_bound("mailbox.leases.stored_per_slice", 250)
# Times that are closer than this count as equal: the wall clock and the monotonic clock are read a
# moment apart, and one of them is rounded.
_SAME_TIME_S: Final = 0.01
# The end of a tenure is rounded up to this step, so that frequent renewals rarely write rows.
_END_STEP_MS: Final = 1000
_PRUNE_SIZE_MIN: Final = 8  # Most connections use fewer groups; see `_ConnectionGroups`.
_row_decoder: Final = msgspec.msgpack.Decoder(StoredDelivery)


class _ConnectionGroups(set[tuple[Mailbox, Group]]):
    """The groups in which one connection may have leases.

    Each time the set has doubled, it drops the groups without a lease of the connection. They and
    their mailboxes may no longer exist, and a connection can stay open for months.
    """

    __slots__ = ("_prune_at_size",)

    def __init__(self) -> None:
        self._prune_at_size = _PRUNE_SIZE_MIN

    def include(self, mailbox: Mailbox, group: Group, owner: ConnectionId) -> None:
        if len(self) >= self._prune_at_size:
            unused = [entry for entry in self if owner not in entry[1].leases]
            self.difference_update(unused)
            self._prune_at_size = max(_PRUNE_SIZE_MIN, 2 * len(self))
        self.add((mailbox, group))


class LeaseEvents(Protocol):
    """What the leases report to their partition."""

    def on_returned(
        self,
        mailbox: Mailbox,
        group: Group,
        deliveries: list[Delivery],
        release: Release | None = None,
    ) -> None:
        """No worker has these messages any more. All of them have a DELIVERY row.

        Without `release`, the reason of the latest failed attempt applies.
        """

    def on_resumed(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """The worker of an expired lease has this message again. It has a DELIVERY row."""

    def on_overdue(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        """These attempts have reached their time limit, and must end."""

    def on_waiting_letter(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """This dead letter must move in a later iteration."""


@holds(for_requests="closing", for_clients="groups_of")
class Leases:
    """The leases of one partition."""

    def __init__(
        self,
        groups: GroupStore,
        wake: Callable[[Mailbox, Group], None],
        on_missed: Callable[[Mailbox, Lease], None],
        events: LeaseEvents,
    ) -> None:
        """Create the leases of a partition.

        `wake` serves the waiting requests of a mailbox after messages have returned. `on_missed` is
        called with a lease whose worker has not reported in time.
        """
        self.mailboxes = groups.reader.mailboxes
        self.groups_of: dict[ConnectionId, _ConnectionGroups] = {}
        # The closed connections whose leases have not all ended, each with the remaining steps.
        self.closing: dict[ConnectionId, Iterator[bool]] = {}
        self._groups = groups
        self._holders = self.mailboxes.owner.holders
        self._wake = wake
        self._on_missed = on_missed
        self._events = events
        self._repeated: RepeatedFetches[Lease] = RepeatedFetches()
        # The leases that are not stored yet, with their start times, oldest first.
        self._unstored: deque[tuple[float, Mailbox, Group, Lease]] = deque()
        # The error for the next report on a withdrawn message, by (fence, message id).
        self._withdrawn: dict[tuple[int, int], Mq9Error] = {}

    # --- Beginning and continuing -----------------------------------------------------------------

    def begin(self, mailbox: Mailbox, group: Group, lease: Lease, lease_ms: int) -> None:
        """Start a lease whose messages a FETCH is about to return."""
        group.begin_lease(lease)
        lease.length_ms = lease_ms
        now_s = self.mailboxes.clock.monotonic_s()
        lease.deadline_s = now_s + lease_ms / 1000
        # Most fenced leases end before they are stored. To save their timers, `_store_oldest` sets
        # the timer, unless the lease expires earlier.
        if not lease.fence or lease.deadline_s <= now_s + STORE_AFTER_S:
            self._set_timer(mailbox, group, lease)
        groups = self.groups_of.get(lease.owner)
        if groups is None or (mailbox, group) not in groups:
            self.groups_of.setdefault(lease.owner, _ConnectionGroups()).include(
                mailbox, group, lease.owner
            )
        if not lease.window:  # A window has no reply that could be lost as a whole.
            self._repeated.add(lease.request, lease)
        if lease.fence or self._holders is not None:
            if not self._unstored:
                self.mailboxes.timers.at(now_s + STORE_AFTER_S, self._store_due)
            # Drop the oldest leases if they have ended, because there is nothing to store.
            while self._unstored:
                oldest = self._unstored[0][3]
                if oldest.held or oldest.late:
                    break
                self._unstored.popleft()
            self._unstored.append((now_s, mailbox, group, lease))

    def apply_attempt_limits(
        self, mailbox: Mailbox, group: Group, lease: Lease, messages: list[Fetched]
    ) -> list[Fetched]:
        """Apply the limits of attempts, after `begin`. Return the messages for the worker."""
        if not (mailbox.definition.attempt_timeout_ms or may_have_limits(messages)):
            if group.stored:
                # Clear the limits of earlier attempts, from a time when the mailbox had some.
                for item in messages:
                    stored = group.stored.get(item.msg_id)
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
        """Record the limits of one message's attempt, and start its time limit."""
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
        _lower_time_limit(lease, stored.ends_ms)
        # Such a row is already staged for this attempt, to be durable before the reply. Stage it
        # again with the limits.
        if stored.task or stored.fence or stored.lease:
            self.store_leased(mailbox, group, delivery)

    def is_overdue(self, group: Group, msg_id: int) -> bool:
        """Whether the time limit of the latest attempt has passed."""
        return 0 < end_of_attempt_ms(group, msg_id) <= self.mailboxes.clock.wall_ms()

    def _store_due(self) -> int:
        """Store leases that have existed for STORE_AFTER_S. Return the work, for the timers."""
        rows = 0
        now_s = self.mailboxes.clock.monotonic_s()
        # Use the same sum as the timer does, so that rounding cannot make a due lease look early.
        while (
            rows < _STORED_PER_SLICE
            and self._unstored
            and self._unstored[0][0] + STORE_AFTER_S <= now_s
        ):
            _, mailbox, group, lease = self._unstored[0]
            rows += lease.held
            self._store_oldest()
            if lease.held and not lease.is_sent and self._holders is not None:
                # Its commit is slow, so it gets its tenure in a later round.
                self._unstored.append((now_s, mailbox, group, lease))
        if self._unstored:
            self.mailboxes.timers.at(self._unstored[0][0] + STORE_AFTER_S, self._store_due)
        return rows

    def _store_oldest(self) -> None:
        """Store the oldest unstored lease, and give it the timer that `begin` has left out."""
        _, mailbox, group, lease = self._unstored.popleft()
        if not lease.held:
            return
        if lease.timer is None:
            self._set_timer(mailbox, group, lease)
        if self._update_tenure(mailbox, group, lease) or lease.fence:
            self._store_held(mailbox, group, lease)

    def _update_tenure(self, mailbox: Mailbox, group: Group, lease: Lease) -> bool:
        """Set the tenure of a lease. Return whether it has changed, so that its rows must too."""
        if self._holders is None or not _needs_tenure(group, lease):
            return False
        holder = self._holders.name(lease.owner)
        if holder is None:
            return False
        # A failed commit would end the leases of all workers, which a tenure is not worth.
        if not mailbox.backend.is_writable or self.mailboxes.storage_failure:
            return False
        clock, known = self.mailboxes.clock, lease.tenure
        # The row of a task is staged before its lease begins.
        left_ms = lease.length_ms
        if lease.deadline_s:
            left_ms = round((lease.deadline_s - clock.monotonic_s()) * 1000)
        until_ms = -(-(clock.wall_ms() + left_ms) // _END_STEP_MS) * _END_STEP_MS
        msg_id = lease.deliveries[0].msg_id if known is None else known.msg_id
        lease.tenure = Tenure(holder, until_ms, msg_id)
        return lease.tenure != known

    def _store_held(self, mailbox: Mailbox, group: Group, lease: Lease) -> None:
        """Stage a row for each message that the lease still holds."""
        group.separate()
        held = lease.held_deliveries()
        if held and mailbox.has_group(group):
            for delivery in held:
                if lease.fence:
                    self.store(mailbox, group, delivery, fence=lease.fence)
                else:
                    self.store_leased(mailbox, group, delivery)
            mailbox.after_ack_commit(ignore_result)

    def store_new_leases(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        """Store the leases of these deliveries, unless their rows already have them."""
        for delivery in deliveries:
            lease, row = delivery.lease, group.stored.get(delivery.msg_id)
            if lease is not None and (row is None or row.fence != lease.fence):
                self._store_held(mailbox, group, lease)

    def close(self) -> None:
        """Store all unstored leases at once, before the partition closes or is handed over."""
        for owner in list(self.closing):
            self.finish_closing(owner)
        while self._unstored:
            self._store_oldest()
        # A lease lacks its tenure in an old row, or if it has begun while the disk was full.
        for owner, groups in self.groups_of.items():
            for mailbox, group in groups:
                for lease in group.leases.get(owner, ()):
                    if lease.tenure is None and self._update_tenure(mailbox, group, lease):
                        self._store_held(mailbox, group, lease)

    def renew(
        self, mailbox: Mailbox, group: Group, lease: Lease, owner: ConnectionId, lease_ms: int
    ) -> None:
        """Start a lease again, because its worker has reported, perhaps on another connection.

        A report that has outlived its connection has NO_CONNECTION. The lease then stays where it
        is, because nothing would announce the end of that connection again.
        """
        if lease.fence:
            # A remote connection can return under its id. A later step would desert its lease.
            self.finish_closing(owner)
        lease.is_deserted = lease.is_inherited = False
        lease.is_sent = True
        if owner not in (lease.owner, NO_CONNECTION):
            if _has_stored_end(group, lease):
                # Rewrite the rows, so that the next leader does not use the outdated end.
                self._store_held(mailbox, group, lease)
            lease.former_owner = lease.owner or lease.former_owner
            group.move_lease(lease, owner)
            self.groups_of.setdefault(owner, _ConnectionGroups()).include(mailbox, group, owner)
        if lease.lasting:
            now_ms = self.mailboxes.clock.wall_ms()
            if now_ms + lease_ms <= lease.lasting.until_ms:
                return
            lease.lasting = StoredLease(now_ms + lease_ms, lease.fence)
            self._store_held(mailbox, group, lease)
        self._start_timer(mailbox, group, lease, lease_ms / 1000)
        if self._update_tenure(mailbox, group, lease):
            self._store_held(mailbox, group, lease)

    def first_lost_id(
        self, mailbox: Mailbox, group: Group, fence: int, msg_ids: Iterable[int]
    ) -> int:
        """Return the first message that the lease with this token does not hold, or 0.

        If the result is 0, an expired lease has been resumed where necessary. That is allowed while
        the group has not delivered the messages again: the worker was late, for example because its
        machine stood still, but its work is as good as a repetition. Otherwise nothing changes.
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

    def loss_error(self, fence: int, msg_id: int) -> Mq9Error:
        """Return the error for a report on a message that this token's lease does not hold."""
        return self._withdrawn.pop((fence, msg_id), None) or error("DELIVERY_LOST", msg_id=msg_id)

    def _resume(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """Continue the expired lease of a message."""
        lease = delivery.lease
        assert lease is not None
        was_ended = not lease.held  # Otherwise it has already resumed for another message.
        group.resume(delivery, lease)
        if was_ended:
            lease.former_owner = lease.former_owner or lease.owner
            lease.owner = NO_CONNECTION  # `renew` sets the new owner.
            group.begin_lease(lease)
            self._start_timer(mailbox, group, lease, RECONNECT_S)
        if delivery.msg_id in group.stored:
            _lower_time_limit(lease, end_of_attempt_ms(group, delivery.msg_id))
            self._set_timer(mailbox, group, lease)
            self.store(mailbox, group, delivery, fence=lease.fence)
            self._events.on_resumed(mailbox, group, delivery)
            mailbox.backend.commit.then(ignore_result)

    def _start_timer(self, mailbox: Mailbox, group: Group, lease: Lease, duration_s: float) -> None:
        """Let the lease expire `duration_s` from now."""
        lease.deadline_s = self.mailboxes.clock.monotonic_s() + duration_s
        self._set_timer(mailbox, group, lease)

    def _set_timer(self, mailbox: Mailbox, group: Group, lease: Lease) -> None:
        """Set the timer to the lease's deadline, or to an earlier time limit of a message."""
        if lease.timer is not None:
            lease.timer.cancel()
        due_s, callback = lease.deadline_s, self._on_expired
        if lease.ends_ms:
            clock = self.mailboxes.clock
            ends_s = clock.monotonic_s() + (lease.ends_ms - clock.wall_ms()) / 1000
            # If both end at the same time, the time limit is the more helpful reason.
            if ends_s <= due_s + _SAME_TIME_S:
                due_s, callback = ends_s, self._on_time_limit
        lease.timer = self.mailboxes.timers.at(due_s, callback, mailbox, group, lease)

    # --- Ending -----------------------------------------------------------------------------------

    def _on_expired(self, mailbox: Mailbox, group: Group, lease: Lease) -> int:
        """End an expired lease. Return the amount of work, for the timers."""
        reason = EXPIRED if lease.owner != NO_CONNECTION else DISCONNECTED
        returned = group.end_lease(lease)
        lease.late.update([delivery.msg_id for delivery in returned])
        if returned:
            self.mailboxes.counters.leases_expired += 1
            self._on_missed(mailbox, lease)
            self._on_ended(mailbox, group, returned, reason)
        return len(returned)

    def _on_time_limit(self, mailbox: Mailbox, group: Group, lease: Lease) -> int:
        """Fail the attempts that have timed out. Return the amount of work, for the timers."""
        now_ms = self.mailboxes.clock.wall_ms()
        # The timer follows the monotonic clock, so the wall clock may be a millisecond behind.
        due_ms = max(lease.ends_ms, now_ms)
        lease.ends_ms = 0  # The loop finds the earliest limit of the remaining messages.
        overdue: list[Delivery] = []
        for delivery in lease.held_deliveries():
            ends_ms = end_of_attempt_ms(group, delivery.msg_id)
            if 0 < ends_ms <= due_ms and len(overdue) < FAILURES_PER_SLICE:
                group.stored[delivery.msg_id].ends_ms = min(ends_ms, now_ms)
                overdue.append(delivery)
            else:
                _lower_time_limit(lease, ends_ms)
        self._set_timer(mailbox, group, lease)
        self.mailboxes.counters.attempts_timed_out += len(overdue)
        if overdue:
            self._on_missed(mailbox, lease)
        self._events.on_overdue(mailbox, group, overdue)
        return len(lease.deliveries)

    def withdraw(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, failure: Mq9Error
    ) -> None:
        """Acknowledge a message whose task has ended, so that its places are free.

        A worker with a fencing token gets `failure` when it reports on the message.

        That is TASK_ENDED, so the next task can start before the function has stopped.
        """
        lease = delivery.lease
        if lease is not None:
            is_leased = delivery.state == LEASED
            if not lease.fence:
                if is_leased and delivery.index > 0 and lease.held > 1:
                    # A cumulative ACK of this message can stand for the ones before it. So it stays
                    # in the lease, and frees only its place of `key_limit`.
                    group.on_ended([delivery.msg_id])
                    return
            elif is_leased or delivery.msg_id in lease.late:
                key = lease.fence, delivery.msg_id
                self._withdrawn[key] = failure
                until_s = max(lease.deadline_s, self.mailboxes.clock.monotonic_s() + RECONNECT_S)
                self.mailboxes.timers.at(until_s, self._forget_withdrawn, key)
        GroupStore.stage_changes(mailbox, group, group.ack([delivery]))

    def _forget_withdrawn(self, key: tuple[int, int]) -> None:
        self._withdrawn.pop(key, None)

    def end_all(self, mailbox: Mailbox, group: Group) -> None:
        """End the leases of all connections, before the group is replaced or removed."""
        if not group.stored:
            return  # `GroupStore.remove` ends them, and nothing else depends on them.
        for owner in list(group.leases):
            group.end_leases_of(owner)
        group.end_all_leases()
        deliveries = group.separate_by_id().values()
        with_row = [each for each in deliveries if each.msg_id in group.stored]
        self.on_returned(mailbox, group, with_row)

    def remove_group(self, mailbox: Mailbox, name: str, done: Done) -> None:
        """Remove a group, and call `done` when that is durable. Raises GROUP_NOT_FOUND."""
        group = self._groups.find(mailbox, name)
        if group is None:
            raise error("GROUP_NOT_FOUND", name=name)
        self.end_all(mailbox, group)
        self._groups.remove(mailbox, group)
        mailbox.after_ack_commit(done)

    def end_leases_of(self, mailbox: Mailbox, group: Group, owner: ConnectionId) -> None:
        """End the leases of a connection, whose next FETCH gets the messages again."""
        returned = group.end_leases_of(owner)
        if group.stored and returned:
            self._record_failure(mailbox, group, returned, "")

    def end_lost(self, mailbox: Mailbox, group: Group, params: FetchParams) -> None:
        """End the lease of an earlier attempt of this FETCH, whose reply was lost."""
        lost = self._repeated.find(params.request)
        if lost is not None and (lost.owner != params.owner or lost.is_inherited):
            is_active = lost in group.leases.get(lost.owner, ())
            if is_active:
                # The lease is not simply passed on, because this FETCH may ask for fewer messages.
                self.take_back(mailbox, group, lost)
        if params.keep_leases:
            return

        # The client may have missed a reply without repeating the request in a way that tells which
        # one. So examine all its leases that have no connection.
        for lease in list(group.leases.get(NO_CONNECTION, ())):
            if not is_same_client(lease.request, params.request or request_key(params.reply_to)):
                continue
            if not lease.fence:
                # A FETCH ends the ordinary leases of its connection, and this client is the same.
                self._record_failure(mailbox, group, group.end_lease(lease), "")
            elif lease.is_deserted and params.request:
                # If the client has these messages, it renews the lease soon, because its connection
                # is new. So the lease need not wait long.
                lease.is_deserted = False
                left_s = lease.deadline_s - self.mailboxes.clock.monotonic_s()
                self._start_timer(mailbox, group, lease, min(left_s, RENEWED_S))

    def take_back(self, mailbox: Mailbox, group: Group, lease: Lease, received: int = 0) -> None:
        """Return the messages that no worker has seen: all after the first `received` ones.

        They do not count as delivered.
        """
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
        self._wake(mailbox, group)

    def detach(self, owner: ConnectionId) -> None:
        """Prepare the leases of a connection that a broker, and not its client, is about to end.

        Lasting leases continue. Other fenced leases give their worker time to return.
        """
        return_s = self.mailboxes.clock.monotonic_s() + RECONNECT_S
        for mailbox, group in self.groups_of.get(owner, ()):
            for lease in list(group.leases.get(owner, ())):
                if lease.lasting:
                    group.move_lease(lease, NO_CONNECTION)
                    if lease.is_inherited:  # Only its connection has given it a later end.
                        left_s = self._seconds_until(lease.lasting.until_ms)
                        self._start_timer(mailbox, group, lease, left_s)
                elif lease.fence:
                    # `on_disconnected` follows, and sets the timer.
                    lease.deadline_s = max(lease.deadline_s, return_s)

    def on_moving(self, owner: ConnectionId) -> None:
        """Keep the leases of a connection that moves to another broker.

        They continue until they expire, and the client can end them from its new connection.
        """
        for _, group in self.groups_of.pop(owner, ()):
            for lease in list(group.leases.get(owner, ())):
                if not lease.fence:
                    # `end_lost` recognizes the client by this key.
                    lease.request = lease.request or request_key(lease.reply_to)
                group.move_lease(lease, NO_CONNECTION)

    def on_disconnected(self, owner: ConnectionId) -> None:
        """End the ordinary leases of a closed connection. Fenced ones wait for their worker.

        What takes longer than SCANS_S continues in later iterations. Meanwhile, a group that still
        has such leases delivers nothing (`release_closed`), so later messages do not overtake
        theirs.
        """
        self.finish_closing(owner)
        if groups := self.groups_of.pop(owner, None):
            self.closing[owner] = self._release_all(owner, groups)
            self._continue_closing(owner)

    def _release_all(self, owner: ConnectionId, groups: _ConnectionGroups) -> Iterator[bool]:
        """Release the leases of a closed connection, one in each step."""
        while groups:
            mailbox, group = groups.pop()
            for lease in list(group.leases.get(owner, ())):
                # Between two steps, a lease can end, or pass to another connection.
                if lease in group.leases.get(owner, ()):
                    self._release(mailbox, group, lease)
                    yield True

    def _release(self, mailbox: Mailbox, group: Group, lease: Lease) -> None:
        """End a lease of a closed connection, or let it wait for its worker."""
        if not lease.fence:
            self._on_ended(mailbox, group, group.end_lease(lease), DISCONNECTED)
        elif not lease.lasting:
            group.move_lease(lease, NO_CONNECTION)
            lease.is_deserted = True
            left_s = lease.deadline_s - self.mailboxes.clock.monotonic_s()
            self._start_timer(mailbox, group, lease, min(left_s, RECONNECT_S))

    def _continue_closing(self, owner: ConnectionId) -> None:
        """Release leases of a closed connection for SCANS_S, and set a timer for the rest."""
        now_s = self.mailboxes.clock.monotonic_s
        end_s = now_s() + SCANS_S
        while self._release_next(owner):
            if now_s() >= end_s:
                self.mailboxes.timers.at(now_s(), self._continue_closing, owner)
                return

    def _release_next(self, owner: ConnectionId) -> bool:
        """Release one lease of a closed connection. Return False if it had none left."""
        # The entry is absent during the step, so that an error ends the work.
        steps = self.closing.pop(owner, None)
        if steps is None or not next(steps, False):
            return False
        self.closing[owner] = steps
        return True

    def finish_closing(self, owner: ConnectionId) -> None:
        """Release the remaining leases of a closed connection at once."""
        while self._release_next(owner):
            pass

    def release_closed(self, group: Group) -> bool:
        """Do one step for a closed connection that has leases in this group, if there is one."""
        for owner in self.closing:
            if owner in group.leases:
                self._release_next(owner)
                return True
        return False

    def _on_ended(
        self, mailbox: Mailbox, group: Group, returned: list[Delivery], reason: str
    ) -> None:
        """Record the failed attempts of an ended lease, and schedule the next ones."""
        if group.stored:
            self._record_failure(mailbox, group, returned, reason)
        if mailbox.definition.retry_delay_ms or group.stored:
            for delivery in returned:
                self._pause_before_retry(mailbox, group, delivery)
        self._wake(mailbox, group)

    def _pause_before_retry(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """Delay a returned message, if it or its mailbox has a `retry_delay`."""
        definition = definition_for(mailbox, group, delivery.msg_id)
        if not definition.retry_delay_ms or delivery.state != READY:
            return
        pause_ms = definition.retry_ms(delivery.count)
        self.delay(mailbox, group, [delivery], pause_ms / 1000)
        if delivery.msg_id in group.stored:
            self.store(mailbox, group, delivery, due_ms=self.mailboxes.clock.wall_ms() + pause_ms)

    def _record_failure(
        self, mailbox: Mailbox, group: Group, returned: list[Delivery], reason: str
    ) -> None:
        """Remove the lease from the rows of returned messages, where they have a row.

        An empty `reason` adds no failed attempt to the rows.
        """
        stored = [delivery for delivery in returned if delivery.msg_id in group.stored]
        for delivery in stored:
            # As on a single server, an ordinary lease alone gives a message no history.
            has_history = not group.stored[delivery.msg_id].has_only_tenure
            self.store(mailbox, group, delivery, reason=reason if has_history else "")
        if stored:
            self.on_returned(mailbox, group, stored)
            mailbox.backend.commit.then(ignore_result)

    def on_returned(
        self,
        mailbox: Mailbox,
        group: Group,
        deliveries: list[Delivery],
        release: Release | None = None,
    ) -> None:
        """Report returned messages to the partition, except those that were replaced."""
        remaining = end_replaced(mailbox, self._groups, group, deliveries)
        self._events.on_returned(mailbox, group, remaining, release)

    # --- Returning messages for later -------------------------------------------------------------

    def delay(
        self, mailbox: Mailbox, group: Group, deliveries: list[Delivery], delay_s: float
    ) -> None:
        """Deliver the messages to no client before `delay_s` has passed."""
        group.delay(deliveries)
        if delay_s > 0:
            group.pauses += 1
        due_ms = self.mailboxes.clock.wall_ms() + round(delay_s * 1000)
        for delivery in deliveries:
            delivery.due_ms = due_ms
        deadline_s = self.mailboxes.clock.monotonic_s() + delay_s
        self.mailboxes.timers.at(deadline_s, self._on_delay_over, mailbox, group, deliveries)

    def shorten_pause(self, mailbox: Mailbox, group: Group, msg_id: int) -> None:
        """Shorten the pause of a message behind which another one waits.

        In a crowded group, the pause that the sender has set is capped at that of the mailbox.
        """
        stored = group.stored.get(msg_id)
        if stored is None or stored.limits is None:
            return
        if not stored.limits.retry_delay_ms or not is_crowded(group):
            return
        delivery = group.separate_by_id()[msg_id]
        pause_ms = mailbox.definition.retry_ms(delivery.count)
        due_ms = self.mailboxes.clock.wall_ms() + pause_ms
        if stored.due_ms > due_ms and delivery.state == DELAYED:
            self.store(mailbox, group, delivery, due_ms=due_ms)
            self.delay(mailbox, group, [delivery], pause_ms / 1000)

    def _on_delay_over(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        now_ms = self.mailboxes.clock.wall_ms()
        for delivery in deliveries:
            # The row may have a later time than this timer: the worker of an expired lease can
            # resume it, and then return the message with a new delay.
            row = group.stored.get(delivery.msg_id)
            left_s = (row.due_ms - now_ms) / 1000 if row is not None else 0
            if delivery.state == DELAYED and left_s > _SAME_TIME_S:
                self.delay(mailbox, group, [delivery], left_s)
            else:
                group.end_delay([delivery])
        self._wake(mailbox, group)

    # --- Rows -------------------------------------------------------------------------------------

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
        """Stage the DELIVERY row of a message. A `reason` records one more failed attempt."""
        stored = self._update_row(mailbox, group, delivery, fence, reason)
        stored.due_ms = due_ms
        _put_row(mailbox, group, delivery.msg_id, stored)
        return stored

    def _update_row(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, fence: int, reason: str
    ) -> StoredDelivery:
        """Give the row in memory the state of its delivery, without a pause, and return it."""
        stored = group.stored.get(delivery.msg_id)
        if stored is None:
            stored = group.stored[delivery.msg_id] = StoredDelivery(delivery.tier, delivery.count)
        stored.count = delivery.count
        stored.fence = fence
        stored.due_ms = 0
        stored.dead = ""
        stored.is_ahead = delivery.msg_id > group.tiers[delivery.tier].last_delivered_id
        lease = delivery.lease
        if fence and lease is not None:
            if lease.tenure is None and self._holders is not None:
                self._update_tenure(mailbox, group, lease)
            stored.request, stored.lease, stored.tenure = lease.request, lease.lasting, lease.tenure
        else:
            stored.request, stored.lease, stored.tenure, stored.index = b"", None, None, 0
        if reason:
            earlier = stored.attempts[1 - ATTEMPTS_KEPT :]  # This leaves space for the new entry.
            stored.attempts = [*earlier, (self.mailboxes.clock.wall_ms(), reason)]
        return stored

    def store_dead(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, reason: str, failure: str = ""
    ) -> None:
        """Stage the row of a dead letter that waits for its move.

        A `failure` records one more failed attempt.
        """
        stored = self._update_row(mailbox, group, delivery, fence=0, reason=failure)
        stored.dead = reason
        _put_row(mailbox, group, delivery.msg_id, stored)

    def store_leased(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """Stage the row of a leased message, so that its lease continues after a restart."""
        lease = delivery.lease
        assert lease is not None
        known = group.stored.get(delivery.msg_id)
        # A restart renumbers `delivery.index`, so keep the stored index while the lease is the
        # same.
        index, identity = delivery.index, lease.lasting or lease.tenure
        if known and identity and identity == (known.lease or known.tenure):
            index = known.index
        stored = self.store(mailbox, group, delivery, fence=lease.fence)
        if lease.lasting or (lease.tenure and not lease.fence):
            stored.lease, stored.index, stored.request = lease.lasting, index, lease.request
            stored.tenure = lease.tenure
            _put_row(mailbox, group, delivery.msg_id, stored)

    def restore(self, mailbox: Mailbox, rows: Iterable[Row]) -> None:
        """Restore the deliveries in these DELIVERY rows, after a mailbox has loaded its groups."""
        by_group: dict[int, dict[int, StoredDelivery]] = {}
        for key, row in rows:
            _, group_id, msg_id = unpack_delivery_key(key)
            by_group.setdefault(group_id, {})[msg_id] = _row_decoder.decode(
                verified_payload(key, row)
            )
        for group in mailbox.groups.values():
            if group.group_id in by_group:
                self._restore_group(mailbox, group, by_group[group.group_id])

    def _restore_group(
        self, mailbox: Mailbox, group: Group, rows: dict[int, StoredDelivery]
    ) -> None:
        """Reach the messages that have a row, and give each the state that its row records."""
        now_ms = self.mailboxes.clock.wall_ms()
        # A lasting lease is identified by its `StoredLease`, and any other by its token or tenure.
        leased: dict[int | StoredLease | Tenure, list[Delivery]] = {}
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
            elif stored.tenure is not None and self._may_continue(stored.tenure):
                stored.lease = None
                leased.setdefault(stored.tenure, []).append(delivery)
            elif stored.dead:
                group.delay([delivery])
                self._events.on_waiting_letter(mailbox, group, delivery)
            elif stored.due_ms > now_ms:
                self.delay(mailbox, group, [delivery], (stored.due_ms - now_ms) / 1000)
            else:
                group.skip(delivery)
                returned.append(delivery)
        # The remaining rows belong to messages that were deleted while the group was not loaded.
        for msg_id in rows.keys() - group.stored.keys():
            mailbox.backend.commit.batch.delete(
                Table.DELIVERY, delivery_key(mailbox.id, group.group_id, msg_id)
            )
        for deliveries in leased.values():
            deliveries.sort(key=lambda each: rows[each.msg_id].index)
            self._restore_lease(mailbox, group, deliveries)
        if returned:
            self.on_returned(mailbox, group, returned)

    def _restore_lease(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        """Rebuild one stored lease, which waits without a connection for its worker."""
        stored = group.stored[deliveries[-1].msg_id]
        lease = Lease(NO_CONNECTION, stored.fence, request=stored.request, lasting=stored.lease)
        time_limits_ms = [group.stored[each.msg_id].ends_ms for each in deliveries]
        lease.ends_ms = min(filter(None, time_limits_ms), default=0)
        group.restore_lease(lease, deliveries)
        self._repeated.add(lease.request, lease)
        # The end is known if the lease is lasting, or if the former leader has handed over.
        until_ms = stored.lease.until_ms if stored.lease else stored.due_ms
        left_s = self._seconds_until(until_ms)
        self._start_timer(mailbox, group, lease, left_s if left_s > 0 else RECONNECT_S)
        lease.tenure, lease.is_inherited = stored.tenure, True
        if stored.tenure is None or self._holders is None or mailbox.slot is None:
            return
        if not 0 <= stored.tenure.until_ms - until_ms <= _END_STEP_MS:
            until_ms = stored.tenure.until_ms  # Otherwise this is the same end, but rounded.
        if lease.fence and left_s <= 0:
            # Its worker could not renew it while there was no leader.
            until_ms = max(until_ms, self.mailboxes.clock.wall_ms() + round(RECONNECT_S * 1000))
        on_found = partial(self._on_holder_found, mailbox, group, lease, until_ms)
        self._holders.find(stored.tenure.holder, mailbox.slot, on_found)

    def _may_continue(self, tenure: Tenure) -> bool:
        """Whether an ordinary lease has time left, and its connection may still be open."""
        if self._holders is None or self._holders.is_gone(tenure.holder):
            return False
        return self._seconds_until(tenure.until_ms) > 0

    def _seconds_until(self, time_ms: int) -> float:
        return (time_ms - self.mailboxes.clock.wall_ms()) / 1000

    def _on_holder_found(
        self, mailbox: Mailbox, group: Group, lease: Lease, until_ms: int, owner: ConnectionId
    ) -> None:
        """Give a restored lease its connection and its end back, if it still waits for them."""
        if not lease.is_inherited or lease not in group.leases.get(NO_CONNECTION, ()):
            return
        if owner != NO_CONNECTION:
            group.move_lease(lease, owner)
            self.groups_of.setdefault(owner, _ConnectionGroups()).include(mailbox, group, owner)
            self._start_timer(mailbox, group, lease, self._seconds_until(until_ms))
        elif not (lease.fence or lease.lasting):
            self._record_failure(mailbox, group, group.end_lease(lease), "")
            self._wake(mailbox, group)

    def _reach(
        self, mailbox: Mailbox, group: Group, rows: dict[int, StoredDelivery]
    ) -> Iterable[Delivery]:
        """Yield new deliveries for the messages with a row, and for those passed on the way.

        If the group may have delivered out of order, the backlog before these messages can be of
        any size. They are then reached ahead, and the position stays.
        """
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
                yield from _reach_up_to(mailbox, group, tier, last_id)
            yield from reach_stored(mailbox, group, tier, msg_ids)
        # A replaced message has no MESSAGE row, but its attempt continues.
        for msg_id, stored in rows.items():
            if stored.replaced is not None and msg_id not in group.separate_by_id():
                yield group.track_ahead(stored.tier, msg_id - 1, msg_id)


def _reach_up_to(mailbox: Mailbox, group: Group, tier: int, last_id: int) -> Iterable[Delivery]:
    """Move the position of a newly loaded group to `last_id`, and yield the deliveries.

    The work is limited, so the position may stop earlier: one long pause keeps the floor low, while
    the group acknowledges any number of later messages. It also stops before it crowds the group:
    earlier releases did not mark the rows of messages that a filter found behind a long backlog.
    """
    cursor = group.tiers[tier]
    start, stop = tier_range(mailbox.id, tier, cursor.floor, last_id)
    keys = mailbox.store.keys(Table.MESSAGE, start, stop, 2 * UNACKED_PER_GROUP_MAX)
    msg_ids = [int.from_bytes(key[-8:]) for key in keys]
    end_of_range: Callable[[int], int] = cursor.acked_until if cursor.unread_ranges else lambda _: 0
    for acked_until, run in groupby(msg_ids, end_of_range):
        if acked_until:
            cursor.last_delivered_id = acked_until
            continue
        waiting_ids = list(run)
        if group.unacked_count + len(waiting_ids) > UNACKED_PER_GROUP_MAX // 2:
            return
        yield from group.track_all(tier, waiting_ids)


def _put_row(mailbox: Mailbox, group: Group, msg_id: int, stored: StoredDelivery) -> None:
    if not mailbox.is_removed:
        key = delivery_key(mailbox.id, group.group_id, msg_id)
        mailbox.backend.commit.batch.put(
            Table.DELIVERY, key, with_checksum(key, msgspec.msgpack.encode(stored))
        )


def _needs_tenure(group: Group, lease: Lease) -> bool:
    """Whether the next leader must bind this lease to its connection.

    A tenure for messages that never arrive would withhold them until it ends. So they must have
    left, unless the repetition of their FETCH would end the lease.
    """
    if lease.fence:
        return not lease.lasting and (lease.is_sent or names_request(lease.request))
    # The only reader of a group gets the messages again, in order, and recognizes them.
    return lease.is_sent and group.reader is None


def _has_stored_end(group: Group, lease: Lease) -> bool:
    """Whether the rows of a lease still have the end that a hand-over has stored."""
    rows = (group.stored.get(delivery.msg_id) for delivery in lease.deliveries)
    return any(row is not None and row.fence and row.due_ms for row in rows)


def _lower_time_limit(lease: Lease, ends_ms: int) -> None:
    """Lower the earliest time limit of a lease to `ends_ms`. The time 0 means no limit."""
    if ends_ms and (not lease.ends_ms or ends_ms < lease.ends_ms):
        lease.ends_ms = ends_ms
