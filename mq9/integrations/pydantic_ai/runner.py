"""Runs an agent with its conversation, and with the capabilities of the adapter."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from dataclasses import replace
from functools import wraps
from typing import Any, Final

from pydantic_ai import AgentRunResultEvent, direct, exceptions
from pydantic_ai.agent import AbstractAgent, Agent, AgentRunResult
from pydantic_ai.capabilities import AbstractCapability, ReinjectSystemPrompt
from pydantic_ai.messages import ModelMessage, ModelRequest, SystemPromptPart, UserPromptPart
from pydantic_ai.output import TextOutput, ToolOutput
from pydantic_ai.tools import Tool
from pydantic_core import to_jsonable_python

from mq9 import TaskFailed
from mq9.adapters import notify_of_unrecorded, running_loop
from mq9.errors import error
from mq9.integrations.agent_output import AgentOutput, Hold
from mq9.integrations.durable.agent_run import (
    AgentRun,
    Framework,
    ask_agent,
    current_run,
    open_run,
    prompt_of,
    split_options,
    tool_name_for,
    with_own_history,
)
from mq9.integrations.durable.context_log import WorkerContext
from mq9.integrations.durable.conversation import Conversation
from mq9.integrations.durable.streamed_run import OnEvent, StreamedRun
from mq9.integrations.pydantic_ai.durability import SUBTASK, Durability, agent_output
from mq9.integrations.pydantic_ai.history import history_in, item_of, items_of, upgrade
from mq9.integrations.pydantic_ai.models import CountedModels, with_steps
from mq9.integrations.pydantic_ai.supervisor import (
    OUTPUT_HOOKS,
    Supervisor,
    has_hooks,
    has_validators,
)

_FINAL: Final = (
    exceptions.RunCancelled,
    exceptions.UnexpectedModelBehavior,
    exceptions.UsageLimitExceeded,
    exceptions.UserError,
)
_FRAMEWORK: Final = Framework(
    "pydantic-ai",
    _FINAL,
    upgrade=upgrade,
    live_fields=("_pydantic_ai_conversation", "_pydantic_ai_run_cancelled"),
    stop=exceptions.AgentRunError,
)
# the state of a conversation whose hooks have removed it
_NO_SYSTEM_PROMPT: Final = "no system prompt"
_TEXT_HOOKS: Final = (*OUTPUT_HOOKS, "after_model_request", "wrap_model_request")


def agent_worker(agent: AbstractAgent[Any, Any], **options: Any) -> Callable[[Any], Awaitable[Any]]:
    """A function for `work`.

    The payload is the prompt, and the output is the result. The options are those of `run_agent`.
    """
    if not isinstance(agent, AbstractAgent):
        raise error(
            "INVALID_REQUEST",
            reason=f"this `agent_worker` needs an Agent of Pydantic AI, and not {type(agent)}",
        )
    split_options(options)
    given = WorkerContext(options.get("deps"), "deps", is_kept=options.get("keep_context", False))

    async def work(payload: Any) -> Any:
        with given.copied() as deps:
            result = await run_agent(agent, prompt_of(payload), **options | {"deps": deps})
        return to_jsonable_python(result.output, bytes_mode="base64")

    return work


async def run_agent(
    agent: AbstractAgent[Any, Any], prompt: Any, **options: Any
) -> AgentRunResult[Any]:
    """Call `agent.run` durably, inside the function of a worker.

    `agent.run` gets all options that are not in `AgentOptions`, such as `deps`.
    """
    own, others = split_options(options)
    # Pydantic AI has an option with this name
    if not isinstance(own.get("conversation", True), bool):
        others["conversation"], own["conversation"] = (
            own["conversation"],
            own["conversation"] is None,
        )
    if "message_history" in others:
        own = with_own_history(own)
    others.setdefault("infer_name", False)  # each agent would get the name of the variable below
    async with open_run(
        _FRAMEWORK, agent.name or "", prompt, own, description=_description_of(agent)
    ) as run:
        if run.conversation.is_open:
            prompt = await _begin_turn(run.conversation, prompt, others)
        output = (agent_output.get() or AgentOutput(run.task)).within(agent.name or "agent")
        holds_text = own.get("hold_text", _can_refuse_text(agent, others))
        run.track(others.get("deps"))
        with (
            Hold("text", "reasoning") if holds_text else nullcontext(),
            _durable(agent, run, output, others),
        ):
            result: AgentRunResult[Any] = await agent.run(prompt, **others)
        if holds_text and run.streams and isinstance(result.output, str):
            output.response().text(result.output)
        messages = result.all_messages()
        state = None if _has_system_prompt(messages) else _NO_SYSTEM_PROMPT
        await run.end(lambda: items_of(_without(messages, run.conversation.preface)), state)
    return result


def run_agent_streamed(
    agent: AbstractAgent[Any, Any], prompt: Any, **options: Any
) -> StreamedRun[AgentRunResult[Any]]:
    """Like `run_agent`, with the events of `agent.run_stream_events` in `stream_events()`.

    The events of a response come when it is stored. Pages get its tokens at once.
    """

    async def run(on_event: OnEvent) -> AgentRunResult[Any]:
        async def forward(_: Any, events: AsyncIterator[Any]) -> None:
            async for event in events:
                on_event(event)

        result = await run_agent(agent, prompt, event_stream_handler=forward, **options)
        on_event(AgentRunResultEvent(result))
        return result

    return StreamedRun(run)


def agent_tool(
    agent: str,
    description: str,
    *,
    name: str = "",
    seal_for: str | None = None,
    plain: bool = False,
) -> Tool[Any]:
    """A tool that gives a subtask to the agent with this name, address or `Capability`."""

    async def ask(text: str) -> str:
        return await ask_agent(agent, text, seal_for=seal_for, plain=plain)

    return Tool(
        ask,
        name=name or tool_name_for(agent, "ask"),
        description=description,
        metadata={SUBTASK: True},
    )


def agent_hand_off(
    agent: str,
    description: str,
    *,
    name: str = "",
    seal_for: str | None = None,
    plain: bool = False,
) -> ToolOutput[str]:
    """An element of `output_type`: the result of the subtask is the output."""

    async def hand_off(text: str) -> str:
        return await ask_agent(
            agent, text, seal_for=seal_for, plain=plain, is_hand_off=True, output=agent_output.get()
        )

    return ToolOutput(
        hand_off, name=name or tool_name_for(agent, "transfer_to"), description=description
    )


def _description_of(agent: Any) -> str:
    """Describe an agent by its fixed instructions and the name of its output type."""
    instructions = [
        getattr(each, "instruction", each) for each in getattr(agent, "_instructions", ())
    ]
    texts = [
        each
        for each in (*instructions, *getattr(agent, "_system_prompts", ()))
        if isinstance(each, str)
    ]
    return repr([texts, getattr(agent.output_type, "__name__", "")])


@contextmanager
def _durable(
    agent: AbstractAgent[Any, Any],
    run: AgentRun,
    output: AgentOutput | None,
    options: dict[str, Any],
) -> Iterator[None]:
    """Add the adapter's capabilities to `options`, and set the live output during the block."""
    added = options.get("capabilities") or ()
    engines = [] if Durability.from_agent(agent) else [Durability(*added)]
    options["capabilities"] = [Supervisor(run, output), *added, *engines]
    token = agent_output.set(output)
    try:
        yield
    finally:
        agent_output.reset(token)


def _can_refuse_text(agent: AbstractAgent[Any, Any], options: dict[str, Any]) -> bool:
    """Whether code of the program stands between the text of the model and the output."""
    added = [
        each for each in options.get("capabilities") or () if isinstance(each, AbstractCapability)
    ]
    capabilities = [*agent.root_capability.capabilities, *added]
    fallbacks = [
        getattr(each, "_predicates", None)
        for each in (options.get("model") or agent.model, *capabilities)
    ]
    outputs = options.get("output_type") or agent.output_type
    return (
        has_validators(agent)
        or any(has_hooks(each, *_TEXT_HOOKS) for each in capabilities)
        or any(getattr(each, "response_handlers", None) for each in fallbacks)
        or any(
            isinstance(each, TextOutput)
            for each in (outputs if isinstance(outputs, list | tuple) else [outputs])
        )
    )


# --- Conversations --------------------------------------------------------------------------------


async def _begin_turn(conversation: Conversation, prompt: Any, options: dict[str, Any]) -> Any:
    """Begin a turn of the conversation: add the history to `options`, and return the prompt."""
    history, given = history_in(conversation.items), list(options.get("message_history") or ())
    if history and given and _contents(history)[: len(_contents(given))] != _contents(given):
        raise TaskFailed(
            "`message_history` differs from the conversation of the session: omit it, or pass conversation=False"
        )
    if conversation.quotation and not given:
        prompt = [conversation.quotation, *([prompt] if isinstance(prompt, str) else prompt or ())]
    first_items = [] if history else items_of(given)
    await conversation.begin(
        first_items if prompt is None else [*first_items, item_of(UserPromptPart(prompt))]
    )
    if conversation.preface:
        history = [ModelRequest([UserPromptPart(conversation.preface)]), *(history or given)]
    options["message_history"] = history or given
    if history and not _has_system_prompt(history) and conversation.state != _NO_SYSTEM_PROMPT:
        # Pydantic AI keeps it in the first turn, which was stopped or trimmed.
        options["capabilities"] = [
            *(options.get("capabilities") or ()),
            ReinjectSystemPrompt(id="mq9_system_prompt"),
        ]
    return prompt


def _contents(messages: list[ModelMessage]) -> list[Any]:
    """What the messages say, without their times and ids."""
    parts = [
        part
        for item in items_of(messages)
        for part in item.get("parts", [item])
        if "part_kind" in part
    ]
    return [
        (part.get("content"), part.get("args"))
        for part in parts
        if part["part_kind"] != "system-prompt"
    ]


def _has_system_prompt(messages: list[ModelMessage]) -> bool:
    return any(isinstance(part, SystemPromptPart) for message in messages for part in message.parts)


def _without(messages: list[Any], preface: str) -> list[ModelMessage]:
    if not preface:
        return messages
    kept = [
        replace(
            each, parts=[part for part in each.parts if getattr(part, "content", "") != preface]
        )
        for each in messages
    ]
    return [each for each in kept if each.parts]


# --- Models that hooks and tools call themselves --------------------------------------------------


def _include_nested_calls() -> None:
    """Patch Pydantic AI so that nested agents and direct requests are part of the enclosing run.

    Pydantic AI passes no capability on to them. Outside a task, these wrappers do nothing.
    """
    iterate, prepare_model = Agent.iter, vars(direct)["_prepare_model"]

    @wraps(iterate)
    def iterate_nested(agent: Any, user_prompt: Any = None, **options: Any) -> Any:
        run = _enclosing_run()
        if any(isinstance(each, Supervisor) for each in options.get("capabilities") or ()):
            return iterate(agent, user_prompt, **options)
        if run is None:
            return _unrecorded(iterate(agent, user_prompt, **options))
        if run.is_inside_step:
            return _run_inside_step(run, iterate, agent, user_prompt, options)
        if run.steps.can_store:
            return _run_of_hook(run, iterate, agent, user_prompt, options)
        options["capabilities"] = [*(options.get("capabilities") or ()), CountedModels(run)]
        return iterate(agent, user_prompt, **options)

    def prepare_nested(*args: Any) -> Any:
        run, model = _enclosing_run(), prepare_model(*args)
        return model if run is None else with_steps(model, run, None)

    Agent.iter = iterate_nested  # type: ignore[method-assign, assignment]  # see the docstring
    vars(direct)["_prepare_model"] = prepare_nested


def _enclosing_run() -> AgentRun | None:
    run = current_run()
    return run if run is not None and run.steps.loop is running_loop() else None


@asynccontextmanager
async def _run_of_hook(
    outer: AgentRun, iterate: Callable[..., Any], agent: Any, prompt: Any, options: dict[str, Any]
) -> AsyncIterator[Any]:
    async with open_run(
        _FRAMEWORK,
        agent.name or "",
        outer.located(prompt),
        {"name": "nested agent"},
        description=_description_of(agent),
    ) as run:
        run.track(options.get("deps"))
        with _durable(agent, run, None, options):
            async with iterate(agent, prompt, **options) as nodes:
                yield nodes


@asynccontextmanager
async def _run_inside_step(
    run: AgentRun, iterate: Callable[..., Any], agent: Any, prompt: Any, options: dict[str, Any]
) -> AsyncIterator[Any]:
    name = agent.name or _description_of(agent)
    with (
        run.inside_step(prompt, name, options.get("deps"), hides_errors=False),
        _durable(agent, run, None, options),
    ):
        async with iterate(agent, prompt, **options) as nodes:
            yield nodes


@asynccontextmanager
async def _unrecorded(running: Any) -> AsyncIterator[Any]:
    try:
        async with running as nodes:
            yield nodes
    finally:
        notify_of_unrecorded("a run of Pydantic AI", "use `run_agent` or `run_agent_streamed`")


_include_nested_calls()
