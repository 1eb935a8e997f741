"""Runs an agent in a task, with its conversation and its approvals.

This includes the agents that its tools and hooks run.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, cast

from agents import (
    Agent,
    AgentsException,
    ComputerTool,
    InputGuardrailTripwireTriggered,
    ItemHelpers,
    ModelTimeoutError,
    RunContextWrapper,
    Runner,
    RunResult,
    RunResultStreaming,
    ToolApprovalItem,
)
from agents.run import AgentRunner, get_default_agent_runner, set_default_agent_runner
from agents.tool_context import ToolContext
from pydantic_core import to_jsonable_python

from mq9 import TaskFailed
from mq9.adapters import notify_of_unrecorded, open_step, running_loop, running_task
from mq9.errors import error
from mq9.integrations.agent_output import AgentOutput
from mq9.integrations.durable.agent_run import (
    REFUSAL,
    Framework,
    ToolCall,
    current_run,
    notify_of_approval,
    open_run,
    prompt_of,
    split_options,
    with_own_history,
)
from mq9.integrations.durable.context_log import WorkerContext
from mq9.integrations.durable.streamed_run import OnEvent, StreamedRun
from mq9.integrations.openai_agents.copies import INPUT_QUEUE, Copies, as_config
from mq9.integrations.openai_agents.history import (
    active_agent,
    reachable,
    repaired,
    state_of,
    without_prompt,
)
from mq9.integrations.openai_agents.lazy_fields import loaded_tools
from mq9.integrations.openai_agents.progress import Progress, current_progress

_FRAMEWORK: Final = Framework(
    "openai-agents",
    (AgentsException,),
    timeouts=(ModelTimeoutError,),
    live_fields=("run_data",),
    stop=AgentsException,
)
_SESSION: Final = "a session of the SDK would get each message again in each run: submit with `session` and `context`"
_HISTORY_OPTIONS: Final = ("conversation_id", "previous_response_id")
_copies: Final[ContextVar[Copies | None]] = ContextVar("copies", default=None)

_Start = Callable[..., Awaitable[RunResult]]  # It has the parameters of `Runner.run`.


def agent_worker(agent: Agent[Any], **options: Any) -> Callable[[Any], Awaitable[Any]]:
    """A function for `work`.

    The payload is the input, and the final output is the result. For options, see `run_agent`.

    Each task gets its own copy of the data in `context`.
    """
    if not isinstance(agent, Agent):
        raise error(
            "INVALID_REQUEST",
            reason=f"this `agent_worker` needs an Agent of the OpenAI Agents SDK, and not {type(agent)}",
        )
    if reason := _obstacle(agent, split_options(options)[1]):
        raise error("INVALID_REQUEST", reason=reason)
    given = WorkerContext(
        options.get("context"), "context", is_kept=options.get("keep_context", False)
    )

    async def work(payload: Any) -> Any:
        with given.copied() as context:
            result = await run_agent(agent, prompt_of(payload), **options | {"context": context})
        return to_jsonable_python(result.final_output)

    return work


async def run_agent(
    agent: Agent[Any], prompt: Any, *, keep_agent: bool = True, **options: Any
) -> RunResult:
    """Call `Runner.run` durably, inside the function of a worker.

    `Runner.run` gets all options that are not in `AgentOptions`, such as `context`.

    With `keep_agent`, a turn of a conversation begins with the agent to which the previous one has
    handed off.
    """
    return await _run_agent(agent, prompt, options, Runner.run, keep_agent=keep_agent)


def run_agent_streamed(
    agent: Agent[Any], prompt: Any, *, keep_agent: bool = True, **options: Any
) -> StreamedRun[RunResult]:
    """Like `run_agent`, for `Runner.run_streamed`. The run begins with `stream_events()`."""

    async def read_events(on_event: OnEvent, *args: Any, **keywords: Any) -> RunResult:
        result = Runner.run_streamed(*args, **keywords)
        try:
            async for event in result.stream_events():
                on_event(event)
        except BaseException:  # Also a cancellation; it is raised again.
            result.cancel()
            raise
        return cast(RunResult, result)  # The adapter uses only what both classes have.

    return StreamedRun(
        lambda on_event: _run_agent(
            agent, prompt, options, partial(read_events, on_event), keep_agent=keep_agent
        )
    )


async def _run_agent(
    agent: Agent[Any], prompt: Any, options: dict[str, Any], start: _Start, *, keep_agent: bool
) -> RunResult:
    own, others = split_options(options)
    if reason := _obstacle(agent, others):
        raise TaskFailed(reason)
    if others.keys() & _HISTORY_OPTIONS or (isinstance(prompt, list) and len(prompt) > 1):
        own = with_own_history(own)
    _watch_runner()  # The program can have set its own since the import.
    async with open_run(_FRAMEWORK, agent.name, prompt, own) as run:
        conversation = run.conversation
        if conversation.items and any(map(others.get, _HISTORY_OPTIONS)):
            raise TaskFailed(
                "with conversation_id or previous_response_id, OpenAI has the history: pass conversation=False"
            )
        run.track(_context_in(others))
        preface, new = _as_items(conversation.preface), _as_items(conversation.quotation)
        new += ItemHelpers.input_to_new_input_list(prompt)
        if conversation.is_open:
            await conversation.begin(to_jsonable_python(new))
        if preface or conversation.items or conversation.quotation:
            prompt = [*preface, *repaired(conversation.items), *new]
        copies = Copies(run, agent)
        first = copies.of_first(active_agent(agent, conversation.state) if keep_agent else agent)
        try:
            with _running(
                copies, first, others, _output_inside(AgentOutput(run.task)), is_nested=False
            ):
                result = await _run_with_approvals(copies, partial(start, first, **others), prompt)
        except InputGuardrailTripwireTriggered:
            if conversation.is_open:
                await conversation.revise(partial(without_prompt, to_jsonable_python(new)))
            raise
        state = state_of(agent, copies.original(result.last_agent))
        await run.end(
            lambda: [
                each for each in to_jsonable_python(result.to_input_list()) if each not in preface
            ],
            state,
        )
    return result


def _obstacle(agent: Agent[Any], options: dict[str, Any]) -> str:
    """Return why this run cannot be durable, or an empty string."""
    tools = [tool for each in reachable(agent) for tool in loaded_tools(each)]
    if any(isinstance(each, ComputerTool) for each in tools):
        return "a ComputerTool cannot be durable, because the next worker has another screen"
    if as_config(options.get("run_config")).input_queue is not None:
        return INPUT_QUEUE
    return _SESSION if options.get("session") is not None else ""


def _context_in(options: dict[str, Any]) -> Any:
    context = options.get("context")
    return context.context if isinstance(context, RunContextWrapper) else context


def _as_items(text: str) -> list[Any]:
    return [{"role": "user", "content": text}] if text else []


def _output_inside(outermost: AgentOutput | None) -> AgentOutput | None:
    """Return the live output for an agent that starts here, or None if it must stay silent.

    A subagent stays silent while a guardrail can block what the outer agent makes of its text.
    """
    outer = current_progress.get(None)
    if outer is None:
        return outermost
    return None if outer.is_holding else outer.output


@contextmanager
def _running(
    copies: Copies,
    agent: Agent[Any],
    options: dict[str, Any],
    output: AgentOutput | None,
    *,
    is_nested: bool,
) -> Iterator[None]:
    """Set the context variables for the run of a copy, and replace `run_config` in `options`."""
    config = options["run_config"] = copies.of_config(options.get("run_config"))
    tokens = (
        _copies.set(copies),
        current_progress.set(Progress(copies.run, agent, config, output, is_nested=is_nested)),
    )
    try:
        yield
    finally:
        _copies.reset(tokens[0])
        current_progress.reset(tokens[1])


async def _run_with_approvals(copies: Copies, start: _Start, prompt: Any) -> RunResult:
    while (result := await _reported(start(prompt))).interruptions:
        prompt = result.to_state()
        for item in result.interruptions:
            call = _call_in(item)
            scope = next(
                (scope for scope, calls in sorted(copies.asking.items()) if call in calls), ""
            )
            if scope:
                copies.asking[scope].remove(call)
            schemas = copies.schemas_of(item.agent, call.name)
            if await copies.run.approve(call, _details_of(item), scope=scope, schemas=schemas):
                prompt.approve(item)
            else:
                prompt.reject(item, rejection_message=REFUSAL)
    return result


async def _reported(running: Awaitable[RunResult]) -> RunResult:
    """Await a run and report its last tool results, which no later model request would show."""
    result, progress = await running, current_progress.get()
    progress.unchecked.clear()
    results = (
        each
        for each in reversed(result.new_items)
        if each.type in ("tool_call_output_item", "handoff_output_item")
    )
    await progress.on_results(dict(each.to_input_item()) for each in results)
    return result


async def _run_subagent(copies: Copies, running: Awaitable[RunResult]) -> RunResult:
    """Await the run of a subagent, and record the approvals that it waits for.

    The SDK passes these approvals to the outer run, and then resumes the subagent.
    """
    scope = copies.run.scope
    current_progress.set(copies.subagents.setdefault(scope, current_progress.get()))
    result = await _reported(running)
    copies.asking[scope] = [
        _call_in(each) for each in result.interruptions if each.agent.name == result.last_agent.name
    ]
    return result


def _call_in(item: ToolApprovalItem) -> ToolCall:
    return ToolCall(item.name or "", item.call_id or "", item.arguments or "")


def _details_of(item: ToolApprovalItem) -> str:
    """Return the action of a shell or editor call as JSON, or an empty string.

    These calls have no `arguments`, but the caller must see what it approves.
    """
    fields = to_jsonable_python(item.raw_item, exclude_none=True, fallback=str)
    return next(
        (
            json.dumps(fields[name])
            for name in ("action", "operation", "operations")
            if name in fields
        ),
        "",
    )


class _NestedRunner(AgentRunner):
    """Gets each call of `Runner`.

    Below a durable run, it runs copies, so their calls are stored and counted. Elsewhere in a task,
    it gives a notice.
    """

    def __init__(self, inner: AgentRunner) -> None:
        self._inner = inner

    async def run(self, starting_agent: Agent[Any], input: Any, **options: Any) -> RunResult:  # noqa: A002  # as in the SDK
        copies = _copies_for(starting_agent, options)
        if copies is None:
            result = await self._inner.run(starting_agent, input, **options)
            if not _is_own(starting_agent, options):
                _on_unrecorded(result)
            return result
        agent, can_store = copies.of(starting_agent), copies.run.steps.can_store
        is_tool = isinstance(options.get("context"), ToolContext)  # of `as_tool`
        with _running(
            copies, agent, options, _output_inside(None) if is_tool else None, is_nested=True
        ):
            if is_tool:
                return await _run_subagent(copies, self._inner.run(agent, input, **options))
            prompt = input if isinstance(input, str | list) else ""
            async with copies.run.nested(prompt, agent.name) if can_store else nullcontext():
                with _scope_inside_step(copies, agent, prompt, options):
                    result = await self._inner.run(agent, input, **options)
        _on_nested_end(copies, result)
        return result

    def run_sync(self, starting_agent: Agent[Any], input: Any, **options: Any) -> RunResult:  # noqa: A002  # as in the SDK
        run = current_run()
        if run is None or running_loop() is not None or run.task.link.has_ended:
            result = self._inner.run_sync(starting_agent, input, **options)
            _on_unrecorded(result)
            return result
        return asyncio.run_coroutine_threadsafe(
            self.run(starting_agent, input, **options), run.steps.loop
        ).result()

    def run_streamed(
        self,
        starting_agent: Agent[Any],
        input: Any,  # noqa: A002  # the same
        **options: Any,
    ) -> RunResultStreaming:
        copies = _copies_for(starting_agent, options)
        if copies is None:
            result = self._inner.run_streamed(starting_agent, input, **options)
            if not _is_own(starting_agent, options):
                _after(result, _on_unrecorded)
            return result
        agent, prompt = copies.of(starting_agent), input if isinstance(input, str | list) else ""
        is_tool = isinstance(options.get("context"), ToolContext)  # of `as_tool`
        with (
            _running(copies, agent, options, None, is_nested=True),
            nullcontext() if is_tool else _scope_inside_step(copies, agent, prompt, options),
        ):
            result = self._inner.run_streamed(agent, input, **options)
        if not is_tool:
            _after(result, partial(_on_nested_end, copies))
        return result


def _after(result: RunResultStreaming, function: Callable[[RunResultStreaming], None]) -> None:
    if result.run_loop_task is not None:
        result.run_loop_task.add_done_callback(lambda _: function(result))


def _scope_inside_step(
    copies: Copies, agent: Agent[Any], prompt: Any, options: dict[str, Any]
) -> AbstractContextManager[None]:
    if not copies.run.is_inside_step:
        return nullcontext()
    return copies.run.inside_step(prompt, agent.name, _context_in(options))


def _on_nested_end(copies: Copies, result: RunResult | RunResultStreaming) -> None:
    """Give the program its own agents back, unless the run must continue with the copies."""
    if result.interruptions:
        _notify_of_approvals(result)
        return
    for each in (result, *result.new_items):
        fields = vars(each)
        for name, value in fields.items():
            if isinstance(value, Agent):
                fields[name] = copies.original(value)


def _notify_of_approvals(result: RunResult | RunResultStreaming) -> None:
    """The SDK ends a nested run without an error, and its caller may not look for approvals."""
    for item in result.interruptions:
        notify_of_approval(item.name or "")


def _is_own(agent: Agent[Any], options: dict[str, Any]) -> bool:
    """Whether this module has started the run itself."""
    copies = _copies.get()
    is_copy = copies is not None and copies.original(agent) is not agent
    return copies is not None and is_copy and copies.has_config(options.get("run_config"))


def _on_unrecorded(result: RunResult | RunResultStreaming) -> None:
    notify_of_unrecorded(
        "a run of the OpenAI Agents SDK", "use `run_agent` or `run_agent_streamed`"
    )
    task = running_task.get(None)
    if task is not None and open_step(task) is not None:
        _notify_of_approvals(result)


def _copies_for(agent: Agent[Any], options: dict[str, Any]) -> Copies | None:
    """Return the `Copies` with which a nested run is made durable. Raises TaskFailed.

    Returns None outside a durable run, and for the runs that this module starts itself.
    """
    run, copies = current_run(), _copies.get()
    if run is None or running_loop() is not run.steps.loop or run.task.link.has_ended:
        return None
    if _is_own(agent, options):
        return None
    has_session = options.get("session") is not None
    if copies is None:  # The durable run is one of another framework.
        return None if has_session else Copies(run, agent)
    if has_session and copies.run.steps.can_store:
        raise TaskFailed(_SESSION)
    return copies


def _watch_runner() -> None:
    if not isinstance(get_default_agent_runner(), _NestedRunner):
        set_default_agent_runner(_NestedRunner(get_default_agent_runner()))


_watch_runner()
