"""Asks an agent through the toolset of Google ADK that an expression creates, and prints the result."""

import asyncio
import json
import sys

from google.adk.agents import BaseAgent
from google.adk.agents.invocation_context import InvocationContext
from google.adk.sessions import InMemorySessionService
from google.adk.tools import ToolContext, mcp_tool
from mcp import StdioServerParameters


async def main(expression, agent):
    names = {name: getattr(mcp_tool, name) for name in ("McpToolset", "StdioConnectionParams")}
    toolset = eval(expression, names | {"StdioServerParameters": StdioServerParameters})  # noqa: S307
    sessions = InMemorySessionService()
    invocation = InvocationContext(
        session_service=sessions,
        invocation_id="1",
        agent=BaseAgent(name="host"),
        session=await sessions.create_session(app_name="host", user_id="ann"),
    )
    tool = next(each for each in await toolset.get_tools() if each.name == "ask_agent")
    arguments = {"to": agent, "text": "Think.", "wait_s": None}
    json.dump(
        await tool.run_async(args=arguments, tool_context=ToolContext(invocation)), sys.stdout
    )
    await toolset.close()


asyncio.run(main(*sys.argv[1:]))
