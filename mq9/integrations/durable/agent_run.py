"""One run of an agent of any framework inside a task.

The adapter passes each call of a model or a tool to it.

Each call has a key that is the same in all runs. It consists of the *scope*, the number of the
model response in this scope, and for a tool the call as the model has written it. A tool has a
scope of its own, for the calls inside it.
"""

import hashlib
import json
import secrets
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from itertools import chain, count
from types import MethodType, SimpleNamespace
from typing import Any, Final, Literal, NamedTuple, TypedDict, Unpack
from weakref import WeakValueDictionary

import msgspec

from mq9 import (
    Answered,
    Capability,
    NotFound,
    RetryLater,
    RunningTask,
    TaskFailed,
    Usage,
    current_task,
)
from mq9.adapters import (
    DetailedQuestion,
    KeyedSteps,
    StepKey,
    WaitInsideStep,
    chain_of,
    consent_in,
    encode_json,
    header,
    notify_task,
    parsed,
    public_address,
    recipient_name,
    running_task,
    selection_of,
)
from mq9.errors import Mq9Error, error
from mq9.integrations.agent_output import AgentOutput
from mq9.integrations.durable.approvers import Approvers, ApproversOption
from mq9.integrations.durable.budget import Budget
from mq9.integrations.durable.checkpointed import Earlier
from mq9.integrations.durable.context_log import ContextLog, KeptContext
from mq9.integrations.durable.conversation import Conversation, Upgrade
from mq9.integrations.durable.failures import Failures, retry_after_s
from mq9.integrations.durable.inner_calls import DISCARDED, RENEWED, OuterStep, outer_step, renewed
from mq9.integrations.durable.meter import Meter
from mq9.integrations.durable.recorded_error import RecordedError
from mq9.integrations.durable.spans import gen_ai_span
from mq9.integrations.schemas import Completed, Schema, with_defaults
from mq9.integrations.tools import shown

REFUSAL: Final = "The user has refused this call."  # for the model
_QUESTION_BYTES_MAX: Final = 44_000  # so much fits into an event, also with a seal
_CUT_CHARS: Final = (16_000, 4000, 1000)  # for the texts in a larger question
_PART_CHARS_MAX: Final = 4000  # with these, a part is below its limit, also as sealed JSON
_CHANGES: Final = "$context"  # in the value of a step that has changed the context
_NAME_CHARS_MAX: Final = 60  # of a tool in the name of a row
_GATEWAY_SESSIONS: Final = "a2a."  # `SESSIONS` of a2a/records.py, which needs the SDK of A2A
_NESTED: Final = "nested agent"  # the name of its first step
_NEW_AGENT: Final = (
    "an agent inside a tool has another prompt than in an earlier run, so it starts again. If its "
    "prompt has the time or a random id, take it from the tool's arguments"
)
_NOT_ASKED: Final = (
    "the task cannot ask to approve {name}, because its agent runs inside a step or a hook: start "
    "that agent with `run_agent`, and name the tool around it in `tools_with_steps`"
)

_current: Final[ContextVar[AgentRun | None]] = ContextVar("agent_run", default=None)
_scope: Final[ContextVar[str]] = ContextVar("scope", default="")
_approval: Final[ContextVar[Answered | None]] = ContextVar("approval", default=None)
# for the context of an agent that runs inside a step
_inner_log: Final[ContextVar[ContextLog | None]] = ContextVar("inner_log", default=None)
# whose agent inside a step raises the exceptions of its tools to the code that has started it
_raising_run: Final[ContextVar[AgentRun | None]] = ContextVar("raising_run", default=None)
# by the running model call; the last one counts
_billed: Final[ContextVar[list[Usage]]] = ContextVar("billed")
# by the id of the RunningTask, which each keeps alive
_meters: Final[WeakValueDictionary[int, Meter]] = WeakValueDictionary()

ItemsIn = Callable[[Any], list[Any]]  # what the conversation gets for the value of a step


class AgentOptions(TypedDict, total=False):
    """The options of all adapters.

    `budget` limits the task. `tools_with_steps` names the tools that use `mq9.current_task()` to
    ask, wait or call: they are no steps themselves. Without `stream`, models return whole
    responses. `name` is that of the first step. `if_busy` is what a message does that arrives
    during a turn. With `conversation=False`, the agent ignores the session. `hold_text` keeps text
    from the live output until guardrails have passed; by default, if the adapter finds any.
    Only `approvers` may answer the adapter's questions: one list, or one for each tool by name.
    With `keep_context`, the next turn of a conversation gets what this one writes into the context.
    """

    budget: Budget
    tools_with_steps: Collection[str]
    stream: bool
    name: str
    if_busy: Literal["wait", "interrupt", "refuse"]
    conversation: bool
    hold_text: bool
    approvers: ApproversOption | None
    keep_context: bool


class Recording(TypedDict, total=False):
    """What a tool call stores beside its result."""

    items: ItemsIn | None
    replays_errors: bool


class Framework(NamedTuple):
    """Describes an agent framework to the shared code.

    `final` are its exceptions that end a task at once. With `skips_steps`, a later run omits calls
    that have finished. It raises one of `timeouts` after it has canceled a call. `live_fields` are
    the attributes of its exceptions that refer to the agent or its context, and are never stored.
    A replay ends a failed run with a `stop`, to which the framework attaches these attributes.
    With `skips_steps`, `place` names the part of the run in which its caller is, and
    `renewed_scope` gives a nested agent another scope if that part polls. Its second argument is
    the position of the last question before the agent.
    """

    name: str
    final: tuple[type[Exception], ...]
    skips_steps: bool = False
    upgrade: Upgrade = lambda history: (
        (history, None) if isinstance(history, list) else ([], history)
    )
    timeouts: tuple[type[Exception], ...] = ()
    live_fields: tuple[str, ...] = ()
    stop: type[Exception] = RuntimeError
    place: Callable[[], str] = str
    renewed_scope: Callable[[str, int], str] = lambda scope, _: scope


class ModelName(NamedTuple):
    """The model as the request names it."""

    name: str
    provider: str = ""


class Prompt(NamedTuple):
    """What tells a model call from the others in its scope.

    `series` is the same for calls that differ only in their texts.
    """

    text: str
    series: str = ""


class ModelReply(NamedTuple):
    """The response of a model as JSON (`value`), with the model name and usage that it reports."""

    value: Any
    model: str = ""
    input_tokens: int = 0
    output_tokens: int = 0


class ToolCall(NamedTuple):
    """A call in a response of the model. `arguments` is its text."""

    name: str
    id: str
    arguments: str

    def question(self, verb: str) -> dict[str, Any]:
        """Build the question for a person who decides about the call. Raises TaskFailed."""
        return {verb: self.name, **fitted({"arguments": self._decoded_arguments()}, self.name)}

    def approval(self, complete: Callable[[Any], Completed]) -> DetailedQuestion:
        """Build the question whether the call may run. `complete` adds the tool's defaults."""

        def words() -> dict[str, Any]:
            given = self._decoded_arguments() if self.arguments else {}
            completed = complete(given)
            if completed == Completed(given):
                return identity
            try:
                return {"approve": self.name, **fitted(completed.fields("arguments"), self.name)}
            except TaskFailed:  # Only the defaults are too large.
                return identity | {"cut": True}

        identity = self.question("approve")
        return DetailedQuestion(identity, words)

    def _decoded_arguments(self) -> Any:
        try:
            return msgspec.json.decode(self.arguments)
        except ValueError, RecursionError:
            return self.arguments


def is_no(answer: Any) -> bool:
    """Return whether an answer is a clear refusal."""
    return consent_in(parsed(answer)) is False


def dropped_text(tool: str) -> str:
    """Say why a task pauses for a call of this tool."""
    return f"the tool {tool} is gone, or rejects the arguments"


def gone_text(tool: str) -> str:
    """Say why a task pauses for a finished call of this tool."""
    return f"the tool {tool} has finished, but is gone or rejects the arguments"


def tool_step(name: str) -> str:
    """Return the name of the step for a tool."""
    return f"tool {name[:_NAME_CHARS_MAX]}"


def fits(question: Any) -> bool:
    """Return whether a question is small enough for an event."""
    return len(encode_json(question, "the question")) <= _QUESTION_BYTES_MAX


def fitted(question: dict[str, Any], name: str) -> dict[str, Any]:
    """Return the question, shortened to fit an event if necessary. Raises TaskFailed.

    A shortened question keeps all fields, loses the ends of long texts, and has the field `cut`.
    """
    for chars_max in (None, *_CUT_CHARS):
        shorter = question if chars_max is None else _cut(question, chars_max) | {"cut": True}
        if fits(shorter):
            return shorter
    raise TaskFailed(
        f"the arguments of {name} do not fit into a question of {_QUESTION_BYTES_MAX} bytes"
    )


def _cut(value: Any, chars_max: int) -> Any:
    if isinstance(value, dict):
        return {name: _cut(each, chars_max) for name, each in value.items()}
    if isinstance(value, list):
        return [_cut(each, chars_max) for each in value]
    return shown(value, chars_max) if isinstance(value, str) else value


class Refused(Exception):
    """The caller has refused this call in an earlier run, and the present code would not ask."""


class _Passing(BaseException):
    """Carries an exception through a step without a row for a failure."""


def check_options(options: AgentOptions) -> None:
    """Raise INVALID_REQUEST when the worker starts, and not in its first task."""
    if not isinstance(options.get("budget", Budget()), Budget):
        raise error(
            "INVALID_REQUEST",
            reason="`budget` needs a Budget: budget=Budget(model_calls=20, tokens=100_000)",
        )
    if not all(isinstance(each, str) for each in options.get("tools_with_steps", ())):
        raise error(
            "INVALID_REQUEST",
            reason='`tools_with_steps` needs a list with the names of tools, such as ["ask_user"]',
        )
    Approvers(options.get("approvers"))
    if options.get("if_busy", "wait") not in ("wait", "interrupt", "refuse"):
        raise error("INVALID_REQUEST", reason='`if_busy` must be "wait", "interrupt" or "refuse"')


def split_options(options: dict[str, Any]) -> tuple[AgentOptions, dict[str, Any]]:
    """The options of the adapter, and those for the framework."""
    own: Any = {
        name: value for name, value in options.items() if name in AgentOptions.__annotations__
    }
    check_options(own)
    return own, {name: value for name, value in options.items() if name not in own}


def with_own_history(options: AgentOptions) -> AgentOptions:
    """Return the options for a run to which the program passes a history.

    The gateway for A2A gives each context a session, whatever the agent does. Such a conversation
    yields to the program's history, unless the program has asked for it.
    """
    task = running_task.get(None)
    session = header(task.message.headers, "mq9-session") if task is not None else None
    is_of_gateway = session is not None and session.startswith(_GATEWAY_SESSIONS)
    return {"conversation": False, **options} if is_of_gateway else options


def prompt_of(payload: Any) -> str:
    """The input of a task as the message of a user. Raises TaskFailed."""
    if isinstance(payload, str):
        return payload
    try:
        return json.dumps(payload, ensure_ascii=False)
    except TypeError:
        raise TaskFailed(
            "this agent accepts text or JSON; for files, write a function that calls `run_agent`"
        ) from None


def meter_of(task: RunningTask, steps: KeyedSteps) -> Meter:
    """Return the meter that all agents and recorded clients of a run share."""
    return _meters.setdefault(id(task), Meter(task, steps))


def emit_text(task: RunningTask, text: str) -> None:
    """Add a text of any length to the live output. Any thread can call this."""
    for start in range(0, len(text), _PART_CHARS_MAX):
        task.emit(text[start : start + _PART_CHARS_MAX])


def notify_of_approval(tool: str) -> None:
    """Give a notice for an approval that an agent inside a step or a hook needs."""
    if (task := running_task.get(None)) is not None and task.id:
        notify_task(task, tool[:_NAME_CHARS_MAX], "not asked", _NOT_ASKED)


def current_run() -> AgentRun | None:
    """The run to which the caller belongs."""
    return _current.get()


def current_approval() -> Answered | None:
    """Return who has approved the running tool call, or None if the adapter has not asked."""
    return _approval.get()


@asynccontextmanager
async def open_run(
    framework: Framework,
    agent_name: str,
    prompt: Any,
    options: AgentOptions,
    *,
    description: str = "",
    origin: Any = None,
) -> AsyncIterator[AgentRun]:
    """Wrap one run of a framework, and yield its `AgentRun`.

    failures.py says what the framework's exceptions mean for the task.

    `description` tells an agent without a name from others in its task. It must be the same in each
    process. The first step stores the JSON value `origin`, and a replay finds it in `run.origin`.
    """
    task = current_task()
    if not isinstance(task, RunningTask):
        raise error(
            "INVALID_REQUEST",
            reason="an agent must run on the event loop of its worker: use a function with `async`",
        )
    run = AgentRun(task, framework, options, outer=_current.get())
    run.origin = origin
    stopped: Exception | None = None
    with gen_ai_span("invoke_agent", agent_name, {"gen_ai.agent.name": agent_name}):
        scope = await run.begin(prompt, _digest(agent_name or description))
        with setting(_current, run), setting(_scope, scope):
            try:
                yield run
                run.recorded_error.check()
            except Exception as failure:  # the program can catch the exceptions of its framework
                if not run.recorded_error.exists:
                    await run.on_failed(failure)
                    raise
                stopped = failure
        if stopped is not None:
            # Inside `except`, the stored error would get `stopped` as its context.
            await run.recorded_error.replay(stopped)
        run.failures.check()


class AgentRun:
    """One run of an agent inside a task. `outer` is the run whose tool or hook started it."""

    def __init__(
        self,
        task: RunningTask,
        framework: Framework,
        options: AgentOptions,
        *,
        outer: AgentRun | None,
    ) -> None:
        self.task = task
        self.steps = KeyedSteps(task, repeats_output=not framework.skips_steps)
        self.failures = Failures(framework.final)
        self.recorded_error = RecordedError(self.steps, framework.stop, framework.live_fields)
        self._framework = framework
        # Only there, a question can interrupt the step of a tool.
        self.is_in_graph: bool = framework.skips_steps or (outer is not None and outer.is_in_graph)
        self.streams = options.get("stream", True)
        self.holds_text = options.get("hold_text")
        self.budget: Budget = options.get("budget", Budget()).within(task.message.headers)
        if outer is not None:
            self.budget = self.budget.lower(outer.budget)
        self.approvers: Approvers = Approvers(
            options.get("approvers"), outer.approvers if outer else None
        )
        self._name = options.get("name", "agent")
        form = (
            f"{framework.name} {self._name}"
            if outer is None and options.get("conversation", True)
            else ""
        )
        if_busy = options.get("if_busy", "wait")
        self.conversation = Conversation(
            task, self.steps, form=form, upgrade=framework.upgrade, if_busy=if_busy
        )
        self._meter = meter_of(task, self.steps)
        names = options.get("tools_with_steps", ())
        self._tools_with_steps = frozenset([names] if isinstance(names, str) else names)
        # by scope: of the model calls that have not failed
        self._numbers: defaultdict[str, set[int]] = defaultdict(set)
        self._response_positions: dict[str, int] = {}  # by scope: of its latest response
        self._decisions: dict[str, bool] = {}  # by the name of the question
        self._context: ContextLog | None = None
        self._keeps_context = options.get("keep_context", False)
        self._kept: KeptContext | None = None
        self._outer_step = outer_step.get()  # The one in which this agent runs.
        self._discarded: Counter[str] | None = None  # See `OuterStep`.
        self._finished: Counter[tuple[str, str]] = Counter()  # The steps, by name and key.
        self.origin: Any = None  # See `open_run`.

    @property
    def earlier(self) -> Earlier:
        """The earlier conversation, for adapters that store one value as their history."""
        conversation = self.conversation
        history = conversation.items or conversation.state
        return Earlier(conversation.earlier.session, history, conversation.quotation)

    @property
    def scope(self) -> str:
        """The scope of the calling code, which distinguishes its agent from others in the task."""
        return _scope.get()

    @property
    def is_inside_step(self) -> bool:
        """Whether the caller is in the step of a tool or a guardrail, and its calls get rows."""
        return outer_step.get() is not None and self.steps.can_record and not self.steps.can_store

    async def begin(self, prompt: Any, agent: str = "") -> str:
        """The first step.

        Returns the scope, which distinguishes this agent from others in the same task.
        """
        stored = await self.task.step(
            self._name, _step_of(agent, self._first_step), prompt, type=Any
        )
        if self.is_inside_step:
            stored["scope"] = self._inner_scope(agent, prompt)
        self.steps.on_agent_begun(self._name)
        self.origin = stored.get("origin")
        self.recorded_error.open(stored["scope"])
        self.conversation.has_failed = self.recorded_error.exists
        await self.conversation.open(stored, stored["scope"], agent)
        return str(stored["scope"])

    async def _first_step(self, agent: str) -> dict[str, Any]:
        origin = {"origin": self.origin} if self.origin else {}
        return {"scope": secrets.token_hex(8), **origin, **await self.conversation.enter(agent)}

    async def end(self, history: Callable[[], Any], state: Any = None) -> None:
        """Store the conversation when the agent has its result.

        `history` returns the items of all turns. `state` is the rest of the thread state, as JSON.
        """
        self.failures.check()
        self.recorded_error.check()
        if self.conversation.is_open:
            items = history()
            await (
                self.conversation.end(items, state)
                if isinstance(items, list)
                else self.conversation.end([], items)
            )
        await self.save_context()

    async def on_failed(self, failure: Exception) -> None:
        """Decide whether an exception of the framework ends the task or delays its retry.

        If a replay would not get the exception by itself, this records and raises it.
        """
        self.failures.check()
        if self.failures.is_final(failure):
            self.steps.make_final(failure)
            if self.failures.is_of_call(failure):
                await self.conversation.on_refused()
        elif pause_s := retry_after_s(failure):
            self.steps.retry_after(failure, pause_s)
        if self.steps.can_store and self._needs_record(failure):
            await self.recorded_error.record(failure)

    def _needs_record(self, failure: Exception) -> bool:
        """Return whether a replay could continue past this exception."""
        is_deferral = any(
            isinstance(each, RetryLater) for each in chain_of(failure, with_context=False)
        )
        if is_deferral or isinstance(failure, Mq9Error):
            return False
        return (
            self._framework.skips_steps  # It would run the failed node again.
            or isinstance(failure, self._framework.timeouts)
            or self.recorded_error.has_unstored_cause(failure)
        )

    async def _step(
        self,
        name: str,
        function: Callable[[], Awaitable[Any]],
        *,
        replays_errors: bool,
        **keys: str,
    ) -> Any:
        """Run a keyed step, unless it would continue an agent that has failed."""
        await self.recorded_error.before_step(name, **keys)
        # The outer step decides what becomes of an error, and its next try must not get it again.
        replays_errors &= self.steps.can_store
        try:
            return await self.steps.step(name, function, replays_errors=replays_errors, **keys)
        except BaseException as failure:  # A timeout turns a cancellation into an error.
            if isinstance(failure, Exception) and (outer := outer_step.get()) is not None:
                outer.on_call_failed(failure)
            if not (replays_errors and isinstance(failure, Exception)):
                self.recorded_error.on_unstored(failure)
            raise

    def track(self, context: Any) -> ContextLog:
        """Let `call_tool` and `call_other` store what their functions write into this object."""
        log = ContextLog(context, self._meter.run)
        self._context = None if context is None else log
        self.restore_context(context, self._meter.run)
        return log

    def restore_context(self, context: Any, run: object) -> None:
        """With `keep_context`, write into the context what the earlier turns have written."""
        if self._keeps_context and context is not None and self.conversation.is_open:
            self._kept = KeptContext(context, run, self.conversation.earlier.context or [])

    async def save_context(self) -> None:
        """With `keep_context`, store the context for the next turn."""
        if self._kept is not None:
            await self.conversation.set_context(self._kept.changes())

    async def _tracked_step(
        self,
        name: str,
        function: Callable[[], Awaitable[Any]],
        key: str,
        *,
        replays_errors: bool = False,
    ) -> Any:
        if not self.steps.can_record:  # the outer step has the changes
            return await self.steps.step(name, function, key=key)
        # The outer step stores the changes of its inner ones too, so these have another log.
        is_own = outer_step.get() is self._outer_step
        log, has_run = self._context if is_own else _inner_log.get(), False
        outer, first_key, key = outer_step.get(), key, renewed(key)
        is_renewable = outer is not None and not self._precedes_question(StepKey(name, key))

        async def recorded() -> Any:
            nonlocal has_run
            has_run = True
            with log.recording() if log is not None else nullcontext(list) as take_changes:
                result = await self._with_inner_calls(function, name, key)
                changes = take_changes()
            return (
                {_CHANGES: changes, "result": result} if changes or _has_changes(result) else result
            )

        value = await self._step(name, recorded, key=key, replays_errors=replays_errors)
        self._finished[name, key] += 1
        if outer is not None and is_renewable:
            outer.calls.add(first_key)
        if not _has_changes(value):
            return value
        if log is not None and not has_run:
            log.apply(value[_CHANGES])
        elif is_own:  # A canceled turn keeps its tools, and so their changes.
            await self.save_context()
        return value["result"]

    def located(self, prompt: Any) -> Any:
        """Identify a nested agent, although a replay can skip an earlier one with its prompt."""
        place = self._framework.place()
        return [place, prompt] if place else prompt

    @asynccontextmanager
    async def nested(self, prompt: Any, agent_name: str = "") -> AsyncIterator[None]:
        """Give the calls in the block a new scope, for a nested agent that a hook runs."""

        async def new_scope(_agent: str) -> str:
            return f"{secrets.token_hex(8)}@{self.steps.last_question_position()}"

        scope = await self.task.step(_NESTED, _step_of(agent_name, new_scope), self.located(prompt))
        question = int(scope.partition("@")[2] or 0)  # The scopes of release 0.10 have none.
        with setting(_scope, self._framework.renewed_scope(scope, question)):
            yield

    @contextmanager
    def inside_step(
        self, prompt: Any, agent_name: str, context: Any, *, hides_errors: bool = True
    ) -> Iterator[None]:
        """Like `nested`, for an agent that a tool or a guardrail runs; see `is_inside_step`.

        Without `hides_errors`, the caller gets the exceptions of the agent's tools, and decides
        itself whether one of them ends the task.
        """
        log = None if context is None else ContextLog(context, self._meter.run)
        with (
            setting(_scope, self._inner_scope(agent_name, prompt)),
            setting(_inner_log, log),
            setting(_raising_run, None if hides_errors else self),
        ):
            yield

    def _inner_scope(self, agent: str, prompt: Any) -> str:
        """Return the scope of an agent inside a step, which is the same in each try of that step.

        This cannot wait for a row, because a streamed run begins without `await`.
        """
        outer = outer_step.get()
        assert outer is not None
        series = f"{outer.scope} {_digest(agent)}"
        key = f"{series} {prompt!r}"
        step = StepKey(_NESTED, f"{key} {outer.agents[key]}", f"{series} {outer.agents[series]}")
        outer.agents.update((key, series))
        scope = self.steps.digest_of(step)
        if self.steps.finished(step) is None:
            earlier = self.steps.finished_at(step.position)
            # Of several runs of one agent, the one at this position can be about another item.
            if earlier is not None and self.steps.finished_at(f"{series} 1") is None:
                self.steps.notify_of_position(_NESTED)
                return earlier.input
            if earlier is not None:
                self.steps.notify(_NESTED, "unmatched", _NEW_AGENT)
            self.steps.store_later(self.steps.add_step(step, None))
        return scope

    async def _with_inner_calls(
        self, function: Callable[[], Awaitable[Any]], name: str, key: str
    ) -> Any:
        """Run the function of a step so that the calls inside it get rows; see inner_calls.py."""
        around = outer_step.get()
        if self._discarded is None:
            rows = [] if around else await self.steps.checkpoints(DISCARDED)
            self._discarded = around.discarded if around else Counter(chain.from_iterable(rows))
        scope = _digest(name, key, self._finished[name, key])
        step = OuterStep(scope, self._discarded, around, self.is_in_graph)
        if step.has_failed_twice(self.steps.last_question_position()):
            self.steps.notify(name, "renewed", RENEWED)
        with (
            self.steps.inner_rows(),
            setting(outer_step, step),
            setting(_scope, step.scope),
            setting(_inner_log, None),
        ):
            try:
                return await function()
            except _Passing:
                if around is not None:  # This step has no row, so its calls are those of `around`.
                    around.calls |= step.calls
                raise
            except Exception as failure:  # It is raised again.
                if void := step.discard_for(failure, self.steps.last_question_position()):
                    await self.steps.add_checkpoint(DISCARDED, void)  # RetryLater has no row.
                raise

    async def _adding(
        self, function: Callable[[], Awaitable[Any]], items: ItemsIn | None, key: str
    ) -> Any:
        value = await function()
        if items is not None and self.conversation.is_open:
            await self.conversation.add(items(value), key=key)
        return value

    # --- Models -----------------------------------------------------------------------------------

    async def call_model(
        self,
        model: ModelName,
        request: Callable[[], Awaitable[ModelReply]],
        *,
        scope: str = "",
        prompt: str | Prompt = "",
        items: ItemsIn | None = None,
        replays_errors: bool = False,
    ) -> Any:
        """The stored response, or that of the request.

        Calls that can run at the same time in one scope need their `prompt`.

        `replays_errors` is for a subagent, whose failure becomes a text for the outer model.
        """
        self.failures.check()
        scope = scope or _scope.get()
        numbers, number = self._numbers[scope], self._next_number(scope)
        numbers.add(number)
        position = f"{scope} {number}"
        function = partial(
            self._adding,
            partial(self._request, model, request),
            items,
            f"model {_digest(position)}",
        )
        step = _model_step(scope, number, prompt)
        keys = {"key": step.key, "position": step.position, "series": step.series}
        outer = outer_step.get() if self.is_inside_step else None
        is_renewable = outer is not None and not self._precedes_question(step)
        try:
            with self._watched():
                value = await self._step("model", function, replays_errors=replays_errors, **keys)
        except BaseException:  # also a cancellation; it is raised again
            if outer or not replays_errors:  # the next call takes the place of this one
                numbers.discard(number)
            raise
        if outer is not None and is_renewable:
            outer.on_response(position)
        self._meter.has_response = True
        self._response_positions[scope] = self.steps.position
        return value

    def _precedes_question(self, step: StepKey) -> bool:
        outer = outer_step.get()
        if outer is None or not outer.can_ask:
            return False
        return 0 < self.steps.outcome_position(*step) < self.steps.last_question_position()

    def response_position(self, scope: str, prompt: str | Prompt) -> int:
        """Return where the journal has the response that `call_model` would return, or else 0."""
        return self.steps.outcome_position(*_model_step(scope, self._next_number(scope), prompt))

    def take_response(self, scope: str, prompt: Prompt) -> Any:
        """Return the stored response, or None, for a caller that blocks the event loop."""
        number = self._next_number(scope)
        value = self.steps.take(_model_step(scope, number, prompt))
        if value is not None:
            self._numbers[scope].add(number)
            self._meter.has_response = True
        return value

    async def add_response(self, scope: str, prompt: Prompt, value: Any) -> None:
        """Store a response whose own step has been canceled, and has counted it."""
        number = self._next_number(scope)
        self._numbers[scope].add(number)
        await self.steps.add_step(_model_step(scope, number, prompt), value)

    def _next_number(self, scope: str) -> int:
        numbers = self._numbers[scope]
        return next(each for each in count(len(numbers)) if each not in numbers)

    async def _request(self, model: ModelName, request: Callable[[], Awaitable[ModelReply]]) -> Any:
        attributes = {"gen_ai.provider.name": model.provider, "gen_ai.request.model": model.name}
        billed, name = [Usage()], model.name
        await self._meter.begin_call(self.budget)
        try:
            with (
                gen_ai_span("chat", model.name, attributes) as add_attributes,
                self._real_call(),
                setting(_billed, billed),
            ):
                reply = await request()
                name = reply.model or name
                self.on_billed(reply.input_tokens, reply.output_tokens)
                add_attributes(
                    {
                        "gen_ai.response.model": name,
                        "gen_ai.usage.input_tokens": reply.input_tokens,
                        "gen_ai.usage.output_tokens": reply.output_tokens,
                    }
                )
        finally:
            self._meter.end_call(used := billed[-1])
            if used:
                self.task.count_model_call(
                    name, input_tokens=used.input_tokens, output_tokens=used.output_tokens
                )
        return reply.value

    @staticmethod
    def on_billed(input_tokens: int = 0, output_tokens: int = 0) -> None:
        """Count the running model call even if it fails, because its response has begun.

        Call this inside the request.
        """
        _billed.get([]).append(Usage(1, input_tokens, output_tokens))

    def emit_text(self, text: str) -> None:
        """Add tokens to the live output.

        Some models send their whole response at once. Any thread can call this.
        """
        emit_text(self.task, text)

    # --- Tools ------------------------------------------------------------------------------------

    def has_steps(self, tool: str) -> bool:
        """Whether the program has said that this tool is no step itself."""
        return tool in self._tools_with_steps

    async def call_tool(
        self,
        call: ToolCall,
        function: Callable[[], Awaitable[Any]],
        *,
        is_step: bool = True,
        scope: str = "",
        variant: str = "",
        passing: tuple[type[Exception], ...] = (),
        **recording: Unpack[Recording],
    ) -> Any:
        """The stored result, or that of the function; of a step, it must be JSON. Raises Refused.

        `variant` distinguishes two steps for the same call.
        The exceptions in `passing` are no failures: they control the framework.
        """
        if unknown := recording.keys() - Recording.__optional_keys__:
            raise TypeError(f"call_tool() got an unexpected keyword argument {min(unknown)!r}")
        items, replays_errors = recording.get("items"), recording.get("replays_errors", False)
        self.failures.check()
        key = self.key_of(call, scope)
        if is_step and self.is_inside_step:
            function = partial(self._with_step_key, self._inner_key(call), function)
        with self._watched(is_tool=True):
            if await self.was_refused(call):
                raise Refused
            with setting(_approval, self._approval_of(call)), setting(_scope, key):
                if not is_step:
                    return await self._adding(function, items, key)
                try:
                    step = partial(
                        self._adding, partial(self._run_tool, call, function, passing), items, key
                    )
                    result = await self._tracked_step(
                        tool_step(call.name), step, key + variant, replays_errors=replays_errors
                    )
                except _Passing as passed:
                    raise passed.args[0] from None
        if (outer := outer_step.get()) is not None:
            outer.on_tool_finished()
        return result

    def _inner_key(self, call: ToolCall) -> str:
        """Return the idempotency key of a tool inside a step. It outlasts new responses."""
        outer = outer_step.get()
        assert outer is not None
        equal = _digest(self.task.step_key, _scope.get(), call.name, call.arguments)
        outer.equal_calls[equal] += 1
        text = f"{self.task.step_key} {equal} {outer.equal_calls[equal]}"
        return hashlib.sha256(text.encode()).hexdigest()[:32]

    async def _with_step_key(self, key: str, function: Callable[[], Awaitable[Any]]) -> Any:
        with self.steps.with_step_key(key):
            return await function()

    def _approval_of(self, call: ToolCall) -> Answered | None:
        # One approval without arguments covers all operations of an editor's call.
        forms = (call, call._replace(arguments=""))
        records = (self.task.last_answer(self._question_name("approve", each)) for each in forms)
        return next(filter(None, records), None)

    async def _run_tool(
        self,
        call: ToolCall,
        function: Callable[[], Awaitable[Any]],
        passing: tuple[type[Exception], ...],
    ) -> Any:
        attributes = {
            "gen_ai.tool.name": call.name,
            "gen_ai.tool.call.id": call.id,
            "gen_ai.tool.type": "function",
        }
        with gen_ai_span("execute_tool", call.name, attributes), self._real_call():
            try:
                return await function()
            except passing as signal:
                raise _Passing(signal) from None
            except WaitInsideStep:
                raise TaskFailed(
                    f'the tool {call.name} waits: pass tools_with_steps=["{call.name}"] to the adapter'
                ) from None

    async def call_other(
        self, name: str, function: Callable[[], Awaitable[Any]], *, key: str
    ) -> Any:
        """A step for other code that the framework calls, such as a guardrail.

        Calls with the same key keep their order.
        """
        with self._watched(is_tool=True):
            return await self._tracked_step(
                name[:_NAME_CHARS_MAX], function, f"{_scope.get()} {key}"
            )

    def has_tool_result(self, call: ToolCall, variant: str = "") -> bool:
        """Whether `call_tool` would return a stored result."""
        return self.steps.has_step(tool_step(call.name), key=renewed(self.key_of(call) + variant))

    async def check_finished(self, call: ToolCall, *, variant: str = "", scope: str = "") -> None:
        """Pause the task if a call that the framework would drop has a stored result.

        The model would be told of an error, and could call the tool again under its new name.
        """
        key = renewed(self.key_of(call, scope) + variant)
        await self.steps.pause_for_unused(tool_step(call.name), key, gone_text(call.name))

    def has_other(self, name: str, key: str) -> bool:
        """Return whether `call_other` would return a stored result."""
        return self.steps.has_step(name[:_NAME_CHARS_MAX], key=renewed(f"{_scope.get()} {key}"))

    def key_of(self, call: ToolCall, scope: str = "") -> str:
        """Return the step key of a tool call.

        The call id is not enough, because some providers use the same ids in each response.
        """
        scope = scope or _scope.get()
        return _digest(scope, len(self._numbers[scope]), *call)

    # --- Questions and subtasks -------------------------------------------------------------------

    async def approve(
        self, call: ToolCall, details: str = "", *, scope: str = "", schemas: Sequence[Schema] = ()
    ) -> bool:
        """Ask the caller whether the tool may run.

        `details` is JSON that describes a call without arguments. `schemas` are those of the
        parameters of the tools with this name. The question shows their defaults.
        """
        name = self._question_name("approve", call, scope)
        if name not in self._decisions:
            if self.task.id and not self.steps.can_store:  # The step can catch the error below.
                notify_of_approval(call.name)
            described = call._replace(arguments=call.arguments or details)
            with self._watched():
                self._decisions[name] = await self.task.ask(
                    described.approval(partial(with_defaults, schemas=schemas)),
                    name=name,
                    type=bool,
                    approvers=self.approvers.of([call.name]),
                )
        return self._decisions[name]

    def has_decision(self, call: ToolCall) -> bool:
        """Whether the caller has approved or refused this call."""
        name = self._question_name("approve", call)
        return name in self._decisions or self.steps.has_answer(name)

    async def was_refused(self, call: ToolCall) -> bool:
        """Return whether the caller refused this call, even if the present code would not ask."""
        return self.has_decision(call) and not await self.approve(call)

    async def check_dropped(self, call: ToolCall, *, may_have_asked: bool = False) -> None:
        """Pause the task if the framework drops a call for which an earlier run has asked.

        That run could make the call, so the code has changed. With `may_have_asked`, each unused
        question since the response counts, because the tool itself can have asked it.
        """
        scope = _scope.get()
        has_continued = self.response_position(scope, "") > 0 or self.recorded_error.exists
        if has_continued or not self.steps.can_store:
            return
        name = "" if may_have_asked else self._question_name("approve", call)
        since = self._response_positions.get(scope, 0) if may_have_asked else 0
        for question in await self.steps.unused_questions(name, after=since):
            if not is_no(question.answer):
                await self.steps.pause_as_undone(question, dropped_text(call.name))

    async def ask_for_result(self, call: ToolCall, **more: Any) -> Any:
        """Ask the caller for the result of a tool that runs elsewhere."""
        with self._watched():
            question = call.question("call") | more
            # A model reads this answer, so it stays plain JSON.
            return await self.task.ask(
                question,
                name=self._question_name("call", call),
                type=Any,
                approvers=self.approvers.of([call.name]),
            )

    def _question_name(self, verb: str, call: ToolCall, scope: str = "") -> str:
        return f"{verb} {call.name[:_NAME_CHARS_MAX]} {self.key_of(call, scope)}"

    async def call_agent(
        self,
        agent: str,
        text: str,
        output: AgentOutput | None = None,
        *,
        seal_for: str | None = None,
        plain: bool = False,
    ) -> Any:
        """The result of a subtask, which shares the budget.

        `output` gets its live output. Raises TaskFailed.
        """
        scope = _scope.get()
        name = (
            f"{public_address(agent)[:_NAME_CHARS_MAX]} {_digest(scope, len(self._numbers[scope]))}"
        )
        headers = await self._meter.headers_for_subtask(self.budget)
        if output is None:
            return await self.task.call(
                agent, text, name=name, headers=headers, seal_for=seal_for, plain=plain
            )
        return await output.relay(
            await self.task.submit(
                agent, text, name=name, headers=headers, seal_for=seal_for, plain=plain
            ),
            public_address(agent),
        )

    @contextmanager
    def _watched(self, *, is_tool: bool = False) -> Iterator[None]:
        try:
            yield
        except Exception as failure:  # the framework gets it too
            reaches_caller = is_tool and _raising_run.get() is self
            if not (reaches_caller and isinstance(failure, TaskFailed | RetryLater)):
                self.failures.on_step_failed(failure)
            raise

    @contextmanager
    def _real_call(self) -> Iterator[None]:
        try:
            yield
        except Exception as failure:  # the step gets it too
            self.failures.on_call_failed(failure)
            raise


async def ask_agent(
    agent: str,
    text: str,
    *,
    is_hand_off: bool = False,
    output: AgentOutput | None = None,
    seal_for: str | None = None,
    plain: bool = False,
) -> str:
    """The result of another agent for the model.

    A model also gets its failure as text, but a hand-off fails the task.
    """
    run, name = current_run(), recipient_name(agent) if isinstance(agent, Capability) else agent
    try:
        result = await (
            current_task().call(agent, text, name=name, seal_for=seal_for, plain=plain)
            if run is None
            else run.call_agent(agent, text, output, seal_for=seal_for, plain=plain)
        )
    except TaskFailed as failure:
        if is_hand_off:
            raise
        return f"The agent has no result: {failure.reason}"
    except NotFound as failure:
        if failure.code != "NO_AGENT":
            raise
        if is_hand_off:
            raise TaskFailed(failure) from None
        return f"The agent has no result: {failure.text}"
    return (
        result
        if isinstance(result, str)
        else encode_json(result, "the result of the agent").decode()
    )


def tool_name_for(agent: str, prefix: str) -> str:
    """The APIs of models accept only 64 letters, digits and underscores."""
    name = "".join(
        each if each.isascii() and each.isalnum() else "_" for each in public_address(agent)
    )
    name = f"{prefix}_{name}"
    # two could get one name
    if isinstance(agent, Capability) and (name[64:] or selection_of(agent) or not agent.isascii()):
        return f"{name[:51]}_{_digest(agent, selection_of(agent))}"
    return name[:64]


def _step_of(
    agent: str, function: Callable[[str], Awaitable[Any]]
) -> Callable[[Any], Awaitable[Any]]:
    """Wrap `function` as a method of an object that is named after the agent.

    Parallel agents can have the same prompt. A replay tells equal calls of methods apart by the
    `name` of their object.
    """

    async def method(_self: Any, _prompt: Any) -> Any:
        return await function(agent)

    return MethodType(method, SimpleNamespace(name=agent))


def _model_step(scope: str, number: int, prompt: str | Prompt) -> StepKey:
    """Identify a model call. Without a prompt, its number is its key."""
    text, series = Prompt(prompt) if isinstance(prompt, str) else prompt
    outer = outer_step.get()
    if outer is not None and (generation := outer.discarded[f"{scope} {number}"]):
        scope = f"{scope}/{generation}"
    position = f"{scope} {number}"
    if not text:
        return StepKey("model", position)
    return StepKey("model", f"{scope} {text}", position, series)


def _has_changes(value: Any) -> bool:
    return isinstance(value, dict) and _CHANGES in value


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:12]


@contextmanager
def setting(variable: ContextVar[Any], value: Any) -> Iterator[None]:
    """Set a context variable during the block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
