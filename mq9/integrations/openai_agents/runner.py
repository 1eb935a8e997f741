"""Runs copies of the agents, whose models, tools and guardrails are steps. The agents of the program do not change."""

from __future__ import annotations

import copy
import json
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any, Final

from agents import (
    Agent,
    AgentsException,
    FunctionTool,
    GuardrailFunctionOutput,
    Handoff,
    ItemHelpers,
    Model,
    RunConfig,
    RunContextWrapper,
    Runner,
    RunResult,
    Tool,
    ToolApprovalItem,
)
from pydantic_core import to_jsonable_python

from mq9 import TaskFailed
from mq9.errors import error
from mq9.integrations.durable.agent_run import REFUSAL, AgentRun, Framework, ToolCall, open_run, prompt_of, split_options
from mq9.integrations.openai_agents.models import StepProvider, step_model
from mq9.integrations.openai_agents.sandbox import Workspace
from mq9.integrations.openai_agents.tools import awaited, step_tool

_FRAMEWORK: Final = Framework("openai-agents", (AgentsException,))


def agent_worker(agent: Agent[Any], **options: Any) -> Callable[[Any], Awaitable[Any]]:
    """A function for `work`. The payload is the input, and the final output is the result. For options, see `run_agent`."""
    if not isinstance(agent, Agent):
        raise error(
            "INVALID_REQUEST", reason=f"this `agent_worker` needs an Agent of the OpenAI Agents SDK, and not {type(agent)}"
        )
    split_options(options)

    async def work(payload: Any) -> Any:
        return to_jsonable_python((await run_agent(agent, prompt_of(payload), **options)).final_output)

    return work


async def run_agent(agent: Agent[Any], prompt: Any, **options: Any) -> RunResult:
    """`Runner.run` inside the function of a worker. It gets all options that are not in `AgentOptions`, such as `context`."""
    own, others = split_options(options)
    if others.get("session") is not None:
        raise TaskFailed("a session of the SDK would get each message again in each run: submit with `session` and `context`")
    async with open_run(_FRAMEWORK, agent.name, prompt, own) as run:
        copies = _Copies(run)
        others["run_config"] = copies.of_config(others.get("run_config") or RunConfig())
        quotation = [{"role": "user", "content": run.earlier.quotation}] if run.earlier.quotation else []
        earlier = run.earlier.history or quotation
        first_input = [*earlier, *ItemHelpers.input_to_new_input_list(prompt)] if earlier else prompt
        result = await Runner.run(copies.of(agent), first_input, **others)
        while result.interruptions:
            state = result.to_state()
            for item in result.interruptions:
                if await run.approve(copies.call_in(item), _details_of(item)):
                    state.approve(item)
                else:
                    state.reject(item, rejection_message=REFUSAL)
            result = await Runner.run(copies.of(agent), state, **others)
        await run.end(lambda: to_jsonable_python(result.to_input_list()))
    return result


def _details_of(item: ToolApprovalItem) -> str:
    """The calls of shells and editors have no `arguments`, but the caller must see what it approves."""
    fields = to_jsonable_python(item.raw_item, exclude_none=True, fallback=str)
    return next((json.dumps(fields[name]) for name in ("action", "operation", "operations") if name in fields), "")


class _Copies:
    """The agents of one run. Hand-offs can form a cycle, so each agent is copied once."""

    def __init__(self, run: AgentRun) -> None:
        self._run = run
        self._agents: dict[int, tuple[Agent[Any], Agent[Any]]] = {}  # by id: the original, which keeps this id, and its copy
        self._tools: dict[int, tuple[Tool, Tool]] = {}  # the same
        self._workspace: Workspace | None = None  # of a sandbox that ends with the run

    def of(self, agent: Agent[Any]) -> Agent[Any]:
        if id(agent) not in self._agents:
            own = copy.copy(agent)
            self._agents[id(agent)] = self._agents[id(own)] = agent, own
            if isinstance(agent.model, Model):
                own.model = step_model(agent.model, self._run)
            own.handoffs = [self.of(each) if isinstance(each, Agent) else self._of_handoff(each) for each in agent.handoffs]
            own.input_guardrails = [self._of_guardrail(each) for each in agent.input_guardrails]
            own.output_guardrails = [self._of_guardrail(each) for each in agent.output_guardrails]
            own.get_all_tools = partial(self._tools_of, own)  # type: ignore[method-assign]  # it also has the tools of MCP
            own.clone = partial(self._clone_of, own)  # type: ignore[method-assign]  # the SDK has no hook for its clones
        return self._agents[id(agent)][1]

    def of_config(self, config: RunConfig | dict[str, Any]) -> RunConfig:
        config = RunConfig(**config) if isinstance(config, dict) else config
        if config.sandbox is not None and config.sandbox.session is None and config.sandbox.session_state is None:
            self._workspace = Workspace(self._run)
        return replace(
            config,
            model=step_model(config.model, self._run) if isinstance(config.model, Model) else config.model,
            model_provider=StepProvider(config.model_provider, self._run),
            input_guardrails=[self._of_guardrail(each) for each in config.input_guardrails or ()],
            output_guardrails=[self._of_guardrail(each) for each in config.output_guardrails or ()],
        )

    def call_in(self, item: ToolApprovalItem) -> ToolCall:
        """Raises TaskFailed if the tool belongs to an agent whose calls are no steps."""
        if id(item.agent) not in self._agents:
            raise TaskFailed(
                f"the tool {item.name} needs an approval inside `as_tool`: give its agent a worker, and use `agent_tool`"
            )
        return ToolCall(item.name or "", item.call_id or "", item.arguments or "")

    def _clone_of(self, agent: Agent[Any], **changes: Any) -> Agent[Any]:
        """The SDK runs a clone of a SandboxAgent, to which it adds the tools of the sandbox."""
        clone = type(agent).clone(agent, **changes)
        added = {id(each) for each in clone.tools} - {id(each) for each in agent.tools}
        clone.get_all_tools = partial(self._tools_of, clone, added=added)  # type: ignore[method-assign]  # a clone loses it
        return clone

    async def _tools_of(self, agent: Agent[Any], run_context: RunContextWrapper[Any], added: Collection[int] = ()) -> list[Tool]:
        return [
            self._workspace.tool(each) if self._workspace is not None and id(each) in added else self._of_tool(each)
            for each in await type(agent).get_all_tools(agent, run_context)
        ]

    def _of_tool(self, tool: Tool) -> Tool:
        """After an approval, the SDK needs the very shell or editor that has asked for it."""
        if isinstance(tool, FunctionTool):
            return step_tool(tool, self._run)
        if id(tool) not in self._tools:
            self._tools[id(tool)] = tool, step_tool(tool, self._run)
        return self._tools[id(tool)][1]

    def _of_handoff(self, handoff: Handoff[Any, Any]) -> Handoff[Any, Any]:
        async def invoke(context: RunContextWrapper[Any], arguments: str) -> Agent[Any]:
            return self.of(await handoff.on_invoke_handoff(context, arguments))

        own = copy.copy(handoff)
        own.on_invoke_handoff = invoke
        return own

    def _of_guardrail(self, guardrail: Any) -> Any:
        """A guardrail often asks a model, so it could decide otherwise in the next run."""
        name = guardrail.get_name()

        async def decide(*arguments: Any) -> list[Any]:
            output = await awaited(guardrail.guardrail_function(*arguments))
            return [to_jsonable_python(output.output_info, fallback=str), output.tripwire_triggered]

        async def stored(*arguments: Any) -> GuardrailFunctionOutput:
            step = partial(decide, *arguments)
            return GuardrailFunctionOutput(*await self._run.call_other(f"guardrail {name}", step, key=type(guardrail).__name__))

        return replace(guardrail, guardrail_function=stored, name=name)
