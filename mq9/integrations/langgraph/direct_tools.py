"""Stores the tool calls that no `ToolNode` of the graph makes, such as `tool.invoke` in a node.

Such a tool runs outside a step, in its caller's thread, so it may wait and make steps. Its result
is stored when it returns. The key is the node, the name, the arguments, and the count among equal
calls. It lacks the model's id of the call, because a node that has failed gets new responses.

A node that raises an exception of its own may have failed after a payment, or may be polling. So
its first retry gets the stored results. Each further failure voids those that no question follows.

A tool may block the event loop. Its result is not stored if it has made a durable call or used a
counter of LangGraph. Steps, interrupts and subgraphs are found by their counts, which a skipped
tool would shift.

A row with `ref` 7 lists the tools since the last question after which a node has failed by itself.
"""

import asyncio
import dataclasses
import hashlib
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial, wraps
from itertools import count
from typing import Any, Final, Self

from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.tools import BaseTool
from langgraph.errors import GraphBubbleUp

from mq9.adapters import StepKey, chain_of, observed_call, running_loop
from mq9.errors import Mq9Error
from mq9.integrations.durable.agent_run import AgentRun, setting, tool_step
from mq9.integrations.durable.inner_calls import outer_step
from mq9.integrations.langgraph.effects import NODE, Effects, tool_messages_in
from mq9.integrations.langgraph.node_responses import NodeResponses, is_question
from mq9.integrations.langgraph.tool_values import arguments_in, result_in, stored_form
from mq9.integrations.langgraph.tools import is_step_of_node, is_subtask

BLOCKS: Final = (
    "{name} blocks the worker's event loop, so it is stored only when its node awaits or ends, and "
    "a crash before that repeats it: use `ainvoke` or `abatch` in a node with `async`"
)
_WAITS: Final = (
    "{name} waits, makes steps or runs a graph, so a replay runs it again, with the stored calls "
    "inside it: put its other effects into steps, and name it in `tools_with_steps`"
)
_UNSTORED: Final = (
    "the result of {name} cannot be stored, so a replay runs it again: return plain data"
)
_DIFFERS: Final = (
    "{name} differs from the finished call of an earlier run, so it runs too. If an argument has "
    "the time or a random id, take it from `task.now()` or `task.uuid()`"
)
_RENEWED: Final = (
    "a node has failed twice after {name}, so the tool runs again, as a poll must. If it must act "
    "only once, put its effect into `task.step`, and name it in `tools_with_steps`"
)
_RENEWED_AGENT: Final = "a node has failed twice after an agent, so it runs again, as a poll must"
_FAILED_AFTER: Final = 7  # `ref` of the rows with the calls after which their caller failed
# The event loop can be waiting for the calling thread, as after `batch` in a node with `async`.
_BLOCKED_S: Final = 2.0
_SCRATCHPAD: Final = "__pregel_scratchpad"  # in the configuration of a node
_COUNTERS: Final = ("interrupt_counter", "subgraph_counter", "call_counter")

current_tools: Final[ContextVar[DirectTools | None]] = ContextVar("direct_tools", default=None)
# The node of the running tool, and the place of the calls inside it.
_inside: Final[ContextVar[tuple[str, str]]] = ContextVar("inside_tool", default=("", ""))


def place_in(node: str) -> str:
    """Return the node, or the tool call in it, to which a call of a model or a tool belongs."""
    tool_node, place = _inside.get()
    return place if place and tool_node == node else node


def current_place() -> str:
    """Return `place_in` the caller's node, which is empty outside nodes."""
    return place_in(ensure_config()["metadata"].get(NODE, ""))


def renewed_scope(scope: str, position: int) -> str:
    """Treat the agent of another framework like a tool of its node, and return its scope."""
    tools, place = current_tools.get(), current_place()
    if tools is None or not place:
        return scope
    with tools.lock:
        tools.entries[place].finished[scope] = position
    if not (generation := tools.generation_of(scope)):
        return scope
    tools.run.steps.notify("nested agent", "renewed", _RENEWED_AGENT)
    return f"{scope}/{generation}"


@dataclasses.dataclass
class _Entry:
    """The calls that a node or a tool has made since it began."""

    call_count: int = 0
    # The calls that have returned, with the places of their results in the journal.
    finished: dict[str, int] = dataclasses.field(default_factory=dict)
    # By name and arguments: the numbers of the calls that have not failed.
    numbers: defaultdict[str, set[int]] = dataclasses.field(
        default_factory=lambda: defaultdict(set)
    )


class DirectTools:
    """The tool calls of all nodes in one run of a graph. Any thread can use it."""

    def __init__(
        self, run: AgentRun, effects: Effects, responses: NodeResponses, failed: list[list[str]]
    ) -> None:
        self.run, self.effects, self.responses = run, effects, responses
        self.failure_counts = Counter(call for calls in failed for call in calls)
        self.failures: list[BaseException] = []  # Those of all tools in this run.
        self.stored_at: dict[str, int] = {}  # By key: the place of the result in the journal.
        self.lock = threading.Lock()
        self.entries: defaultdict[str, _Entry] = defaultdict(_Entry)  # by place
        # By node and key: the results of this run, which can enter a node several times.
        self.results: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        self._running: set[str] = set()  # The places of nodes and tools.
        self._overdue: threading.Event | None = None  # The blocked loop sets it when it runs again.

    @classmethod
    async def open(cls, run: AgentRun, effects: Effects, responses: NodeResponses) -> Self:
        return cls(run, effects, responses, await run.steps.checkpoints(_FAILED_AFTER))

    def generation_of(self, call: str) -> int:
        """Return how many results of a call are void."""
        return max(self.failure_counts[call] - 1, 0)

    def is_loop_blocked(self) -> bool:
        """Whether the caller must not wait for the event loop, which may be waiting for it."""
        loop, overdue = self.run.steps.loop, self._overdue
        if running_loop() is loop or not (overdue is None or overdue.is_set()):
            return True
        has_run = threading.Event()
        loop.call_soon_threadsafe(has_run.set)
        if has_run.wait(_BLOCKED_S):
            return False
        self._overdue = has_run
        return True

    def on_running(self, place: str) -> None:
        with self.lock:
            self._running.add(place)
            self._set_hurry()

    def on_raised(self, place: str, error: BaseException) -> None:
        """Count an exception of a node or a tool for the calls whose results can have caused it."""
        entry, steps = self.entries.get(place), self.run.steps
        if entry is None or not self._is_own_failure(error):
            return
        question = steps.last_question_position()
        if calls := [call for call, at in entry.finished.items() if at >= question]:
            self.failure_counts.update(calls)
            steps.store_later(steps.add_checkpoint(_FAILED_AFTER, calls))

    def _is_own_failure(self, error: BaseException) -> bool:
        """Whether neither a failed call, an outage nor a question has led to the exception."""
        if not isinstance(error, Exception) or self.run.steps.has_caused(error):
            return False
        return not any(
            isinstance(each, Mq9Error | GraphBubbleUp)
            or each in self.failures
            or is_question(each)
            or self.run.failures.is_of_call(each)
            for each in chain_of(error, with_context=True)
        )

    def on_left(self, place: str, *, has_finished: bool = False) -> None:
        with self.lock:
            self._running.discard(place)
            self._set_hurry()
            self.entries.pop(place, None)
            if has_finished:
                self.results.pop(place, None)

    def _set_hurry(self) -> None:
        """A graph always looks busy. The question of its only running node need not wait."""
        innermost = max(self._running, key=len, default=None)
        is_alone = innermost is not None and all(
            f"{innermost}|".startswith(f"{each}|") for each in self._running
        )
        self.run.steps.hurry_questions(is_hurried=is_alone)


class _Call:
    """One call of a tool. `options` are the keywords of `BaseTool.run`."""

    def __init__(
        self, tools: DirectTools, tool: BaseTool, node: str, given: Any, options: dict[str, Any]
    ) -> None:
        self._tools, self._steps, self._node = tools, tools.run.steps, node
        self._name, self._id = tool.name, options.get("tool_call_id")
        place, arguments = place_in(node), arguments_in(tool, given)
        with tools.lock:
            entry = self._entry = tools.entries[place]
            self._numbers = entry.numbers[f"{tool.name} {arguments}"]
            self._number = next(each for each in count() if each not in self._numbers)
            self._numbers.add(self._number)
            position = f"tools of {place} {entry.call_count}"
            entry.call_count += 1
        text = f"{place}\n{tool.name}\n{arguments}\n{self._number}"
        key = self._call = hashlib.sha256(text.encode(errors="replace")).hexdigest()[:24]
        self._outer = outer_step.get()  # Inside a step, that step's failures count.
        self._generation = (
            tools.generation_of(self._call)
            if self._outer is None
            else self._outer.discarded[self._call]
        )
        if self._generation:
            key, position = f"{key}/{self._generation}", f"{position}/{self._generation}"
        self._step = StepKey(tool_step(tool.name), key, position)
        self._place = f"{place} {key}"
        self._observed = self._steps.observed(key)
        self._inner_calls: dict[str, int] = {}  # See `_Entry.finished`.
        self._started_s = time.monotonic()
        self.options = options | {"config": self._watching(options.get("config"))}

    def _watching(self, config: RunnableConfig | None) -> RunnableConfig | None:
        """Return a configuration that shows whether the tool has an `interrupt` or a subgraph.

        LangGraph finds their stored values by their count in the node. If a replay skipped this
        tool, the next one would get its answer or its subgraph.
        """
        whole = ensure_config(config)
        scratchpad = whole["configurable"].get(_SCRATCHPAD)
        if scratchpad is None:
            return config

        def watched(counter: Callable[[], int]) -> Callable[[], int]:
            def next_count() -> int:
                self._observed.has_own_calls = True
                return counter()

            return next_count

        counters = {name: watched(getattr(scratchpad, name)) for name in _COUNTERS}
        own = {_SCRATCHPAD: dataclasses.replace(scratchpad, **counters)}
        whole["configurable"] = whole["configurable"] | own
        return whole

    def stored(self) -> dict[str, Any] | None:
        """Return the stored form of the result, if the call has finished before."""
        if (stored := self._tools.results[self._node].get(self._step.key)) is not None:
            return dict(stored)
        record = self._steps.finished(self._step)
        if record is None or record.ended is None:
            return None
        self._tools.stored_at[self._step.key] = record.ended.at
        return dict(self._steps.loaded_result(record))

    def result_in(self, stored: dict[str, Any]) -> Any:
        """Return a stored result as the answer to this call."""
        _on_finished()
        self._on_stored(self._tools.stored_at[self._step.key])
        result = result_in(stored)
        for message in tool_messages_in(result):
            if self._id is not None and message.tool_call_id == stored.get("id"):
                message.tool_call_id = self._id
        return result

    def _on_stored(self, position: int) -> None:
        self._entry.finished[self._call] = self._tools.stored_at[self._step.key] = position
        if self._outer is not None and position >= self._steps.last_question_position():
            self._outer.calls.add(self._call)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Enclose the tool itself."""
        outer = observed_call.get()
        if self._steps.finished_at(self._step.position) is not None:
            self._steps.notify(self._step.name, "differs", _DIFFERS)
        if self._generation and self._outer is None:
            self._steps.notify(self._step.name, "renewed", _RENEWED)
        self._tools.on_running(self._place)
        try:
            with (
                setting(observed_call, self._observed),
                setting(_inside, (self._node, self._place)),
            ):
                yield
        except BaseException as failure:  # It is raised again.
            self._numbers.discard(self._number)  # The next equal call takes this place.
            self._tools.on_raised(self._place, failure)
            _on_failed(self._tools, failure, is_inner=True)
            self._tools.responses.on_raised(self._place, failure)
            raise
        finally:
            self._inner_calls = self._tools.entries[self._place].finished
            self._tools.on_left(self._place)
            if self._observed.has_own_calls:
                self._steps.notify(self._step.name, "runs again", _WAITS)
                if outer is not None:
                    outer.has_own_calls = True

    def to_store(self, result: Any) -> dict[str, Any] | None:
        """Return the stored form of a new result, or None if a replay must run the tool again."""
        if isinstance(result, ToolMessage) and result.status == "error":
            # `handle_tool_error` has replaced an exception, and a failed call runs again.
            self._numbers.discard(self._number)
            self._tools.responses.on_interrupted(self._place)
            return None
        _on_finished()
        stored = None if self._observed.has_own_calls else stored_form(result)
        if stored is None:
            if not self._observed.has_own_calls:
                self._steps.notify(self._step.name, "unstored", _UNSTORED)
            self._entry.finished.update(self._inner_calls)  # Their results reach the caller.
            self._tools.responses.on_interrupted(self._place)
            return None
        if self._id is not None:
            stored["id"] = self._id
        # A run that continues from a checkpoint has not received the answers before it.
        self._on_stored(max(self._steps.position, self._steps.last_question_position()))
        self._tools.results[self._node][self._step.key] = stored
        self._tools.responses.on_finished(self._place)
        return stored

    async def store(self, stored: dict[str, Any]) -> None:
        await self._tools.effects.save()
        await self._steps.add_step(self._step, stored, time.monotonic() - self._started_s)

    def store_from_thread(self, stored: dict[str, Any]) -> None:
        """Store a result, and wait for its row unless the event loop is blocked."""
        row = self._steps.store_later(self.store(stored))
        if self._tools.is_loop_blocked():
            self._steps.notify(self._step.name, "blocks", BLOCKS)
        else:
            row.result()

    def run(self, work: Callable[..., Any]) -> Any:
        """Return the stored result, or that of `work`, which gets the keywords."""
        if (stored := self.stored()) is not None:
            return self.result_in(stored)
        if self._steps.is_checking:
            ending = asyncio.run_coroutine_threadsafe(self._steps.halt(), self._steps.loop)
            if running_loop() is self._steps.loop:
                raise asyncio.CancelledError
            ending.result()
        with self.running():
            result = work(**self.options)
        if (stored := self.to_store(result)) is not None:
            self.store_from_thread(stored)
        return result

    async def run_async(self, work: Callable[..., Awaitable[Any]]) -> Any:
        """Like `run`."""
        if (stored := self.stored()) is not None:
            return self.result_in(stored)
        if self._steps.is_checking:
            await asyncio.wrap_future(
                asyncio.run_coroutine_threadsafe(self._steps.halt(), self._steps.loop)
            )
        with self.running():
            result = await work(**self.options)
        if (stored := self.to_store(result)) is not None:
            if running_loop() is self._steps.loop:
                await asyncio.shield(self.store(stored))  # The tool has acted.
            else:
                self.store_from_thread(stored)
        return result


def _on_finished() -> None:
    if (outer := outer_step.get()) is not None:
        outer.on_tool_finished()


def _on_failed(tools: DirectTools, failure: BaseException, *, is_inner: bool) -> None:
    tools.failures.append(failure)
    if is_inner and isinstance(failure, Exception) and (outer := outer_step.get()) is not None:
        outer.on_call_failed(failure)


@contextmanager
def _noting_failure(tool: BaseTool) -> Iterator[None]:
    """Enclose a tool that this module does not store, whose exception is not that of its node."""
    try:
        yield
    except Exception as failure:  # It is raised again.
        if (tools := current_tools.get()) is not None:
            _on_failed(tools, failure, is_inner=not is_step_of_node(tool))
        raise


def _call_of(tool: BaseTool, given: Any, options: dict[str, Any]) -> _Call | None:
    """Return the call, or None if this module does not store it."""
    tools = current_tools.get()
    if tools is None or is_step_of_node(tool) or is_subtask(tool):
        return None
    node, run = ensure_config()["metadata"].get(NODE), tools.run
    if not node or run.has_steps(tool.name) or run.task.link.has_ended or not run.steps.can_record:
        return None
    return _Call(tools, tool, node, given, options)


@cache
def wrap_tools() -> None:
    """Patch `BaseTool`, once per process. A call outside a durable graph is not affected."""
    run, arun = BaseTool.run, BaseTool.arun

    def run_once(tool: BaseTool, tool_input: Any, *args: Any, **options: Any) -> Any:
        if (call := _call_of(tool, tool_input, options)) is None:
            with _noting_failure(tool):
                return run(tool, tool_input, *args, **options)
        return call.run(partial(run, tool, tool_input, *args))

    async def arun_once(tool: BaseTool, tool_input: Any, *args: Any, **options: Any) -> Any:
        if (call := _call_of(tool, tool_input, options)) is None:
            with _noting_failure(tool):
                return await arun(tool, tool_input, *args, **options)
        return await call.run_async(partial(arun, tool, tool_input, *args))

    for original, wrapper in ((run, run_once), (arun, arun_once)):
        setattr(BaseTool, original.__name__, wraps(original)(wrapper))
