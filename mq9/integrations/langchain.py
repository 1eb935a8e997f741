"""The tools of `AgentTools` for LangChain and LangGraph.

    with (
        mq9.connect_sync() as client,
        agent_tools(client, "reviewer", "Reviews Python code") as tools,
    ):
        agent = create_agent(model, tools)

Each tool works with `invoke` and `ainvoke`, from any thread and event loop.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from langchain_core.tools import BaseTool, StructuredTool, ToolException

from mq9.client.client import Client
from mq9.client.sync import SyncClient
from mq9.integrations.tools import AgentTools, Tool, ToolFailed


@contextmanager
def agent_tools(
    client: SyncClient,
    name: str,
    description: str = "",
    *,
    mailbox: str | None = None,
    seal_for: Mapping[str, str] | None = None,
    may_approve: bool = False,
) -> Iterator[list[BaseTool]]:
    """Register an agent, and return its tools.

    It gets messages at `mailbox`, or at an address made from its name. The other options are those
    of `AgentTools`.
    """

    async def start(client: Client) -> AgentTools:
        return await AgentTools(
            client, name, description, mailbox=mailbox, seal_for=seal_for, may_approve=may_approve
        ).__aenter__()

    tools = client.run(start)
    try:
        yield [_langchain_tool(client, tools, tool) for tool in tools.tools]
    finally:
        client.run(lambda _: tools.__aexit__())


def _langchain_tool(client: SyncClient, tools: AgentTools, tool: Tool) -> BaseTool:
    def call(**arguments: Any) -> str:
        try:
            return client.run(lambda _: tools.call(tool.name, arguments))
        except ToolFailed as failure:
            raise ToolException(str(failure)) from failure  # the model gets the text

    return StructuredTool(
        name=tool.name,
        description=tool.description,
        args_schema=tool.parameters,
        func=call,
        handle_tool_error=True,
    )
