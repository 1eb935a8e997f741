"""One run of an agent of any framework inside a task: the adapter passes each call of a model or a tool to it.

Each call has a key that is the same in all runs. It consists of the *scope*, the number of the model response in this scope,
and for a tool the call as the model has written it. A tool has a scope of its own, for the calls inside it.
"""

from __future__ import annotations

import hashlib
import json
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple, TypedDict

import msgspec

from mq9 import Capability, NotFound, RunningTask, TaskFailed, Usage, current_task
from mq9.adapters import KeyedSteps, WaitInsideStep, encode_json, public_address, recipient_name, selection_of
from mq9.errors import error
from mq9.integrations.durable.budget import Budget
from mq9.integrations.durable.conversation import Earlier, read_earlier, store_history
from mq9.integrations.durable.failures import Failures
from mq9.integrations.durable.spans import gen_ai_span
from mq9.integrations.tools import shown

REFUSAL: Final = "The user has refused this call."  # for the model
_ARGUMENT_CHARS_MAX: Final = 10_000  # with these, a question fits into an event
_PART_CHARS_MAX: Final = 4000  # with these, a part is below its limit, also as sealed JSON
_NAME_CHARS_MAX: Final = 60  # of a tool in the name of a row

_current: Final[ContextVar[AgentRun | None]] = ContextVar("agent_run", default=None)
_scope: Final[ContextVar[str]] = ContextVar("scope", default="")


class AgentOptions(TypedDict, total=False):
    """The options of all adapters.

    `budget` limits the task. `tools_with_steps` names the tools that use `mq9.current_task()` to ask, wait or call: they are no
    steps themselves. Without `stream`, models return whole responses. `name` is that of the first step.
    """

    budget: Budget
    tools_with_steps: Collection[str]
    stream: bool
    name: str


class Framework(NamedTuple):
    """`final` are its exceptions that end a task at once. With `skips_steps`, a later run omits calls that have finished."""

    name: str
    final: tuple[type[Exception], ...]
    skips_steps: bool = False


class ModelName(NamedTuple):
    """The model as the request names it."""

    name: str
    provider: str = ""


class ModelReply(NamedTuple):
    """`value` is the response as JSON. `model` is the name in the response."""

    value: Any
    model: str = ""
    input_tokens: int = 0
    output_tokens: int = 0


class ToolCall(NamedTuple):
    """A call in a response of the model. `arguments` is its text."""

    name: str
    id: str
    arguments: str

    @property
    def shown_arguments(self) -> Any:
        """For a person who decides about the call."""
        text = shown(self.arguments, _ARGUMENT_CHARS_MAX)
        try:
            return msgspec.json.decode(text)
        except (ValueError, RecursionError):
            return text


class Refused(Exception):
    """The caller has refused this call in an earlier run, and the present code would not ask."""


class _Passing(BaseException):
    """Carries an exception through a step without a row for a failure."""


def check_options(options: AgentOptions) -> None:
    """Raise INVALID_REQUEST when the worker starts, and not in its first task."""
    if not isinstance(options.get("budget", Budget()), Budget):
        raise error("INVALID_REQUEST", reason="`budget` needs a Budget: budget=Budget(model_calls=20, tokens=100_000)")
    names = options.get("tools_with_steps", ())
    if isinstance(names, str) or not all(isinstance(each, str) for each in names):
        raise error("INVALID_REQUEST", reason='`tools_with_steps` needs a list with the names of tools, such as ["ask_user"]')


def split_options(options: dict[str, Any]) -> tuple[AgentOptions, dict[str, Any]]:
    """The options of the adapter, and those for the framework."""
    own: Any = {name: value for name, value in options.items() if name in AgentOptions.__annotations__}
    check_options(own)
    return own, {name: value for name, value in options.items() if name not in own}


def prompt_of(payload: Any) -> str:
    """The input of a task as the message of a user. Raises TaskFailed."""
    if isinstance(payload, str):
        return payload
    try:
        return json.dumps(payload, ensure_ascii=False)
    except TypeError:
        raise TaskFailed("this agent accepts text or JSON; for files, write a function that calls `run_agent`") from None


def current_run() -> AgentRun | None:
    """The run to which the caller belongs."""
    return _current.get()


@asynccontextmanager
async def open_run(framework: Framework, agent_name: str, prompt: Any, options: AgentOptions) -> AsyncIterator[AgentRun]:
    """Around the run of the framework. failures.py says what its exceptions mean for the task."""
    task = current_task()
    if not isinstance(task, RunningTask):
        raise error("INVALID_REQUEST", reason="an agent must run on the event loop of its worker: use a function with `async`")
    run = AgentRun(task, framework, options, is_outermost=_current.get() is None)
    with gen_ai_span("invoke_agent", agent_name, {"gen_ai.agent.name": agent_name}):
        scope = await run.begin(prompt)
        with _setting(_current, run), _setting(_scope, scope):
            try:
                yield run
            except Exception as failure:  # the program can catch the exceptions of its framework
                run.failures.check()
                if run.failures.is_final(failure):
                    run.steps.make_final(failure)
                raise
        run.failures.check()


class AgentRun:
    """`earlier` is the conversation before this task."""

    def __init__(self, task: RunningTask, framework: Framework, options: AgentOptions, *, is_outermost: bool) -> None:
        self.task = task
        self.steps = KeyedSteps(task, repeats_output=not framework.skips_steps)
        self.failures = Failures(framework.final)
        self.earlier = Earlier()
        self.streams = options.get("stream", True)
        self._name = options.get("name", "agent")
        self._history_form = f"{framework.name} {self._name}" if is_outermost else ""
        self._budget = options.get("budget", Budget()).within(task.message.headers)
        self._tools_with_steps = frozenset(options.get("tools_with_steps", ()))
        self._numbers: defaultdict[str, set[int]] = defaultdict(set)  # by scope: of the model calls that have not failed
        self._decisions: dict[str, bool] = {}  # by the name of the question
        self._used = Usage()  # by this run; inside a tool, the broker gets it only later
        self._running_calls = 0

    async def begin(self, prompt: Any) -> str:
        """The first step. Returns the scope, which distinguishes this agent from others in the same task."""
        stored = await self.task.step(self._name, self._first_step, prompt, type=Any)
        self.earlier = msgspec.convert(stored, Earlier)
        return str(stored["scope"])

    async def _first_step(self, _prompt: Any) -> dict[str, Any]:
        earlier = await read_earlier(self.steps, self.task.message, self._history_form) if self._history_form else Earlier()
        return {"scope": secrets.token_hex(8), **msgspec.to_builtins(earlier)}

    async def end(self, history: Callable[[], Any]) -> None:
        """The agent has its result. `history` returns the whole conversation as JSON."""
        self.failures.check()
        if self.earlier.session:
            await store_history(self.steps, self.earlier.session, self._history_form, history())

    # --- Models -----------------------------------------------------------------------------------------------

    async def call_model(
        self, model: ModelName, request: Callable[[], Awaitable[ModelReply]], *, scope: str = "", prompt: str = ""
    ) -> Any:
        """The stored response, or that of the request. Calls that can run at the same time in one scope need their `prompt`."""
        self.failures.check()
        scope = scope or _scope.get()
        numbers = self._numbers[scope]
        number = next(each for each in count(len(numbers)) if each not in numbers)
        numbers.add(number)
        position, function = f"{scope} {number}", partial(self._request, model, request)
        try:
            with self._watched():
                if prompt:
                    return await self.steps.step("model", function, key=f"{scope} {prompt}", position=position)
                return await self.steps.step("model", function, key=position)
        except BaseException:  # the next call takes the place of this one
            numbers.discard(number)
            raise

    async def _request(self, model: ModelName, request: Callable[[], Awaitable[ModelReply]]) -> Any:
        if self._budget:
            self._budget.check(await self._usage(), self._running_calls)
        attributes = {"gen_ai.provider.name": model.provider, "gen_ai.request.model": model.name}
        self._running_calls += 1
        try:
            with gen_ai_span("chat", model.name, attributes) as add_attributes, self._real_call():
                reply = await request()
                add_attributes({
                    "gen_ai.response.model": reply.model or model.name,
                    "gen_ai.usage.input_tokens": reply.input_tokens,
                    "gen_ai.usage.output_tokens": reply.output_tokens,
                })  # fmt: skip
        finally:
            self._running_calls -= 1
        self._used += Usage(1, reply.input_tokens, reply.output_tokens)
        self.task.count_model_call(reply.model or model.name, input_tokens=reply.input_tokens, output_tokens=reply.output_tokens)
        return reply.value

    def emit_text(self, text: str) -> None:
        """Add tokens to the live output. Some models send their whole response at once. Any thread can call this."""
        for start in range(0, len(text), _PART_CHARS_MAX):
            self.task.emit(text[start : start + _PART_CHARS_MAX])

    async def _usage(self) -> Usage:
        stored = await self.steps.usage()
        return stored if stored.model_calls >= self._used.model_calls else self._used

    # --- Tools ------------------------------------------------------------------------------------------------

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
    ) -> Any:
        """The stored result, or that of the function; of a step, it must be JSON. Raises Refused.

        `variant` distinguishes two steps for the same call.
        The exceptions in `passing` are no failures: they control the framework.
        """
        self.failures.check()
        key = self._key_of(call, scope)
        with self._watched():
            if await self.was_refused(call):
                raise Refused
            with _setting(_scope, key):
                if not is_step:
                    return await function()
                try:
                    step = partial(self._run_tool, call, function, passing)
                    return await self.steps.step(f"tool {call.name[:_NAME_CHARS_MAX]}", step, key=key + variant)
                except _Passing as passed:
                    raise passed.args[0] from None

    async def _run_tool(
        self, call: ToolCall, function: Callable[[], Awaitable[Any]], passing: tuple[type[Exception], ...]
    ) -> Any:
        attributes = {"gen_ai.tool.name": call.name, "gen_ai.tool.call.id": call.id, "gen_ai.tool.type": "function"}
        with gen_ai_span("execute_tool", call.name, attributes), self._real_call():
            try:
                return await function()
            except passing as signal:
                raise _Passing(signal) from None
            except WaitInsideStep:
                raise TaskFailed(f'the tool {call.name} waits: pass tools_with_steps=["{call.name}"] to the adapter') from None

    async def call_other(self, name: str, function: Callable[[], Awaitable[Any]], *, key: str) -> Any:
        """A step for other code that the framework calls, such as a guardrail. Calls with the same key keep their order."""
        with self._watched():
            return await self.steps.step(name[:_NAME_CHARS_MAX], function, key=f"{_scope.get()} {key}")

    def _key_of(self, call: ToolCall, scope: str = "") -> str:
        """Some providers use the same ids in each response."""
        scope = scope or _scope.get()
        return _digest(scope, len(self._numbers[scope]), *call)

    # --- Questions and subtasks -------------------------------------------------------------------------------

    async def approve(self, call: ToolCall, details: str = "") -> bool:
        """Ask the caller whether the tool may run. `details` is JSON that describes a call without arguments."""
        name = self._question_name("approve", call)
        if name not in self._decisions:
            described = call._replace(arguments=call.arguments or details)
            question = {"approve": call.name, "arguments": described.shown_arguments}
            with self._watched():
                self._decisions[name] = await self.task.ask(question, name=name, type=bool)
        return self._decisions[name]

    def has_decision(self, call: ToolCall) -> bool:
        """Whether the caller has approved or refused this call."""
        name = self._question_name("approve", call)
        return name in self._decisions or self.steps.has_answer(name)

    async def was_refused(self, call: ToolCall) -> bool:
        """A refusal also holds if the present code would not ask."""
        return self.has_decision(call) and not await self.approve(call)

    async def ask_for_result(self, call: ToolCall, **more: Any) -> Any:
        """Ask the caller for the result of a tool that runs elsewhere."""
        with self._watched():
            question = {"call": call.name, "arguments": call.shown_arguments, **more}
            return await self.task.ask(question, name=self._question_name("call", call))

    def _question_name(self, verb: str, call: ToolCall) -> str:
        return f"{verb} {call.name[:_NAME_CHARS_MAX]} {self._key_of(call)}"

    async def call_agent(self, agent: str, text: str) -> Any:
        """The result of a subtask, which gets the rest of the budget. Raises TaskFailed."""
        scope = _scope.get()
        name = f"{public_address(agent)[:_NAME_CHARS_MAX]} {_digest(scope, len(self._numbers[scope]))}"
        headers = self._budget.rest(await self._usage()).headers if self._budget else None
        return await self.task.call(agent, text, name=name, headers=headers)

    @contextmanager
    def _watched(self) -> Iterator[None]:
        try:
            yield
        except Exception as failure:  # the framework gets it too
            self.failures.on_step_failed(failure)
            raise

    @contextmanager
    def _real_call(self) -> Iterator[None]:
        try:
            yield
        except Exception as failure:  # the step gets it too
            self.failures.on_call_failed(failure)
            raise


async def ask_agent(agent: str, text: str, *, is_hand_off: bool = False) -> str:
    """The result of another agent for the model. A model also gets its failure as text, but a hand-off fails the task."""
    run, name = current_run(), recipient_name(agent) if isinstance(agent, Capability) else agent
    try:
        result = await (current_task().call(agent, text, name=name) if run is None else run.call_agent(agent, text))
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
    return result if isinstance(result, str) else encode_json(result, "the result of the agent").decode()


def tool_name_for(agent: str, prefix: str) -> str:
    """The APIs of models accept only 64 letters, digits and underscores."""
    name = "".join(each if each.isascii() and each.isalnum() else "_" for each in public_address(agent))
    name = f"{prefix}_{name}"
    if isinstance(agent, Capability) and (name[64:] or selection_of(agent) or not agent.isascii()):  # two could get one name
        return f"{name[:51]}_{_digest(agent, selection_of(agent))}"
    return name[:64]


def _digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:12]


@contextmanager
def _setting(variable: ContextVar[Any], value: Any) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
