"""The tools with which a model reads the skills of an agent, and runs their scripts.

They are steps like all tools. But the SDK keeps in memory which skills the model has read, and
permits only their scripts and resources. No public name leads to these tools.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from agents import Agent, Tool
from agents.tool_context import ToolContext

from mq9.integrations.durable.agent_run import AgentRun, ToolCall
from mq9.integrations.openai_agents.tools import step_tool, with_invoker


def reader_of(agent: Agent[Any]) -> Tool | None:
    """Return the tool with which the model selects a skill, if the agent has one."""
    skills = agent._skill_plan.skills  # noqa: SLF001  # see above
    tools = () if skills is None else skills.tools
    return next((each for each in tools if each.name == "read_skill"), None)


def step_reader(reader: Any, run: AgentRun) -> Tool:
    """Return a copy of `read_skill` whose calls are steps, and select the skill in a replay too.

    The model gets the stored text. Reading again has no other effect.
    """
    stepped: Any = step_tool(reader, run)

    async def invoke(context: ToolContext[Any], arguments: str) -> Any:
        if run.has_tool_result(ToolCall(reader.name, context.tool_call_id, arguments)):
            await reader.on_invoke_tool(context, arguments)
        return await stepped.on_invoke_tool(context, arguments)

    return with_invoker(stepped, invoke)


def replace_script_tool(agent: Agent[Any], copy_of: Callable[[Tool], Any]) -> None:
    """Tell the SDK that the copy of `run_skill_script` is that tool.

    It knows the tool by identity, and only for this one does a selection outlast an approval.
    """
    plan = agent._skill_plan  # noqa: SLF001  # see above
    if plan.skills is not None and plan.skills.script_tool is not None:
        skills = replace(plan.skills, script_tool=copy_of(plan.skills.script_tool))
        agent._skill_plan = replace(plan, skills=skills)  # noqa: SLF001  # see above
