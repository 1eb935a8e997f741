"""Processes FETCH requests: leases the next messages to a connection, or lets the request wait.

Every request is a `LongPoll`, which passes through these stages:

    deferred   It waits for a commit: that of earlier messages, or that of its new group.
    attempt    `_attempt` leases messages at once. taker.py selects them.
    searching  The request must read many rows, for example because it filters by tags, or has no
               group. It alternates with other scans (scans.py), and examines each message once.
    waiting    It has found nothing, and has `wait_ms`. `wake` makes a new attempt for it.
    finished   `LongPoll.done` is None. A request can end in any stage, for example with its
               connection, so each continuation checks this first.

A *window* is a FETCH that stays open. It never leaves the waiting stage when it gets messages, and
each delivery to it has a lease of its own. `on_stored` passes a new message to a window without
reading it from the store.

Waiting requests are served round-robin: a window that has received messages goes to the back of the
line. If a worker misses the end of a lease or a time limit, it is *silent*, and its requests get
nothing until its client shows a sign of life (`Presence.probe`). Otherwise a frozen process could
use up all attempts of a message. See docs/design/mailboxes.md#attempts. parking.py takes requests
out of the line while they cannot get a message.
"""

from collections.abc import Callable, Hashable
from functools import partial

from broker_node.base.holdings import holds
from broker_node.base.scans import Scan
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import ConnectionId, Mailbox
from broker_node.mailbox.reading.attempts import is_crowded
from broker_node.mailbox.reading.delivery_pause import DeliveryPauses
from broker_node.mailbox.reading.fetch_batch import FetchBatch
from broker_node.mailbox.reading.fixed_tags import check_tags
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reading.leases import Leases
from broker_node.mailbox.reading.postponed_windows import PostponedWindows
from broker_node.mailbox.reading.repeated_fetches import RepeatedFetches, client_key, is_same_client
from broker_node.mailbox.reading.staged_tasks import reach_staged
from broker_node.mailbox.reading.taker import FetchEvents, Taker
from broker_node.mailbox.reading.waiting import share_of_reader
from broker_node.mailbox.state.delivery import NO_CONNECTION, WORKER_CLAIMS, Lease
from broker_node.mailbox.state.fetch_request import (
    ALL_TIERS,
    Credit,
    FetchDone,
    FetchParams,
    LongPoll,
    Window,
)
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.state.parking import (
    add_waiter,
    awaited_tags,
    count_sharing,
    kind_of,
    parking_for,
    polls_in_order,
    polls_of_worker,
)
from mq9.common.config.limits import UNACKED_PER_GROUP_MAX
from mq9.errors import Mq9Error, NotLoaded, StorageError, error
from mq9.protocol.headers import TASK_START
from mq9.protocol.message import Fetched, StoredMessage
from mq9.protocol.priority import NORMAL
from mq9.protocol.returned import MARK as RETURNED_MARK


@holds(for_requests="deferred to_wake", for_clients="long_poll_count long_polls_of _of_feed")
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
        self._of_feed: dict[tuple[ConnectionId, int], list[LongPoll]] = {}
        self.leases = Leases(groups, self.wake, self._probe, events)
        self.taker = Taker(groups, self.leases, self.wake, events)
        self.pauses = DeliveryPauses(mailboxes, self.wake)
        self.repeated_polls: RepeatedFetches[LongPoll] = RepeatedFetches()
        self.postponed = PostponedWindows(mailboxes, call_soon)
        # The requests that continue after a commit.
        self.deferred: dict[ConnectionId, set[LongPoll]] = {}
        self.to_wake: list[Mailbox] = []

    # --- Requests ---------------------------------------------------------------------------------

    def fetch(
        self, mailbox: Mailbox, params: FetchParams, done: FetchDone, window: Window | None = None
    ) -> None:
        """Reply with the messages that exist, or that arrive within `wait_ms`, or with none.

        A FETCH includes every message that was sent before it, so it waits until those are durable.
        With a `window`, messages go to `Window.send`, and `done` only reports the end.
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
        """Continue even after a failed commit: only its senders get that error."""
        self._resume(None, poll)

    def _begin(self, poll: LongPoll) -> None:
        """Start a request, once all earlier messages are visible. Create its group if necessary."""
        mailbox, params = poll.mailbox, poll.params
        if params.request or params.feed:
            self._end_former(poll)
        if not params.group:
            poll.after_id = self.groups.start_of(mailbox, params, inclusive=False)
            self._search(poll)
            return
        group = self.groups.find(mailbox, params.group)
        replaces_tags = params.restart_group and params.has_fixed_tags
        if params.tags and group is not None and not replaces_tags:
            check_tags(group, params)
        if group is None:
            group = self.groups.create_group(mailbox, None, params)
        elif params.restart_group:
            self.leases.end_all(mailbox, group)
            group = self.groups.create_group(mailbox, group, params)
        if params.claim in WORKER_CLAIMS:
            self.events.on_worker(mailbox, group, params.claim)
        if group.is_start_durable:
            self._end_replaced_leases(group, poll)
            self._attempt(poll)
            return
        # The start of a group must be durable before its first delivery. Otherwise a crash could
        # move the start past messages that the group has not acknowledged.
        self._defer(poll)
        mailbox.after_ack_commit(self._on_group_durable, group, poll)

    def _end_former(self, poll: LongPoll) -> None:
        """End the waiting requests that this one repeats or replaces."""
        params = poll.params
        former = self.repeated_polls.find(params.request)
        if former is not None and former.done is not None and former.params.owner != params.owner:
            # Usually the client has given up the other connection. But a slow broker can pass on
            # the older request last, and its client would wait forever without an error.
            repeated = error("UNAVAILABLE", reason="the request was repeated on another connection")
            self._finish(former, repeated, [])
        if params.feed and poll.window is None:  # A feed has one request at a time.
            for replaced in list(self._of_feed.get((params.owner, params.feed), ())):
                self._finish(replaced, None, [])

    def _end_replaced_leases(self, group: Group, poll: LongPoll) -> None:
        """End the leases that the client gives up with this request."""
        mailbox, params = poll.mailbox, poll.params
        if params.stamp:
            former_reader = group.take_over(params.stamp, params.owner)
            if former_reader is not None:
                # The broker of that reader may never report its end, and later messages must not
                # overtake those in its leases.
                self.on_disconnected(former_reader)
                self.leases.finish_closing(former_reader)  # Its connection may still be open.
        if not params.keep_leases and poll.window is None:
            self.leases.end_leases_of(mailbox, group, params.owner)
        if params.request or NO_CONNECTION in group.leases:
            self.leases.end_lost(mailbox, group, params)

    def _on_group_durable(self, failure: Mq9Error | None, group: Group, poll: LongPoll) -> None:
        mailbox = poll.mailbox
        if failure is None:
            group.is_start_durable = True
            if poll.params.restart_group or mailbox.waiters.has_subscribers:
                self.wake(mailbox)  # The group could not serve other clients until now.
        poll.params = poll.params._replace(restart_group=False)
        self._resume(failure, poll)

    def _defer(self, poll: LongPoll) -> None:
        """Register a request that `_resume` continues after a commit."""
        self.deferred.setdefault(poll.params.owner, set()).add(poll)

    def _resume(self, failure: Mq9Error | None, poll: LongPoll) -> None:
        """Continue a deferred request, unless it has ended meanwhile and must get no lease."""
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
                failure = raised.with_traceback(None)  # It would form a cycle with this frame.
        if failure is not None:
            self._finish(poll, failure, [])

    def _attempt(self, poll: LongPoll) -> bool:
        """Lease the next messages and reply, or start a search, or let the request wait.

        Return False if the group has nothing for the other requests of its kind either.
        """
        mailbox, params = poll.mailbox, poll.params
        if params.presence.is_silent:
            self._wait_for_life(poll)
            return True
        group = self.groups.find(mailbox, params.group) if params.group else None
        if group is None and poll.window is not None:
            # The group was removed. The next FETCH creates it again.
            raise error("GROUP_NOT_FOUND", name=params.group)
        if group is None or params.tags or group.tags:
            poll.is_drained = False
            self._search(poll)
            return not poll.is_drained
        if not group.is_start_durable:
            return False  # `_on_group_durable` wakes the mailbox.
        # A window needs no search if the group has read everything and no new task is staged.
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
        # An empty batch says nothing about the group if the request had no capacity.
        if batch.messages or not batch.capacity or _has_reserved(group, poll):
            return True
        if params.tiers != ALL_TIERS:
            _park_if_filtered(poll, group)
        return False

    def _wait_for_life(self, poll: LongPoll) -> None:
        """Let a request of a silent worker wait."""
        key = poll.mailbox, poll.params.owner
        poll.params.presence.when_alive(key, partial(self._on_alive, *key))
        self._reply_or_wait(poll, [])
        if parking := parking_for(poll):
            parking.park_silent(poll)

    def _on_alive(self, mailbox: Mailbox, owner: ConnectionId) -> None:
        if parking := mailbox.waiters.parking:
            for poll in filter(parking.is_parked, self.long_polls_of.get(owner, ())):
                parking.unpark(poll)
        self.wake(mailbox)

    def _on_found(self, group: Group, poll: LongPoll, batch: FetchBatch) -> None:
        """Pass the messages of an attempt to the client. Without any, the request may wait."""
        mailbox = poll.mailbox
        if poll.window is None:
            if poll.done is not None:
                poll.done = batch.when_durable(mailbox, poll.done)
            self._reply_or_wait(poll, batch.messages)
            return
        self._reply_or_wait(poll, [])  # A window keeps waiting, with or without messages.
        if not batch.messages:
            return
        _move_to_back(poll)
        if poll.window.credit is not None:
            poll.window.credit.use(batch.messages)
        deliver = batch.when_durable(mailbox, partial(self._deliver, group, poll, batch.lease))
        deliver(None, batch.messages)
        if batch.capacity and not group.has_read(mailbox.visible_id):
            self.wake(mailbox, group)

    # --- Windows ----------------------------------------------------------------------------------

    def _deliver(
        self,
        group: Group,
        poll: LongPoll,
        lease: Lease,
        failure: Mq9Error | None,
        messages: list[Fetched],
    ) -> None:
        """Send leased messages to a window. The group takes back what the client cannot receive."""
        assert poll.window is not None
        if failure is None:  # A failed commit has already ended the leases.
            self.counters.fetched_messages += len(messages)
            received = poll.window.send(lease.fence, messages) if poll.done is not None else 0
            if received < len(messages):
                self._drop(poll)
                self.leases.take_back(poll.mailbox, group, lease, received)
        credit = poll.window.credit
        if credit is not None:
            credit.unsent -= 1
            self._end_if_used(poll, credit)

    def _end_if_used(self, poll: LongPoll, credit: Credit) -> None:
        """End a forwarded window once its credit is used up and all its leases are sent."""
        if credit.size_bytes <= 0 and not credit.unsent and poll.done is not None:
            self._drop(poll)
            credit.on_used()

    def stop_window(self, owner: ConnectionId, name: bytes) -> None:
        """Cancel the credit of a forwarded window. It still gets the messages already leased."""
        for poll in list(self.long_polls_of.get(owner, ())):
            window = poll.window
            if window is not None and window.name == name and window.credit is not None:
                window.credit.size_bytes = 0
                self._end_if_used(poll, window.credit)

    def on_stored(self, mailbox: Mailbox, msg_id: int, message: StoredMessage) -> None:
        """Pass a new message without options straight to one waiting window of each group.

        This shortcut saves reading the message back from the store. If it cannot serve every group,
        `wake` serves the rest in the usual way.

        That is the path of a waiting FETCH, so limits, grants and auditing need no second
        implementation.
        """
        # The usual case of one waiting request needs none of the sets below.
        if len(mailbox.waiters.long_polls) == 1 and not mailbox.waiters.has_subscribers:
            if not self._deliver_stored(next(iter(mailbox.waiters.long_polls)), msg_id, message):
                self.wake(mailbox)
            return
        served: set[str] = set()
        tried_in_vain: set[str] = set()
        # The groups that need no further visit, and the kinds of requests with tags.
        skipped: set[Hashable] = set()
        for poll in polls_in_order(
            mailbox, lambda each: each.params.group in skipped or kind_of(each) in skipped
        ):
            name = poll.params.group
            if self._deliver_stored(poll, msg_id, message):
                served.add(name)
                skipped.add(name)
                continue
            tried_in_vain.add(name)
            if poll.params.tags:
                skipped.add(kind_of(poll))
            elif poll.params.presence.is_silent and not poll.is_searching:
                self._wait_for_life(poll)
            elif (group := mailbox.groups.get(name)) is None or self._capacity(group, poll) > 0:
                skipped.add(name)  # The request is next, and no window may overtake it.
        parking = mailbox.waiters.parking
        has_unread = parking is not None and parking.has_unread
        if has_unread or mailbox.waiters.has_subscribers or not tried_in_vain <= served:
            self.wake(mailbox)

    def _deliver_stored(self, poll: LongPoll, msg_id: int, message: StoredMessage) -> bool:
        """Deliver a new message to a window, if its group has got all earlier ones.

        Return False, with nothing delivered, if the message or the request needs the usual path.
        """
        mailbox, params, window = poll.mailbox, poll.params, poll.window
        if window is None or poll.done is None or poll.is_searching:
            return False
        needs_decision = message.header.startswith(TASK_START) or RETURNED_MARK in message.header
        if params.tags or needs_decision or self.leases.closing:
            return False
        group = self.groups.find(mailbox, params.group)
        if group is None or not group.is_start_durable or not group.has_read(msg_id - 1):
            return False
        if self._capacity(group, poll) <= 0 or group.unacked_count >= UNACKED_PER_GROUP_MAX:
            _park_if_full(poll, group)
            return False
        is_paused = mailbox.definition.pause and self.pauses.hold_back(mailbox)
        if mailbox.definition.rate_limit or group.tags or is_paused:
            return False

        now_ms = self.mailboxes.clock.wall_ms()
        self.groups.on_used(mailbox, group, now_ms)
        lease = Lease(
            params.owner,
            window.new_fence(),
            started_ms=now_ms,
            request=client_key(params.request),
            window=window.name,
            is_sent=True,
        )
        messages = [Fetched(NORMAL, msg_id, message, 1)]
        group.lease_new(lease, messages)
        group.on_read(msg_id)
        self.leases.begin(mailbox, group, lease, params.lease_ms)
        if len(mailbox.waiters.long_polls) > 1:
            _move_to_back(poll)
        if window.credit is not None:
            window.credit.use(messages)
        self._deliver(
            group,
            poll,
            lease,
            None,
            self.leases.apply_attempt_limits(mailbox, group, lease, messages),
        )
        return True

    @staticmethod
    def _capacity(group: Group, poll: LongPoll) -> int:
        """Return how many messages the client can take now."""
        window = poll.window
        if window is None:
            return poll.params.limit
        if poll.params.presence.is_silent:
            return 0
        if window.credit is not None and window.credit.size_bytes <= 0:
            return 0
        if not window.is_ready():
            return 0
        return window.size - group.held_by(poll.params.owner, window.name)

    def on_capacity(self, mailbox: Mailbox, group: Group) -> None:
        """Serve the windows of a mailbox, which may have capacity after an ACK or a return."""
        if mailbox.waiters.windows and not group.has_read(mailbox.visible_id):
            self.wake(mailbox, group)

    def on_writable(self, owner: ConnectionId) -> None:
        """Serve the windows of a connection whose socket has accepted queued bytes."""
        for poll in self.long_polls_of.get(owner, ()):
            if poll.window is not None:
                self.wake(poll.mailbox)

    def end_window(self, owner: ConnectionId, name: bytes) -> None:
        """End a window that its client closes or replaces. The client keeps its leases."""
        for poll in [*self.long_polls_of.get(owner, ()), *self.deferred.get(owner, ())]:
            if poll.window is None or poll.window.name != name:
                continue
            if poll.window.credit is not None:
                self._finish(poll, None, [])  # The broker that forwarded it expects a reply.
            else:
                self._drop(poll)

    def on_lease_changed(self, mailbox: Mailbox) -> None:
        """End the windows that use the mailbox's lease time, so that clients get the new one."""
        for poll in list(mailbox.waiters.long_polls):
            if poll.window is not None and poll.window.has_mailbox_lease:
                self._finish(poll, None, [])

    def _check_served(self, mailbox: Mailbox) -> None:
        """Raise an error if the mailbox was removed or has moved while the request waited."""
        if self.is_closed and self.mailboxes.durable.shard is not None:
            raise _stopping_error()
        if mailbox.is_removed:
            raise error("MAILBOX_NOT_FOUND", name=mailbox.name)

    # --- Searches ---------------------------------------------------------------------------------

    def _search(self, poll: LongPoll) -> None:
        """Read messages, yielding to other requests, until some match or all are examined."""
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
        """Search the mailbox for a reader without a group."""
        mailbox, params = poll.mailbox, poll.params
        messages: list[Fetched] = []
        while not messages and poll.after_id < mailbox.visible_id:
            visible_id = mailbox.visible_id
            yield from self.reader.stateless(mailbox, poll.after_id, params, messages)
            if params.prepare_reply is not None:
                yield from params.prepare_reply(messages)
            self._check_served(mailbox)
            # A pause can begin during the scan, so this check follows it.
            if messages and mailbox.definition.pause and self.pauses.hold_back(mailbox):
                self._reply_or_wait(poll, [])
                return
            if not messages:
                poll.after_id = visible_id
        self._reply_or_wait(poll, messages)
        if (parking := parking_for(poll)) and (tags := awaited_tags(poll, None)):
            parking.park_tagged(poll, None, tags)

    def _search_group(self, poll: LongPoll) -> Scan:
        """Search for a group that filters by tags, or must skip many rows or load an archive."""
        mailbox, params = poll.mailbox, poll.params
        while poll.done is not None:
            self._check_served(mailbox)
            group = self.groups.find(mailbox, params.group)
            if group is None or not group.is_start_durable:
                self._reply_or_wait(poll, [])  # `_on_group_durable` wakes the mailbox.
                return
            returned_before = group.returned
            try:
                batch = self._lease_next(group, poll)
            except NotLoaded as missing:
                yield missing
                continue
            if batch.messages or batch.is_complete:
                self._on_found(group, poll, batch)
                if group.returned != returned_before:
                    self.wake(mailbox)  # A delivery has returned behind the search.
                elif not batch.messages and batch.capacity and not _has_reserved(group, poll):
                    poll.is_drained = not is_crowded(group)
                    _park_if_filtered(poll, group)
                yield batch.rows_skipped + len(batch.messages)
                return
            yield batch.rows_skipped

    # --- Leases -----------------------------------------------------------------------------------

    def _lease_next(self, group: Group, poll: LongPoll) -> FetchBatch:
        """Lease as many of the group's next messages as the request can take."""
        mailbox, params = poll.mailbox, poll.params
        if mailbox.definition.pause and self.pauses.hold_back(mailbox):
            self.groups.on_used(mailbox, group, self.mailboxes.clock.wall_ms())  # for `group_keep`
            return FetchBatch(params._replace(limit=0), Lease(params.owner), 0)
        if poll.window is not None:
            capacity = self._capacity(group, poll)
            if capacity <= 0:
                _park_if_full(poll, group)
                return FetchBatch(params._replace(limit=0), Lease(params.owner), 0)
            # Each attempt has its own token, so that an ACK cannot count for a later delivery.
            params = params._replace(
                limit=capacity, fence=poll.window.new_fence(), request=client_key(params.request)
            )
        elif params.shares:
            others = count_sharing(poll)
            if others:
                share = share_of_reader(mailbox, group, others + 1)
                params = params._replace(limit=min(params.limit, share))
        if params.tags:
            check_tags(group, params)  # The group may have restarted while the request waited.
            poll.position = None if group.tags else group.ensure_filters().position_of(params.tags)
        batch = self.taker.take(mailbox, group, params, poll.position)
        # A window also gets new tasks in the commit that stores them; see staged_tasks.py.
        if poll.window is not None and mailbox.staged.openings:
            for delivery, message in reach_staged(mailbox, group, batch):
                self.taker.lease(mailbox, group, delivery, message, batch)
        if batch.messages:
            batch.lease.window = poll.window.name if poll.window is not None else b""
            self.leases.begin(mailbox, group, batch.lease, params.lease_ms)
            batch.messages = self.leases.apply_attempt_limits(
                mailbox, group, batch.lease, batch.messages
            )
        return batch

    def take(
        self, mailbox: Mailbox, group: Group, params: FetchParams
    ) -> tuple[list[Fetched], Lease]:
        """Return the next messages of the group, and their lease, which has not begun.

        The caller must begin the lease, or claim its deliveries.
        """
        batch = self.taker.take(mailbox, group, params)
        group.separate()
        if not batch.messages and not batch.is_complete:
            self.wake(mailbox)  # The rows that were not read yet may have messages.
        return batch.messages, batch.lease

    # --- Long polls -------------------------------------------------------------------------------

    def _reply_or_wait(self, poll: LongPoll, messages: list[Fetched]) -> None:
        """Reply to a request, unless there are no messages and it can wait for some."""
        poll.is_searching = False
        mailbox, params = poll.mailbox, poll.params
        if messages or not (params.wait_ms or poll.window):
            self._finish(poll, None, messages)
            return
        if poll.is_waiting or poll.done is None:
            return
        if self.is_closed:  # The partition closed while the request waited for a commit.
            self._finish(poll, _stopping_error(), [])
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
        add_waiter(poll)
        self.repeated_polls.add(params.request, poll)
        self.long_polls_of.setdefault(params.owner, set()).add(poll)
        if params.feed:
            self._of_feed.setdefault((params.owner, params.feed), []).append(poll)
        self.long_poll_count += 1
        self.counters.waits += 1

    def end_wait(self, owner: ConnectionId, reply_to: bytes) -> None:
        """Give the request with this reply subject an empty reply, as if its time were over."""
        for poll in list(self.long_polls_of.get(owner, ())):
            if poll.timer is not None and poll.params.reply_to == reply_to:
                self._finish(poll, None, [])

    def end_feed_waits(self, mailbox: Mailbox, group: str) -> None:
        """Give an empty reply to the waiting feeds that share the messages of this group."""
        for poll in list(mailbox.waiters.long_polls):
            if poll.params.feed and poll.params.shares and poll.params.group == group:
                self._finish(poll, None, [])

    def _finish(self, poll: LongPoll, failure: Mq9Error | None, messages: list[Fetched]) -> None:
        """Reply to a request, unless it has ended: another reply can close its connection."""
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
        waiters = poll.mailbox.waiters
        del waiters.long_polls[poll]
        if waiters.parking is not None:
            waiters.parking.remove(poll)
            if not waiters.long_polls:
                waiters.parking = None
        polls = self.long_polls_of[owner]
        polls.remove(poll)
        if not polls:
            del self.long_polls_of[owner]
        if feed := poll.params.feed:
            self._of_feed[owner, feed].remove(poll)
            if not self._of_feed[owner, feed]:
                del self._of_feed[owner, feed]
        self.mailboxes.waits.end_fetch(poll.mailbox, poll.params)

    def wake(self, mailbox: Mailbox, group: Group | None = None) -> None:
        """Serve the waiting requests and subscribers of a mailbox that may have messages.

        They are served once, after the current iteration of the event loop. With `group`, the
        event concerns only its members.
        """
        if mailbox.rules is not None:
            mailbox.rules.plan(0)  # Returned messages count towards the limits of the rules.
        waiters = mailbox.waiters
        if waiters.is_wake_scheduled:
            if group is None:
                waiters.woken_groups = None
            elif waiters.woken_groups is not None:
                waiters.woken_groups.add(group.name)
            return
        if not (waiters.long_polls or waiters.has_subscribers):
            return
        waiters.is_wake_scheduled = True
        waiters.woken_groups = None if group is None else {group.name}
        if not self.to_wake:
            self.call_soon(self._wake_all)
        self.to_wake.append(mailbox)

    def _wake_all(self) -> None:
        mailboxes, self.to_wake = self.to_wake, []
        for mailbox in mailboxes:
            mailbox.waiters.is_wake_scheduled = False
            groups = mailbox.waiters.woken_groups
            if mailbox.waiters.long_polls:
                self._retry_long_polls(mailbox, groups)
            if mailbox.waiters.has_subscribers:
                try:
                    self.events.on_messages(mailbox, groups)
                except StorageError as failure:
                    self.mailboxes.report_corruption(mailbox, failure)

    def _retry_long_polls(self, mailbox: Mailbox, groups: set[str] | None) -> None:
        """Retry the waiting requests of these groups, or all, in the order of the line."""
        waiters = mailbox.waiters
        if len(waiters.long_polls) == 1 and waiters.parking is None:
            self._retry(next(iter(waiters.long_polls)))
            return
        parking = waiters.parking
        if parking and parking.has_unread:
            parking.read_new(self.reader)
        self._retry_in_order(mailbox, groups)
        if parking and (parking.has_unread or parking.has_unparked):
            self.wake(mailbox)

    def _retry_in_order(self, mailbox: Mailbox, groups: set[str] | None) -> None:
        """Retry each request, unless an earlier one has shown that it would find nothing."""
        drained: set[Hashable] = set()  # Kinds, and pairs of a group and tags.
        reserving: dict[Group, None] = {}

        def is_drained(poll: LongPoll) -> bool:
            return (poll.params.group, poll.params.tags) in drained or kind_of(poll) in drained

        for poll in polls_in_order(mailbox, is_drained, groups):
            if self._retry(poll):
                continue
            params = poll.params
            group = mailbox.groups.get(params.group)
            if group is not None and group.reserved and group.reserved.has_declined(params.owner):
                continue
            drained.add(kind_of(poll))
            if group is not None and group.reserved:
                reserving[group] = None
            elif params.tiers == ALL_TIERS:
                drained.add((params.group, params.tags))
        for group in reserving:
            self._retry_named_workers(mailbox, group)

    def _retry_named_workers(self, mailbox: Mailbox, group: Group) -> None:
        """Retry the workers with tasks reserved by name, which others of their kind cannot get."""
        for worker in group.reserved.named_workers() if group.reserved else ():
            for poll in polls_of_worker(mailbox, worker):
                if poll.params.group == group.name and _has_reserved(group, poll):
                    self._retry(poll)

    def _retry(self, poll: LongPoll) -> bool:
        """Make another attempt for a waiting request. The result is that of `_attempt`."""
        if poll.done is None or poll.is_searching:
            return True
        try:
            return self._attempt(poll)
        except Mq9Error as failure:
            self._finish(poll, failure, [])
            return True

    # --- Endings ----------------------------------------------------------------------------------

    def _probe(self, mailbox: Mailbox, lease: Lease) -> None:
        """Ask a worker that has missed a deadline for a sign of life, if it waits for messages."""
        polls = [
            *self.long_polls_of.get(lease.owner, ()),
            *self.long_polls_of.get(lease.former_owner, ()),
        ]
        if lease.owner == NO_CONNECTION:  # Its request may have followed the mailbox to here.
            polls += [
                poll
                for poll in mailbox.waiters.long_polls
                if is_same_client(poll.params.request, lease.request)
            ]
        for poll in polls:
            poll.params.presence.probe()

    def end_waits(self, owner: ConnectionId) -> None:
        """Reject the waiting requests of a connection, so that its client retries."""
        for fetch in self.postponed.pop_all_of(owner):
            fetch.fail(_stopping_error())
        for poll in [*self.long_polls_of.get(owner, ()), *self.deferred.get(owner, ())]:
            self._finish(poll, _stopping_error(), [])

    def on_disconnected(self, owner: ConnectionId) -> None:
        """Drop the requests of a closed connection without a reply, and end its leases."""
        self.mailboxes.scans.drop(owner)
        self.postponed.pop_all_of(owner)
        for poll in [*self.long_polls_of.get(owner, ()), *self.deferred.get(owner, ())]:
            self._drop(poll)
        self.leases.on_disconnected(owner)

    def on_removed(self, mailbox: Mailbox) -> None:
        """Reject the requests that wait for the messages of a removed mailbox."""
        if mailbox.waiters.long_polls:
            self.reject_waiting(mailbox, error("MAILBOX_NOT_FOUND", name=mailbox.name))

    def reject_waiting(self, mailbox: Mailbox, failure: Mq9Error) -> None:
        for poll in list(mailbox.waiters.long_polls):
            self._finish(poll, failure, [])

    def close(self) -> None:
        """Reject all waiting requests because the partition closes, so that their clients retry."""
        self.is_closed = True
        self.groups.fixed_tags.close()
        for fetch in self.postponed.pop_all():
            fetch.fail(_stopping_error())
        for polls in list(self.long_polls_of.values()):
            for poll in list(polls):
                self._finish(poll, _stopping_error(), [])


def _has_reserved(group: Group, poll: LongPoll) -> bool:
    """Whether the group has a reserved message that the worker of this request may get."""
    return group.reserved is not None and group.reserved.has_open(
        poll.worker, poll.params.release, poll.params.owner
    )


def _move_to_back(poll: LongPoll) -> None:
    """Move a window that has received messages behind the other waiting requests."""
    if poll.is_waiting:
        waiters = poll.mailbox.waiters
        waiters.long_polls[poll] = waiters.long_polls.pop(poll)
        if waiters.parking is not None:
            waiters.parking.move_to_back(poll)


def _park_if_full(poll: LongPoll, group: Group) -> None:
    """Park a window that has no capacity because of its leases, and not of its socket or credit."""
    window, parking = poll.window, parking_for(poll)
    if window and parking and group.held_by(poll.params.owner, window.name) >= window.size:
        parking.park_full(poll, group)


def _park_if_filtered(poll: LongPoll, group: Group) -> None:
    """Park a request that has found nothing, if its tags or tiers are the only possible reason."""
    definition, tags = poll.mailbox.definition, awaited_tags(poll, group)
    has_limit = definition.rate_limit or definition.key_limit
    # A crowded group may have been full during a part of the search.
    if not tags or has_limit or is_crowded(group):
        return
    if parking := parking_for(poll):
        parking.park_tagged(poll, group, tags)


def _stopping_error() -> Mq9Error:
    return error("UNAVAILABLE", reason="the broker is stopping")
