"""A program that runs for months keeps nothing of the agents and readers that have ended."""

import asyncio
import gc
import uuid
import weakref
from contextlib import aclosing

import pytest

import mq9
from mq9.client.requests.own_agents import OwnAgents

pytestmark = pytest.mark.anyio

DEADLINE_S = 60  # only a failing test reaches it
OTHER_KEY = "the key of one agent, which no file has"


def new_name() -> str:
    return f"zebra.{uuid.uuid4().hex[:8]}"


async def run_agent(client: mq9.Client, key: str | None = None) -> str:
    """Start and end a new agent, and return its public address as plain text."""
    async with client.agent(name := new_name(), key=key):
        return name


def known_agents(client: mq9.Client) -> set[str]:
    return {address.removesuffix(".dead") for address in client.own_mailboxes} | {
        *client.own_agents
    }


async def test_client_keeps_only_the_latest_ended_agents(client: mq9.Client) -> None:
    client.agent_records.ended_max = 1
    async with client.agent(running := new_name()):
        *_, latest = [await run_agent(client) for _ in range(3)]
        assert known_agents(client) == {running, latest}


async def test_forgotten_agent_is_found_with_the_agent_key(client: mq9.Client) -> None:
    client.agent_records.ended_max = 0
    async with client.agent(address := new_name()) as me:
        await client.send(address, "poison")
        [message] = await client.fetch(address, group_name="g", deliver="earliest", fence=True)
        await client.ack(me.address, "g", [message.msg_id], fence=message.fence, outcome="dead")
    assert not known_agents(client)
    [dead] = await client.fetch(f"{address}.dead", deliver="earliest", max_wait_s=20)
    assert dead.text == "poison"
    for each in (f"{address}.dead", address):
        await client.mailbox_remove(each)
    assert not known_agents(client)


@pytest.mark.parametrize("name", ["zebra.{}", "Zebra {}", ".net{}", "v1..{}"])
async def test_forgotten_agent_can_be_unregistered(client: mq9.Client, name: str) -> None:
    client.agent_records.ended_max = 0
    async with client.agent(name := name.format(uuid.uuid4().hex[:8])) as me:
        address = str(me.address)
    await client.agent_register({"name": name, "description": "sleeps"})
    del client.own_mailboxes[address]
    await client.agent_unregister(address, name=name)
    assert not (await client.command("AGENT.DISCOVER", fields={"name": name}))["agents"]


async def test_token_of_another_key_stays_until_the_mailbox_is_removed(client: mq9.Client) -> None:
    client.agent_records.ended_max = 0
    address = await run_agent(client, OTHER_KEY)
    await run_agent(client)
    assert known_agents(client) == {address}
    await client.mailbox_remove(address)
    assert not known_agents(client)


@pytest.mark.slow
async def test_token_stays_if_the_broker_needs_credentials(start_server) -> None:
    token = "t" * 32
    async with mq9.connect(start_server(embedding="none", token=token).url, token=token) as client:
        client.agent_records.ended_max = 0
        address = await run_agent(client)
        assert known_agents(client) == {address}
        await client.mailbox_remove(address)
        assert not known_agents(client)


async def test_agent_that_fails_to_start_is_forgotten(client: mq9.Client) -> None:
    client.agent_records.ended_max = 0
    with pytest.raises(mq9.Mq9Error):
        await client.agent(new_name(), card={"too_long": "x" * 2**24}).__aenter__()
    assert not known_agents(client)


def test_mailbox_stays_known_while_any_instance_runs() -> None:
    by_name: dict[str, str] = {}
    by_address: dict[str, str] = {}
    agents = OwnAgents(by_name, by_address)
    agents.ended_max = 0
    for name in ("twice", "twice", "once"):
        agents.add(name, "box~token", is_derivable=True)
        agents.count_instance(name, "box~token", 1)
    agents.count_instance("once", "box~token", -1)
    agents.count_instance("twice", "box~token", -1)
    agents.on_mailbox_removed("box")
    agents.on_mailbox_removed("box.dead")
    assert (by_name, by_address["box"]) == ({"twice": "box~token"}, "box~token")
    assert by_address["box.dead"] == "box.dead~token"
    agents.count_instance("twice", "box~token", -1)
    assert by_name == by_address == {}


@pytest.mark.slow
async def test_ended_workers_consumers_tasks_and_watches_are_freed(client: mq9.Client) -> None:
    async def double(number: int) -> int:
        return 2 * number

    async def session() -> list[weakref.ref[object]]:
        async with client.agent(new_name()) as me:
            async with me.work(double) as worker:
                # The worker gets tasks through a window once it has found the mailbox empty.
                while not worker._window.is_open:
                    assert await (await client.submit(me.address, 1)).result() == 2
                task = await client.submit(me.address, 2)
                assert await task.result() == 4
            await client.send(me.address, "hello")
            async with me.consume() as consumer:
                await anext(aiter(consumer))
        async with aclosing(client.agent_watch(prefix=me.name)) as watch:
            await anext(watch)
        await client.mailbox_remove(me.address)
        return [weakref.ref(each) for each in (me, worker, consumer, task, watch)]

    first = await session()
    async with asyncio.timeout(DEADLINE_S):
        while any(each() is not None for each in first):
            await session()  # The client drops ended consumers when it starts further ones.
            gc.collect()
