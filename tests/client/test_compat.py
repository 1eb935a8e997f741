"""The interface of the published SDK."""

import asyncio
import inspect
import json
from typing import Any

import pytest

from mq9 import Client, Consumer, Message, Mq9Client, Mq9Error, Priority
from tests.support.server import ServerProcess


def test_constructor_matches_the_published_sdk() -> None:
    parameters = inspect.signature(Mq9Client).parameters
    assert {name: parameter.default for name, parameter in parameters.items()} == {
        "server": inspect.Parameter.empty,
        "request_timeout": 5.0,
        "reconnect_attempts": 5,
        "reconnect_delay": 2.0,
    }
    with pytest.raises(TypeError):
        Mq9Client()  # type: ignore[call-arg]


def test_message_constructor_matches_the_published_sdk() -> None:
    message = Message(msg_id=1, payload=b"x", priority=Priority.NORMAL, create_time=5)
    assert message == Message(1, b"x", Priority("normal"), 5)
    assert (Priority.NORMAL.value, Priority.URGENT.value, Priority.CRITICAL.value) == (
        "normal",
        "urgent",
        "critical",
    )


@pytest.mark.anyio
async def test_program_for_the_published_sdk_runs_unchanged(shared_server: ServerProcess) -> None:
    """Every call as in the published documentation, with the same results."""
    async with Mq9Client(
        shared_server.url, request_timeout=5.0, reconnect_attempts=5, reconnect_delay=2.0
    ) as client:
        address = await client.mailbox_create(name="compat.box", ttl=300)
        assert address == "compat.box"
        mid1 = await client.send(address, {"type": "task", "id": 1}, priority=Priority.NORMAL)
        await client.send(address, {"type": "interrupt"}, priority=Priority.URGENT)
        await client.send(address, {"type": "abort"}, priority=Priority.CRITICAL)
        await client.send(address, {"status": "running"}, key="status")
        mid_status = await client.send(address, {"status": "done"}, key="status")
        assert await client.send(address, {"delayed": True}, delay=5) == -1
        await client.send(address, b"\x00", tags=["billing", "vip"], ttl=10)

        messages = await client.fetch(
            address, group_name="workers", deliver="earliest", num_msgs=10
        )
        assert [message.priority.value for message in messages][:3] == [
            "critical",
            "urgent",
            "normal",
        ]
        assert json.loads(messages[0].payload) == {"type": "abort"}
        await client.ack(address, "workers", messages[-1].msg_id)
        assert await client.fetch(address, group_name="workers", max_wait_ms=1) == []

        (status,) = await client.query(address, key="status", limit=5, since=1)
        assert (status.msg_id, json.loads(status.payload)) == (mid_status, {"status": "done"})
        await client.delete(address, mid1)
        with pytest.raises(Mq9Error, match="message not found"):
            await client.delete(address, mid1)

        handled: asyncio.Queue[int] = asyncio.Queue()
        errors: asyncio.Queue[tuple[int, str]] = asyncio.Queue()

        async def handler(message: Message) -> None:
            if message.payload == b"\x00":
                raise ValueError("not this one")
            handled.put_nowait(message.msg_id)

        async def on_error(message: Message, failure: Exception) -> None:
            errors.put_nowait((message.msg_id, str(failure)))

        consumer = await client.consume(
            address,
            handler,
            group_name="more",
            deliver="earliest",
            auto_ack=True,
            error_handler=on_error,
        )
        assert isinstance(consumer, Consumer)
        assert consumer.is_running
        assert sorted([await handled.get() for _ in range(3)]) == [2, 3, 5]
        assert (await errors.get())[1] == "not this one"
        await consumer.stop()
        assert (consumer.is_running, consumer.processed_count) == (False, 3)

        await client.agent_register(
            {"name": "compat.agent", "mailbox": address, "payload": "reconciles invoices"}
        )
        await client.agent_report(
            {"name": "compat.agent", "mailbox": address, "report_info": "running"}
        )
        agents = await client.agent_discover(text="reconciles", limit=5)
        assert [agent.get("mailbox") for agent in agents] == [address]
        assert isinstance(agents, list)
        await client.agent_unregister(address)


@pytest.mark.anyio
async def test_published_client_has_the_options_of_the_client(
    shared_server: ServerProcess,
) -> None:
    client: Any
    async with Mq9Client(shared_server.url) as client:
        assert all(isinstance(client, kind) for kind in (Client, Mq9Client))
        box = await client.mailbox_create(name="published.options", ttl=300, exist_ok=True)
        first = await client.send(box, "x", headers={"a": "b"}, msg_id="same", tags=["t"])
        assert (await client.send(box, "x", msg_id="same")).duplicate
        (message,) = await client.fetch(box, deliver="earliest", tags=["t"])
        assert (message.msg_id, message.headers) == (first, {"a": "b"})
        assert (await client.mailbox_info(box)).messages == 1


@pytest.mark.anyio
async def test_consumer_without_a_group_reads_in_the_background(
    shared_server: ServerProcess,
) -> None:
    handled: asyncio.Queue[Message] = asyncio.Queue()
    async with Mq9Client(shared_server.url) as client:
        box = await client.mailbox_create(ttl=60)
        reader = await client.consume(box, handled.put, deliver="earliest", max_wait_ms=1000)
        await client.send(box, "hello")
        assert (await handled.get()).text == "hello"
        await reader.stop()
