"""Delivers a message with thousands of subscribers in several slices, so that no client waits.

Such a message joins a queue, which gets SLICE_S in each iteration of the event loop
(docs/design/core.md#time-slices). Two rules apply:

**Order.** Each subscriber gets messages in the order of publication. Queued messages are numbered
from 1, and finish in that order. `_last_of` has, for each receiver, the number of the last queued
message that it may get. While that number is above `_finished`, even a message with few subscribers
must queue for this receiver. All other receivers get it at once.

**Backpressure.** The session of the publisher reads nothing until its message is delivered
(`hold`). If more than FANOUT_WAITING_BYTES_MAX waits nevertheless, the queue runs without a pause.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Final, NamedTuple

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.pubsub.sublist import Receiver, Subscription
from mq9.common.base.clock import Clock
from mq9.common.config.limits import FANOUT_WAITING_BYTES_MAX, SLICE_S
from mq9.nats.frames import Publish

AT_ONCE_MAX: Final = 256  # subscribers that get a message without a look at the clock
_ENTRY_BYTES: Final = 4096  # counted for each waiting message, so that small ones have a limit too
_client_of: Final = attrgetter("client")


class _QueuedMessage(NamedTuple):
    """A message in the queue, with the subscriptions that have not got it yet."""

    message: Publish
    subs: Iterator[Subscription]
    exclude: Receiver | None
    when_done: list[Callable[[], None]]

    @property
    def size_bytes(self) -> int:
        return _ENTRY_BYTES + len(self.message.header) + len(self.message.payload)


@holds(for_requests="waiting _last_of _bytes _unfinished")
class Fanout:
    """The queue of messages that some of their subscribers have not got yet."""

    def __init__(self, clock: Clock, hooks: LoopHooks) -> None:
        self.waiting: deque[_QueuedMessage] = deque()
        self._now_s, self._call_soon = clock.monotonic_s, hooks.call_soon
        self._last_of: dict[Receiver, int] = {}
        self._finished = 0  # the number of messages that have left the queue
        self._bytes = 0
        # For `hold`: when a publisher last left its message unfinished, and that message.
        self._unfinished: tuple[float, _QueuedMessage] | None = None
        self._is_scheduled = self._is_running = False

    def deliver(
        self, message: Publish, subs: Iterable[Subscription], exclude: Receiver | None
    ) -> None:
        """Deliver a message with few subscribers: at once, except to those with earlier ones."""
        late = []
        for sub in subs:
            if self._last_of.get(sub.client, 0) > self._finished:
                late.append(sub)
            elif sub.client is not exclude:
                sub.client.receive(
                    sub, message.subject, message.reply, message.header, message.payload
                )
        if late:
            self.add(message, late, late, exclude, begins_now=False)

    def add(
        self,
        message: Publish,
        subs: Iterable[Subscription],
        candidates: Iterable[Subscription],
        exclude: Receiver | None,
        *,
        begins_now: bool,
    ) -> None:
        """Queue a message for `subs`.

        `subs` can be lazy, because the member of a queue group is chosen only when it is reached.
        So all `candidates`, which include `subs`, count as waiting for the message. With
        `begins_now`, the publisher spends its own turn on the first deliveries.
        """
        entry = _QueuedMessage(message, iter(subs), exclude, [])
        self.waiting.append(entry)
        self._bytes += entry.size_bytes
        number = self._finished + len(self.waiting)
        if begins_now or self._bytes > FANOUT_WAITING_BYTES_MAX:
            self._run()
        if number <= self._finished:
            return  # All subscribers have got the message.
        self._last_of.update(dict.fromkeys(map(_client_of, candidates), number))
        if begins_now:
            self._unfinished = self._now_s(), entry
        self._schedule()

    def hold(self, since_s: float, then: Callable[[], None]) -> bool:
        """Return whether the slice that began at `since_s` has left a message unfinished.

        If so, `then` is called when all its subscribers have it.
        """
        unfinished, self._unfinished = self._unfinished, None
        if unfinished is None:
            return False
        left_s, entry = unfinished
        if left_s <= since_s:
            return False  # The message belongs to an earlier slice.
        entry.when_done.append(then)
        return True

    def _schedule(self) -> None:
        if self.waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._call_soon(self._on_next_iteration)

    def _on_next_iteration(self) -> None:
        self._is_scheduled = False
        try:
            self._run()
        finally:
            self._schedule()

    def _run(self) -> None:
        """Deliver queued messages for one slice, or for longer while too many bytes wait."""
        if self._is_running:
            return  # A delivery has closed an MQTT connection, which has published its will.
        self._is_running = True
        end_s = self._now_s() + SLICE_S
        try:
            while self.waiting and (
                self._now_s() < end_s or self._bytes > FANOUT_WAITING_BYTES_MAX
            ):
                self._step(self.waiting[0])
        finally:
            self._is_running = False

    def _step(self, entry: _QueuedMessage) -> None:
        """Deliver the first message to its next subscribers, and dequeue it after the last."""
        message, subs = entry.message, list(islice(entry.subs, AT_ONCE_MAX))
        for sub in subs:
            if sub.is_active and sub.client is not entry.exclude:
                sub.client.receive(
                    sub, message.subject, message.reply, message.header, message.payload
                )
        if len(subs) == AT_ONCE_MAX:
            return  # There may be more subscribers.
        self.waiting.popleft()
        self._finished += 1
        self._bytes -= entry.size_bytes
        if self._unfinished is not None and self._unfinished[1] is entry:
            self._unfinished = None
        if not self.waiting:
            self._last_of.clear()
        for then in entry.when_done:
            self._call_soon(then)
