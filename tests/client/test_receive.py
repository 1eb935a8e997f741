"""`client.receive`: one message after the other, and each of them once."""

import asyncio
import threading

import pytest
from anyio.lowlevel import checkpoint

import mq9
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

DEADLINE_S = 30  # only a failing test reaches it


async def _deliveries(client: mq9.Client, mailbox: str) -> list[tuple[str, int]]:
    """The messages that the group can get now."""
    messages = await client.fetch(mailbox, group_name="default", max_wait_s=0, hold=True)
    return [(message.text, message.deliveries) for message in messages]


async def test_next_call_acknowledges_the_previous_message(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    for text in ("question 1", "question 2"):
        await client.send(box, text)
        assert (await client.receive(box)).text == text
    (group,) = (await client.mailbox_info(box)).groups
    assert (group.lag, group.unacked) == (1, 1)


async def test_end_of_the_program_acknowledges_the_last_message(
    shared_server: ServerProcess, client: mq9.Client, box: mq9.Mailbox
) -> None:
    await client.send(box, "a")
    await client.send(box, "b")
    async with mq9.connect(shared_server.url) as other:
        await other.receive(box)
    assert await _deliveries(client, box) == [("b", 1)]


async def test_failed_program_gets_its_last_message_again(
    shared_server: ServerProcess, client: mq9.Client, box: mq9.Mailbox
) -> None:
    async def fail() -> None:
        async with mq9.connect(shared_server.url) as other:
            await other.receive(box)
            raise ZeroDivisionError

    await client.send(box, "a")
    with pytest.raises(ZeroDivisionError):
        await fail()
    assert await _deliveries(client, box) == [("a", 2)]


async def test_receive_waits_until_a_message_arrives(client: mq9.Client, box: mq9.Mailbox) -> None:
    with pytest.raises(mq9.RequestTimeout, match="no message arrived"):
        await client.receive(box, timeout_s=0.1)
    async with asyncio.timeout(DEADLINE_S):
        waiting = asyncio.create_task(client.receive(box))
        while not (await client.mailbox_info(box)).groups:
            pass
        await client.send(box, "late")
        assert (await waiting).text == "late"


async def test_cancelled_receive_loses_no_message(client: mq9.Client, box: mq9.Mailbox) -> None:
    async with asyncio.timeout(DEADLINE_S):
        waiting = asyncio.create_task(client.receive(box))
        while not (await client.mailbox_info(box)).groups:
            pass
        waiting.cancel()
        await asyncio.wait([waiting])
        await client.send(box, "late")
        message = await client.receive(box)
        assert (message.text, message.deliveries) == ("late", 1)


async def test_message_that_arrives_during_a_cancellation_returns(
    shared_server: ServerProcess, client: mq9.Client, box: mq9.Mailbox
) -> None:
    """`asyncio.timeout` and `asyncio.wait` cancel at any moment: here in each of the steps after the arrival."""
    received = client._connection.nats.stats
    async with asyncio.timeout(DEADLINE_S), mq9.connect(shared_server.url) as other:
        for steps in range(8):
            waiting = asyncio.create_task(client.receive(box))
            await client.mailbox_info(box)
            before = received["in_msgs"]
            await other.send(box, str(steps))
            while received["in_msgs"] == before:
                await checkpoint()
            for _ in range(steps):
                await checkpoint()
            waiting.cancel()
            await asyncio.wait([waiting])
            message = await other.receive(box) if waiting.cancelled() else waiting.result()
            assert message.text == str(steps)
            assert await message.ack()


async def test_short_timeout_after_a_cancelled_call(client: mq9.Client, box: mq9.Mailbox) -> None:
    """The FETCH of the first call still waits."""
    waiting = asyncio.create_task(client.receive(box))
    while not (await client.mailbox_info(box)).groups:
        pass
    waiting.cancel()
    await asyncio.wait([waiting])
    fetching = next(iter(client.reading().inboxes._inboxes.values()))._fetching
    with pytest.raises(mq9.RequestTimeout):
        await client.receive(box, timeout_s=0.05)
    assert fetching is not None
    assert not fetching.done()


async def test_message_can_be_returned(client: mq9.Client, box: mq9.Mailbox) -> None:
    await client.send(box, "a")
    async with asyncio.timeout(DEADLINE_S):
        message = await client.receive(box)
        await message.nack(delay_s=0)
        message = await client.receive(box)
        assert message.deliveries == 2
        assert await message.ack()
        assert await message.ack()
    assert await _deliveries(client, box) == []


async def test_two_tasks_cannot_receive_from_one_mailbox(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    """The second call would acknowledge the message that the first task still processes."""
    go_on = asyncio.Event()

    async def process() -> None:
        await client.receive(box)
        go_on.set()
        await asyncio.Event().wait()

    await client.send(box, "a")
    async with asyncio.timeout(DEADLINE_S):
        processing = asyncio.create_task(process())
        await go_on.wait()
        with pytest.raises(mq9.RequestError, match="another task receives"):
            await client.receive(box)
        processing.cancel()
        await asyncio.wait([processing])


def test_threads_share_a_client(shared_server: ServerProcess) -> None:
    with mq9.connect_sync(shared_server.url) as client:
        box = client.mailbox_create()
        client.send(box, "a")
        client.send(box, "b")
        thread = threading.Thread(target=lambda: client.receive(box).ack())
        thread.start()
        thread.join()
        assert client.receive(box).text == "b"
        client.mailbox_remove(box)
