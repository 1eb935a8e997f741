"""The messages that one consumer has fetched and not yet acknowledged.

This is a state machine with explicit time and no I/O. A message is *in flight* from its delivery
until its acknowledgement is durable, or the consumer has returned it to the group:

    buffered     waits for a worker
    in progress  the program works on it
    kept         only with `auto_ack=False`: the program will acknowledge it later
    handled      its acknowledgement must be sent
    reported     its acknowledgement was sent without a reply, and awaits confirmation (acks.py)

How much to fetch:

- The consumer holds only messages that its workers can start soon, because other members of the
  group could start them now. The *window* is the number of messages that the workers handle in
  SOON_S, and at least one for each worker. It is calculated from the slowest of the latest
  messages. So slow work is fetched one by one, and fast work in batches.
- From the first message with a time limit or a rate limit on, the window is one message for each
  worker (time_limits.py).
- The workers *keep up* when they start a message, and the rest of the buffer is less than two
  windows. If they have not done so for STALLED_S, the consumer returns the buffered messages, at
  the end of a FETCH that may be waiting. A start alone is not enough: if the work turns slow, a
  batch that was fetched for fast work would stay for minutes. One window is too strict, because
  the broker's window shrinks only at a factor of two (window.py). The price of the rule: work that
  alternates between fast and slow fetches some messages several times.
- Handled messages do not count, up to PENDING_ACKS_MAX. If that many acknowledgements wait, the
  broker or the program is stuck, and more work would be useless.

Repeated deliveries:

- The consumer drops a buffered message whose lease has expired, because another worker may already
  handle it.
- The broker may deliver a message again while it is in progress, if the whole process stood still
  and the lease expired. The consumer does not hand it out twice: the work continues under the new
  lease.
- A message that was lost or returned can arrive again while the program still has the earlier
  attempt, which is then *replaced*. Nothing that the program does with a replaced attempt may
  change the state of the message.

Two threads use this state. The program's thread takes and finishes messages, and the background
thread does everything else. A lock protects each method that needs more than one operation on a
dict.
"""

from collections import defaultdict, deque
from collections.abc import Container, Iterable
from typing import Final

from mq9.client.consumers.leases import Lease
from mq9.client.consumers.time_limits import EARLIER_S, must_not_wait, time_limit_s
from mq9.client.data.message import Message
from mq9.client.runtime import green

SOON_S: Final = 0.25  # a person does not notice this delay, and a fetch takes about 1 % of it
STALLED_S: Final = 1.0
KEEP_UP_CHECK_S: Final = 0.01  # Calculating the window at each start would slow a fast loop down.
DECAY: Final = 0.8  # after a slow message, the window grows again by a quarter with each fast one
# At most this many messages, plus one window, wait for their acknowledgements.
PENDING_ACKS_MAX: Final = 2000

Returned = tuple[str, int]  # the fencing token and the id of a message that goes back to the group


class InflightMessages:
    """The messages in flight of one consumer. All times are in seconds of one monotonic clock."""

    def __init__(self, limit: int, workers: int) -> None:
        """`limit` is the largest window. `workers` handle messages at the same time."""
        self.lock = green.thread_rlock()
        self._limit = max(limit, workers)
        self._workers = workers
        self.is_unbuffered = False  # since a message that must not wait
        self._leases: dict[int, Lease] = {}  # of every message in flight
        # For each message that continues under a new lease, the token that the program still has.
        self._first_fences: dict[int, str] = {}
        self._buffer: deque[Message] = deque()
        self._started_s: dict[int, float] = {}  # the messages in progress
        self._handled: dict[int, Message] = {}  # not acknowledged yet, in order
        self._reported: dict[int, Message] = {}  # acknowledged, but the broker has not confirmed it
        self._kept: set[int] = set()  # the program will acknowledge these messages itself
        self._finished: dict[int, int] = {}  # msg_id -> create_time_ms; see `on_ack_rejected`
        # The messages acknowledged since the last FETCH was sent. Its reply may still contain them.
        self._acknowledged: set[int] = set()
        # The time for one message. Until the first one is handled, assume slow work.
        self._slowest_s = SOON_S
        # When the workers last kept up, or when the buffer was last empty.
        self._waiting_since_s = 0.0

    # --- Fetching ---------------------------------------------------------------------------------

    @property
    def window(self) -> int:
        """How many messages may be buffered or in progress."""
        soon = int(self._workers * SOON_S / self._slowest_s) if self._slowest_s > 0 else self._limit
        return min(self._limit, max(self._workers, soon))

    @property
    def count(self) -> int:
        """The number of messages that are in flight for the broker too: all but the reported."""
        return len(self._leases) - len(self._reported)

    @property
    def fetched(self) -> int:
        """The number of unfinished messages that came by FETCH, and not through a window."""
        with self.lock:
            return sum(
                [
                    not lease.outcome and msg_id not in self._handled
                    for msg_id, lease in self._leases.items()
                ]
            )

    def fetch_size(self) -> int:
        """Return how many messages to fetch now.

        A consumer that fetches ahead gets 0 until half of its window is free, so that it fetches in
        batches.
        """
        # A consumer asks twice for each message. While the buffer alone fills more than half of the
        # largest window, this shortcut saves the lock and the calculation of the actual window.
        buffered = len(self._buffer)
        if buffered >= self._workers and 2 * buffered > self._limit:
            return 0
        with self.lock:
            if len(self._handled) + len(self._kept) >= PENDING_ACKS_MAX:
                return 0
            window = self.window
            free = window - len(self._buffer) - len(self._started_s)
            if free <= 0:
                return 0
            fetches_ahead = window != self._workers
            if fetches_ahead and 2 * free < window:
                return 0
            return free

    def add_workers(self, count: int) -> None:
        """Change the number of workers by `count`, because of subtasks.

        This ends fetching ahead, because no buffered message may come before a subtask.
        """
        with self.lock:
            self._workers += count
            self.is_unbuffered, self._limit = True, self._workers

    def on_fetch_sent(self) -> None:
        """Forget earlier acknowledgements: the reply to this FETCH cannot contain them."""
        with self.lock:
            self._acknowledged.clear()

    def add(self, messages: Iterable[Message], lease: Lease, now_s: float) -> list[Message]:
        """Buffer the new messages of a FETCH reply or of a window, and return them.

        A message that is in flight already continues under the new lease.
        """
        with self.lock:
            new = []
            lease.arrived_s = now_s
            for message in messages:
                msg_id = message.msg_id
                if message.headers and must_not_wait(message):
                    self.is_unbuffered, self._limit = True, self._workers
                # A FETCH reply can be older than an acknowledgement. But a window, whose leases
                # have an `outcome`, gets a message again only if its acknowledgement was lost.
                if msg_id in self._acknowledged and not lease.outcome:
                    continue
                old_lease = self._leases.get(msg_id)
                if msg_id in self._reported:  # its acknowledgement was lost
                    self._handled[msg_id] = self._reported.pop(msg_id)
                if old_lease is not None:
                    old_lease.unfinished.pop(msg_id, None)
                    self._first_fences.setdefault(msg_id, old_lease.fence)
                if old_lease is None or msg_id in self._kept:
                    self._kept.discard(msg_id)
                    new.append(message)
                self._leases[msg_id] = lease
                if msg_id not in self._handled:
                    lease.unfinished[msg_id] = None
            if not self._buffer:
                self._waiting_since_s = now_s
            self._buffer.extend(new)
            return new

    def is_next_attempt(self, message: Message, now_s: float) -> bool:
        """Return whether a message came again after its time limit, while its work still runs."""
        with self.lock:
            if message.msg_id not in self._started_s:
                return False
            lease = self._leases.get(message.msg_id)
            if lease is None:
                return False
            return now_s >= lease.arrived_s + time_limit_s(message) - EARLIER_S

    def lease_of(self, msg_id: int) -> Lease | None:
        """Return the lease of a message, or None if the message is not in flight."""
        return self._leases.get(msg_id)

    def is_replaced(self, message: Message) -> bool:
        """Return whether a later attempt has the message. To act on the result, hold `lock`."""
        lease = self._leases.get(message.msg_id)
        if lease is None or message.fence == lease.fence:
            return False
        # Work that continues under a new lease still has its first token.
        return message.fence != self._first_fences.get(message.msg_id)

    # --- Handling ---------------------------------------------------------------------------------

    def next(self, now_s: float) -> Message | None:
        """Take the next buffered message whose lease is valid, and mark it as in progress."""
        with self.lock:
            while self._buffer:
                message = self._buffer.popleft()
                lease = self._leases.get(message.msg_id)
                if lease is not None and lease.end_s > now_s:
                    self._started_s[message.msg_id] = now_s
                    is_check_due = now_s - self._waiting_since_s >= KEEP_UP_CHECK_S
                    if is_check_due and len(self._buffer) < 2 * self.window:
                        self._waiting_since_s = now_s
                    return message
                self._remove(message.msg_id)
            return None

    @property
    def is_buffering(self) -> bool:
        return bool(self._buffer)

    def is_stalled(self, now_s: float) -> bool:
        """Return whether buffered messages wait for workers that have not kept up for too long."""
        return bool(self._buffer) and now_s - self._waiting_since_s >= STALLED_S

    def stop_waiting(self, now_s: float) -> list[Returned]:
        """If the buffered messages are stalled, remove and return them."""
        with self.lock:
            if not self.is_stalled(now_s):
                return []
            self._slowest_s = max(self._slowest_s, now_s - self._waiting_since_s)
            return self.clear_buffer()

    def on_handled(self, message: Message, now_s: float) -> bool:
        """Mark a message for the next batch of acknowledgements. Returns False if it is lost.

        The caller holds `lock`, and has checked that the message is not replaced.
        """
        msg_id = message.msg_id
        self._measure(msg_id, now_s)
        lease = self._leases.get(msg_id)
        if lease is None:
            return False
        lease.unfinished.pop(msg_id, None)
        self._kept.discard(msg_id)
        if msg_id not in self._reported:  # otherwise it only waits for its confirmation
            self._handled[msg_id] = message
        return True

    def on_kept(self, msg_id: int, now_s: float) -> None:
        """Free the worker of a message that the program will acknowledge. The lease continues."""
        with self.lock:
            self._measure(msg_id, now_s)
            if msg_id in self._leases and msg_id not in self._handled:
                self._kept.add(msg_id)

    def on_returned(self, msg_id: int, now_s: float) -> str | None:
        """Forget a message that goes back to the group.

        Returns its fencing token, or None if it was lost or acknowledged before.
        """
        with self.lock:
            self._measure(msg_id, now_s)
            lease = self._leases.get(msg_id)
            self._remove(msg_id)
            return None if lease is None else lease.fence

    def on_settled(self, msg_id: int, now_s: float) -> None:
        """Forget a message whose outcome the broker has stored. It needs no acknowledgement."""
        with self.lock:
            self._measure(msg_id, now_s)
            self._remove(msg_id)
            self._acknowledged.add(msg_id)

    def _measure(self, msg_id: int, now_s: float) -> None:
        """Free the worker of a message, and let the time it took adjust the window."""
        started_s = self._started_s.pop(msg_id, None)
        if started_s is not None:
            self._slowest_s = max(now_s - started_s, self._slowest_s * DECAY)

    def pending_acks(self) -> dict[Lease, list[Message]]:
        """Return the messages that are handled and not acknowledged, by their leases."""
        with self.lock:
            batches: dict[Lease, list[Message]] = defaultdict(list)
            for msg_id, message in self._handled.items():
                batches[self._leases[msg_id]].append(message)
            return dict(batches)

    def reportable(self, awaited: Container[int]) -> tuple[list[Message], list[bytes], bool]:
        """Select the handled messages that can be acknowledged without a reply.

        These have arrived through a window, and are not `awaited` by a caller of `ack`. Returns the
        messages, their outcome subjects, and whether other handled messages remain.
        """
        messages, outcomes = [], []
        with self.lock:
            for msg_id, message in self._handled.items():
                outcome = self._leases[msg_id].outcome
                if outcome and msg_id not in awaited:
                    messages.append(message)
                    outcomes.append(outcome)
            return messages, outcomes, len(messages) < len(self._handled)

    def on_reported(self, *messages: Message) -> None:
        """Note acknowledgements sent without a reply. They are `confirmable` until confirmed."""
        with self.lock:
            for message in messages:
                self._handled.pop(message.msg_id, None)
                self._reported[message.msg_id] = message

    @property
    def confirmable(self) -> list[Message]:
        """The messages whose acknowledgements had no reply."""
        return list(self._reported.values())

    @property
    def confirmable_count(self) -> int:
        return len(self._reported)

    def repeat_reported(self) -> None:
        """Make all unconfirmed acknowledgements pending again: the broker may have missed some."""
        with self.lock:
            self._handled.update(self._reported)
            self._reported.clear()

    def on_acknowledged(self, msg_ids: Iterable[int]) -> None:
        """The acknowledgements are durable, or the broker has finally rejected them."""
        with self.lock:
            for msg_id in msg_ids:
                self._remove(msg_id)
                self._acknowledged.add(msg_id)

    def on_ack_rejected(self, message: Message, *, is_finished: bool) -> None:
        """Forget a message whose lease had ended before its acknowledgement.

        This happens, for example, if the broker crashes shortly after the delivery. If the message
        comes again, a worker must get it, unless `is_finished`.
        """
        with self.lock:
            self._remove(message.msg_id)
            if is_finished:
                self._finished[message.msg_id] = message.create_time_ms
                if len(self._finished) > PENDING_ACKS_MAX:
                    del self._finished[next(iter(self._finished))]

    def is_finished(self, message: Message) -> bool:
        """Return whether a message was handled here before, and only needs its acknowledgement.

        This consumes the record of `on_ack_rejected`, so the answer is True only once.
        """
        return self._finished.pop(message.msg_id, None) == message.create_time_ms

    def remove(self, msg_id: int) -> None:
        """Forget a message, for example because it is lost. The broker may deliver it again."""
        with self.lock:
            self._remove(msg_id)

    def _remove(self, msg_id: int) -> None:
        """Like `remove`, for a caller that holds `lock`."""
        lease = self._leases.pop(msg_id, None)
        if lease is not None:
            lease.unfinished.pop(msg_id, None)
        self._first_fences.pop(msg_id, None)
        self._started_s.pop(msg_id, None)
        self._handled.pop(msg_id, None)
        self._reported.pop(msg_id, None)
        self._kept.discard(msg_id)

    def on_lost(self, msg_id: int) -> bool:
        """Forget a message whose lease is lost. Returns whether it was in progress here."""
        with self.lock:
            is_in_progress = msg_id in self._started_s
            self._buffer = deque(message for message in self._buffer if message.msg_id != msg_id)
            self._remove(msg_id)
            return is_in_progress

    # --- Returning messages to the group ----------------------------------------------------------

    def clear_buffer(self) -> list[Returned]:
        """Forget the buffered messages."""
        with self.lock:
            msg_ids = [message.msg_id for message in self._buffer]
            self._buffer.clear()
            return self._forget(msg_ids)

    def clear_surplus(self) -> list[Returned]:
        """Forget the buffered messages for which no worker is free."""
        with self.lock:
            msg_ids = []
            while self._buffer and len(self._buffer) + len(self._started_s) > self._workers:
                msg_ids.append(self._buffer.pop().msg_id)
            return self._forget(msg_ids[::-1])

    def clear_unfinished(self) -> list[Returned]:
        """Forget the messages that were handed out, and are neither handled nor returned."""
        with self.lock:
            return self._forget([*self._started_s, *self._kept])

    def drop_unfenced(self) -> None:
        """Empty the buffer if it has a lease without a fencing token, which ends with its link."""
        with self.lock:
            leases = (self._leases.get(message.msg_id) for message in self._buffer)
            if any(lease is not None and not lease.fence for lease in leases):
                self.clear_buffer()

    def _forget(self, msg_ids: list[int]) -> list[Returned]:
        """Remove messages, and return the token and the id of each that must go back."""
        # A message without a lease was delivered again after a failure of the broker, and has been
        # acknowledged meanwhile.
        returned = [
            (self._leases[msg_id].fence, msg_id) for msg_id in msg_ids if msg_id in self._leases
        ]
        for msg_id in msg_ids:
            self._remove(msg_id)
        return returned
