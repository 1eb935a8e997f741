"""The published, unmodified Python SDK (PyPI robustmq 1.0.0): the commands and queue groups of the v1
dialect."""

import asyncio
from typing import Any

import pytest

from tests.support.server import ServerProcess

sdk = pytest.importorskip(
    "robustmq.mq9", reason="robustmq is not installed (pip install robustmq==1.0.0)"
)

TIMEOUT_S = 10

pytestmark = [pytest.mark.interop, pytest.mark.anyio]


async def test_sdk_creates_fills_and_empties_a_mailbox(shared_server: ServerProcess) -> None:
    async with sdk.Client(shared_server.url) as client:
        mailbox = await client.create(ttl=3600)
        for priority in ("low", "normal", "high"):
            await client.send(mailbox.mail_id, f"a {priority} one", priority=priority)
        listed = await client.list(mailbox.mail_id)
        assert [(meta.msg_id, meta.priority.value) for meta in listed] == [
            ("1", "low"),
            ("2", "normal"),
            ("3", "high"),
        ]
        assert all(meta.ts > 0 for meta in listed)
        await client.delete(mailbox.mail_id, "2")
        assert [meta.msg_id for meta in await client.list(mailbox.mail_id)] == ["1", "3"]


async def test_subscriber_receives_stored_and_then_new_messages(
    shared_server: ServerProcess,
) -> None:
    received: asyncio.Queue[Any] = asyncio.Queue()
    async with sdk.Client(shared_server.url) as client:
        mailbox = await client.create(ttl=3600)
        for priority in ("low", "normal", "high"):
            await client.send(mailbox.mail_id, priority.encode(), priority=priority)
        await client.send(mailbox.mail_id, b"")
        await client.list(mailbox.mail_id)  # after this reply, all messages are stored
        await client.subscribe(mailbox.mail_id, received.put)
        await client.send(mailbox.mail_id, {"job": 7}, priority="high")
        messages = [await asyncio.wait_for(received.get(), TIMEOUT_S) for _ in range(5)]
    # The SDK treats an envelope without a payload as the payload. Therefore the body of an empty message is
    # empty.
    stored = [(message.payload, message.priority.value) for message in messages]
    assert stored[:4] == [
        (b"high", "high"),
        (b"normal", "normal"),
        (b"", "normal"),
        (b"low", "low"),
    ]
    assert stored[4] == (b'{"job": 7}', "high")
    assert [message.msg_id for message in messages] == ["3", "2", "", "1", "5"]


async def test_queue_group_distributes_the_jobs(shared_server: ServerProcess) -> None:
    done: asyncio.Queue[tuple[str, Any]] = asyncio.Queue()
    async with sdk.Client(shared_server.url) as one, sdk.Client(shared_server.url) as other:
        mailbox = await one.create(ttl=3600)

        def worker(name: str) -> Any:
            async def work(message: Any) -> None:
                await done.put((name, message.payload))

            return work

        await one.subscribe(mailbox.mail_id, worker("one"), queue_group="workers")
        await other.subscribe(mailbox.mail_id, worker("other"), queue_group="workers")
        await other.list(mailbox.mail_id)  # after this reply, the broker has both subscriptions
        for number in range(40):
            await one.send(mailbox.mail_id, str(number))
        jobs = [await asyncio.wait_for(done.get(), TIMEOUT_S) for _ in range(40)]
    assert sorted(int(payload) for _, payload in jobs) == list(range(40))
    assert {name for name, _ in jobs} == {"one", "other"}


async def test_second_create_of_a_public_mailbox_succeeds(shared_server: ServerProcess) -> None:
    async with sdk.Client(shared_server.url) as client:
        for _ in range(2):
            mailbox = await client.create(
                ttl=3600, public=True, name="interop.tasks", desc="for everybody"
            )
            assert mailbox.mail_id == "interop.tasks"


async def test_sdk_raises_its_own_error_for_a_failure(shared_server: ServerProcess) -> None:
    async with sdk.Client(shared_server.url) as client:
        with pytest.raises(sdk.client.Mq9Error) as failure:
            await client.list("interop.nobody")
    assert (str(failure.value), failure.value.code) == (
        "mailbox interop.nobody does not exist",
        404,
    )
