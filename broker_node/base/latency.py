"""Measures what a broker waits for, and explains slow requests with it, in metrics and in the log.

Requests share their waits: one commit serves hundreds. So the broker measures each commit, each log
entry, a sample of the forwards, each garbage collection and the lag of its event loop, and keeps
the recent long waits. A request only copies `arrival_s`, and compares it with `slow_before_s` when
it replies. If it is slow, its *parts* are the times in which it has overlapped these waits.

Waits contain each other: a commit on the thread of the event loop also stalls the loop, and a
stalled loop also delays the replies of replicas. Each moment therefore counts for one cause only,
the first one in `_BLOCKING` and `_CONCURRENT` that covers it.

A *stall* is a single wait that is as long as a slow request. It is reported by itself, because it
also delays clients whose requests are not timed, and those that have given up.

The log gets no payload, address or subject: only commands, slots and the names of brokers.
"""

import logging
import math
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from enum import StrEnum
from itertools import takewhile
from typing import Final, NamedTuple

from broker_node.base.counters import Durations
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from broker_node.base.ticks import aligned_delay_s
from mq9.common.base.clock import Clock
from mq9.common.config import limits

log = logging.getLogger("mq9.slow")

_NEXT_POLL_S: Final = 0.001  # a timer with this delay runs after the loop has read its sockets


class Cause(StrEnum):
    """What a request has waited for. The values are labels of metrics."""

    GC = "gc"
    DISK = "disk"
    LOOP = "loop"
    REPLICA = "replica"
    FORWARD = "forward"
    OTHER = "other"  # the rest of a request, such as a scan or a download


MEASURED: Final[tuple[Cause, ...]] = tuple(cause for cause in Cause if cause is not Cause.OTHER)
# Waits that stop the event loop, and so delay every request.
_BLOCKING: Final = (Cause.GC, Cause.DISK, Cause.LOOP)
# Waits during which the loop runs. They delay only requests that this broker processes itself.
_CONCURRENT: Final = (Cause.DISK, Cause.REPLICA)


class Period(NamedTuple):
    """An interval of monotonic time. `peer` is the broker that was awaited, if any."""

    start_s: float
    end_s: float
    peer: str = ""

    @property
    def length_s(self) -> float:
        return self.end_s - self.start_s


class Explanation(NamedTuple):
    """The seconds that each cause has taken of a period. `cause` has taken the most."""

    cause: Cause
    parts: dict[Cause, float]
    peer: str

    def describe(self) -> str:
        """Return the text for the log: `cause=replica peer=b2 gc=0.00 disk=0.01 ...`."""
        peer = [f"peer={self.peer}"] if self.peer else []
        parts = [f"{cause}={seconds:.2f}" for cause, seconds in self.parts.items()]
        return " ".join([f"cause={self.cause}", *peer, *parts])


class Latency:
    """The waits of one broker. Use it on the thread of the event loop only.

    Before `start`, it fills the histograms, but no request is slow.
    """

    def __init__(self, clock: Clock) -> None:
        self._now_s = clock.monotonic_s
        # The earliest time at which a request that is read now can have arrived. After a stall, it
        # stays behind until the loop has read the requests that have waited in the sockets.
        self.arrival_s = math.inf
        self.slow_before_s = -math.inf  # a request that has arrived earlier is slow
        self.waits = {cause: Durations() for cause in MEASURED}
        self.slow_requests = {cause: Durations() for cause in Cause}
        self.stalls: Counter[Cause] = Counter()
        self._slow_s = math.inf
        self._blocking: dict[Cause, deque[Period]] = _new_histories(_BLOCKING)
        self._concurrent: dict[Cause, deque[Period]] = _new_histories(MEASURED)
        self._longest_s = dict.fromkeys(MEASURED, 0.0)  # in the present window
        self._longest_before_s = dict.fromkeys(MEASURED, 0.0)  # in the window before it
        self._window_end_s = math.inf
        self._new_stalls: dict[Cause, Period] = {}  # the longest ones since the last tick
        self._last_stall = Period(-math.inf, -math.inf)  # on this broker or its replicas
        # Since the last tick, by arrival and `is_forwarded`: requests that are slow together.
        self._explanations: dict[tuple[float, bool], Explanation] = {}
        self._next_line_s: dict[tuple[str, Cause], float] = {}
        self._omitted: Counter[tuple[str, Cause]] = Counter()
        self._collections: deque[tuple[float, float]] = deque()
        self._tick_due_s = math.inf
        self._timer: Cancellable | None = None

    def start(
        self, hooks: LoopHooks, slow_s: float, collections: deque[tuple[float, float]]
    ) -> None:
        """Begin to watch the event loop.

        A request that takes `slow_s` or longer is slow; with 0, no request is. `collections` gets
        the start and the end of each garbage collection.
        """
        self._slow_s = max(slow_s, 2 * limits.LOOP_TICK_S) if slow_s else math.inf
        self._collections = collections
        self._tick_due_s = self._window_end_s = self.arrival_s = self._now_s()
        self._tick(hooks)

    def close(self) -> None:
        """Stop watching the event loop."""
        self._tick_due_s = math.inf
        if self._timer is not None:
            self._timer.cancel()

    # --- Waits ------------------------------------------------------------------------------------

    def add(
        self, cause: Cause, start_s: float, end_s: float, peer: str = "", *, blocks: bool = False
    ) -> None:
        """Record a wait that has ended. `blocks` says that it has stopped the event loop."""
        length_s = end_s - start_s
        self.waits[cause].add(length_s)
        # This runs several times for each commit, and comparisons cost less than calls of `max`.
        if length_s > self._longest_s[cause]:  # noqa: PLR1730
            self._longest_s[cause] = length_s
        # The replies that follow this wait can precede a late tick, so move the threshold now.
        slow_before_s = end_s - self._slow_s
        if slow_before_s > self.slow_before_s:  # noqa: PLR1730
            self.slow_before_s = slow_before_s
        if length_s < limits.LONG_WAIT_S_MIN:
            return
        wait = Period(start_s, end_s, peer)
        _append_merged((self._blocking if blocks else self._concurrent)[cause], wait)
        if length_s >= self._slow_s:
            self._on_stall(cause, wait)

    def _on_stall(self, cause: Cause, wait: Period) -> None:
        """Keep a stall for the next tick, which reports the longest one of each cause."""
        self._explanations.clear()
        self._new_stalls[cause] = _longest([wait, self._new_stalls.get(cause, wait)])
        if cause is not Cause.FORWARD:
            self._last_stall = wait

    def longest_s(self, cause: Cause) -> float:
        """Return the longest wait that has ended in the last one or two windows."""
        return max(self._longest_s[cause], self._longest_before_s[cause])

    def _add_collections(self) -> None:
        """Record the garbage collections since the last call as waits."""
        while self._collections:
            self.add(Cause.GC, *self._collections.popleft(), blocks=True)

    def _tick(self, hooks: LoopHooks) -> None:
        """Measure how late this timer is, which is the lag of the event loop."""
        now_s = self._now_s()
        due_s = min(self._tick_due_s, now_s)
        delay_s = aligned_delay_s(now_s, limits.LOOP_TICK_S)
        self._tick_due_s = now_s + delay_s
        self._timer = hooks.call_later(delay_s, lambda: self._tick(hooks))
        if now_s - due_s < limits.LOOP_TICK_S:
            self.arrival_s = now_s
        else:
            # After a stall, old requests wait in the sockets. They must keep the old `arrival_s`.
            hooks.call_later(_NEXT_POLL_S, lambda: self._on_sockets_read(now_s))
        self.slow_before_s = now_s - self._slow_s
        if now_s >= self._window_end_s:
            self._longest_before_s, self._longest_s = self._longest_s, dict.fromkeys(MEASURED, 0.0)
            self._window_end_s = now_s + limits.LONGEST_WAIT_WINDOW_S
        self._add_collections()
        self.add(Cause.LOOP, due_s, now_s, blocks=True)
        self._explanations.clear()
        if self._new_stalls:
            self._report_stalls()

    def _on_sockets_read(self, since_s: float) -> None:
        """Advance `arrival_s` after a stall, now that the waiting requests have been read."""
        self.arrival_s = max(self.arrival_s, since_s)

    def _report_stalls(self) -> None:
        """Report one stall for each cause: a slow commit that has blocked the loop counts once."""
        stalls, self._new_stalls = self._new_stalls, {}
        reported: set[Cause] = set()
        for measured, wait in sorted(stalls.items(), key=lambda each: each[1].start_s):
            explanation = self._explain(wait, is_forwarded=measured is Cause.FORWARD)
            if explanation.cause not in reported:
                reported.add(explanation.cause)
                self.stalls[explanation.cause] += 1
                self._log("stall", "", wait.length_s, explanation, 1)

    # --- Slow requests ----------------------------------------------------------------------------

    def on_slow(
        self, command: str, slot: int, arrival_s: float, *, is_forwarded: bool, count: int = 1
    ) -> None:
        """Explain and report `count` requests that have arrived before `slow_before_s`."""
        period = Period(arrival_s, self._now_s())
        key = (arrival_s, is_forwarded)
        if key not in self._explanations:
            self._add_collections()
            self._explanations[key] = self._explain(period, is_forwarded=is_forwarded)
        explanation = self._explanations[key]
        self.slow_requests[explanation.cause].add(period.length_s, count)
        details = f" command={command or 'unnamed'}" + (f" slot={slot}" if slot >= 0 else "")
        self._log("slow request", details, period.length_s, explanation, count)

    def on_old_long_poll(self, command: str, slot: int, arrival_s: float) -> None:
        """Report a long poll if it is slow. It may merely have waited as its client has asked.

        It is slow only if its reply directly follows a stall, and only by the time of that stall.
        """
        stall, now_s = self._last_stall, self._now_s()
        if now_s - stall.end_s <= limits.LOOP_TICK_S:
            self.on_slow(command, slot, max(arrival_s, stall.start_s), is_forwarded=False)

    def _explain(self, period: Period, *, is_forwarded: bool) -> Explanation:
        """Divide a period among the causes, so that each moment counts for one of them."""
        # If the tick is overdue, the loop is in a stall that no history contains yet.
        late = Period(self._tick_due_s, self._now_s())
        histories: list[tuple[Cause, Sequence[Period]]] = [
            (cause, self._blocking[cause]) for cause in _BLOCKING
        ]
        histories.append((Cause.LOOP, [late]))
        if not is_forwarded:
            histories += [(cause, self._concurrent[cause]) for cause in _CONCURRENT]
        parts = dict.fromkeys(Cause, 0.0)
        counted: list[Period] = []
        counted_s = 0.0
        # Each cause gets the time that its waits cover beyond those of the earlier causes.
        for cause, waits in histories:
            counted += _within(period, waits)
            before_s, counted_s = counted_s, _covered_s(counted)
            parts[cause] += max(0.0, counted_s - before_s)
        remaining_cause = Cause.FORWARD if is_forwarded else Cause.OTHER
        parts[remaining_cause] = max(0.0, period.length_s - counted_s)
        largest = max(parts, key=parts.__getitem__)
        with_peers = _within(period, self._concurrent.get(largest, ()))
        return Explanation(largest, parts, _longest(with_peers).peer if with_peers else "")

    def _log(
        self, event: str, details: str, length_s: float, explanation: Explanation, count: int
    ) -> None:
        """Write a line, unless one with the same event and cause is recent."""
        key, now_s = (event, explanation.cause), self._now_s()
        if now_s < self._next_line_s.get(key, -math.inf):
            self._omitted[key] += count
            return
        self._next_line_s[key] = now_s + limits.SLOW_LOG_INTERVAL_S
        omitted = self._omitted.pop(key, 0) + count - 1
        text = "%s:%s seconds=%.2f %s omitted=%d"
        log.warning(text, event, details, length_s, explanation.describe(), omitted)


def _new_histories(causes: Iterable[Cause]) -> dict[Cause, deque[Period]]:
    return {cause: deque(maxlen=limits.LONG_WAITS_KEPT) for cause in causes}


def _longest(waits: list[Period]) -> Period:
    return max(waits, key=lambda wait: wait.length_s)


def _append_merged(history: deque[Period], wait: Period) -> None:
    """Append a wait, merged with those that it overlaps: many shards can wait together."""
    while history and history[-1].end_s >= wait.start_s:
        last = history.pop()
        peer = _longest([wait, last]).peer
        wait = Period(min(last.start_s, wait.start_s), max(last.end_s, wait.end_s), peer)
    history.append(wait)


def _within(period: Period, history: Sequence[Period]) -> list[Period]:
    """Return the pieces of the waits that lie in the period, the newest one first.

    A history is in order, so the search ends at the first wait that precedes the period. Under
    overload most requests are slow, and explaining them must not add much to the load.
    """
    recent = takewhile(lambda wait: wait.end_s > period.start_s, reversed(history))
    return [
        Period(max(wait.start_s, period.start_s), min(wait.end_s, period.end_s), wait.peer)
        for wait in recent
        if wait.start_s < period.end_s
    ]


def _covered_s(waits: list[Period]) -> float:
    """Return the time that at least one of the waits covers."""
    covered_s, end_s = 0.0, -math.inf
    for wait in sorted(waits):
        covered_s += max(0.0, wait.end_s - max(wait.start_s, end_s))
        end_s = max(end_s, wait.end_s)
    return covered_s
