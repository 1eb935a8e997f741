"""A tool tells the model when it has cut a list."""

import pytest

import mq9
from mq9.integrations.inbox import MESSAGES_MAX
from mq9.integrations.tools import AGENTS_MAX, AgentTools
from mq9.testing.server import MemoryServer

pytestmark = pytest.mark.anyio


async def test_only_a_cut_list_says_that_there_is_more() -> None:
    with MemoryServer() as server:
        async with mq9.connect(server.url) as client, AgentTools(client, "ada") as tools:
            for number in range(AGENTS_MAX):
                await client.agent_register({"name": f"other{number}"})
            assert "more" not in await tools.find_agents()
            await client.agent_register({"name": "last"})
            assert "more" in await tools.find_agents()

            for _ in range(MESSAGES_MAX + 1):
                await client.send(tools.address, "hello")
            assert "more" in await tools.read_inbox()
            assert "more" not in await tools.read_inbox()
