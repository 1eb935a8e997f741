"""The tools of a sandbox that the SDK creates for each run.

Its workspace is therefore empty after a question or a crash.

Calls of these tools are no steps: the replay runs them again, which rebuilds the workspace. But an
approval permits only one execution.
"""

from typing import Any

from agents import CustomTool, FunctionTool, Tool
from agents.tool_context import ToolContext

from mq9 import TaskFailed
from mq9.integrations.durable.agent_run import AgentRun, ToolCall
from mq9.integrations.openai_agents.tools import awaited, step_tool, with_invoker


class Workspace:
    """Wraps the sandbox tools of one run."""

    def __init__(self, run: AgentRun) -> None:
        self._run = run
        self._executed: set[str] = set()  # ids of calls
        self._skipped = ""  # the name of a tool whose changes the workspace lacks

    def tool(self, tool: Tool) -> Tool:
        """Return a copy of a sandbox tool in which only the calls with an approval are steps.

        This holds for function tools and custom tools. Other kinds go to `step_tool`.
        """
        if not isinstance(tool, FunctionTool | CustomTool):
            return step_tool(tool, self._run)

        async def execute(context: ToolContext[Any], arguments: str) -> Any:
            self._check_complete()
            self._executed.add(context.tool_call_id)
            return await awaited(tool.on_invoke_tool(context, arguments))

        stepped: Any = step_tool(with_invoker(tool, execute), self._run)

        async def invoke(context: ToolContext[Any], arguments: str) -> Any:
            if not self._run.has_decision(ToolCall(tool.name, context.tool_call_id, arguments)):
                return await execute(context, arguments)
            result = await stepped.on_invoke_tool(context, arguments)
            if context.tool_call_id not in self._executed:
                self._skipped = tool.name
            return result

        return with_invoker(tool, invoke)

    def _check_complete(self) -> None:
        if self._skipped:
            reason = f"the new sandbox lacks the changes of an approved call of {self._skipped}, which must not run again"
            failure = TaskFailed(
                f"{reason}: give the SandboxAgent a lasting one with SandboxRunConfig(session=...)"
            )
            self._run.failures.on_step_failed(failure)  # the SDK hides it
            raise failure
