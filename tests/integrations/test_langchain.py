"""The official tests of LangChain for tools, and a conversation of two agents without an event loop."""

import json
import secrets
from collections.abc import Iterator
from typing import Any

import pytest
from langchain_core.messages import ToolCall
from langchain_core.tools import BaseTool
from langchain_tests.integration_tests import ToolsIntegrationTests
from langchain_tests.unit_tests import ToolsUnitTests

import mq9
from mq9.integrations.langchain import agent_tools
from tests.support.server import ServerProcess

EXAMPLES: dict[str, dict[str, Any]] = {
    "find_agents": {"need": "translate"},
    "send_message": {"to": "nobody.here", "text": "hello"},
    "read_inbox": {"wait_s": 0},
    "ask_agent": {"to": "nobody.here", "text": "hello", "wait_s": 0},
    "check_task": {"task": "nobody.here/1"},
    "finish": {"id": 1, "result": "done"},
    "cancel_task": {"task": "nobody.here/1"},
}


@pytest.fixture(scope="module")
def tools(session_server: ServerProcess) -> Iterator[dict[str, BaseTool]]:
    with (
        mq9.connect_sync(session_server.url) as client,
        agent_tools(client, f"chain.{secrets.token_hex(4)}") as tools,
    ):
        yield {tool.name: tool for tool in tools}


class EachTool:
    """Runs each official test for each tool."""

    _tool: BaseTool

    @pytest.fixture(autouse=True, params=EXAMPLES)
    def _select_tool(self, request: pytest.FixtureRequest, tools: dict[str, BaseTool]) -> None:
        self._tool = tools[request.param]

    @property
    def tool_constructor(self) -> BaseTool:
        return self._tool

    @property
    def tool_invoke_params_example(self) -> dict[str, Any]:
        return EXAMPLES[self._tool.name]


class TestToolUnits(EachTool, ToolsUnitTests):
    """The official unit tests."""


@pytest.mark.anyio
class TestToolCalls(EachTool, ToolsIntegrationTests):
    """The official integration tests."""


def test_all_tools_have_an_example(tools: dict[str, BaseTool]) -> None:
    assert tools.keys() == EXAMPLES.keys()


def test_agents_without_an_event_loop(
    session_server: ServerProcess, tools: dict[str, BaseTool]
) -> None:
    address = f"chain.{secrets.token_hex(4)}"
    with mq9.connect_sync(session_server.url) as client, agent_tools(client, address) as others:
        other = {tool.name: tool for tool in others}
        task = json.loads(
            tools["ask_agent"].invoke({"to": address, "text": "What is 6 times 7?", "wait_s": 0})
        )["task"]
        (message,) = json.loads(other["read_inbox"].invoke({"wait_s": 60}))["messages"]
        other["finish"].invoke({"id": message["id"], "result": "42"})
        assert (
            json.loads(tools["check_task"].invoke({"task": task, "wait_s": 60}))["result"] == "42"
        )


def test_model_gets_errors_as_texts(tools: dict[str, BaseTool]) -> None:
    call = ToolCall(name="send_message", args={"text": "hello"}, id="1", type="tool_call")
    message = tools["send_message"].invoke(call)
    assert message.status == "error"
    assert "missing required field `to`" in message.content
