"""One consumer: which message is next, what is acknowledged, and when its rows are written.

A message moves from `backlog` to `unacked` when it is delivered, and leaves `unacked` when it is
acknowledged. The sender (push.py or pull.py) decides where a message goes.

All work that no request causes runs in `_run`, in bounded steps. An event calls `wake` to get a
step soon, and each step sets the consumer's one timer for the next. Times that end in `_s` are
monotonic; for the next step, 0 means at once, and `inf` means only after an event.

Deliveries do not wait for the disk, because `save` stores them a little later. So after a crash, a
consumer can repeat deliveries, but never skips one.
"""

import logging
import weakref
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final

from broker_node.core import Done, Scan, Timer, holds
from broker_node.protocols.jetstream.consumers.backlog import fill_all, fill_last
from broker_node.protocols.jetstream.consumers.consumer_config import (
    SECOND_NS,
    ConsumerConfig,
    parse_time_ms,
)
from broker_node.protocols.jetstream.consumers.consumer_store import ConsumerRecord
from broker_node.protocols.jetstream.consumers.delivery_bursts import deliver_burst
from broker_node.protocols.jetstream.consumers.pull import PullSender
from broker_node.protocols.jetstream.consumers.push import PushSender
from broker_node.protocols.jetstream.consumers.rights import DeliveryPermit
from broker_node.protocols.jetstream.consumers.scheduling import STEP_S, Work, finish, finish_later
from broker_node.protocols.jetstream.consumers.sequences import Sequences
from broker_node.protocols.jetstream.consumers.unacked import Delivered, Unacked
from broker_node.protocols.jetstream.streams.advisories import advise
from broker_node.protocols.jetstream.streams.stream_headers import with_size
from broker_node.protocols.jetstream.streams.subjects import Filter
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import CONSUMER_SAVE_S, CONSUMER_UNACKED_MAX, CONSUMER_WAITING_MAX
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.message import StoredMessage

if TYPE_CHECKING:
    from broker_node.core import Partition
    from broker_node.protocols.jetstream.consumers.consumers import Consumers

log = logging.getLogger("mq9.jetstream")

TERMINATED: Final = "ADVISORY.CONSUMER.MSG_TERMINATED", "advisory.v1.terminated"

_NO_TIME: Final = "0001-01-01T00:00:00Z"
_DURATION_NS_MAX: Final = (1 << 63) - 1
_LAST_POLICIES: Final = ("last", "last_per_subject")
_STEP_MESSAGES: Final = internal_bound("reply.pull_step_messages", 256)
_STEP_BYTES: Final = internal_bound("reply.pull_step_bytes", 1024 * 1024, least=64)
_STEP_DEADLINES: Final = internal_bound("jetstream.consumer.step_deadlines", 256)
# This is more than the default of `max_ack_pending`.
_STEP_ACKS: Final = internal_bound("jetstream.consumer.step_acks", 1024)
_UNSAVED_ROWS_MAX: Final = 2048  # So many rows are written without waiting for their time.
_FEW_ROWS: Final = 16  # So many rows cost little beside their commit.
_REPLY_ROWS: Final = 20  # The `Work` of one reply.
_REMOVAL_ROWS: Final = 4  # The `Work` of one removed message, with its advisory.
# The delay after a failure of the store, or while the broker has too many scans or unacknowledged
# messages.
_RETRY_S: Final = 1.0
_WAIT_S_MAX: Final = 3600.0  # Clients can name times that no event loop accepts.


@holds(for_requests="_waiting _unconfirmed")
class Consumer:
    """One consumer of a stream.

    `backlog` contains the messages that wait for their first delivery. It is complete when
    `is_filled` is true, and nothing is delivered until then. `refill` replaces the object, which
    is how an outdated search notices that it must end.

    `unacked.after` is the position: a delivery of a higher sequence is the first one.
    """

    def __init__(
        self,
        owner: Consumers,
        config: ConsumerConfig,
        record: ConsumerRecord,
        unacked: Unacked,
        *,
        is_loaded: bool = False,
    ) -> None:
        self.is_loaded = is_loaded  # It comes from its rows, and not from a request.
        self.owner = owner
        self.stream = owner.stream
        self.name = config.name
        self.config = config
        self.record = record
        self.unacked = unacked
        self.partition: Partition = self.stream.partition
        self.now_s = self.partition.clock.monotonic_s
        self.is_closed = False

        # The backlog.
        self.filter = Filter(config.filters)
        self.backlog = Sequences()
        self.is_filled = False
        self._fill_s = inf  # When the search for the backlog starts.
        self._searched_seq = 0  # The search finds the messages up to this sequence.
        self._waiting: list[Done] = []  # These requests wait for the complete backlog.

        # Deliveries.
        self.stopped: dict[DeliveryPermit, str] = {}  # Permits that lack a right, with the reasons.
        self.active_s = self.now_s()  # When a client last used the consumer.
        self.sender: PushSender | PullSender = (
            PushSender(self) if config.deliver_subject else PullSender(self)
        )
        self._pause_ms = parse_time_ms(config.pause_until)
        self._was_paused = False  # It was paused in the latest step.
        self._awaits_removal = False  # The stream has lost the next message: see `_deliver`.
        self._delivered_ms = 0

        # Acknowledgements. Their subjects begin with `ack_start`.
        self.ack_start = f"$JS.ACK.{self.stream.name}.{self.name}.".encode()
        self._has_acks = config.ack_policy != "none"
        self._acked_ms = 0
        # With `ack_policy: all`, the messages up to this one are being finished in slices.
        self._acked_seq = 0
        self._unconfirmed: list[Done] = []  # These requests wait for the last of those slices.

        # Rows. In a cluster, the next leader continues every consumer.
        may_move = self.partition.shard is not None and self.stream.mailbox.backend.is_writable
        self.has_rows = is_loaded or config.is_stored or may_move
        self._save_s = inf  # When the changes must be staged.
        self._save_seq = 0  # The position when `_save_s` was set.

        # Steps.
        self._is_awake = False  # It waits for its slice.
        self._items = 0  # What `owner.items` has counted for its messages.
        self._timer: Timer | None = None
        self._timer_s = inf
        self.refill()

    def configure(self, config: ConsumerConfig, record: ConsumerRecord) -> None:
        """Use a configuration that the rules for updates permit."""
        old = self.config
        if isinstance(self.sender, PullSender) and config.priority_policy != old.priority_policy:
            self.sender.priorities.unpin("admin")
        self.config = config
        self.record = record
        if config.pause_until != old.pause_until:
            self._pause_ms = parse_time_ms(config.pause_until)
            self._was_paused = False
        has_new_subject = config.deliver_subject != old.deliver_subject
        has_new_waits = config.ack_wait != old.ack_wait or config.backoff != old.backoff
        if has_new_subject or has_new_waits:
            finish(self.stream, self._renew_deadlines(are_lost=has_new_subject))
        if has_new_subject:
            finish(self.stream, self.sender.close(is_deleted=False))
            self.sender = PushSender(self)
        elif isinstance(self.sender, PushSender):
            self.sender.on_configured()
        if config.filters != old.filters:
            self.filter = Filter(config.filters)
            self.refill()
        self.active_s = self.now_s()
        self.wake()

    def _renew_deadlines(self, *, are_lost: bool) -> Work:
        """Apply the configuration to the deadlines of the unacknowledged messages.

        With `are_lost`, their subscriber has gone, and they are due at once.
        """
        unacked = self.unacked
        start_s = self.now_s()
        for seq in list(unacked.open):
            message = unacked.open.get(seq)
            # A later delivery has the new deadline already, and the delay of a NAK stays.
            if message is not None and message.sent_s <= start_s and seq not in unacked.due:
                if are_lost:
                    unacked.postpone(seq, start_s)
                else:
                    due_s = message.sent_s + self.config.ack_wait_s(message.deliveries)
                    unacked.postpone(seq, due_s, message.sent_s)
                self._save_soon()
                self.wake()
            yield 2

    def close(self, *, is_deleted: bool, successor: Consumer | None = None) -> Work:
        """End all work, and tell the clients that wait.

        A `successor` continues the pull requests.
        """
        self.is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        self.owner.unfilled.discard(self)
        self.owner.with_messages.pop(self, None)
        self.owner.items.add(self.record.account, -self._items)
        if successor is not None and isinstance(self.sender, PullSender):
            yield from self.sender.hand_over(successor)
        yield from self.sender.close(is_deleted=is_deleted)
        yield from self._end_waiting(None)
        self.sender.refer_weakly(weakref.proxy(self))

    # --- The backlog ------------------------------------------------------------------------------

    def refill(self) -> None:
        """Search the backlog again."""
        if self.is_closed:
            return
        self.backlog = Sequences()
        self.is_filled = False
        self._fill_s = 0.0
        self._searched_seq = self.stream.last_seq
        self.owner.unfilled.add(self)
        self.owner.with_messages[self] = None
        self.wake()

    def _start_filling(self) -> None:
        """Start the search for the backlog.

        The search alternates with the scans of other users, and belongs to no connection.
        """
        backlog = self.backlog
        self._fill_s = inf

        def on_failed(failure: Mq9Error) -> None:
            if backlog is self.backlog:
                self._fill_s = self.now_s() + _RETRY_S
                self._run_at(self._fill_s)
            if isinstance(failure, StorageError):
                finish(self.stream, self._end_waiting(failure))

        scans = self.partition.mailboxes.scans
        scan_owner = -1 - self.record.number  # It stands for the id of a connection.
        scans.run(scan_owner, self._fill(backlog), on_failed, self.record.account)

    def _fill(self, backlog: Sequences) -> Scan:
        steps = self._fill_steps()
        while not self.is_closed and backlog is self.backlog:
            rows = next(steps, None)
            if rows is None:
                break
            yield rows
        mailbox = self.stream.mailbox
        # The index may lack a message whose successor is not reported yet.
        if mailbox.staged_ops and not self.is_closed:
            mailbox.backend.commit.then(self._on_searched, backlog)
        else:
            self._on_searched(None, backlog)

    def _fill_steps(self) -> Work:
        after = self.unacked.after
        last = self.record.last_seq  # "Last" refers to the time when the consumer was created.
        policy = self.config.deliver_policy
        if policy in _LAST_POLICIES and after < last:
            yield from fill_last(
                self.backlog, self.stream, self.filter, (after, last), per_subject=policy != "last"
            )
            after = last
        yield from fill_all(self.backlog, self.stream, self.filter, after)

    def _on_searched(self, _: Mq9Error | None, backlog: Sequences) -> None:
        self.owner.changes.then(partial(self._on_filled, backlog))

    def _on_filled(self, backlog: Sequences) -> None:
        if self.is_closed or backlog is not self.backlog:
            return
        self.is_filled = True
        # The search can find the rows of purged messages.
        finish(self.stream, self.drop_until(self.owner.changes.purged, is_reported=False))
        self.owner.unfilled.discard(self)
        self.active_s = self.now_s()
        has_delivered = self.unacked.consumer_seq > 0
        if self.config.deliver_policy in _LAST_POLICIES and not has_delivered:
            # Only the search has shown where such a consumer begins.
            if backlog.count:
                self.unacked.after = backlog.first() - 1
            else:
                self.unacked.after = self.owner.changes.last_seq
        finish(self.stream, self._end_waiting(None))
        self.owner.cleaner.run_soon()
        self.wake()

    def when_filled(self, done: Done) -> None:
        """Call `done` when the number of pending messages is known, or the consumer is closed."""
        if self.is_filled or self.is_closed:
            done(None)
        elif len(self._waiting) >= CONSUMER_WAITING_MAX:
            done(error("LIMIT_EXCEEDED", reason="requests that wait for the consumer"))
        else:
            self._waiting.append(done)

    def _end_waiting(self, failure: Mq9Error | None) -> Work:
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done(failure)
            yield _REPLY_ROWS

    def follow(self, added: Sequences, removed: Sequences) -> Work:
        """Apply the changes of a round (changes.py)."""
        unacked = self.unacked
        self.backlog.update(added, max(unacked.after, self._searched_seq))
        self.on_stored()
        if not removed.count:
            yield 1 + added.blocks
            return
        self.backlog.subtract(removed)
        yield 1 + added.blocks + removed.blocks
        # Either set contains all removed messages that are unacknowledged.
        smaller = removed if removed.count <= len(unacked) else [*unacked.open, *unacked.exhausted]
        for seq in smaller:
            if seq in removed and unacked.get(seq) is not None:
                self.on_removed(seq)
                yield _REMOVAL_ROWS
            yield 1

    def on_stored(self) -> None:
        """Handle new messages in the backlog: wake the consumer if a client wants them."""
        if not self.is_closed:
            self.owner.with_messages[self] = None
        if not self.sender.is_wanted:
            self._count_items()
        elif not self._is_awake:
            self.wake()

    def on_removed(self, seq: int, *, is_reported: bool = True) -> None:
        """Forget a message that the stream has removed."""
        if seq > self.unacked.after:
            self.backlog.discard(seq)
        elif (message := self.unacked.get(seq)) is not None:
            if is_reported and seq in self.unacked.open:
                fields = {
                    "consumer_seq": seq + message.offset,
                    "stream_seq": seq,
                    "deliveries": message.deliveries,
                }
                self.advise(*TERMINATED, **fields, reason="Unacknowledged message was deleted")
            self.unacked.finish([seq])
            self._save_soon()
            self.wake()

    def drop_until(self, last: int, *, is_reported: bool) -> Work:
        """Forget all messages up to a sequence, as `on_removed` does for one."""
        blocks = self.backlog.blocks
        self.backlog.discard_until(last)
        self._count_items()
        yield 1 + (blocks - self.backlog.blocks) // 4
        for seq in self.unacked.up_to(last, len(self.unacked)):
            self.on_removed(seq, is_reported=is_reported)
            yield _REMOVAL_ROWS
        if self.is_filled and not self.backlog.count and len(self.unacked) == 0:
            self.owner.with_messages.pop(self, None)

    def skip_purged(self, last: int) -> None:
        """Advance the position and the floor up to a sequence, but past no needed message."""
        if not self.is_filled:
            return
        unacked = self.unacked
        first_needed = next(iter(unacked.open), self.backlog.first())
        if first_needed:
            last = min(last, first_needed - 1)
        _, floor_seq = unacked.floor()
        if last > floor_seq:
            unacked.skip_to(last)
            self._save_soon()

    def _on_missing(self, seq: int) -> None:
        self._awaits_removal = False
        self.on_removed(seq)
        self.wake()

    def needed(self, seqs: set[int]) -> set[int]:
        """Return the sequences in `seqs` whose messages this consumer still needs."""
        found = (self.unacked.open.keys() & seqs) | (self.unacked.exhausted.keys() & seqs)
        if self.backlog.count:
            found |= {seq for seq in seqs if seq in self.backlog}
        return found

    # --- Steps ------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Schedule a step of the consumer, because something has changed."""
        if not self._is_awake and not self.is_closed:
            self._is_awake = True
            self.owner.scheduler.add(self)

    def _run_at(self, time_s: float) -> None:
        """Make sure that a step runs no later than at this time."""
        if not time_s:
            self.wake()
        if self._is_awake or time_s >= self._timer_s or self.is_closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        now_s = self.now_s()
        self._timer_s = min(time_s, now_s + _WAIT_S_MAX)
        # A time in the past would run before the timers that are due.
        self._timer = self.partition.timers.at(max(self._timer_s, now_s), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_s = inf
        self.wake()

    def on_slice(self) -> int:
        """Run the step that `wake` has requested, and return the amount of work."""
        self._is_awake = False
        return 0 if self.is_closed else self.run()

    def run(self) -> int:
        """Do one step of everything that is due, and set the timer. Returns the amount of work."""
        try:
            return self._run()
        except StorageError as failure:
            # The cause is corrupt data and not a bug, so a traceback would not help.
            log.error("a consumer cannot read its stream: %s", failure.text)  # noqa: TRY400
            self._run_at(self.now_s() + _RETRY_S)
            self.partition.on_corruption(failure)
            return 1

    def _run(self) -> int:
        now_s = self.now_s()
        work = 0
        if self._fill_s <= now_s:
            self._start_filling()
        if self.unacked.next_deadline_s() <= now_s:
            expired = self.unacked.expire(now_s, _STEP_DEADLINES)
            work = len(expired)
            for seq in expired:
                self._end_if_exhausted(seq)

        self.sender.begin()
        pause_s = self.pause_s()
        if self._was_paused and not pause_s:
            self.advise_pause()
        self._was_paused = pause_s > 0
        next_s = now_s + pause_s if pause_s else inf
        can_deliver = self.is_filled and not pause_s and not self._awaits_removal
        if can_deliver and self.sender.is_wanted:
            deliveries_before = self.unacked.consumer_seq
            next_s = self._deliver(now_s)
            sent = self.unacked.consumer_seq - deliveries_before
            if sent:
                self._delivered_ms = self.partition.clock.wall_ms()
                self._save_soon()
                work += sent
        next_s = min(next_s, self.sender.tick(now_s), self.unacked.next_deadline_s())

        if self._save_s <= now_s:
            self.save()
        else:
            # After a failed commit, `_save_s` is later, and even many rows must wait for it.
            is_saved_soon = self._save_s <= self.now_s() + CONSUMER_SAVE_S
            if is_saved_soon and self.unacked.unsaved >= _UNSAVED_ROWS_MAX:
                self.save(is_complete=True)
        self._count_items()
        if self.config.inactive_threshold:
            next_s = min(next_s, self._remove_if_inactive(now_s, pause_s))
        self._run_at(min(next_s, self._save_s, self._fill_s))
        return work

    def _end_if_exhausted(self, seq: int) -> bool:
        """Give up a due message if it has reached `max_deliver`, and return whether it has."""
        if not 0 < self.config.max_deliver <= self.unacked.open[seq].deliveries:
            return False
        deliveries = self.unacked.exhaust(seq)
        self._save_soon()
        self.advise(
            "ADVISORY.CONSUMER.MAX_DELIVERIES",
            "advisory.v1.max_deliver",
            stream_seq=seq,
            deliveries=deliveries,
        )
        return True

    def _remove_if_inactive(self, now_s: float, pause_s: float) -> float:
        """Remove the consumer if it has been inactive for too long, and return when to look again.

        A worker that pulls counts as active while it may be working on a message.
        """
        threshold_s = self.config.inactive_threshold / SECOND_NS
        if not self.is_filled or self.sender.has_client():
            self.active_s = now_s
        elif pause_s:
            self.active_s = now_s + pause_s
        elif self.active_s + threshold_s <= now_s:
            if isinstance(self.sender, PullSender):
                end_s = self.unacked.last_deadline_s() + threshold_s
                if end_s > now_s:
                    # The worker can finish before its deadline.
                    return min(end_s, now_s + max(threshold_s, _RETRY_S))
            self.owner.remove(self)
        return max(self.active_s + threshold_s, now_s + CONSUMER_SAVE_S)

    def _count_items(self) -> None:
        """Count the memory for the consumer's messages in the share of its account."""
        items = len(self.unacked) + self.backlog.blocks
        if items != self._items and not self.is_closed:
            self.owner.items.add(self.record.account, items - self._items)
            self._items = items

    def pause_s(self) -> float:
        """How much longer the consumer is paused."""
        if not self._pause_ms:
            return 0.0
        return max(0, self._pause_ms - self.partition.clock.real_ms()) / 1000

    # --- Delivering -------------------------------------------------------------------------------

    def _deliver(self, now_s: float) -> float:
        """Send some messages, the redeliveries first, and return when to continue."""
        unacked = self.unacked
        sender = self.sender
        items = self.owner.items
        is_share_full = self._has_acks and not items.has_capacity(
            self.record.account, _STEP_MESSAGES
        )
        if is_share_full:
            open_max = 1
        elif self.config.max_ack_pending > 0:
            open_max = min(self.config.max_ack_pending, CONSUMER_UNACKED_MAX)
        else:
            open_max = CONSUMER_UNACKED_MAX

        count_max = min(_STEP_MESSAGES, open_max - len(unacked.open))
        count, size = deliver_burst(self, count_max, _STEP_BYTES, now_s)
        for step in range(_STEP_MESSAGES - count):
            if not sender.is_wanted:
                return inf
            is_slice_over = size >= _STEP_BYTES or (step > 0 and self.now_s() >= now_s + STEP_S)
            if is_slice_over:
                break
            if unacked.due.count:
                seq = unacked.due.first()
            elif self.backlog.count and len(unacked.open) < open_max:
                seq = self.backlog.first()
            elif self.backlog.count and is_share_full:
                return now_s + _RETRY_S  # No event reports that the share has capacity again.
            else:
                return inf
            if not sender.is_ready(now_s):
                return inf
            is_redelivery = seq <= unacked.after
            if is_redelivery and self._end_if_exhausted(seq):
                continue  # An update has lowered `max_deliver`.
            message = self.stream.read(seq)
            if message is None:
                # It is corrupt or removed. A message that replaces it must reach the backlog first.
                self._awaits_removal = True
                self.owner.changes.then(partial(self._on_missing, seq))
                return inf
            size += len(message.header) + len(message.payload)
            self._send(seq, message, now_s)
        return 0.0

    def _send(self, seq: int, message: StoredMessage, now_s: float) -> None:
        """Offer a message to the sender."""
        unacked = self.unacked
        is_new = seq > unacked.after
        deliveries = 1 if is_new else unacked.open[seq].deliveries + 1
        created_ns = (message.create_ms + self.partition.clock.shift_ms) * 1_000_000
        pending = self.backlog.count - 1 if is_new else self.backlog.count
        reply = b"%b%d.%d.%d.%d.%d" % (
            self.ack_start,
            deliveries,
            seq,
            unacked.consumer_seq + 1,
            created_ns,
            pending,
        )
        subject = message.reply  # A stream stores the subject in this field.
        header, payload = message.header, message.payload
        if self.config.headers_only:
            header, payload = with_size(header, payload), b""
        if not self.sender.send(subject, reply, header, payload, now_s):
            return
        if is_new:
            self.backlog.discard(seq)
            self.on_delivered([seq], now_s)
        else:
            unacked.on_redelivered(seq, now_s, self.config.ack_wait_s(deliveries))

    def on_delivered(self, seqs: list[int], now_s: float) -> None:
        """Record that these messages were sent for the first time, in ascending order."""
        unacked = self.unacked
        wait_s = self.config.ack_wait_s(1)
        if not self._has_acks:
            unacked.after = seqs[-1]
            unacked.consumer_seq += len(seqs)
            if self.owner.removes_acked:
                self.owner.cleaner.release_soon(seqs)
        elif seqs[-1] - seqs[0] < len(seqs):  # They are consecutive.
            unacked.on_delivered(seqs[0], seqs[-1], now_s, wait_s)
        else:
            for seq in seqs:
                unacked.on_delivered(seq, seq, now_s, wait_s)

    @property
    def is_blocked(self) -> bool:
        """Whether `max_ack_pending` permits no delivery."""
        is_at_limit = 0 < self.config.max_ack_pending <= len(self.unacked.open)
        return is_at_limit and not self.unacked.due.count

    @property
    def available(self) -> int:
        """The number of messages that wait for a delivery."""
        return self.backlog.count + self.unacked.due.count

    # --- Acknowledgements -------------------------------------------------------------------------

    def acknowledge(self, seq: int) -> Delivered | None:
        """Finish a message, and return its delivery unless it was finished already.

        With `ack_policy: all`, this also finishes the earlier messages.
        """
        message = self.unacked.get(seq)
        self.acknowledge_all([seq])
        return message

    def acknowledge_all(self, seqs: list[int]) -> None:
        """Acknowledge several messages, as `acknowledge` does for one."""
        if self.config.ack_policy != "all":
            self._finish(seqs)
        elif self._acked_seq:  # `_finish_rest` runs already.
            self._acked_seq = max(self._acked_seq, *seqs)
        else:
            first_part = self.unacked.up_to(max(seqs), _STEP_ACKS)
            self._finish(first_part)
            if len(first_part) == _STEP_ACKS:
                self._acked_seq = max(seqs)
                finish_later(self.stream, self._finish_rest())

    def _finish_rest(self) -> Work:
        """Finish the messages up to `_acked_seq` in slices, and then confirm the requests."""
        try:
            while not self.is_closed and (seqs := self.unacked.up_to(self._acked_seq, _STEP_ACKS)):
                self._finish(seqs)
                self.save()
                self.wake()
                yield len(seqs)
        finally:
            waiting, self._unconfirmed = self._unconfirmed, []
            self._acked_seq = 0
        for done in waiting:
            if self.is_closed:
                done(self.stream.closed_error())
            else:
                self.save(done)
            yield _REPLY_ROWS

    def _finish(self, seqs: list[int]) -> None:
        finished = self.unacked.finish(seqs)
        self._acked_ms = self.partition.clock.wall_ms()
        if finished and self.owner.removes_acked:
            with self.owner.store.commit.atomic():
                self.save()
                self.owner.cleaner.release(finished)
        elif finished:
            self._save_soon()
        if self.backlog.count and self.sender.is_wanted:
            self.wake()

    def postpone(self, seq: int, delay_s: float | None) -> None:
        """Deliver a message again after a delay.

        None means that the client is still working, and gets its whole time again.
        """
        message = self.unacked.open.get(seq)
        if message is None:
            return
        now_s = self.now_s()
        if delay_s is None:
            due_s = now_s + self.config.ack_wait_s(message.deliveries)
            self.unacked.postpone(seq, due_s, sent_s=now_s)
        else:
            due_s = now_s + delay_s
            self.unacked.postpone(seq, due_s)
        self._save_soon()
        self._run_at(due_s)

    def advise(self, event: str, kind: str, /, **fields: object) -> None:
        """Report an event to the subscribers of `$JS.EVENT.`, if there are any."""
        advise(
            self.partition,
            f"{event}.{self.stream.name}.{self.name}",
            kind,
            stream=self.stream.name,
            consumer=self.name,
            **fields,
        )

    def advise_pause(self) -> None:
        self.advise("ADVISORY.CONSUMER.PAUSE", "advisory.v1.consumer_pause", **self.pause_state())

    # --- Rows -------------------------------------------------------------------------------------

    def _save_soon(self, delay_s: float = CONSUMER_SAVE_S) -> None:
        if not self.has_rows:
            self.unacked.changed.clear()
        elif self._save_s == inf:
            self._save_s = self.now_s() + delay_s
            self._save_seq = self.unacked.after
            self._run_at(self._save_s)

    @property
    def is_saved(self) -> bool:
        """Whether all changes are staged or durable."""
        return self._save_s == inf

    def save(self, done: Done | None = None, *, is_complete: bool = False) -> None:
        """Stage the changes, and call `done` when they are durable.

        Unless `is_complete`, many recent deliveries are left for later: most are acknowledged
        soon, and then never need a row.
        """
        if self._acked_seq and done is not None:
            self._unconfirmed.append(done)
            return
        store = self.owner.store
        unacked = self.unacked
        is_due = self._save_s <= self.now_s()
        if is_complete or unacked.unsaved <= _FEW_ROWS:
            until_seq = unacked.after
        elif is_due:
            until_seq = self._save_seq
        else:
            until_seq = 0
        changed = unacked.take_changes(until_seq)
        if self.has_rows:
            store.stage_state(self.record.number, unacked, changed)
        if is_due or unacked.saved == unacked.after:
            self._save_s = inf
        if unacked.saved < unacked.after:
            self._save_soon()
        if self.has_rows or done is not None:
            store.commit.then(self._on_saved, changed, done)

    def _on_saved(self, failure: Mq9Error | None, changed: set[int], done: Done | None) -> None:
        if failure is not None:  # The next position must not be stored without these rows.
            self.unacked.changed |= changed
            self._save_soon(_RETRY_S)
        if done is not None:
            done(failure)

    # --- CONSUMER.INFO ----------------------------------------------------------------------------

    def _time(self, time_ms: int = 0) -> str:
        return self.stream.time_of(time_ms or self.partition.clock.wall_ms())

    def _position(self, consumer_seq: int, seq: int, active_ms: int) -> dict[str, Any]:
        position = {"consumer_seq": consumer_seq, "stream_seq": seq}
        return {**position, "last_active": self._time(active_ms)} if active_ms else position

    def info(self) -> dict[str, Any]:
        """Return the body of the reply to CONSUMER.INFO."""
        unacked = self.unacked
        has_client = self.sender.has_client()  # This can end requests, and so lower `num_waiting`.
        info = {
            "stream_name": self.stream.name,
            "name": self.name,
            "created": self._time(self.record.created_ms),
            "config": self.config.shown(),
            "delivered": self._position(unacked.consumer_seq, unacked.after, self._delivered_ms),
            "ack_floor": self._position(*unacked.floor(), self._acked_ms),
            "num_ack_pending": len(unacked.open),
            "num_redelivered": unacked.redelivered,
            "num_waiting": self.sender.waiting,
            "num_pending": self.backlog.count,
            "ts": self._time(),
        }
        if self.partition.shard is not None:
            info["cluster"] = {"leader": self.partition.settings.node_id}
        if has_client and self.config.deliver_subject:
            info["push_bound"] = True
        info |= self.pause_info()
        if isinstance(self.sender, PullSender):
            info |= self.sender.priorities.info()
        return info

    def pause_state(self) -> dict[str, Any]:
        """Return the fields that say whether the consumer is paused, and until when."""
        return {"paused": self.pause_s() > 0, "pause_until": self.config.pause_until or _NO_TIME}

    def pause_info(self) -> dict[str, Any]:
        """The fields of a consumer that is paused."""
        pause_s = self.pause_s()
        if not pause_s:
            return {}
        remaining_ns = min(round(pause_s * SECOND_NS), _DURATION_NS_MAX)
        return {"paused": True, "pause_remaining": remaining_ns}
