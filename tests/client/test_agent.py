"""`client.agent`: an agent that can be found can be contacted, as long as its program runs."""

import asyncio
import json
import time
import uuid
from pathlib import Path

import pytest

import mq9
from mq9.protocol.agent_names import address_of, hashed_address
from tests.support.real_time import block_for, pause_for
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

VECTORS = json.loads(
    (Path(__file__).parents[2] / "sdk/conformance/vectors/agents.json").read_text()
)["addresses"]
DEADLINE_S = 30  # only a failing test reaches it
POLL_S = 0.1  # while a test waits for the next heartbeat


@pytest.fixture
def name() -> str:
    """A name that only one test uses. It must not fit what other tests search by meaning."""
    return f"Zebra {uuid.uuid4().hex[:8]}"


async def _find(client: mq9.Client, name: str) -> list[str]:
    return [
        agent["mailbox"]
        for agent in await client.agent_discover(name, keywords=True)
        if agent["name"] == name
    ]


async def test_agent_can_be_found_and_contacted(
    client: mq9.Client, shared_server: ServerProcess, name: str
) -> None:
    async with asyncio.timeout(DEADLINE_S), mq9.connect(shared_server.url) as worker:
        async with worker.agent(
            name, "Translates French into English", card={"tags": ["text"]}
        ) as me:
            (address,) = await _find(client, name)
            assert address == me.address == address_of(name)
            await client.send(address, "bonjour")
            assert (await me.receive()).text == "bonjour"
            await me.report(status="busy")
            (agent,) = await client.agent_discover(name, keywords=True, limit=1)
            assert (agent["status"], agent["tags"]) == ("busy", ["text"])
        assert await _find(client, name) == []
        await client.send(address, "later")  # the mailbox stays
        await worker.mailbox_remove(address)


@pytest.mark.slow
async def test_agent_registers_again(server: ServerProcess, name: str) -> None:
    """The registry has forgotten the agent, for example after a restart with other data."""
    async with (
        asyncio.timeout(DEADLINE_S),
        mq9.connect(server.url, timeout_s=30, reconnect_delay_s=0.02) as client,
        client.agent(name),
    ):
        await client.agent_unregister(name=name)
        await asyncio.to_thread(server.kill)
        await asyncio.to_thread(server.start)
        while not await _find(client, name):
            await pause_for(POLL_S)


async def test_agent_stays_registered_while_another_program_runs_it(
    client: mq9.Client, shared_server: ServerProcess, name: str
) -> None:
    async with mq9.connect(shared_server.url) as other, other.agent(name) as remaining:
        async with client.agent(name):
            pass
        assert await _find(client, name) == [remaining.address]
        async with client.agent(name):
            await remaining.report()  # the latest report comes from the other program again
        assert await _find(client, name) == [remaining.address]


async def test_another_program_with_the_same_name_is_reported(
    client: mq9.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with client.agent(name) as me:
        async with client.agent(name):
            assert not caplog.records, "copies of one program may share an agent"
        await me.report(program="other.py")
        async with client.agent(name):
            assert "the program other.py also runs the agent" in caplog.text


@pytest.mark.slow
async def test_agent_stays_online_while_a_function_blocks(
    client: mq9.Client, shared_server: ServerProcess, name: str
) -> None:
    """For example a synchronous call of a language model, which takes a minute."""

    def wait_for_heartbeat() -> None:
        with mq9.connect_sync(shared_server.url) as other:
            (first,) = other.agent_discover(name, keywords=True, limit=1)
            latest, end_s = first, time.monotonic() + DEADLINE_S
            while latest["last_seen"] == first["last_seen"] and time.monotonic() < end_s:
                block_for(POLL_S)
                (latest,) = other.agent_discover(name, keywords=True, limit=1)
            assert latest["last_seen"] > first["last_seen"]

    async with client.agent(name):
        wait_for_heartbeat()  # on the event loop


async def test_agent_without_a_name_is_rejected(client: mq9.Client) -> None:
    with pytest.raises(mq9.RequestError, match="needs a name"):
        client.agent(" ")


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["address"])
async def test_agents_with_different_names_have_different_mailboxes(
    client: mq9.Client, vector: dict[str, str]
) -> None:
    async with client.agent(vector["name"]) as me:
        assert me.address == vector["address"]
        await client.mailbox_remove(me.address)


@pytest.mark.parametrize("is_address", [False, True])
async def test_only_programs_with_the_key_read_the_mail_of_an_agent(
    client: mq9.Client, shared_server: ServerProcess, name: str, is_address: bool
) -> None:
    name = name.lower().replace(" ", ".") if is_address else name
    async with client.agent(name, key="secret") as me, mq9.connect(shared_server.url) as other:
        found = (await _find(other, name))[0]
        await other.send(found, "one")
        for call in (
            other.fetch,
            other.query,
            other.mailbox_info,
            other.mailbox_remove,
            other.task_list,
        ):
            with pytest.raises(mq9.NotFound):
                await call(found)
        with pytest.raises(mq9.Forbidden, match="MQ9_AGENT_KEY"):
            await other.agent(name).__aenter__()
        async with other.agent(name, key="secret") as second:
            assert (await second.receive()).text == "one"
        # a part of the same program
        assert [message.text for message in await other.query(me.address)] == ["one"]
        await client.mailbox_remove(found)


async def test_other_programs_of_the_user_read_the_mail_by_address(
    client: mq9.Client, shared_server: ServerProcess, name: str
) -> None:
    """As in earlier releases, in which every client could read this mailbox."""
    name = name.lower().replace(" ", ".")
    async with client.agent(name) as me, mq9.connect(shared_server.url) as other:
        assert await other.mailbox_create(name, exist_ok=True) == name
        task = await client.submit(name, "one")
        async with other.work(name, str.upper):
            assert await task.result() == "ONE"
        assert [status.id for status in (await other.task_list(name)).tasks] == [task.id]
        await other.send(name, "two")
        assert (await other.receive(name)).text == "two"
        await other.mailbox_remove(name)
        assert (await client.mailbox_info(me.address)).messages == 0


async def test_mailbox_can_have_the_name_of_an_agent(
    client: mq9.Client, shared_server: ServerProcess, name: str
) -> None:
    """As in release 0.4, it is a separate mailbox. Other programs still reach the agent by its name."""
    name = name.lower().replace(" ", "-")
    async with client.agent(name) as me, mq9.connect(shared_server.url) as other:
        assert (await client.mailbox_create(name, public=True)).is_new
        await client.send(name, "for the mailbox")
        await other.send(name, "for the agent")
        await other.send(await other.mailbox_create(name, public=True), "also for the agent")
        assert [message.text for message in await client.query(name)] == ["for the mailbox"]
        assert [message.text for message in await client.query(me.address)] == [
            "for the agent",
            "also for the agent",
        ]
        await client.mailbox_remove(name)


async def test_name_that_is_no_address_exists(client: mq9.Client, name: str) -> None:
    async with client.agent(name) as me:
        await client.send(await client.mailbox_create(name, exist_ok=True), "for the agent")
        assert (await me.receive()).text == "for the agent"


async def test_agent_keeps_the_mail_of_earlier_releases(client: mq9.Client, name: str) -> None:
    """They made the address from the Latin letters and digits of the name, and the mailbox had no owner."""
    earlier = name.lower().replace(" ", ".")
    await client.mailbox_create(earlier, max_deliver=10, dead_letter=f"{earlier}.dead")
    await client.send(earlier, "old")
    for _ in range(2):
        async with client.agent(name) as me:
            assert (me.address, [message.text for message in await client.query(earlier)]) == (
                earlier,
                ["old"],
            )
    # earlier releases gave it the same mailbox
    async with client.agent(name.replace(" ", "-")) as other:
        assert other.address == address_of(other.name)
        await client.mailbox_remove(other.address)
    async with client.agent(earlier) as named:  # its own address belongs to the first agent
        assert named.address == hashed_address(earlier)
        await client.mailbox_remove(named.address)
    await client.mailbox_remove(earlier)


async def test_mailbox_of_another_purpose_is_not_used(client: mq9.Client, name: str) -> None:
    earlier = await client.mailbox_create(name.lower().replace(" ", "."))
    async with client.agent(name) as me:
        assert me.address == address_of(name)
        await client.mailbox_remove(me.address)
    await client.mailbox_remove(earlier)


def test_sync_agent_works_in_threads(shared_server: ServerProcess, name: str) -> None:
    with mq9.connect_sync(shared_server.url) as client, client.agent(name) as me:
        client.send(me.address, "bonjour")
        assert me.receive(timeout_s=DEADLINE_S).text == "bonjour"
        client.send(me.address, "salut")
        for message in me.consume():
            assert message.text == "salut"
            break
        me.report(status="idle")
        client.mailbox_remove(me.address)
