"""The SDKs of the protocol with real brokers, in both directions."""

from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import nats
import pytest

import mq9
from tests.cluster.processes import Cluster
from tests.conftest import MakeServer
from tests.features.agent_protocols.nats_agents.agent_brokers import NAME

pytestmark = pytest.mark.anyio


async def _translate(envelope: Any, stream: Any) -> None:
    await stream.send(f"{envelope.prompt}, ")
    await stream.send((await stream.ask("Who?", timeout=3)).prompt)


async def _greet(text: str, task: mq9.RunningTask) -> str:
    return f"{text}, {await task.ask('Who?')}"


async def _both_directions(urls: list[str], interrupt: Callable[[], object]) -> None:
    """The SDK is connected to the first broker, and `interrupt` comes while its question is open."""
    from synadia_ai.agent_service import AgentService  # noqa: PLC0415  # the quick tests do not need the SDK
    from synadia_ai.agents import Agents, Query, ResponseChunk  # noqa: PLC0415  # the same

    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(mq9.connect(urls[-1], timeout_s=30))
        connection = await nats.connect(urls, dont_randomize=True)
        stack.push_async_callback(connection.close)
        service = AgentService(
            agent="demo",
            owner="acme",
            session_name="one",
            nc=connection,
            description="Translates French",
        )
        service.on_prompt(_translate)
        await service.start()
        stack.push_async_callback(service.stop)
        while not await client.agent_discover("translates French"):
            await connection.flush()
        task = await client.submit(mq9.Capability("translates French"), "hello")
        async for part in task.stream(questions=True):
            if part.kind == "question":
                interrupt()
                await task.answer("Anna")
        assert await task.result() == "hello, Anna"

        me = await stack.enter_async_context(
            client.agent("Front Desk", "Greets", card={"tags": ["offer:nats"]})
        )
        await stack.enter_async_context(me.work(_greet))
        agents, text = Agents(nc=connection), ""
        stack.push_async_callback(agents.close)
        offered = []
        while not offered:  # A search returns only the agents that reply in time.
            offered = [each for each in await agents.discover(timeout=2) if each.agent == "mq9"]
        [found] = offered
        async for chunk in found.prompt("hello"):
            if isinstance(chunk, Query):
                await chunk.reply("Ben")
            text += chunk.text if isinstance(chunk, ResponseChunk) else ""
        assert text == "hello, Ben"


@pytest.mark.slow
async def test_one_broker(start_server: MakeServer) -> None:
    await _both_directions([start_server().url], lambda: None)


@pytest.mark.long
@pytest.mark.parametrize("has_agent", [True, False])
async def test_leader_is_killed(tmp_path: Path, has_agent: bool) -> None:
    async with Cluster(tmp_path, metas=1) as cluster:
        leader = await cluster.owner(NAME)
        urls = [broker.url for name, broker in cluster.brokers.items() if name != leader]
        await _both_directions(
            [cluster.brokers[leader].url, *urls] if has_agent else urls,
            lambda: cluster.kill(leader),
        )
