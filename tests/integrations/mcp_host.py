"""An MCP host that uses tasks over HTTP, and the server that it talks to."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import uvicorn

import mq9
from mq9.integrations.mcp import HOST, listen, mcp_server
from mq9.integrations.mcp_tasks import EXTENSION
from mq9.integrations.tools import AgentTools

VERSION = "2026-07-28"
WITH_FORMS = {"extensions": {EXTENSION: {}}, "elicitation": {}}


class Host:
    """Sends the JSON-RPC requests of an MCP host for the tools of one agent."""

    def __init__(self, url: str, client: mq9.Client, agent: str) -> None:
        self.url, self.client, self.agent = url, client, agent
        self.capabilities: dict[str, Any] = WITH_FORMS

    async def request(self, method: str, name: str, /, **params: Any) -> Any:
        """The result, or the error."""
        meta = {
            "io.modelcontextprotocol/protocolVersion": VERSION,
            "io.modelcontextprotocol/clientInfo": {"name": "test", "version": "1"},
            "io.modelcontextprotocol/clientCapabilities": self.capabilities,
        }
        headers = {"MCP-Protocol-Version": VERSION, "Mcp-Method": method, "Mcp-Name": name}
        headers["Accept"] = "application/json, text/event-stream"
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": {**params, "_meta": meta}}
        async with aiohttp.request("POST", self.url, json=body, headers=headers) as response:
            reply = json.loads((await response.text()).rpartition("data: ")[2])
        return reply.get("result") or reply["error"]

    async def ask(self, text: str, **more: Any) -> Any:
        return await self.request(
            "tools/call",
            "ask_agent",
            name="ask_agent",
            arguments={"to": self.agent, "text": text, **more},
        )

    async def on_task(self, verb: str, task: Any, **params: Any) -> Any:
        return await self.request(f"tasks/{verb}", task["taskId"], taskId=task["taskId"], **params)

    async def until(self, task: Any, status: str, questions: int = 0) -> Any:
        while True:
            state = await self.on_task("get", task)
            if state["status"] == status and len(state.get("inputRequests", ())) == questions:
                return state


@asynccontextmanager
async def serving(client: mq9.Client, name: str) -> AsyncIterator[str]:
    """Serve the tools of an agent over HTTP. Yields the URL."""
    listener, url = listen(0)
    app = mcp_server(AgentTools(client, name, "")).streamable_http_app(host=HOST)
    server = uvicorn.Server(uvicorn.Config(app, log_level="warning"))
    running = asyncio.create_task(server.serve([listener]))
    try:
        yield url
    finally:
        server.should_exit = True
        await running


def accept(answer: Any) -> dict[str, Any]:
    return {"action": "accept", "content": {"answer": answer}}
