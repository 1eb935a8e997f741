"""Runs the searches of the content policy without blocking the event loop or reordering requests.

The content policy looks for things such as card numbers in what clients send. A *search* is one
pure function of some content (mq9/policy/readers.py). A *check* is all that the policy computes for
a request, and can need many searches. Searching one megabyte takes 100 ms or more, and the event
loop would serve nobody meanwhile.

**Long searches run in a child process, and their request starts again.** Every check goes through

    findings = searches.run_check(ticket, lane, lambda read: line.find(header, payload, read))

Short searches run at once. For a long one, the check gets a placeholder, the result for empty
content, so that it continues and names its other long searches too. `run_check` then discards what
the check returns, and raises NotLoaded. The child process runs the missing searches, their results
go into the request's `SearchTicket`, and the broker processes the request again from the start.

This is safe because `run_check` returns no result that rests on a placeholder, and a handler checks
before it changes anything. Only a check that raises must itself test `PolicyScan.is_complete`.
Results are stored by function and content. So if the policy changes during the wait, the next run
asks for other searches, and uses no stale result.

**A request does not overtake an earlier one in its lane.** A *lane* is the queue of one user for
one mailbox. Without it, a short message would be stored before the long one that was sent first. A
ticket gets a sequence number at its first use, and keeps it through all its waits. Only the lowest
number of a lane continues. Other users do not wait. commands/search_order.py applies this rule to
requests that need no search themselves.

docs/design/access.md#long-searches has the limits, and the alternatives that were rejected.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final, NamedTuple, cast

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

# The budget of one check on the event loop: 32 KiB of plain text, or up to 3 ms of other work.
WORK_ON_LOOP: Final = 64 * 1024
# In one iteration of the loop, all short searches together get this time. So do resumed requests.
_SLICE_S: Final = 0.005
# A search below either of these costs no more than its request, which the intake already limits.
# It does not count towards the slice, or a burst of small messages would be cut short.
_TRIVIAL_WORK: Final = 2048
_TRIVIAL_S: Final = 0.0001
_RESUMED_PER_SLICE: Final = internal_bound("access.searches.resumed", 64)
# The child gets the searches of a request in steps of about this size. Users alternate after each.
_STEP_BYTES: Final = internal_bound("access.searches.step_bytes", 128 * 1024)
# The content that waits for the child. Beyond this, a request drops its files and rereads them.
_CONTENT_BYTES_MAX: Final = internal_bound("access.searches.content_bytes", 128 * 1024 * 1024)
# If the content differs in each run of a request, its results never fit. After so many waits, the
# request searches on the event loop instead of waiting for ever.
_ROUNDS_MAX: Final = 8
_SAMPLE_BYTES: Final = 1024  # of a content, for its hash
_REQUEST_BYTES: Final = 1024  # the memory of a waiting request, besides its content
# Waiting requests cause backpressure (base/intake.py). That slows all busy clients, not only their
# senders, so only a fraction of their size counts.
_LOAD_DIVISOR: Final = 8


class Lane(NamedTuple):
    """Names a queue of requests that must not overtake each other."""

    user: str
    address: bytes  # of the mailbox


class _Search(NamedTuple):
    """One call of a search function. It is also the key under which a ticket keeps the result."""

    function: Callable[[bytes], Any]
    content: bytes

    def __hash__(self) -> int:
        """Hash a sample, because comparing a large content is ten times faster than hashing it."""
        size = len(self.content)
        return hash((self.function, size, self.content[:: 1 + size // _SAMPLE_BYTES]))


@dataclass(slots=True, eq=False)
class SearchTicket:
    """What a request keeps between its runs: its position in a lane, and the results so far."""

    lane: Lane | None = None  # `is_behind` sets it and `number`, at the first use of the ticket.
    number: int = 0  # In a lane, the lowest number continues first.
    size_bytes: int = 0  # of the request
    # The lane of its mailbox, and its connection. Later requests that share either must follow it.
    # Only `merge_lanes` sets them, so they are empty in a cluster.
    order_keys: tuple[Hashable, ...] = ()
    results: dict[_Search, Any] = field(default_factory=dict)
    rounds: int = 0  # how often it has waited for the child
    # It has run a check or has waited. From then on, a used-up slice does not delay it again.
    has_begun: bool = False
    # The answers of the policy's model (writing/screening.py); None until it has waited for them.
    verdicts: dict[Question, Verdict] | None = None


@dataclass(slots=True, eq=False)
class _Job:
    """One wait of a request: for the child, if it has `searches`, and then for its lane."""

    ticket: SearchTicket
    lane: Lane
    searches: list[_Search]  # those that the child has not got yet
    resume: Done
    content_bytes: int = 0  # what it counts towards _CONTENT_BYTES_MAX
    is_ready: bool = False  # It waits only for earlier requests of its lane.
    is_released: bool = False  # `release` has resumed it, so nobody needs its other searches.
    failure: Mq9Error | None = None

    def __lt__(self, other: _Job) -> bool:
        return self.ticket.number < other.ticket.number

    def take_step(self) -> list[_Search]:
        """Remove and return the searches that the child runs next."""
        step, size_bytes = [], 0
        while self.searches and size_bytes < _STEP_BYTES:
            step.append(self.searches.pop())
            size_bytes += len(step[-1].content)
        return step


class PolicyScan:
    """The `Reader` that `Searches.run_check` gives to a check. It is valid only during that call.

    A check that acts on a result, for example by raising a rejection, must first test
    `is_complete`. A check that only returns its findings need not.
    """

    def __init__(
        self, searches: Searches, ticket: SearchTicket | None, *, may_search: bool
    ) -> None:
        self.is_complete = True  # False once it has returned a placeholder
        self.is_closed = False
        self.missing: dict[_Search, None] = {}  # the long searches, as an ordered set
        self._searches = searches
        self._ticket = ticket
        self._may_search = may_search
        self._budget = Budget(WORK_ON_LOOP)

    def __call__[T](self, function: Callable[[bytes], T], content: bytes, /) -> T:
        """Return `function(content)`, or a placeholder if the request must wait for it."""
        if self.is_closed:
            # A lazy check, such as a generator, would get placeholders that nobody notices.
            raise RuntimeError("a check must not search after `run_check` has returned")
        ticket = self._ticket
        if ticket is None:
            return self._searches.read_now(function, content)
        if not self._may_search:
            return self._placeholder(function)
        search = _Search(function, content)
        with suppress(KeyError):
            return cast("T", ticket.results[search])
        must_not_wait = self._searches.is_immediate or ticket.rounds >= _ROUNDS_MAX
        try:
            if must_not_wait:
                result = self._searches.read_now(function, content)
            else:
                result = self._searches.read_within(self._budget, function, content)
        except OverBudget:
            self.missing[search] = None
            return self._placeholder(function)
        ticket.results[search] = result
        return result

    def _placeholder[T](self, function: Callable[[bytes], T]) -> T:
        self.is_complete = False
        return function(b"")


@holds(for_partitions="lanes load_bytes _contents _latest")
class Searches:
    """The searches of one broker, and the requests that wait for them.

    A waiting request takes this path, in which only `_run_step` leaves the event loop:

        run_check -> NotLoaded -> wait -> _run_step -> _on_step -> _on_ready -> _resume_some
    """

    def __init__(self, clock: Clock, hooks: LoopHooks) -> None:
        # A server sets it. Without it, the steps run on the event loop, which a test can control.
        self.process: SearchProcess | None = None
        # Only lanes with waiting requests. Each is a heap, with the oldest request first.
        self.lanes: dict[Lane, list[_Job]] = {}
        self.load_bytes = 0  # what the waiting requests count for backpressure
        self.is_immediate = False  # True inside `immediately`.
        self.is_releasing = False  # True inside `release`.
        self._now_s = clock.monotonic_s
        self._hooks = hooks
        self._numbers = count(1)
        # The thread that talks to the child, and blocks while the child searches.
        self._worker = Worker[_Job]("mq9-search", self._run_step, self._give_up, group_max=1)
        # For each of the `order_keys` of waiting tickets, the newest ticket that has it.
        self._latest: dict[Hashable, SearchTicket] = {}
        self._contents = Shares(_CONTENT_BYTES_MAX)  # the bytes that wait for the child, by user
        # Jobs that have dropped their content for lack of memory. They start again when it is free.
        self._postponed: RoundRobinQueue[_Job] = RoundRobinQueue()
        self._ready: deque[Lane] = deque()  # lanes whose oldest job may be ready
        self._is_resuming = False  # A call of `_resume_some` is scheduled or running.
        self._prepared: dict[_Search, Any] = {}  # the results of the request that is running again
        self._used_s = 0.0  # by short searches in this iteration of the event loop
        self._is_closed = False

    # --- Checks -----------------------------------------------------------------------------------

    def run_check[T](
        self, ticket: SearchTicket | None, lane: Lane, check: Callable[[PolicyScan], T]
    ) -> T:
        """Return the result of a check if all its searches have run. Otherwise raise NotLoaded.

        After the wait, call this again with the same ticket. A caller that cannot wait passes no
        ticket, and blocks the event loop for as long as the searches take.
        """
        may_search = ticket is None or self._begin(ticket, lane)
        scan = PolicyScan(self, ticket, may_search=may_search)
        try:
            result = check(scan)
        finally:
            scan.is_closed = True
        if scan.is_complete:
            return result
        assert ticket is not None
        raise NotLoaded(partial(self.wait, ticket, list(scan.missing)))

    def _begin(self, ticket: SearchTicket, lane: Lane) -> bool:
        """Note that a request begins a check, and return whether it may search now.

        It may not if an earlier request waits in its lane, or if it is new and the time slice is
        used up. Its check then gets only placeholders, and the request waits in its lane.
        """
        fits_time_slice = ticket.has_begun or self.is_immediate or self.has_time
        ticket.has_begun = True
        return not self.is_behind(ticket, lane) and fits_time_slice

    @property
    def has_time(self) -> bool:
        """Whether short searches have not used up their slice in this iteration of the loop."""
        return self._used_s < _SLICE_S

    def read_within[T](self, budget: Budget, function: Callable[[bytes], T], content: bytes) -> T:
        """Run a search on the event loop, or raise OverBudget as soon as it proves to be long."""
        began_s, work_left = self._now_s(), budget.left
        try:
            return budget.read(function, content)
        finally:
            seconds = self._now_s() - began_s
            is_trivial = seconds <= _TRIVIAL_S or work_left - budget.left <= _TRIVIAL_WORK
            if not is_trivial:
                is_first_in_iteration = not self._used_s
                if is_first_in_iteration:
                    self._hooks.call_soon(self._on_next_iteration)
                self._used_s += seconds

    def _on_next_iteration(self) -> None:
        self._used_s = 0.0

    def read_now[T](self, function: Callable[[bytes], T], content: bytes) -> T:
        """Run a search of any length for a caller that cannot wait, such as a commit.

        The running request may have done this search in advance. Then its result is reused.
        """
        with suppress(KeyError):
            return cast("T", self._prepared[_Search(function, content)])
        return function(content)

    def read_in_thread[T](self, function: Callable[[bytes], T], content: bytes) -> T:
        """Run a search for a caller on another thread, and block until it has ended.

        A long one goes to the child too, because it would hold the GIL, and so stall the loop.
        """
        if self.process is None or len(content) <= WORK_ON_LOOP:
            return function(content)
        return cast("T", self.process.run([(function, content)])[0])

    @contextmanager
    def immediately(self, prepared: SearchTicket) -> Iterator[None]:
        """Let no request in the block wait, and give it the results of the `prepared` ticket.

        This is for requests that must share one commit, such as the records of a Kafka batch.
        The caller has run their checks in advance.
        """
        outer = self._prepared, self.is_immediate
        self._prepared, self.is_immediate = prepared.results, True
        try:
            yield
        finally:
            self._prepared, self.is_immediate = outer

    # --- The order of requests --------------------------------------------------------------------

    def is_behind(self, ticket: SearchTicket, lane: Lane) -> bool:
        """Return whether an earlier request waits in the ticket's lane.

        A new ticket joins `lane`, and gets the next sequence number. An old one stays where it is.
        """
        if ticket.lane is None:
            ticket.lane, ticket.number = lane, next(self._numbers)
        jobs = self.lanes.get(ticket.lane)
        return jobs is not None and jobs[0].ticket.number < ticket.number and not self.is_immediate

    def merge_lanes(self, ticket: SearchTicket, lane: Lane, connection: Hashable) -> Lane:
        """Return the lane in which a new request follows all earlier ones of its connection too.

        A client sends a long document to mailbox A, and then a short notice to mailbox B. The lane
        of B is empty, so the notice would be stored first. Therefore it joins the lane in which the
        document waits. If requests for B wait as well, the notice must follow both queues. A
        request can be in only one lane, so these become one, ordered by sequence number.

        Only a single server may call this. A merged lane has requests for several mailboxes, which
        `release` could not separate when one of them moves to another broker.
        """
        ticket.order_keys = lane, connection
        # Earlier requests for this mailbox may have joined another lane too, so look up both keys.
        predecessors = [self._latest[key] for key in ticket.order_keys if key in self._latest]
        candidates = (lane, *[each.lane for each in predecessors])
        to_follow = {each for each in candidates if each is not None and each in self.lanes}
        if not to_follow:
            return lane
        # Keeping the longest lane moves the fewest jobs. Its name only breaks a tie.
        longest = max(to_follow, key=lambda each: (len(self.lanes[each]), each))
        for other in to_follow - {longest}:
            self._move_jobs(other, longest)
        return longest

    def _move_jobs(self, source: Lane, target: Lane) -> None:
        """Move all jobs of `source` into `target`, which sorts them in by sequence number."""
        for job in self.lanes.pop(source):
            job.lane = job.ticket.lane = target
            heappush(self.lanes[target], job)
        # `_ready` may list a moved job under its former lane, where nobody would find it.
        if self._is_resuming:
            self._ready.append(target)

    # --- Waiting ----------------------------------------------------------------------------------

    def wait(
        self, ticket: SearchTicket, searches: list[_Search], resume: Done, _account: str
    ) -> None:
        """Call `resume` when the child has run these searches, and no earlier request waits.

        With the first two arguments bound, this is the `load` of a NotLoaded. If memory is short,
        `resume` comes without the results, and the request asks for them again.
        """
        assert ticket.lane is not None
        if self._is_closed:
            resume(_stopping())
            return
        job, user = _Job(ticket, ticket.lane, searches, resume), ticket.lane.user
        heappush(self.lanes.setdefault(job.lane, []), job)
        self.load_bytes += _load_of(ticket)
        for key in ticket.order_keys:
            is_newest = self._latest.get(key, ticket).number <= ticket.number
            if is_newest:
                self._latest[key] = ticket
        if not searches:  # It waits only for its lane, or for the next time slice.
            self._on_ready(job)
        elif not self._contents.has_capacity(user, 0):  # The user's share of the memory is full.
            searches.clear()  # This frees the files that the request has read.
            self._postponed.add(user, job)
        else:
            ticket.rounds += 1
            job.content_bytes = sum(len(each.content) for each in searches)
            self._contents.add(user, job.content_bytes)
            self._submit(job)

    def waiting_numbers(self) -> set[int]:
        """Return the numbers of the waiting tickets, so that a stopping broker can await these."""
        return {job.ticket.number for jobs in self.lanes.values() for job in jobs}

    def _submit(self, job: _Job) -> None:
        if self.process is None:
            self._hooks.call_soon(partial(self._run_step, [job]))
        else:
            self._worker.submit(job, job.lane.user)

    def _on_step(self, job: _Job, results: dict[_Search, Any]) -> None:
        """Keep the results of one step, and queue the job again if it needs more."""
        if self._is_closed:
            return
        job.ticket.results.update(results)
        needs_more = job.searches and job.failure is None and not job.is_released
        if needs_more:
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
        """Resume ready requests for one slice, round-robin by lane.

        Thousands of short requests can wait behind a long one, so they may need many iterations.
        """
        end_s = self._now_s() + _SLICE_S
        try:
            for _ in range(_RESUMED_PER_SLICE):
                if not self._ready or self._now_s() > end_s:
                    break
                lane = self._ready.popleft()
                if lane in self.lanes and self.lanes[lane][0].is_ready:
                    self._ready.append(lane)  # Its next job may be ready too.
                    self._resume_oldest(lane, None)
        finally:
            has_free_memory = self._contents.used <= self._contents.limit // 2
            if self._postponed and has_free_memory:
                self._on_ready(self._postponed.take())
            self._is_resuming = bool(self._ready)
            if self._is_resuming:
                self._hooks.call_soon(self._resume_some)

    def _resume_oldest(self, lane: Lane, failure: Mq9Error | None) -> None:
        """Take the first request out of a lane, and run it again, or give it `failure`."""
        job = heappop(self.lanes[lane])
        if not self.lanes[lane]:
            del self.lanes[lane]
        self.load_bytes -= _load_of(job.ticket)
        for key in job.ticket.order_keys:
            if self._latest.get(key) is job.ticket:
                del self._latest[key]
        job.ticket.has_begun = True
        self._prepared = job.ticket.results
        try:
            job.resume(failure or job.failure)
        finally:
            self._prepared = {}

    def release(self, has_left: Callable[[bytes], bool]) -> None:
        """Resume at once, in order, the requests for mailboxes that this broker no longer leads.

        Newer requests go straight to the new leader, and would overtake those that still wait
        here. The new leader checks the content itself, so the searches here need not end.
        """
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
        """Reject the waiting requests with UNAVAILABLE, and end the thread and the child."""
        self._is_closed = True
        self._contents, self._postponed = Shares(_CONTENT_BYTES_MAX), RoundRobinQueue()
        while self.lanes:
            self._resume_oldest(next(iter(self.lanes)), _stopping())
        self._worker.close()
        process, self.process = self.process, None
        if process is not None:
            process.close()

    # --- On the worker thread ---------------------------------------------------------------------

    def _run_step(self, jobs: list[_Job]) -> None:
        """Run the next searches of one job in the child, and pass the results to the event loop."""
        [job] = jobs
        searches = job.take_step()
        if self.process is None:
            # A budget is a context variable. As in the child, that of a caller must not apply.
            values = [Context().run(function, content) for function, content in searches]
        else:
            values = self.process.run([(each.function, each.content) for each in searches])
        results = dict(zip(searches, values, strict=True))
        jobs.clear()  # The idle thread must not keep the request and its files in memory.
        self._hooks.call_soon_threadsafe(partial(self._on_step, job, results))

    def _give_up(self, jobs: list[_Job]) -> None:
        """Fail the requests whose step has raised an exception. None may pass unchecked."""
        for job in jobs:
            job.failure = error("INTERNAL")
            self._hooks.call_soon_threadsafe(partial(self._on_step, job, {}))


def _load_of(ticket: SearchTicket) -> int:
    return (ticket.size_bytes + _REQUEST_BYTES) // _LOAD_DIVISOR


def _stopping() -> Mq9Error:
    return error("UNAVAILABLE", reason="the broker is stopping")
