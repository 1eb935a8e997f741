"""FETCH: leases the next messages to a connection, and lets the request wait while there are none.

A request with `wait_ms` that finds no messages becomes a `LongPoll`. `wake` retries the long polls of a
mailbox, and tells the partition that there may be messages for subscribers.

A request may have to read many rows before it finds a message, for example if it filters by tags. Such a
search takes turns with others (scans.py), and a long poll examines each message only once.

Waiting requests take turns. If a worker misses the end of a lease or a time limit, its requests get nothing until its client
shows a sign of life (`Presence.probe`): see docs/design/mailboxes.md#attempts.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from broker_node.base.holdings import holds
from broker_node.base.scans import Scan
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import ConnectionId, Mailbox
from broker_node.mailbox.reading.delivery import NO_CONNECTION, Lease
from broker_node.mailbox.reading.fetch_batch import Credit, FetchBatch, FetchDone, LongPoll, Window
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.group_store import ALL_TIERS, FetchParams, GroupStore
from broker_node.mailbox.reading.leases import Leases
from broker_node.mailbox.reading.repeated_fetches import RepeatedFetches, client_key, is_same_client
from broker_node.mailbox.reading.taker import FetchEvents, Taker
from broker_node.mailbox.reading.waiting import share_of_one
from broker_node.mailbox.tasks.staged_tasks import reach_staged
from broker_node.storage.layout import TIERS
from mq9.errors import Mq9Error, NotLoaded, StorageError, error
from mq9.limits import UNACKED_PER_GROUP_MAX
from mq9.protocol.headers import TASK_START
from mq9.protocol.message import Fetched, StoredMessage
from mq9.protocol.priority import NORMAL


@holds(for_requests="deferred to_wake", for_clients="long_poll_count long_polls_of")
class Fetcher:
    """Processes the FETCH requests of one partition."""

    def __init__(
        self,
        mailboxes: Mailboxes,
        groups: GroupStore,
        call_soon: Callable[[Callable[[], None]], object],
        events: FetchEvents,
    ) -> None:
        self.mailboxes = mailboxes
        self.groups = groups
        self.reader = groups.reader
        self.counters = mailboxes.counters
        self.call_soon = call_soon
        self.events = events
        self.is_closed = False
        self.long_poll_count = 0
        self.long_polls_of: dict[ConnectionId, set[LongPoll]] = {}
        self.leases = Leases(groups, self.wake, self._probe, events)
        self.taker = Taker(groups, self.leases, self.wake, events)
        self.repeated_polls: RepeatedFetches[LongPoll] = RepeatedFetches()
        # requests that continue after a commit
        self.deferred: dict[ConnectionId, set[LongPoll]] = {}
        self.to_wake: list[Mailbox] = []

    # --- Requests -------------------------------------------------------------------------------------------------

    def fetch(
        self, mailbox: Mailbox, params: FetchParams, done: FetchDone, window: Window | None = None
    ) -> None:
        """Reply with the messages that exist, or that arrive within `wait_ms`, or with none. With a `window`, `done` only gets an
        error.

        A FETCH includes every message that was sent before it, so it waits until those are durable.
        """
        self.counters.fetches += 1
        poll = LongPoll(mailbox, params, done, window)
        if window is not None:
            self.end_window(params.owner, window.name)
        if mailbox.staged_ops:
            self._defer(poll)
            mailbox.backend.commit.then(self._on_visible, poll)
        else:
            self._begin(poll)

    def _on_visible(self, _: Mq9Error | None, poll: LongPoll) -> None:
        """The commit has returned. If it failed, its senders get the error; older messages still exist."""
        self._resume(None, poll)

    def _begin(self, poll: LongPoll) -> None:
        """All earlier messages are visible."""
        mailbox, params = poll.mailbox, poll.params
        if params.request or params.feed:
            self._end_former(poll)
        if not params.group:
            poll.after_id = self.groups.start_of(mailbox, params, inclusive=False)
            self._search(poll)
            return
        group = self.groups.find(mailbox, params.group)
        if group is None:
            group = self.groups.create_group(mailbox, None, params)
        elif params.restart_group:
            self.leases.end_all(mailbox, group)
            group = self.groups.create_group(mailbox, group, params)
        elif group.is_start_durable:
            self._end_replaced_leases(group, poll)
            self._attempt(poll)
            return
        # The start of a group must be durable before its first delivery. Otherwise a crash could move the
        # start behind messages that the group has not acknowledged.
        self._defer(poll)
        mailbox.after_ack_commit(self._on_group_durable, group, poll)

    def _end_former(self, poll: LongPoll) -> None:
        """End the waiting requests that this one repeats or replaces."""
        params = poll.params
        former = self.repeated_polls.find(params.request)
        if former is not None and former.done is not None and former.params.owner != params.owner:
            # Usually the client has given up that connection. But a slow broker can pass on the older request last.
            self._finish(
                former,
                error("UNAVAILABLE", reason="the request was repeated on another connection"),
                [],
            )
        if params.feed and poll.window is None:  # a feed has one request at a time
            for former in [
                each
                for each in self.long_polls_of.get(params.owner, ())
                if each.params.feed == params.feed
            ]:
                self._finish(former, None, [])

    def _end_replaced_leases(self, group: Group, poll: LongPoll) -> None:
        """End the leases that the client gives up with this request."""
        mailbox, params = poll.mailbox, poll.params
        if params.stamp and (replaced := group.take_over(params.stamp, params.owner)) is not None:
            # its broker may be silent, and later messages must not overtake its leases
            self.on_disconnected(replaced)
        if not params.keep_leases and poll.window is None:
            self.leases.end_of(mailbox, group, params.owner)
        if params.request or NO_CONNECTION in group.leases:
            self.leases.end_lost(mailbox, group, params)

    def _on_group_durable(self, failure: Mq9Error | None, group: Group, poll: LongPoll) -> None:
        mailbox = poll.mailbox
        if failure is None:
            group.is_start_durable = True
            if poll.params.restart_group or mailbox.waiters.has_subscribers:
                self.wake(mailbox)  # other clients could get no messages until now
        poll.params = poll.params._replace(restart_group=False)
        self._resume(failure, poll)

    def _defer(self, poll: LongPoll) -> None:
        """The request will continue after a commit."""
        self.deferred.setdefault(poll.params.owner, set()).add(poll)

    def _resume(self, failure: Mq9Error | None, poll: LongPoll) -> None:
        """Continue a deferred request, unless its connection or its window has ended: that must not get a lease."""
        polls = self.deferred[poll.params.owner]
        polls.remove(poll)
        if not polls:
            del self.deferred[poll.params.owner]
        if poll.done is None:
            return
        if failure is None:
            try:
                self._check_served(poll.mailbox)
                self._begin(poll)
            except Mq9Error as raised:
                failure = raised
        if failure is not None:
            self._finish(poll, failure, [])

    def _attempt(self, poll: LongPoll) -> bool:
        """Lease the next messages of the group, and reply, or let the request wait. Returns whether the group may have more."""
        mailbox, params = poll.mailbox, poll.params
        if params.presence.is_silent:
            params.presence.when_alive(mailbox, partial(self.wake, mailbox))
            self._reply_or_wait(poll, [])
            return True
        group = self.groups.find(mailbox, params.group) if params.group else None
        if group is None and poll.window is not None:
            # it was removed; the next FETCH creates it again
            raise error("GROUP_NOT_FOUND", name=params.group)
        if group is None or params.tags:
            self._search(poll)
            return True
        if not group.is_start_durable:
            return False  # `_on_group_durable` wakes the mailbox
        if (
            poll.window is not None
            and group.has_read(mailbox.visible_id)
            and not mailbox.staged.openings
        ):
            self._reply_or_wait(poll, [])
            return False
        try:
            batch = self._lease_next(group, poll)
        except NotLoaded:
            self._search(poll)
            return True
        if not batch.messages and not batch.is_complete:
            self._search(poll)
            return True
        self._on_found(group, poll, batch)
        return bool(batch.messages or group.reserved) or not batch.room or params.tiers != ALL_TIERS

    def _on_found(self, group: Group, poll: LongPoll, batch: FetchBatch) -> None:
        """An attempt has ended: reply with its messages. If there are none, the request waits."""
        mailbox = poll.mailbox
        if poll.window is None:
            if poll.done is not None:
                poll.done = batch.when_durable(mailbox, poll.done)
            self._reply_or_wait(poll, batch.messages)
            return
        self._reply_or_wait(poll, [])
        if batch.messages:
            _end_turn(poll)
            if poll.window.credit is not None:
                poll.window.credit.use(batch.messages)
            batch.when_durable(mailbox, partial(self._deliver, group, poll, batch.lease))(
                None, batch.messages
            )
            if batch.room and not group.has_read(mailbox.visible_id):
                self.wake(mailbox)

    # --- Windows --------------------------------------------------------------------------------------------------

    def _deliver(
        self,
        group: Group,
        poll: LongPoll,
        lease: Lease,
        failure: Mq9Error | None,
        messages: list[Fetched],
    ) -> None:
        """Send leased messages to a window. If its client does not receive them, the group gets them back."""
        assert poll.window is not None
        if failure is None:  # otherwise, the leases have ended with the commit
            self.counters.fetched_messages += len(messages)
            received = poll.window.send(lease.fence, messages) if poll.done is not None else 0
            if received < len(messages):
                self._drop(poll)
                self.leases.take_back(poll.mailbox, group, lease, received)
        if (credit := poll.window.credit) is not None:
            credit.unsent -= 1
            self._end_if_used(poll, credit)

    def _end_if_used(self, poll: LongPoll, credit: Credit) -> None:
        if credit.size_bytes <= 0 and not credit.unsent and poll.done is not None:
            self._drop(poll)
            credit.on_used()

    def stop_window(self, owner: ConnectionId, name: bytes) -> None:
        """The client of another broker takes no more messages now. It still gets those that are leased."""
        for poll in list(self.long_polls_of.get(owner, ())):
            if (
                poll.window is not None
                and poll.window.name == name
                and (credit := poll.window.credit) is not None
            ):
                credit.size_bytes = 0
                self._end_if_used(poll, credit)

    def on_stored(self, mailbox: Mailbox, msg_id: int, message: StoredMessage) -> None:
        """A message without options is visible, and windows wait: they get it without a search."""
        if len(mailbox.waiters.long_polls) == 1 and not mailbox.waiters.has_subscribers:
            if not self._deliver_stored(next(iter(mailbox.waiters.long_polls)), msg_id, message):
                self.wake(mailbox)
            return
        served: set[str] = set()
        others: set[str] = set()
        of_fetches: set[str] = set()  # groups in which an ordinary FETCH has the next turn
        for poll in list(mailbox.waiters.long_polls):
            params = poll.params
            name = params.group
            if name not in served and name not in of_fetches:
                (served if self._deliver_stored(poll, msg_id, message) else others).add(name)
                if poll.window is None and not (params.tags or params.presence.is_silent):
                    of_fetches.add(name)
        if mailbox.waiters.has_subscribers or not others <= served:
            self.wake(mailbox)

    def _deliver_stored(self, poll: LongPoll, msg_id: int, message: StoredMessage) -> bool:
        """Deliver a new message to a window, if its group has got all earlier ones."""
        mailbox, params, window = poll.mailbox, poll.params, poll.window
        if (
            window is None
            or poll.done is None
            or poll.is_searching
            or params.tags
            or message.header.startswith(TASK_START)
        ):
            return False
        group = self.groups.find(mailbox, params.group)
        if group is None or not group.is_start_durable or not group.has_read(msg_id - 1):
            return False
        if (
            self._room(group, poll) <= 0
            or group.unacked_count >= UNACKED_PER_GROUP_MAX
            or mailbox.definition.rate_limit
        ):
            return False
        now_ms = self.mailboxes.clock.wall_ms()
        self.groups.on_used(mailbox, group, now_ms)
        lease = Lease(
            params.owner,
            window.new_fence(),
            started_ms=now_ms,
            request=client_key(params.request),
            window=window.name,
        )
        messages = [Fetched(NORMAL, msg_id, message, 1)]
        group.lease_new(lease, messages)
        group.on_read(msg_id)
        self.leases.begin(mailbox, group, lease, params.lease_ms)
        if len(mailbox.waiters.long_polls) > 1:
            _end_turn(poll)
        if window.credit is not None:
            window.credit.use(messages)
        self._deliver(group, poll, lease, None, self.leases.limit(mailbox, group, lease, messages))
        return True

    @staticmethod
    def _room(group: Group, poll: LongPoll) -> int:
        """How many messages the client can take now."""
        if poll.window is None:
            return poll.params.limit
        if poll.params.presence.is_silent or (
            poll.window.credit is not None and poll.window.credit.size_bytes <= 0
        ):
            return 0
        return (
            poll.window.size - group.held_by(poll.params.owner, poll.window.name)
            if poll.window.is_ready()
            else 0
        )

    def on_room(self, mailbox: Mailbox, group: Group) -> None:
        """The group has acknowledged messages: a window may have room for the next ones."""
        if mailbox.waiters.windows and not group.has_read(mailbox.visible_id):
            self.wake(mailbox)

    def on_writable(self, owner: ConnectionId) -> None:
        """The socket of a client has accepted queued bytes."""
        for poll in self.long_polls_of.get(owner, ()):
            if poll.window is not None:
                self.wake(poll.mailbox)

    def end_window(self, owner: ConnectionId, name: bytes) -> None:
        """A client ends a window, or replaces it by a new one. It keeps the leases that it has."""
        for poll in [*self.long_polls_of.get(owner, ()), *self.deferred.get(owner, ())]:
            if poll.window is not None and poll.window.name == name:
                if poll.window.credit is not None:
                    self._finish(poll, None, [])  # the broker of the client expects a reply
                else:
                    self._drop(poll)

    def on_lease_changed(self, mailbox: Mailbox) -> None:
        """End the windows whose clients have copied the lease duration of the mailbox, so that they ask for it again."""
        for poll in list(mailbox.waiters.long_polls):
            if poll.window is not None and poll.window.has_mailbox_lease:
                self._finish(poll, None, [])

    def _check_served(self, mailbox: Mailbox) -> None:
        """Raise an error if the mailbox was removed, or moved to another broker, while the request waited."""
        if self.is_closed and self.mailboxes.durable.shard is not None:
            raise _stopping()
        if mailbox.is_removed:
            raise error("MAILBOX_NOT_FOUND", name=mailbox.name)

    # --- Searches -------------------------------------------------------------------------------------------------

    def _search(self, poll: LongPoll) -> None:
        """Read messages, in turns with other requests, until some match or all are examined."""
        if not poll.is_searching:
            poll.is_searching = True
            scan = self._search_group(poll) if poll.params.group else self._search_mailbox(poll)
            self.mailboxes.scans.run(
                poll.params.owner,
                scan,
                partial(self._finish, poll, messages=[]),
                poll.params.account,
            )

    def _search_mailbox(self, poll: LongPoll) -> Scan:
        """The search of a reader without a group."""
        mailbox, params = poll.mailbox, poll.params
        messages: list[Fetched] = []
        while not messages and poll.after_id < mailbox.visible_id:
            visible_id = mailbox.visible_id
            yield from self.reader.stateless(mailbox, poll.after_id, params, messages)
            self._check_served(mailbox)
            if not messages:
                poll.after_id = visible_id
        self._reply_or_wait(poll, messages)

    def _search_group(self, poll: LongPoll) -> Scan:
        """The search of a group that filters by tags, or whose next messages have expired."""
        mailbox, params = poll.mailbox, poll.params
        group = self.groups.find(mailbox, params.group)
        if group is not None and poll.searched != (group, group.returned):
            poll.searched = (group, group.returned)
            poll.examined = [0] * TIERS
        while poll.done is not None:
            self._check_served(mailbox)
            group = self.groups.find(mailbox, params.group)
            if group is None or not group.is_start_durable:
                self._reply_or_wait(poll, [])  # `_on_group_durable` wakes the mailbox
                return
            try:
                batch = self._lease_next(group, poll)
            except NotLoaded as missing:
                yield missing
                continue
            if batch.messages or batch.is_complete:
                self._on_found(group, poll, batch)
                if poll.searched != (group, group.returned):
                    self.wake(mailbox)  # a delivery has returned behind the search
                yield batch.rows_skipped + len(batch.messages)
                return
            yield batch.rows_skipped

    # --- Leases ---------------------------------------------------------------------------------------------------

    def _lease_next(self, group: Group, poll: LongPoll) -> FetchBatch:
        """Lease the next messages of the group to the connection, as many as the request can take."""
        mailbox, params = poll.mailbox, poll.params
        if poll.window is not None:
            room = self._room(group, poll)
            if room <= 0:
                return FetchBatch(params._replace(limit=0), Lease(params.owner), 0)
            # Each attempt begins a lease of its own, so that an acknowledgement cannot count for a later delivery.
            params = params._replace(
                limit=room, fence=poll.window.new_fence(), request=client_key(params.request)
            )
        elif params.shares and (others := _count_sharing(poll)):
            params = params._replace(
                limit=min(params.limit, share_of_one(mailbox, group, others + 1))
            )
        batch = self.taker.take(
            mailbox, group, params, poll.examined if poll.is_searching else None
        )
        if poll.window is not None and mailbox.staged.openings:
            for delivery, message in reach_staged(mailbox, group, batch):
                self.taker.lease(mailbox, group, delivery, message, batch)
        if batch.messages:
            batch.lease.window = poll.window.name if poll.window is not None else b""
            self.leases.begin(mailbox, group, batch.lease, params.lease_ms)
            batch.messages = self.leases.limit(mailbox, group, batch.lease, batch.messages)
        return batch

    def take(
        self, mailbox: Mailbox, group: Group, params: FetchParams
    ) -> tuple[list[Fetched], Lease]:
        """The next messages of the group. The lease is not registered: the caller begins it or claims its deliveries."""
        batch = self.taker.take(mailbox, group, params)
        group.separate()
        if not batch.messages and not batch.is_complete:
            self.wake(mailbox)  # rows that were not read yet may have messages
        return batch.messages, batch.lease

    # --- Long polls -----------------------------------------------------------------------------------------------

    def _reply_or_wait(self, poll: LongPoll, messages: list[Fetched]) -> None:
        """A search has ended: reply, unless there are no messages and the request can wait for some."""
        poll.is_searching = False
        mailbox, params = poll.mailbox, poll.params
        if messages or not (params.wait_ms or poll.window):
            self._finish(poll, None, messages)
            return
        if poll.is_waiting or poll.done is None:
            return
        if self.is_closed:  # the request has waited for the last commit
            self._finish(poll, _stopping(), [])
            return
        try:
            self.mailboxes.waits.begin_fetch(mailbox, params)
        except Mq9Error as failure:
            self._finish(poll, failure, [])
            return
        if poll.window is not None:
            mailbox.waiters.windows += 1
        elif not params.feed:
            deadline_s = self.mailboxes.clock.monotonic_s() + params.wait_ms / 1000
            poll.timer = self.mailboxes.timers.at(deadline_s, self._finish, poll, None, [])
        poll.is_waiting = True
        mailbox.waiters.long_polls[poll] = None
        self.repeated_polls.add(params.request, poll)
        self.long_polls_of.setdefault(params.owner, set()).add(poll)
        self.long_poll_count += 1
        self.counters.waits += 1

    def end_wait(self, owner: ConnectionId, reply_to: bytes) -> None:
        """The request with this reply subject gets its reply as if its time were over."""
        for poll in list(self.long_polls_of.get(owner, ())):
            if poll.timer is not None and poll.params.reply_to == reply_to:
                self._finish(poll, None, [])

    def end_feed_waits(self, mailbox: Mailbox, group: str) -> None:
        """The waiting requests of the feeds that take turns in this group get an empty reply."""
        for poll in list(mailbox.waiters.long_polls):
            if poll.params.feed and poll.params.shares and poll.params.group == group:
                self._finish(poll, None, [])

    def _finish(self, poll: LongPoll, failure: Mq9Error | None, messages: list[Fetched]) -> None:
        """Reply to a request, unless a reply to another request has closed its connection."""
        done = poll.done
        if done is not None:
            self._drop(poll)
            self.counters.fetched_messages += len(messages)
            done(failure, messages)

    def _drop(self, poll: LongPoll) -> None:
        """End a waiting request without a reply."""
        poll.done = None
        if not poll.is_waiting:
            return
        poll.is_waiting = False
        if poll.timer is not None:
            poll.timer.cancel()
        elif poll.window is not None:
            poll.mailbox.waiters.windows -= 1
        owner = poll.params.owner
        self.long_poll_count -= 1
        del poll.mailbox.waiters.long_polls[poll]
        polls = self.long_polls_of[owner]
        polls.remove(poll)
        if not polls:
            del self.long_polls_of[owner]
        self.mailboxes.waits.end_fetch(poll.mailbox, poll.params)

    def wake(self, mailbox: Mailbox) -> None:
        """The mailbox may have messages for waiting requests and subscribers. They are served after the
        current iteration of the event loop."""
        if mailbox.rules is not None:
            mailbox.rules.plan(0)  # returned messages count for its limits
        if mailbox.waiters.is_wake_scheduled or not (
            mailbox.waiters.long_polls or mailbox.waiters.has_subscribers
        ):
            return
        mailbox.waiters.is_wake_scheduled = True
        if not self.to_wake:
            self.call_soon(self._wake_all)
        self.to_wake.append(mailbox)

    def _wake_all(self) -> None:
        mailboxes, self.to_wake = self.to_wake, []
        for mailbox in mailboxes:
            mailbox.waiters.is_wake_scheduled = False
            if mailbox.waiters.long_polls:
                self._retry_long_polls(mailbox)
            if mailbox.waiters.has_subscribers:
                try:
                    self.events.on_messages(mailbox)
                except StorageError as failure:
                    self.mailboxes.report_damage(mailbox, failure)

    def _retry_long_polls(self, mailbox: Mailbox) -> None:
        """Retry the waiting requests of a mailbox, in the order of their turns."""
        # they have no messages for later requests either, unless those filter by tags
        empty_groups: set[str] = set()
        for poll in list(mailbox.waiters.long_polls):
            params = poll.params
            if (
                poll.done is None
                or poll.is_searching
                or (params.group in empty_groups and not params.tags)
            ):
                continue
            try:
                if not self._attempt(poll):
                    empty_groups.add(params.group)
            except Mq9Error as failure:
                self._finish(poll, failure, [])

    # --- Endings --------------------------------------------------------------------------------------------------

    def _probe(self, mailbox: Mailbox, lease: Lease) -> None:
        """The worker of this lease has not reported in time. If it waits for messages, find out whether it still runs."""
        polls = [
            *self.long_polls_of.get(lease.owner, ()),
            *self.long_polls_of.get(lease.former_owner, ()),
        ]
        if lease.owner == NO_CONNECTION:  # its request may have followed the mailbox to this leader
            polls += [
                poll
                for poll in mailbox.waiters.long_polls
                if is_same_client(poll.params.request, lease.request)
            ]
        for poll in polls:
            poll.params.presence.probe()

    def end_waits(self, owner: ConnectionId) -> None:
        """Reject the waiting requests of a connection, so that its client retries."""
        for poll in [*self.long_polls_of.get(owner, ()), *self.deferred.get(owner, ())]:
            self._finish(poll, _stopping(), [])

    def on_disconnected(self, owner: ConnectionId) -> None:
        """A connection closed: its waiting requests end without a reply, and its leases end."""
        self.mailboxes.scans.drop(owner)
        for poll in [*self.long_polls_of.get(owner, ()), *self.deferred.get(owner, ())]:
            self._drop(poll)
        self.leases.on_disconnected(owner)

    def on_removed(self, mailbox: Mailbox) -> None:
        """A mailbox was removed: reject the requests that wait for its messages."""
        for poll in list(mailbox.waiters.long_polls):
            self._finish(poll, error("MAILBOX_NOT_FOUND", name=mailbox.name), [])

    def close(self) -> None:
        """The broker stops: reject all waiting requests, so that their clients retry."""
        self.is_closed = True
        for polls in list(self.long_polls_of.values()):
            for poll in list(polls):
                self._finish(poll, _stopping(), [])


def _count_sharing(poll: LongPoll) -> int:
    """The other waiting requests with which it shares the messages."""
    others = (each.params for each in poll.mailbox.waiters.long_polls if each is not poll)
    sharing = (
        each
        for each in others
        if each.shares and each.group == poll.params.group and not each.presence.is_silent
    )
    return sum(1 for _ in sharing)


def _end_turn(poll: LongPoll) -> None:
    """A window has got messages: the other waiting requests come first."""
    if poll.is_waiting:
        poll.mailbox.waiters.long_polls[poll] = poll.mailbox.waiters.long_polls.pop(poll)


def _stopping() -> Mq9Error:
    return error("UNAVAILABLE", reason="the broker is stopping")
