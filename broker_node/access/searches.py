"""Keeps the long searches of the content policy off the event loop, and their senders in order.

    reading = searches.begin(ticket, lane)
    findings = check.find(header, payload, reading)
    reading.require()  # Only now are the findings valid.

A `Reading` runs short searches at once, and collects the others. `require` then raises NotLoaded.
When the `SearchTicket` has the results, the broker processes the request again. Later requests of
the same *lane* wait meanwhile. See docs/design/access.md#long-searches.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final, NamedTuple, TypeVar, cast

from broker_node.access.model_queue import Question, Verdict
from broker_node.access.search_process import SearchProcess
from broker_node.base.callbacks import Done
from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.registry.worker import Worker
from mq9.common.base.clock import Clock
from mq9.common.base.shares import RoundRobinQueue, Shares
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.policy.readers import Budget, OverBudget

T = TypeVar("T")

# What one reading may do on the event loop: 32 KiB of plain text, or up to 3 ms of other work.
WORK_ON_LOOP: Final = 64 * 1024
_SLICE_S: Final = 0.005  # of all short searches, and of all resumed requests, in one turn
# A search below either of these costs no more than its request, which the intake already limits.
# Counting it would end the bursts of small messages.
_NOTICED_WORK: Final = 2048
_NOTICED_S: Final = 0.0001
_RESUMED_PER_SLICE: Final = internal_bound("access.searches.resumed", 64)
# Small searches go to the process together. Then another request has its turn.
_STEP_BYTES: Final = internal_bound("access.searches.step_bytes", 128 * 1024)
# Beyond this, a request drops the files that it has read, and reads them again later.
_CONTENT_BYTES_MAX: Final = internal_bound("access.searches.content_bytes", 128 * 1024 * 1024)
# Content that differs in each run of its request would otherwise wait for ever.
_ROUNDS_MAX: Final = 8
_SAMPLE_BYTES: Final = 1024
_REQUEST_BYTES: Final = 1024  # the memory of a waiting request, besides its content
# The intake slows all busy clients, so it gets only a part of the size of the waiting requests.
_LOAD_DIVISOR: Final = 8


class Lane(NamedTuple):
    """The requests that must not overtake each other."""

    user: str
    address: bytes


class _Search(NamedTuple):
    function: Callable[[bytes], Any]
    content: bytes

    def __hash__(self) -> int:
        """Hash a sample, because comparing a large content is ten times faster than hashing it."""
        size = len(self.content)
        return hash((self.function, size, self.content[:: 1 + size // _SAMPLE_BYTES]))


@dataclass(slots=True, eq=False)
class SearchTicket:
    """The results and the place of one request, which it keeps while it is processed again."""

    lane: Lane | None = None  # It is set with `number`, at the first use.
    number: int = 0
    size_bytes: int = 0  # of the request
    ties: tuple[Hashable, ...] = ()  # A later request with one of these waits in the same lane.
    results: dict[_Search, Any] = field(default_factory=dict)
    rounds: int = 0  # how often it has waited for searches
    has_begun: bool = False
    verdicts: dict[Question, Verdict] | None = None  # None until it has waited for the model.


@dataclass(slots=True, eq=False)
class _Job:
    """One wait of a request. Without searches, it waits only for its turn."""

    ticket: SearchTicket
    lane: Lane
    searches: list[_Search]
    resume: Done
    content_bytes: int = 0
    is_ready: bool = False
    is_released: bool = False
    failure: Mq9Error | None = None

    def __lt__(self, other: _Job) -> bool:
        return self.ticket.number < other.ticket.number

    def next_searches(self) -> list[_Search]:
        """Remove the searches for one step."""
        step, size_bytes = [], 0
        while self.searches and size_bytes < _STEP_BYTES:
            step.append(self.searches.pop())
            size_bytes += len(step[-1].content)
        return step


class Reading:
    """A `Reader` for one run of a request. Without a ticket, it never waits."""

    def __init__(
        self, searches: Searches, ticket: SearchTicket | None, *, may_search: bool
    ) -> None:
        self.is_complete = True  # Otherwise, some results were those for empty content.
        self._searches = searches
        self._ticket = ticket
        self._may_search = may_search
        self._budget = Budget(WORK_ON_LOOP)
        self._missing: dict[_Search, None] = {}

    def __call__(self, function: Callable[[bytes], T], content: bytes, /) -> T:
        ticket = self._ticket
        if ticket is None:
            return self._searches.read_now(function, content)
        search = _Search(function, content)
        if not self._may_search:
            self.is_complete = False
            return function(b"")
        with suppress(KeyError):
            return cast("T", ticket.results[search])
        try:
            if self._searches.is_immediate or ticket.rounds >= _ROUNDS_MAX:
                result = self._searches.read_now(function, content)
            else:
                result = self._searches.read_within(self._budget, function, content)
        except OverBudget:
            self._missing[search] = None
            self.is_complete = False
            return function(b"")
        ticket.results[search] = result
        return result

    def require(self) -> None:
        """Raise NotLoaded unless all results were real."""
        if not self.is_complete:
            assert self._ticket is not None
            raise NotLoaded(partial(self._searches.wait, self._ticket, list(self._missing)))


@holds(for_partitions="lanes load_bytes _contents _latest")
class Searches:
    """The searches of one broker, and the requests that wait for them."""

    def __init__(self, clock: Clock, hooks: LoopHooks) -> None:
        # A server sets it. Without it, each step is a turn of the loop, which a test can control.
        self.process: SearchProcess | None = None
        self.lanes: dict[Lane, list[_Job]] = {}  # Each is a heap, with the oldest request first.
        self.load_bytes = 0  # what the waiting requests count for the intake
        self.is_immediate = False  # True inside `immediately`.
        self.is_releasing = False  # True inside `release`.
        self._now_s = clock.monotonic_s
        self._hooks = hooks
        self._numbers = count(1)
        self._worker: Worker[_Job] = Worker("mq9-search", self._step, self._give_up, group_max=1)
        self._latest: dict[Hashable, SearchTicket] = {}  # for each tie, the last one that waits
        self._contents = Shares(_CONTENT_BYTES_MAX)
        self._postponed: RoundRobinQueue[_Job] = (
            RoundRobinQueue()
        )  # They have dropped their contents.
        self._ready: deque[Lane] = deque()
        self._is_resuming = False
        self._prepared: dict[_Search, Any] = {}  # the results of the request that is continuing
        self._used_s = 0.0  # by short searches in this turn
        self._is_closed = False

    # --- Reading ----------------------------------------------------------------------------------

    def is_behind(self, ticket: SearchTicket, lane: Lane) -> bool:
        """Whether an earlier request waits. A new ticket gets the last place in this lane."""
        if ticket.lane is None:
            ticket.lane, ticket.number = lane, next(self._numbers)
        jobs = self.lanes.get(ticket.lane)
        return jobs is not None and jobs[0].ticket.number < ticket.number and not self.is_immediate

    def tie(self, ticket: SearchTicket, lane: Lane, connection: Hashable) -> Lane:
        """Return the lane in which a new ticket follows both its own lane and its connection.

        A lane can then have requests for several mailboxes, which `release` could not separate.
        """
        ticket.ties = lane, connection
        ahead = [self._latest[tie].lane for tie in ticket.ties if tie in self._latest]
        waiting = {each for each in (lane, *ahead) if each is not None and each in self.lanes}
        if not waiting:
            return lane
        longest = max(waiting, key=lambda each: (len(self.lanes[each]), each))
        for other in waiting - {longest}:
            for job in self.lanes.pop(other):
                job.lane = job.ticket.lane = longest
                heappush(self.lanes[longest], job)
            if self._is_resuming:  # The oldest of these jobs may be ready.
                self._ready.append(longest)
        return longest

    def begin(self, ticket: SearchTicket | None, lane: Lane) -> Reading:
        """Return the reader for one run of a request. None is for a caller that cannot wait."""
        if ticket is None:
            return Reading(self, None, may_search=True)
        has_time = ticket.has_begun or self.is_immediate or self.has_time
        ticket.has_begun = True
        return Reading(self, ticket, may_search=not self.is_behind(ticket, lane) and has_time)

    @property
    def has_time(self) -> bool:
        """Whether this turn of the event loop can take a further short search."""
        return self._used_s < _SLICE_S

    def read_within(self, budget: Budget, function: Callable[[bytes], T], content: bytes) -> T:
        """Run a short search on the event loop, or raise OverBudget."""
        began_s, left = self._now_s(), budget.left
        try:
            return budget.read(function, content)
        finally:
            seconds = self._now_s() - began_s
            if seconds > _NOTICED_S and left - budget.left > _NOTICED_WORK:
                if not self._used_s:
                    self._hooks.call_soon(self._on_next_iteration)
                self._used_s += seconds

    def _on_next_iteration(self) -> None:
        self._used_s = 0.0

    def read_now(self, function: Callable[[bytes], T], content: bytes) -> T:
        """Return a result for a caller that cannot wait. Its request may have prepared it."""
        with suppress(KeyError):
            return cast("T", self._prepared[_Search(function, content)])
        return function(content)

    def read_in_thread(self, function: Callable[[bytes], T], content: bytes) -> T:
        """Return a result in another thread, which must not hold the GIL for long either."""
        if self.process is None or len(content) <= WORK_ON_LOOP:
            return function(content)
        return cast("T", self.process.run([(function, content)])[0])

    @contextmanager
    def immediately(self, prepared: SearchTicket) -> Iterator[None]:
        """Let no request in the block wait for a search, because this ticket has the results."""
        outer = self._prepared, self.is_immediate
        self._prepared, self.is_immediate = prepared.results, True
        try:
            yield
        finally:
            self._prepared, self.is_immediate = outer

    # --- Waiting ----------------------------------------------------------------------------------

    def wait(self, ticket: SearchTicket, searches: list[_Search], resume: Done, _: str) -> None:
        """Call `resume` when the ticket has these results, and is the oldest of its lane."""
        assert ticket.lane is not None
        if self._is_closed:
            resume(_stopping())
            return
        job, user = _Job(ticket, ticket.lane, searches, resume), ticket.lane.user
        heappush(self.lanes.setdefault(job.lane, []), job)
        self.load_bytes += _load_of(ticket)
        for tie in ticket.ties:
            if self._latest.get(tie, ticket).number <= ticket.number:
                self._latest[tie] = ticket
        if not searches:
            self._on_ready(job)
        elif not self._contents.has_capacity(user, 0):
            searches.clear()
            self._postponed.add(user, job)
        else:
            ticket.rounds += 1
            job.content_bytes = sum(len(each.content) for each in searches)
            self._contents.add(user, job.content_bytes)
            self._submit(job)

    def waiting_numbers(self) -> set[int]:
        """Return the numbers of the tickets that wait."""
        return {job.ticket.number for jobs in self.lanes.values() for job in jobs}

    def _submit(self, job: _Job) -> None:
        if self.process is None:
            self._hooks.call_soon(partial(self._step, [job]))
        else:
            self._worker.submit(job, job.lane.user)

    def _on_step(self, job: _Job, results: dict[_Search, Any]) -> None:
        if self._is_closed:
            return
        job.ticket.results.update(results)
        if job.searches and job.failure is None and not job.is_released:
            self._submit(job)
        else:
            self._contents.add(job.lane.user, -job.content_bytes)
            self._on_ready(job)

    def _on_ready(self, job: _Job) -> None:
        job.is_ready = True
        self._ready.append(job.lane)
        if not self._is_resuming:
            self._is_resuming = True
            self._hooks.call_soon(self._resume_some)

    def _resume_some(self) -> None:
        """Continue the requests whose turn has come. Lanes alternate."""
        end_s = self._now_s() + _SLICE_S
        try:
            for _ in range(_RESUMED_PER_SLICE):
                if not self._ready or self._now_s() > end_s:
                    break
                lane = self._ready.popleft()
                if lane in self.lanes and self.lanes[lane][0].is_ready:
                    self._ready.append(lane)
                    self._resume_oldest(lane, None)
        finally:
            has_capacity = self._contents.used <= self._contents.limit // 2
            if self._postponed and has_capacity:
                self._on_ready(self._postponed.take())
            self._is_resuming = bool(self._ready)
            if self._is_resuming:
                self._hooks.call_soon(self._resume_some)

    def _resume_oldest(self, lane: Lane, failure: Mq9Error | None) -> None:
        job = heappop(self.lanes[lane])
        if not self.lanes[lane]:
            del self.lanes[lane]
        self.load_bytes -= _load_of(job.ticket)
        for tie in job.ticket.ties:
            if self._latest.get(tie) is job.ticket:
                del self._latest[tie]
        job.ticket.has_begun = True
        self._prepared = job.ticket.results
        try:
            job.resume(failure or job.failure)
        finally:
            self._prepared = {}

    def release(self, has_left: Callable[[bytes], bool]) -> None:
        """Let the requests for mailboxes that have left follow them now, ahead of newer ones."""
        lanes = [lane for lane in self.lanes if has_left(lane.address)]
        self.is_releasing = True
        try:
            for job in sorted(job for lane in lanes for job in self.lanes.pop(lane)):
                job.is_released = True
                self.load_bytes -= _load_of(job.ticket)
                job.resume(None)
        finally:
            self.is_releasing = False

    def close(self) -> None:
        """Reject the waiting requests, and end the thread and the process."""
        self._is_closed = True
        self._contents, self._postponed = Shares(_CONTENT_BYTES_MAX), RoundRobinQueue()
        while self.lanes:
            self._resume_oldest(next(iter(self.lanes)), _stopping())
        self._worker.close()
        process, self.process = self.process, None
        if process is not None:
            process.close()

    # --- In the thread ----------------------------------------------------------------------------

    def _step(self, jobs: list[_Job]) -> None:
        [job] = jobs
        searches = job.next_searches()
        if self.process is None:
            # As in the child, no budget of a caller applies.
            values = [Context().run(function, content) for function, content in searches]
        else:
            values = self.process.run([(each.function, each.content) for each in searches])
        results = dict(zip(searches, values, strict=True))
        jobs.clear()  # The idle thread must not keep the request and its files in memory.
        self._hooks.call_soon_threadsafe(partial(self._on_step, job, results))

    def _give_up(self, jobs: list[_Job]) -> None:
        for job in jobs:
            job.failure = error("INTERNAL")
            self._hooks.call_soon_threadsafe(partial(self._on_step, job, {}))


def _load_of(ticket: SearchTicket) -> int:
    return (ticket.size_bytes + _REQUEST_BYTES) // _LOAD_DIVISOR


def _stopping() -> Mq9Error:
    return error("UNAVAILABLE", reason="the broker is stopping")
