"""All agents of a client share one KEEPALIVE, and report singly only if the broker does not count them."""

import asyncio
import json
import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

import mq9
from mq9.client.requests.commands import CommandClient
from mq9.client.runtime.background import run_on
from tests.client.server import ScriptedServer

pytestmark = pytest.mark.anyio

MAILBOX = b'{"error":"","mail_address":"box"}'
LEASED = b'{"error":"","instances":1,"leased":true}'
OK = b'{"error":""}'


def failure(code: str) -> bytes:
    return json.dumps({"error": code.lower(), "code": code}).encode()


async def beat(client: mq9.Client) -> None:
    """What the timer does. Returns when the reports have ended."""
    reading = client.reading()

    async def run() -> None:
        await reading.heartbeats.beat()
        await asyncio.gather(*reading.heartbeats._reports.values())

    await run_on(reading.loop, run())


class Scripted:
    """A client whose broker gives the replies of the test."""

    def __init__(self, server: ScriptedServer, client: mq9.Client) -> None:
        self.server, self.client = server, client

    async def start(self, name: str, reply: bytes = LEASED) -> mq9.Agent:
        self.server.replies += [failure("MAILBOX_NOT_FOUND"), MAILBOX, reply]
        return await self.client.agent(name, mailbox="box", key="").__aenter__()

    async def beat(self, *replies: bytes) -> list[str]:
        """The verbs of its requests."""
        self.server.subjects.clear()
        self.server.replies += replies
        await beat(self.client)
        return [subject.split(".")[3] for subject in self.server.subjects]


@pytest.fixture
async def scripted() -> AsyncIterator[Scripted]:
    async with ScriptedServer() as server, mq9.connect(server.address) as client:
        client.reading().heartbeats.interval_s = 3600  # only the test beats
        yield Scripted(server, client)


async def test_agents_report_only_if_the_broker_counts_fewer(scripted: Scripted) -> None:
    for name in ("ada", "bob"):
        await scripted.start(name)
    assert await scripted.beat(b'{"error":"","agents":2}') == ["KEEPALIVE"]
    assert await scripted.beat(OK) == ["KEEPALIVE"]  # a shard has not replied
    assert await scripted.beat(failure("INTERNAL")) == ["KEEPALIVE"]
    assert await scripted.beat(b'{"error":"","agents":1}', LEASED, LEASED) == [
        "KEEPALIVE",
        "REPORT",
        "REPORT",
    ]
    assert await scripted.beat(b'{"error":"","agents":2}') == ["KEEPALIVE"]


async def test_agent_reports_until_it_has_the_lease(scripted: Scripted) -> None:
    await scripted.start("ada", OK)
    assert await scripted.beat(OK) == ["REPORT"]
    assert await scripted.beat(LEASED) == ["REPORT"]
    assert await scripted.beat(b'{"error":"","agents":1}') == ["KEEPALIVE"]


async def test_agent_that_cannot_unregister_lapses_with_the_old_lease(scripted: Scripted) -> None:
    heartbeats = scripted.client.reading().heartbeats
    ada, bob, lease_id = (
        await scripted.start("ada"),
        await scripted.start("bob"),
        heartbeats.lease_id,
    )
    scripted.server.replies.append(failure("FORBIDDEN"))
    await ada.__aexit__()
    assert await scripted.beat(LEASED) == ["REPORT"]
    assert bob._instance.lease_id == heartbeats.lease_id != lease_id


async def test_rejected_agent_leaves_the_lease_of_the_others(scripted: Scripted) -> None:
    await scripted.start("ada")
    with pytest.raises(mq9.CapacityError):
        await scripted.start("bob", failure("LIMIT_EXCEEDED"))
    assert await scripted.beat(b'{"error":"","agents":1}') == ["KEEPALIVE"]


async def test_failed_report_is_repeated_although_the_agent_is_leased(scripted: Scripted) -> None:
    ada = await scripted.start("ada")
    scripted.server.replies.append(failure("FORBIDDEN"))
    with pytest.raises(mq9.Forbidden):
        await ada.report(status="busy")
    assert await scripted.beat(b'{"error":"","agents":1}', LEASED) == ["KEEPALIVE", "REPORT"]
    assert await scripted.beat(b'{"error":"","agents":1}') == ["KEEPALIVE"]


async def test_forgotten_agent_returns_with_its_report(client: mq9.Client) -> None:
    names = [f"Zebra {uuid.uuid4().hex[:8]}" for _ in range(2)]
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(client.agent(name)) for name in names]
        await first.report(status="busy")
        await client.agent_unregister(name=first.name)
        await beat(client)
        [found] = (await client.command("AGENT.DISCOVER", fields={"name": first.name}))["agents"]
        assert found["status"] == "busy"
        assert first._instance.lease_id == second._instance.lease_id
        assert (
            await client.command("AGENT.KEEPALIVE", fields={"lease": first._instance.lease_id})
        )["agents"] == 2
    assert (await client.command("AGENT.KEEPALIVE", fields={"lease": first._instance.lease_id}))[
        "agents"
    ] == 0


async def status_of(client: mq9.Client, agent: mq9.Agent) -> str:
    for _ in range(2):  # the first may only wait for an earlier report
        await beat(client)
    [found] = (
        await client.command("AGENT.DISCOVER", fields={"name": agent.name, "status": "any"})
    )["agents"]
    return str(found["status"])


async def echo(text: str) -> str:
    return text


async def test_agent_whose_worker_has_failed_is_not_online(client: mq9.Client) -> None:
    """As after the restore of an older backup, the broker knows neither the agent nor its mailbox."""
    async with client.agent(f"Zebra {uuid.uuid4().hex[:8]}") as agent:
        async with agent.work(echo) as worker:
            await client.agent_unregister(name=agent.name)
            await client.mailbox_remove(agent.address)
            with pytest.raises(mq9.NotFound):
                await worker.wait()
            assert await status_of(client, agent) == "unavailable"
        async with client.work(agent.name, echo):
            assert await status_of(client, agent) == "online"
            assert await (await client.submit(agent.address, "hello")).result() == "hello"
        # the program itself has ended this worker
        assert await status_of(client, agent) == "online"


async def listed(client: CommandClient, **filters: str) -> list[dict[str, str]]:
    return (await client.command("AGENT.DISCOVER", fields=filters))["agents"]


def status_while_blocked(client: mq9.Client, name: str) -> str:
    """Block the event loop of the caller for two heartbeats. Returns the status of the agent."""
    reading = client.reading()

    async def observe() -> str:
        for _ in range(2):
            await reading.heartbeats.beat()
            await asyncio.gather(*reading.heartbeats._reports.values())
        [agent] = await listed(reading.client, name=name, status="any")
        return agent["status"]

    return asyncio.run_coroutine_threadsafe(observe(), reading.loop).result(30)


@pytest.mark.slow
async def test_agent_with_a_hung_loop_is_unavailable(client: mq9.Client) -> None:
    name = f"hung {uuid.uuid4().hex}"
    client.reading().heartbeats.hung_after_s = 0

    async def long_step(_: str) -> str:
        return status_while_blocked(client, name)

    async with client.agent(name) as agent, agent.work(long_step):
        updates = client.agent_watch(prefix=name)
        await anext(updates)
        assert status_while_blocked(client, name) == "unavailable"
        async for update in updates:  # it reports by itself that the loop runs again
            if update.changed[0]["status"] == "online":
                break
        assert await (await client.submit(name, "work")).result() == "online"


@pytest.mark.slow
async def test_excluded_agent_is_not_found_until_restored(client: mq9.Client) -> None:
    name = f"excluded {uuid.uuid4().hex}"
    async with client.agent(name) as agent:
        await client.agent_revoke(name)
        await agent.report(status="online", state="active")
        assert not await listed(client, name=name, status="any")
        await client.agent_restore(name)
        assert len(await listed(client, name=name)) == 1
