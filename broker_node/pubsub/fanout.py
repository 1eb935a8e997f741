"""Delivers a message with thousands of subscribers in several turns of the event loop, so that other clients need not wait.

Each subscriber still gets the messages in the order of publication: while it waits for one, later ones wait behind it.
The session of the publisher reads nothing until its message is delivered.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Final, NamedTuple

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.pubsub.sublist import Receiver, Subscription
from mq9.clock import Clock
from mq9.limits import FANOUT_WAITING_BYTES_MAX, TURN_S
from mq9.nats.frames import Publish

AT_ONCE_MAX: Final = 256  # subscribers that get a message without a look at the clock
_ENTRY_BYTES: Final = 4096  # counted for each waiting message, so that small ones have a limit too
_client_of: Final = attrgetter("client")


class _Entry(NamedTuple):
    message: Publish
    subs: Iterator[Subscription]
    exclude: Receiver | None
    when_done: list[Callable[[], None]]

    @property
    def size_bytes(self) -> int:
        return _ENTRY_BYTES + len(self.message.header) + len(self.message.payload)


@holds(for_requests="waiting _last_of _bytes _unfinished")
class Fanout:
    """The messages that some of their subscribers have not got yet."""

    def __init__(self, clock: Clock, hooks: LoopHooks) -> None:
        self.waiting: deque[_Entry] = deque()
        self._now_s, self._call_soon = clock.monotonic_s, hooks.call_soon
        # the number of the last message that waits for a subscriber
        self._last_of: dict[Receiver, int] = {}
        self._finished = 0  # messages
        self._bytes = 0
        # the latest large one, and when its publisher has left it
        self._unfinished: tuple[float, _Entry] | None = None
        self._is_scheduled = self._is_running = False

    def deliver(
        self, message: Publish, subs: Iterable[Subscription], exclude: Receiver | None
    ) -> None:
        """A message with few subscribers: those for which nothing waits get it now."""
        late = []
        for sub in subs:
            if self._last_of.get(sub.client, 0) > self._finished:
                late.append(sub)
            elif sub.client is not exclude:
                sub.client.receive(
                    sub, message.subject, message.reply, message.header, message.payload
                )
        if late:
            self.add(message, late, late, exclude, in_turn=False)

    def add(
        self,
        message: Publish,
        subs: Iterable[Subscription],
        candidates: Iterable[Subscription],
        exclude: Receiver | None,
        *,
        in_turn: bool,
    ) -> None:
        """A message for `subs`, which are among the `candidates`. `in_turn`: the publisher spends its turn on deliveries."""
        entry = _Entry(message, iter(subs), exclude, [])
        self.waiting.append(entry)
        self._bytes += entry.size_bytes
        number = self._finished + len(self.waiting)
        if in_turn or self._bytes > FANOUT_WAITING_BYTES_MAX:
            self._run()
        if number > self._finished:
            self._last_of.update(dict.fromkeys(map(_client_of, candidates), number))
            if in_turn:
                self._unfinished = self._now_s(), entry
            self._schedule()

    def hold(self, since_s: float, then: Callable[[], None]) -> bool:
        """Whether the turn that began at `since_s` has left a large message. If so, `then` is called when it is delivered."""
        unfinished, self._unfinished = self._unfinished, None
        if unfinished is None or unfinished[0] <= since_s:
            return False
        unfinished[1].when_done.append(then)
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
        if self._is_running:
            return  # a delivery has closed a connection, which has published its will
        self._is_running, end_s = True, self._now_s() + TURN_S
        try:
            while self.waiting and (
                self._now_s() < end_s or self._bytes > FANOUT_WAITING_BYTES_MAX
            ):
                self._step(self.waiting[0])
        finally:
            self._is_running = False

    def _step(self, entry: _Entry) -> None:
        message, subs = entry.message, list(islice(entry.subs, AT_ONCE_MAX))
        for sub in subs:
            if sub.is_active and sub.client is not entry.exclude:
                sub.client.receive(
                    sub, message.subject, message.reply, message.header, message.payload
                )
        if len(subs) == AT_ONCE_MAX:
            return
        self.waiting.popleft()
        self._finished += 1
        self._bytes -= entry.size_bytes
        if self._unfinished is not None and self._unfinished[1] is entry:
            self._unfinished = None
        if not self.waiting:
            self._last_of.clear()
        for then in entry.when_done:
            self._call_soon(then)
