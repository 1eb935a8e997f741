"""Copies of the agents, whose models, tools and guardrails are steps.

The agents of the program do not change.
"""

import copy
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any, Final

from agents import (
    Agent,
    FunctionTool,
    GuardrailFunctionOutput,
    Handoff,
    Model,
    RunConfig,
    RunContextWrapper,
    Tool,
    ToolGuardrailFunctionOutput,
)

from mq9 import TaskFailed
from mq9.integrations.durable.agent_run import AgentRun, ToolCall
from mq9.integrations.durable.typed_values import restored
from mq9.integrations.openai_agents.history import state_of, target_of
from mq9.integrations.openai_agents.lazy_fields import copy_with_tools, loaded_tools
from mq9.integrations.openai_agents.models import StepProvider, step_model
from mq9.integrations.openai_agents.progress import Progress, current_progress
from mq9.integrations.openai_agents.sandbox import Workspace
from mq9.integrations.openai_agents.skills import reader_of, replace_script_tool, step_reader
from mq9.integrations.openai_agents.tools import awaited, step_tool, typed_json

# attributes of tools that can be functions
_RULES: Final = ("needs_approval", "on_approval", "on_approval_request")
INPUT_QUEUE: Final = (
    "a replay would lack the messages of an `input_queue`: pass them as input, or as turns"
)


def as_config(config: RunConfig | dict[str, Any] | None) -> RunConfig:
    """Return the option `run_config`, which can also be a dictionary, as an object."""
    return config if isinstance(config, RunConfig) else RunConfig(**config or {})


class Copies:
    """Creates and caches the durable copies of one run's agents, beginning with `start`.

    Each agent is copied only once, because hand-offs can form a cycle.
    """

    def __init__(self, run: AgentRun, start: Agent[Any]) -> None:
        self.run = run
        # by the scope of a subagent: its calls that need an approval
        self.asking: dict[str, list[ToolCall]] = {}
        self.subagents: dict[str, Progress] = {}  # by scope; each continues after its approvals
        self._start = start
        self._offered: dict[str, list[Tool]] = {}  # by the name of an agent: its latest tools
        # by id: the original, which keeps this id, and its copy
        self._agents: dict[int, tuple[Agent[Any], Agent[Any]]] = {}
        self._tools: dict[int, tuple[Tool, Tool]] = {}  # the same
        self._workspace: Workspace | None = None  # of a sandbox that ends with the run
        self._decided: Counter[str] = Counter()  # by key

    def original(self, agent: Agent[Any]) -> Agent[Any]:
        return self._agents.get(id(agent), (agent,))[0]

    def schemas_of(self, agent: Agent[Any], tool: str) -> list[dict[str, Any]]:
        """Return the parameters of the agent's tools with this name: one in each namespace."""
        return [
            each.params_json_schema
            for each in self._offered.get(agent.name, agent.tools)
            if isinstance(each, FunctionTool) and each.name == tool
        ]

    def has_config(self, config: Any) -> bool:
        """Return whether a configuration comes from `of_config`. `as_tool` passes such a one on."""
        provider = getattr(config, "model_provider", None)
        return isinstance(provider, StepProvider) and provider.run is self.run

    def of(self, agent: Agent[Any]) -> Agent[Any]:
        if id(agent) not in self._agents:
            own = copy_with_tools(agent, lambda each: self._with_rules(each, "is_enabled"))
            self._agents[id(agent)] = self._agents[id(own)] = agent, own
            if isinstance(agent.model, Model):
                own.model = step_model(agent.model, self.run)
            own.handoffs = [
                self.of(each) if isinstance(each, Agent) else self._of_handoff(each)
                for each in agent.handoffs
            ]
            own.input_guardrails = [self._of_guardrail(each) for each in agent.input_guardrails]
            own.output_guardrails = [self._of_guardrail(each) for each in agent.output_guardrails]
            own.get_all_tools = partial(self._tools_of, own)  # type: ignore[method-assign]  # it also has the tools of MCP
            own.clone = partial(self._clone_of, own)  # type: ignore[method-assign]  # the SDK has no hook for its clones
        return self._agents[id(agent)][1]

    def of_first(self, active: Agent[Any]) -> Agent[Any]:
        """Return the copy of the agent with which the turn begins.

        The SDK runs only the first agent's input guardrails. So the copy also gets the guardrails
        of the program's agent, which must outlast a hand-off.
        """
        first, start = self.of(active), self.of(self._start)
        for given, own in zip(self._start.input_guardrails, start.input_guardrails, strict=True):
            if given not in active.input_guardrails:
                first.input_guardrails.append(_for_agent(own, start))
        return first

    def of_config(self, config: RunConfig | dict[str, Any] | None) -> RunConfig:
        config = as_config(config)
        if config.input_queue is not None:
            raise TaskFailed(INPUT_QUEUE)
        if self.has_config(config):
            return config
        if (
            config.sandbox is not None
            and config.sandbox.session is None
            and config.sandbox.session_state is None
        ):
            self._workspace = Workspace(self.run)
        return replace(
            config,
            model=step_model(config.model, self.run)
            if isinstance(config.model, Model)
            else config.model,
            model_provider=StepProvider(config.model_provider, self.run),
            input_guardrails=[self._of_guardrail(each) for each in config.input_guardrails or ()],
            output_guardrails=[self._of_guardrail(each) for each in config.output_guardrails or ()],
        )

    def _clone_of(self, agent: Agent[Any], **changes: Any) -> Agent[Any]:
        """Clone an agent so that the tools added to the clone are wrapped too.

        The SDK runs a clone of a SandboxAgent, to which it adds the tools of the sandbox.
        """
        clone = type(agent).clone(agent, **changes)
        added = set(map(id, loaded_tools(clone))) - set(map(id, loaded_tools(agent)))
        replace_script_tool(agent, self._of_tool)
        clone.get_all_tools = partial(self._tools_of, clone, added=added)  # type: ignore[method-assign]  # a clone loses it
        return clone

    async def _tools_of(
        self, agent: Agent[Any], run_context: RunContextWrapper[Any], added: Collection[int] = ()
    ) -> list[Tool]:
        """Record the active agent, and return copies of its tools.

        The SDK calls this when a turn of the agent begins.
        """
        progress = current_progress.get()
        if agent.name != progress.agent.name and not progress.is_nested:
            await self.run.conversation.set_state(state_of(self._start, self.original(agent)))
        progress.agent = agent
        tools = await type(agent).get_all_tools(agent, run_context)
        self._offered[agent.name] = tools
        replace_script_tool(agent, self._of_tool)
        reader = reader_of(agent)
        return [
            self._workspace.tool(each)
            if self._workspace is not None and id(each) in added
            else self._of_tool(each, is_reader=each is reader)
            for each in tools
        ]

    def _of_tool(self, tool: Tool, *, is_reader: bool = False) -> Tool:
        """Return the copy of a tool, which is created only once.

        After an approval, the SDK needs the same shell or editor object that asked for it.
        """
        if id(tool) not in self._tools:
            stepped = step_reader(tool, self.run) if is_reader else step_tool(tool, self.run)
            own = self._with_rules(stepped, *_RULES)
            if isinstance(own, FunctionTool):
                own.tool_input_guardrails = [
                    self._of_tool_guardrail(each) for each in own.tool_input_guardrails or ()
                ]
                own.tool_output_guardrails = [
                    self._of_tool_guardrail(each) for each in own.tool_output_guardrails or ()
                ]
            # After `replace_script_tool`, the copy comes here too, and must not be wrapped again.
            self._tools[id(tool)] = self._tools[id(own)] = tool, own
        return self._tools[id(tool)][1]

    def _with_rules(self, owner: Any, *attributes: str) -> Any:
        """Return a tool or a hand-off in which the functions named by `attributes` are steps.

        They must be steps because they can read data that later tools change.
        """
        rules = {each: rule for each in attributes if callable(rule := getattr(owner, each, None))}
        own = copy.copy(owner) if rules else owner
        for attribute, rule in rules.items():
            name = owner.tool_name if isinstance(owner, Handoff) else owner.name
            setattr(own, attribute, partial(self._follow_rule, f"{attribute} {name}", rule))
        return own

    async def _follow_rule(self, name: str, rule: Callable[..., Any], *arguments: Any) -> Any:
        async def decide() -> Any:
            decision = await awaited(rule(*arguments))
            return decision if name.startswith("on_") else bool(decision)

        call_id = arguments[-1] if isinstance(arguments[-1], str) else ""
        return await self._decision(name, call_id, decide)

    async def _decision(self, name: str, call_id: str, decide: Callable[[], Awaitable[Any]]) -> Any:
        key = self.run.key_of(ToolCall(name, call_id, ""))
        self._decided[key] += 1
        return await self.run.call_other(name, decide, key=f"{key} {self._decided[key]}")

    def _of_tool_guardrail(self, guardrail: Any) -> Any:
        name = guardrail.get_name()

        async def decide(data: Any) -> list[Any]:
            output = await guardrail.run(data)
            return _stored_verdict(output.output_info, output.behavior)

        async def stored(data: Any) -> ToolGuardrailFunctionOutput:
            decision = await self._decision(
                f"guardrail {name}", data.context.tool_call_id, partial(decide, data)
            )
            return ToolGuardrailFunctionOutput(*_verdict_in(*decision))

        return replace(guardrail, guardrail_function=stored, name=name)

    def _of_handoff(self, handoff: Handoff[Any, Any]) -> Handoff[Any, Any]:
        """Return a copy of a hand-off whose `on_handoff` is a step.

        The callback runs again in each replay if it chooses the agent, or has steps of its own.
        """

        async def invoke(context: RunContextWrapper[Any], arguments: str) -> Agent[Any]:
            target, chosen = target_of(handoff), []

            async def is_target() -> bool:
                chosen.append(await handoff.on_invoke_handoff(context, arguments))
                return chosen[0] is target

            if target is not None and not self.run.has_steps(handoff.tool_name):
                call = ToolCall(handoff.tool_name, "", arguments or "")
                if await self.run.call_tool(
                    call, is_target, replays_errors=handoff.failure_error_function is not None
                ):
                    return self.of(target)
            return self.of(
                chosen[0] if chosen else await handoff.on_invoke_handoff(context, arguments)
            )

        own: Handoff[Any, Any] = self._with_rules(copy.copy(handoff), "is_enabled")
        own.on_invoke_handoff = invoke
        return own

    def _of_guardrail(self, guardrail: Any) -> Any:
        """Return a copy of a guardrail whose verdict is a step.

        A guardrail often asks a model, so it could decide differently in the next run.
        """
        name = guardrail.get_name()

        async def decide(*arguments: Any) -> list[Any]:
            output = await awaited(guardrail.guardrail_function(*arguments))
            return _stored_verdict(output.output_info, output.tripwire_triggered)

        async def stored(*arguments: Any) -> GuardrailFunctionOutput:
            step, unchecked = partial(decide, *arguments), current_progress.get().unchecked
            if name not in unchecked:
                unchecked.append(name)
            decision = await self.run.call_other(
                f"guardrail {name}", step, key=type(guardrail).__name__
            )
            output = GuardrailFunctionOutput(*_verdict_in(*decision))
            if name in unchecked and not output.tripwire_triggered:
                unchecked.remove(name)
            return output

        return replace(guardrail, guardrail_function=stored, name=name)


def _stored_verdict(info: Any, decision: Any) -> list[Any]:
    value, class_name = typed_json(info)
    return [value, decision, class_name]


def _verdict_in(value: Any, decision: Any, class_name: str = "") -> tuple[Any, Any]:
    return restored(value, class_name), decision


def _for_agent(guardrail: Any, agent: Agent[Any]) -> Any:
    """An input guardrail that gets this agent, whichever is active."""

    async def check(context: RunContextWrapper[Any], _: Agent[Any], prompt: Any) -> Any:
        return await guardrail.guardrail_function(context, agent, prompt)

    return replace(guardrail, guardrail_function=check)
