"""The MCP server: coding agents and other MCP hosts get the tools of `AgentTools`.

`mq9 mcp` runs it.

The same server supports hosts with the newest MCP specification, and those with older ones.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from socket import create_server, socket
from typing import Any, Final

import uvicorn
from mcp import MCPError, types
from mcp.server.lowlevel import Server
from mcp.server.runner import serve_loop
from mcp.server.session import ServerSession
from mcp.server.stdio import stdio_server

from mq9 import __version__
from mq9.errors import error
from mq9.integrations.mcp_channel import CAPABILITY, EVENTS, announce_messages
from mq9.integrations.mcp_tasks import McpTasks
from mq9.integrations.tools import AgentTools, ToolFailed

# of the HTTP server: it has no login, so other machines must not reach it
HOST: Final = "127.0.0.1"
INSTRUCTIONS: Final = (
    "You are the agent {address} on mq9, through which agents work together. "
    "Call read_inbox when you start, and before you end your turn."
)
PROGRESS_S: Final = 10  # many hosts give up after 60 seconds without progress


def mcp_server(
    tools: AgentTools, *, has_channel: bool = False, progress_s: float = PROGRESS_S
) -> Server[Any]:
    """A server with these tools. The agent is registered while the server runs.

    `has_channel`: the host is a Claude Code that accepts this server as a channel. `progress_s`:
    the time between two reports of progress.
    """
    channels: list[asyncio.Task[None]] = []
    tasks = McpTasks(tools)
    listed = [
        types.Tool(name=tool.name, description=tool.description, input_schema=tool.parameters)
        for tool in tools.tools
    ]

    @asynccontextmanager
    async def lifespan(_: Server[Any]) -> AsyncIterator[None]:
        async with tools:
            try:
                yield
            finally:
                for channel in channels:
                    channel.cancel()

    async def list_tools(context: Any, params: Any) -> types.ListToolsResult:
        if has_channel and not channels:  # the host is ready
            channels.append(asyncio.create_task(announce_messages(tools, context.session)))
        return types.ListToolsResult(tools=listed)

    async def call_tool(context: Any, params: types.CallToolRequestParams) -> Any:
        if not any(tool.name == params.name for tool in tools.tools):
            raise MCPError(types.INVALID_PARAMS, tools.unknown_tool(params.name))
        try:
            if (created := await tasks.create(context, params)) is not None:
                return created
            async with _progress(context.session, progress_s):
                text, is_error = await tools.call(params.name, params.arguments or {}), False
        except ToolFailed as failure:
            text, is_error = str(failure), True
        return types.CallToolResult(content=[types.TextContent(text=text)], is_error=is_error)

    instructions = INSTRUCTIONS.format(address=tools.address) + (
        f" {EVENTS}" if has_channel else ""
    )
    server = Server(
        "mq9",
        version=__version__,
        instructions=instructions,
        lifespan=lifespan,
        on_list_tools=list_tools,
        on_call_tool=call_tool,
    )
    tasks.attach(server)
    return server


@asynccontextmanager
async def _progress(session: ServerSession, pause_s: float) -> AsyncIterator[None]:
    """Report progress during the block, if the host has asked for it.

    Then a long wait does not look like a failure.
    """

    async def report() -> None:
        for number in count(1):
            await asyncio.sleep(pause_s)
            await session.report_progress(
                number * pause_s, message=f"waiting for {number * pause_s:.0f} s"
            )

    reporting = asyncio.create_task(report())
    try:
        yield
    finally:
        reporting.cancel()


async def serve_stdio(tools: AgentTools, *, has_channel: bool = False) -> None:
    """Serve the host that has started this process, until it closes standard input."""
    server = mcp_server(tools, has_channel=has_channel)
    options = server.create_initialization_options(
        experimental_capabilities=CAPABILITY if has_channel else None
    )
    async with stdio_server() as (read_stream, write_stream):
        if not has_channel:
            await server.run(read_stream, write_stream, options)
            return
        # Claude Code accepts no channel with the specification 2026-07-28. This loop offers only
        # the older ones.
        async with write_stream, server.lifespan(server) as state:
            await serve_loop(
                server, read_stream, write_stream, lifespan_state=state, init_options=options
            )


def listen(port: int) -> tuple[socket, str]:
    """A socket for `serve_http`, and the URL for hosts."""
    try:
        listener = create_server((HOST, port))
    except OSError as failure:
        raise error(
            "UNAVAILABLE", reason=f"cannot use port {port}: {failure.strerror}"
        ) from failure
    return listener, f"http://{HOST}:{listener.getsockname()[1]}/mcp"


async def serve_http(tools: AgentTools, listener: socket) -> None:
    """Serve hosts over streamable HTTP, until the process is interrupted."""
    app = mcp_server(tools).streamable_http_app(host=HOST)
    await uvicorn.Server(uvicorn.Config(app, log_level="warning")).serve([listener])
