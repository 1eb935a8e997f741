"""Subscriptions of the published, unmodified Python SDK (PyPI robustmq 1.0.0): priorities, reconnects,
groups, directory."""

import asyncio
import json
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import nats
import pytest

from tests.support.nats_py import wait_until_processed
from tests.support.server import ServerProcess

sdk = pytest.importorskip(
    "robustmq.mq9", reason="robustmq is not installed (pip install robustmq==1.0.0)"
)

TIMEOUT_S = 30  # only a failing test waits this long

pytestmark = [pytest.mark.interop, pytest.mark.anyio]


@asynccontextmanager
async def client(server: ServerProcess) -> AsyncIterator[Any]:
    """An SDK client that reconnects quickly after a restart."""
    async with sdk.Client(
        server.url, reconnect_time_wait=0.05, max_reconnect_attempts=1000
    ) as connected:
        yield connected


async def receive(received: asyncio.Queue[Any], count: int) -> list[Any]:
    async with asyncio.timeout(TIMEOUT_S):
        return [await received.get() for _ in range(count)]


async def restart(server: ServerProcess, *subscribers: Any, how: str = "stopped") -> None:
    """Restart the broker, and wait until the clients have reconnected and subscribed again."""
    reconnected = [asyncio.Event() for _ in subscribers]

    def callback(event: asyncio.Event) -> Callable[[], Awaitable[None]]:
        async def on_reconnected() -> None:
            event.set()

        return on_reconnected

    for subscriber, event in zip(subscribers, reconnected, strict=True):
        subscriber._nc._reconnected_cb = callback(event)
    if how == "killed":
        for subscriber in subscribers:
            # if the kill is between a write and its receipt, the broker repeats the write
            await subscriber._nc.flush()
        server.kill()
    server.restart()
    async with asyncio.timeout(TIMEOUT_S):
        for subscriber, event in zip(subscribers, reconnected, strict=True):
            await event.wait()
            await subscriber._nc.flush()


@pytest.mark.parametrize("priority", [*sdk.Priority, "high", "normal", "low"])
async def test_subscription_receives_only_its_priority(
    shared_server: ServerProcess, priority: Any
) -> None:
    received: asyncio.Queue[Any] = asyncio.Queue()
    async with client(shared_server) as agent:
        mailbox = await agent.create(ttl=600)
        for time in ("stored", "live"):
            for word in ("low", "normal", "high"):
                await agent.send(mailbox.mail_id, f"{time} {word}", priority=word)
            if time == "stored":
                await agent.list(mailbox.mail_id)  # after this reply, the messages are stored
                await agent.subscribe(mailbox.mail_id, received.put, priority=priority)
        messages = await receive(received, 2)
        await agent.list(mailbox.mail_id)  # the broker pushes all messages before this reply
        word = sdk.Priority(priority).value
        assert [each.payload.decode() for each in messages] == [f"stored {word}", f"live {word}"]
        assert {each.priority.value for each in messages} == {word}
        assert received.empty()


async def test_text_bytes_and_json_arrive_unchanged(shared_server: ServerProcess) -> None:
    received: asyncio.Queue[Any] = asyncio.Queue()
    payloads = [
        "text ü",
        b"\x00\xff\r\n",
        {"job": [1, 2]},
        json.dumps({"msg_id": "mine", "payload": "x"}),
        "",
        "x" * 500_000,
    ]
    async with client(shared_server) as agent:
        mailbox = await agent.create(ttl=600)
        await agent.subscribe(mailbox.mail_id, received.put)
        for payload in payloads:
            await agent.send(mailbox.mail_id, payload)
        messages = await receive(received, len(payloads))
    expected = [
        p if isinstance(p, bytes) else (p if isinstance(p, str) else json.dumps(p)).encode()
        for p in payloads
    ]
    assert [each.payload for each in messages] == expected
    assert {each.mail_id for each in messages} == {mailbox.mail_id}


async def test_unsubscribe_ends_a_subscription(shared_server: ServerProcess) -> None:
    received: asyncio.Queue[Any] = asyncio.Queue()
    async with client(shared_server) as agent:
        mailbox = await agent.create(ttl=600)
        subscription = await agent.subscribe(mailbox.mail_id, received.put)
        await agent.send(mailbox.mail_id, "one")
        await receive(received, 1)
        await subscription.unsubscribe()
        await agent.send(mailbox.mail_id, "two")
        assert len(await agent.list(mailbox.mail_id)) == 2
        assert received.empty()


async def test_delete_of_an_unknown_message_succeeds(shared_server: ServerProcess) -> None:
    async with client(shared_server) as agent:
        mailbox = await agent.create(ttl=600)
        await agent.delete(mailbox.mail_id, "7")


@pytest.mark.slow
async def test_subscriber_receives_everything_again_after_a_restart(server: ServerProcess) -> None:
    """A plain subscription has no stored position. A reconnect is a new SUB, and each SUB starts with the
    stored messages."""
    received: asyncio.Queue[Any] = asyncio.Queue()
    async with client(server) as agent:
        mailbox = await agent.create(ttl=600)
        await agent.subscribe(mailbox.mail_id, received.put)
        for text, priority in (("one", "low"), ("two", "high")):
            await agent.send(mailbox.mail_id, text, priority=priority)
            assert [each.payload.decode() for each in await receive(received, 1)] == [text]
        await restart(server, agent)
        assert [each.payload for each in await receive(received, 2)] == [b"two", b"one"]
        await agent.send(mailbox.mail_id, "three")
        assert [each.payload for each in await receive(received, 1)] == [b"three"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stopped", "killed"])
async def test_queue_group_keeps_its_position_after_a_restart(
    server: ServerProcess, how: str
) -> None:
    received: asyncio.Queue[Any] = asyncio.Queue()
    async with client(server) as one, client(server) as other:
        mailbox = await one.create(ttl=600)
        for worker in (one, other):
            await worker.subscribe(mailbox.mail_id, received.put, queue_group="workers")
        done: list[int] = []
        for first in range(0, 60, 20):
            for job in range(first, first + 20):
                await one.send(mailbox.mail_id, str(job))
            done += [int(each.payload) for each in await receive(received, 20)]
            await restart(server, one, other, how=how)
        assert sorted(done) == list(range(60))
        await one.list(mailbox.mail_id)
        await other.list(mailbox.mail_id)
        assert received.empty()


async def test_new_members_receive_the_remaining_messages(shared_server: ServerProcess) -> None:
    received: asyncio.Queue[Any] = asyncio.Queue()
    async with client(shared_server) as boss:
        mailbox = await boss.create(ttl=600)
        for job in range(10):
            await boss.send(mailbox.mail_id, str(job))
        async with client(shared_server) as worker:
            await worker.subscribe(mailbox.mail_id, received.put, queue_group="workers")
            first = await receive(received, 10)
        for job in range(10, 20):
            await boss.send(mailbox.mail_id, str(job))
        async with client(shared_server) as worker:
            await worker.subscribe(mailbox.mail_id, received.put, queue_group="workers")
            second = await receive(received, 10)
    assert [int(each.payload) for each in [*first, *second]] == list(range(20))


@pytest.mark.slow
async def test_directory_announces_a_public_mailbox_and_its_end(
    shared_server: ServerProcess,
) -> None:
    """The SDK creates the mailbox; subscribers of the public directory receive both events."""
    name = f"interop.public.{secrets.token_hex(4)}"
    listener = await nats.connect(shared_server.url)
    early = await listener.subscribe("$mq9.AI.PUBLIC.LIST")
    await wait_until_processed(listener)
    async with client(shared_server) as agent:
        mailbox = await agent.create(ttl=1, public=True, name=name, desc="for everybody")
        assert (mailbox.mail_id, mailbox.public) == (name, True)
        with pytest.raises(ValueError, match="name is required"):
            await agent.create(ttl=1, public=True)
    late = await listener.subscribe("$mq9.AI.PUBLIC.LIST")
    created, expired = (
        {"event": event, "mail_id": name, "desc": "for everybody", "ttl": 1}
        for event in ("created", "expired")
    )
    for subscription in (early, late):
        events = []
        async with asyncio.timeout(TIMEOUT_S):
            async for message in subscription.messages:
                event = json.loads(message.data)
                if event["mail_id"] == name:
                    events.append(event)
                if len(events) == 2:
                    break
        assert events == [created, expired]
    await listener.close()
