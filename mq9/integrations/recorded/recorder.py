"""Makes the requests and tool calls of one run into steps, on the event loop of its worker.

The recorder sees only single calls (docs/design/frameworks.md#recorded-calls). Below the branch of
the program, the journal has these branches:

    requests                      each request, and each try of it
    tools                         each approval and each tool call
    tools/KEY/requests, ...       the calls of an agent that the tool call KEY runs

The calls inside a recorded tool have rows, so that a subagent does not repeat its finished calls.
Inside any other step, and in a graph's model call, nothing is recorded: it is a step already.
"""

import hashlib
from asyncio import AbstractEventLoop
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from mq9 import RunningTask, Usage
from mq9.adapters import (
    KeyedSteps,
    PlannedStep,
    SupervisedSteps,
    chain_of,
    observed_call,
    open_step,
)
from mq9.integrations.durable.agent_run import REFUSAL, ToolCall, meter_of
from mq9.integrations.durable.budget import Budget
from mq9.integrations.durable.failures import REFUSED_STATUSES, Failures, retry_after_s
from mq9.integrations.recorded.requests import Identity, RequestFailed
from mq9.integrations.recorded.stalls import Stalls
from mq9.integrations.schemas import Completed

Work = Callable[[], Awaitable[Any]]

# Journals contain these names.
_REQUESTS: Final = "requests"
_TOOLS: Final = "tools"
_REQUEST_STEP: Final = "model"
_OVERLAP_STEP: Final = "parallel requests"
_NAME_CHARS_MAX: Final = 60

_BY_ORDER: Final = (
    "a request differs from the recorded one at its position, and has got that response. If its "
    "prompt has the time or a random id, take it from `task.now()` or `task.uuid()`"
)
_RESTARTS: Final = (
    "the tool {name} waits for an answer, and then starts again: its code outside recorded calls "
    "runs twice"
)
_INTERRUPTS: Final = (
    "the tool {name} asks while it blocks an event loop, so the running calls of that loop start "
    "again after the answer: declare it with `async def`"
)
_LEFT_OUT: Final = (
    "this run has not used {count} finished calls of an earlier run, and may have repeated them. "
    "Parallel agents whose prompts vary need a `task.branch` each"
)
_UNMATCHED: Final = (
    "{call} is new. Parallel agents whose prompts vary need a `task.branch` each, and an argument "
    "that varies needs `ignore`"
)


class ToolOptions(NamedTuple):
    """How the program has declared a tool."""

    needs_approval: bool
    approvers: Sequence[str] | None
    with_defaults: Callable[[dict[str, Any]], Completed]


@dataclass(slots=True)
class _Order:
    """The requests of one branch. Their order identifies them only until two of them overlap.

    A replay is too quick to overlap in the same way, so positions would give one agent the response
    of another. A row therefore marks the first overlap.
    """

    finished: int = 0
    finished_by_series: Counter[str] = field(default_factory=Counter)
    running: int = 0
    overlap_at: int | None = None  # The value of `finished` at the first overlap.
    is_overlap_stored: bool = False


class _RunningTool(NamedTuple):
    """A tool call whose function is running, and can make recorded calls itself."""

    name: str
    key: str
    step: object
    step_key: str
    outer: _RunningTool | None


class _Invocation(NamedTuple):
    """One call of a tool. `key` is unique in its task, and `outer` is the tool that makes it."""

    call: ToolCall
    key: str
    options: ToolOptions
    outer: _RunningTool | None


class _Failure(NamedTuple):
    """A failed try of a request, and the transport error that the framework has got for it."""

    planned: PlannedStep
    key: str
    error: RequestFailed
    raised: list[Exception]


_running_tool: Final[ContextVar[_RunningTool | None]] = ContextVar("running_tool", default=None)
_blocks_loop: Final = ContextVar("blocks_loop", default=False)


class Recorder:
    """The recorded calls of one run. It is the `Supervisor` of that run."""

    def __init__(self, task: RunningTask) -> None:
        self.task = task
        self.has_threads = False  # Calls come from other threads than the worker's.
        # It marks the caller as a framework, which the program's own calls are not.
        self._keyed = copy_context().run(KeyedSteps, task)
        self._meter = meter_of(task, self._keyed)
        self._failures = Failures(final=())
        self._begin_journal()
        self.stalls = Stalls(self._steps.add_work)

    def _begin_journal(self) -> None:
        self._steps = SupervisedSteps(self.task)
        self._orders: defaultdict[str, _Order] = defaultdict(_Order)
        self._tool_counts: Counter[str] = Counter()
        self._failed: list[_Failure] = []
        self._branches_with_new_tools: set[str] = set()

    @classmethod
    def of(cls, task: RunningTask) -> Recorder:
        """Return the recorder of the present run."""
        run = task.open_run()
        recorder = run.supervisor
        if not isinstance(recorder, cls):
            recorder = run.supervisor = cls(task)
        elif not recorder._steps.is_current:  # A run that starts from the snapshot counts anew.
            recorder._begin_journal()
        return recorder

    @staticmethod
    def can_record_for(task: RunningTask) -> bool:
        """Whether the caller has a task, and is in no step except that of a recorded tool.

        An adapter records the model calls of a graph without a step around their requests.
        Any thread can call this.
        """
        if (observed := observed_call.get()) is not None and observed.is_model_request:
            return False
        step, tool = open_step(task), _running_tool.get()
        return bool(task.id) and (step is None or (tool is not None and tool.step is step))

    @contextmanager
    def blocking(self, loop: AbstractEventLoop) -> Iterator[None]:
        """Enclose a call for which an event loop of the framework stands still."""
        token = _blocks_loop.set(True)
        try:
            with self.stalls.blocking(loop):
                yield
        finally:
            _blocks_loop.reset(token)

    def notify(self, name: str, code: str, text: str) -> None:
        """Log a notice and add it to the task, once for each name and code."""
        self._steps.notify(name, code, text)

    # --- Exceptions that decide the task ----------------------------------------------------------

    def decide(self, failure: Exception) -> Exception:
        """End the function with this exception, even if the framework hides it. Returns it."""
        self._failures.on_step_failed(failure)
        return failure

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Refuse a call after an exception that decides the task, and remember such a one.

        These are `TaskFailed`, `RetryLater` and a used-up budget. Frameworks turn exceptions into
        text for the model, so `on_function_ended` raises the exception again.
        """
        self._failures.check()
        try:
            yield
        except Exception as failure:  # The framework gets it too.
            if self._steps.is_stored(failure):
                self._failures.on_call_failed(failure)
            self._failures.on_step_failed(failure)
            raise

    def on_function_ended(self, failure: Exception | None) -> None:
        """Raise what the framework has hidden, and say what its own exception means.

        A function that returns without using a finished call gets a notice, because it may have
        repeated that work.

        Each failed try of a request is an error in the journal. The program can fall back to its
        own step, which the recorder never sees, and a replay must take the same path. But a retry
        must really send. So if the attempt fails, the tries behind its exception, and the latest
        ones, are void.
        """
        self._failures.check()
        tool_branches = [f"{each.removesuffix(_REQUESTS)}{_TOOLS}" for each in self._orders]
        self._steps.pause_for_unread_answer(tool_branches, "the function has ended")
        if failure is None:
            if count := self._steps.unused_count([*self._orders, *tool_branches], _OVERLAP_STEP):
                self.notify(_REQUEST_STEP, "left out", _LEFT_OUT.format(count=count))
            return
        causes = self._failures_behind(failure)
        # Some frameworks raise an exception of their own that has lost its cause.
        latest, keys = set(self._steps.latest_errors()), {each.key for each in causes}
        self._steps.repeat(
            each.planned.call
            for each in self._failed
            if each.key in keys or each.planned.call in latest
        )
        if causes and all(each.error.status in REFUSED_STATUSES for each in causes):
            self._keyed.make_final(failure)
        elif any(not each.planned.has_outcome for each in causes):
            self._keyed.retry_after(failure, retry_after_s(failure))

    def _failures_behind(self, failure: Exception) -> list[_Failure]:
        """Return the latest failed request for each status or transport error in an exception.

        SDKs copy a response into their exception, so only its status tells which one it was.
        """
        latest_by_status = {each.error.status: each for each in self._failed if each.error.status}
        causes = []
        for each in chain_of(failure, with_context=False):
            status = getattr(getattr(each, "response", None) or each, "status_code", None)
            if isinstance(status, int) and status in latest_by_status:
                causes.append(latest_by_status[status])
            causes += (failed for failed in self._failed if each in failed.raised)
        return causes

    # --- Requests ---------------------------------------------------------------------------------

    async def request(self, identity: Identity, send: Work, raised: list[Exception]) -> Any:
        """Return the stored result for a request, or that of `send`. Raises RequestFailed.

        If the caller raises a transport error for that failure, it adds it to `raised`.

        Equal requests take their records in order. Prompts often contain the time, so a request
        without an equal record gets the one at its position among the requests of its branch, path
        and model, with a notice.
        """
        with self._in_branch(_REQUESTS) as tools_branch:
            order = self._orders[self._steps.branch]
            planned = self._plan_request(identity, order, tools_branch)
            order.running += 1
            try:
                if not planned.has_outcome:
                    await self._before_new_request(planned, order, tools_branch)
                elif planned.is_by_position:
                    self.notify(_REQUEST_STEP, "by order", _BY_ORDER)
                result = await self._steps.step(planned, send)
            except RequestFailed as failure:
                self._failed.append(_Failure(planned, identity.key, failure, raised))
                _count(order, identity)
                raise
            finally:
                order.running -= 1
            _count(order, identity)
            return result

    def _plan_request(self, identity: Identity, order: _Order, tools_branch: str) -> PlannedStep:
        if order.overlap_at is None:
            # A replay is so quick that its requests need not overlap where the first run's have.
            is_stored = self._steps.has_outcome(_OVERLAP_STEP, str(order.finished))
            if is_stored or order.running:
                order.overlap_at, order.is_overlap_stored = order.finished, is_stored
        if order.overlap_at is not None:
            return self._steps.plan(_REQUEST_STEP, identity.key)
        number = order.finished_by_series[identity.series]
        position = f"{self._steps.branch} {identity.series} {number}"
        # No earlier run has come past a new tool call, so a record here is a parallel agent's.
        is_new = tools_branch in self._branches_with_new_tools
        return self._steps.plan(_REQUEST_STEP, identity.key, position, is_new=is_new)

    async def _before_new_request(
        self, planned: PlannedStep, order: _Order, tools_branch: str
    ) -> None:
        if not planned.is_interrupted:
            await self._await_finished_work(tools_branch, "a request")
        if order.overlap_at is not None and not order.is_overlap_stored:
            order.is_overlap_stored = True
            await self._steps.step(self._steps.plan(_OVERLAP_STEP, str(order.overlap_at)), _nothing)

    async def begin_model_call(self, budget: Budget) -> None:
        """Inside the step of a request: raise TaskFailed if a budget is used up."""
        await self._meter.begin_call(budget.within(self.task.message.headers))

    def end_model_call(self, model: str, used: Usage) -> None:
        """Inside the same step: count what the provider has billed."""
        self._meter.end_call(used)
        if used:
            self._meter.has_response = True
            self.task.count_model_call(
                model, input_tokens=used.input_tokens, output_tokens=used.output_tokens
            )

    # --- Tools ------------------------------------------------------------------------------------

    async def call_tool(self, call: ToolCall, options: ToolOptions, work: Work) -> Any:
        """Return the stored result of a tool call, or that of `work`.

        The call and its approval are found by branch, name, arguments and occurrence, so a yes can
        never apply to other arguments.
        """
        if not self.can_record_for(self.task):
            if options.needs_approval:  # This raises an error that says why nobody can answer.
                await self.task.ask(call.question("approve"), type=bool)
            return await work()
        outer = self._enclosing_tool()
        with self._in_branch(_TOOLS) as branch:
            text = f"{branch}\n{call.name}\n{call.arguments}"
            digest = hashlib.sha256(text.encode(errors="replace")).hexdigest()[:24]
            self._tool_counts[digest] += 1
            number = self._tool_counts[digest]
            key = f"{digest}-{number}"
            try:
                return await self._approved_step(_Invocation(call, key, options, outer), work)
            except BaseException as failure:  # It is raised again.
                # The next equal call takes this place, unless a parallel one has a later place.
                if not self._steps.is_stored(failure) and self._tool_counts[digest] == number:
                    self._tool_counts[digest] -= 1
                raise

    async def _approved_step(self, invocation: _Invocation, work: Work) -> Any:
        call, key, options, outer = invocation
        name = call.name[:_NAME_CHARS_MAX]
        question_name = f"approve {name} {key}"
        # A stored refusal holds even if the present code would not ask.
        has_answer = self._keyed.has_answer(question_name)
        has_result = self._steps.has_outcome(f"tool {name}", key)
        if has_answer or (options.needs_approval and not has_result):
            if not has_answer:
                await self._await_finished_work(self._steps.branch, f"this {name}")
            if not await self._approve(invocation, question_name, is_new=not has_answer):
                return REFUSAL

        async def run_function() -> Any:
            running = _RunningTool(name, key, open_step(self.task), self.task.step_key, outer)
            token = _running_tool.set(running)
            try:
                return await work()
            finally:
                _running_tool.reset(token)

        planned = self._steps.plan(f"tool {name}", key)
        if not (planned.has_outcome or planned.is_interrupted):
            await self._await_finished_work(self._steps.branch, f"this {name}")
            self._branches_with_new_tools.add(self._steps.branch)
        return await self._steps.step(planned, run_function)

    async def _await_finished_work(self, branch: str, call: str) -> None:
        """Hold a new call back while a finished tool or an answer of its branch is unused.

        A new response could call that tool again, and parallel agents need the time to reach their
        records. After 5 s without progress, the task pauses. It waits longer for a call that began
        late in its run: see `await_finished_work`.

        The rule spares a call that an earlier run has cancelled, and ignores work that has followed
        a void error. A call that blocks a framework's event loop ignores work from before the
        latest outcome. These are on the recorded path, or cannot be reached first, so the pause
        would be false.
        """
        detail = _UNMATCHED.format(call=call)
        await self._steps.await_finished_work(branch, detail, blocks_others=_blocks_loop.get())

    async def _approve(self, invocation: _Invocation, name: str, *, is_new: bool) -> bool:
        call, _, options, outer = invocation
        if self.has_threads:
            self._steps.hurry_question()
        with ExitStack() as waiting:
            tool, interrupted = outer if is_new else None, self.stalls.steps_on_blocked_loops()
            while tool is not None:
                self.notify(f"tool {tool.name}", "restarts", _RESTARTS.format(name=tool.name))
                waiting.enter_context(self.stalls.asking(tool.step_key))
                interrupted.discard(tool.step_key)
                tool = tool.outer
            if is_new and interrupted and _blocks_loop.get():
                self.notify(f"tool {call.name}", "interrupts", _INTERRUPTS.format(name=call.name))
            question = call.approval(options.with_defaults)
            return bool(
                await self.task.ask(question, name=name, type=bool, approvers=options.approvers)
            )

    def _enclosing_tool(self) -> _RunningTool | None:
        return _running_tool.get() if open_step(self.task) is not None else None

    @contextmanager
    def _in_branch(self, name: str) -> Iterator[str]:
        """Enter the branch for the caller's requests or tools. Yields the path of the latter."""
        tool = self._enclosing_tool()
        with self._steps.in_branch(name if tool is None else f"{tool.key}/{name}"):
            yield f"{self._steps.branch.removesuffix(name)}{_TOOLS}"


def _count(order: _Order, identity: Identity) -> None:
    order.finished += 1
    order.finished_by_series[identity.series] += 1


async def _nothing() -> None:
    """The work of a step whose row alone matters."""
