"""Agents whose tools a test calls in place of a language model."""

import json
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from mcp import Client

import mq9
from mq9.integrations.mcp import mcp_server
from mq9.integrations.tools import AgentTools
from tests.cli.conftest import Cli
from tests.support.server import ServerProcess


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The import of the frameworks takes seconds in each process."""
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker("slow")


class Model:
    """Calls tools like a language model: `await model("find_agents", need="translate")`."""

    def __init__(self, client: Client, address: str) -> None:
        self.client = client
        self.address = address

    async def __call__(self, tool: str, /, **arguments: Any) -> Any:
        """The result of the tool, which must succeed."""
        text, is_error = await self.call(tool, arguments)
        assert not is_error, text
        return json.loads(text)

    async def error(self, tool: str, /, **arguments: Any) -> str:
        """The text of the error with which the tool must fail."""
        text, is_error = await self.call(tool, arguments)
        assert is_error, text
        return text

    async def call(self, tool: str, arguments: dict[str, Any]) -> tuple[str, bool]:
        result = await self.client.call_tool(tool, arguments)
        (content,) = result.content
        assert content.type == "text"
        return content.text, bool(result.is_error)


MakeModel = Callable[..., AbstractAsyncContextManager[Model]]


@pytest.fixture
def cli(shared_server: ServerProcess) -> Cli:
    return Cli(shared_server.url)


@pytest.fixture(params=["legacy", "auto"])
def mode(request: pytest.FixtureRequest) -> str:
    """The MCP specification: the handshake of the older ones, or the newest."""
    return str(request.param)


@pytest.fixture
def start_model(shared_server: ServerProcess, mode: str) -> MakeModel:
    """start_model(name, description, mailbox) runs an agent, whose tools the test calls with the official MCP client."""

    @asynccontextmanager
    async def start(
        name: str = "", description: str = "", mailbox: str | None = None
    ) -> AsyncIterator[Model]:
        async with mq9.connect(shared_server.url) as client:
            tools = AgentTools(
                client, name or f"model.{secrets.token_hex(4)}", description, mailbox=mailbox
            )
            async with Client(mcp_server(tools), mode=mode) as host:
                yield Model(host, tools.address)

    return start
