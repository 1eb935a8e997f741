"""Slow work runs once: workers keep their messages across restarts. sdk/conformance tests renewals and lost connections."""

import asyncio
import sys
from pathlib import Path

import pytest

import mq9
from tests.support.process import Process
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

ROOT = str(Path(__file__).parents[2])
DEADLINE_S = 30  # only a failing test reaches it


async def _fill(client: mq9.Client, mailbox: str, count: int) -> None:
    await asyncio.gather(*(client.send(mailbox, str(number)) for number in range(1, count + 1)))


async def test_two_workers_share_slow_jobs(
    shared_server: ServerProcess, client: mq9.Client, box: mq9.Mailbox
) -> None:
    """With default options, the first worker does not take the job that the second one could do now."""
    both = asyncio.Barrier(2)

    async def function(_: str) -> None:
        await both.wait()

    await _fill(client, box, 2)
    async with asyncio.timeout(DEADLINE_S), mq9.connect(shared_server.url) as other:
        async with client.work(box, function) as first, other.work(box, function) as second:
            while first.processed_count + second.processed_count < 2:
                await client.mailbox_info(box)
        assert (first.processed_count, second.processed_count) == (1, 1)


@pytest.mark.parametrize("crash", [False, True], ids=["stop", "crash"])
async def test_worker_keeps_its_message_across_a_restart(
    server: ServerProcess, crash: bool
) -> None:
    """The broker stores the lease of a task at once, and that of another message after a second or when it stops."""
    runs: list[int] = []
    started, go_on = asyncio.Event(), asyncio.Event()

    async def function(message: mq9.Message) -> None:
        runs.append(message.deliveries)
        started.set()
        await go_on.wait()

    async with (
        asyncio.timeout(DEADLINE_S),
        mq9.connect(server.url, timeout_s=30, reconnect_delay_s=0.02) as client,
    ):
        mailbox = await client.mailbox_create()
        await (client.submit if crash else client.send)(mailbox, "job")
        async with client.work(mailbox, function) as consumer:
            await started.wait()
            await asyncio.to_thread(server.kill if crash else server.stop)
            await asyncio.to_thread(server.start)
            await client.mailbox_info(mailbox)  # connected again
            async with mq9.connect(server.url) as other:
                assert await other.fetch(mailbox, group_name="default", max_wait_s=0.2) == []
            go_on.set()
            await consumer.drain()
        assert runs == [1]
        assert (await client.mailbox_info(mailbox)).groups[0].lag == 0


@pytest.mark.slow
async def test_consumer_continues_after_a_restart(server: ServerProcess) -> None:
    """The consumer gets every message, and no acknowledged message a second time."""
    async with (
        asyncio.timeout(DEADLINE_S),
        mq9.connect(server.url, timeout_s=30, reconnect_delay_s=0.02) as client,
    ):
        mailbox = await client.mailbox_create()
        seen: list[int] = []
        half, whole = asyncio.Event(), asyncio.Event()

        async def function(message: mq9.Message) -> None:
            if not await message.ack():
                return  # On a slow machine, the short lease can expire. The message comes again.
            seen.append(message.msg_id)
            if len(seen) == 50:
                half.set()
            if len(seen) == 100:
                whole.set()

        async with client.work(mailbox, function, ack_wait_s=1):
            await _fill(client, mailbox, 50)
            await half.wait()
            await asyncio.to_thread(server.kill)
            await asyncio.to_thread(server.start)
            await _fill(client, mailbox, 50)
            await whole.wait()
    assert sorted(seen) == list(range(1, 101))


async def test_message_of_a_killed_worker_goes_to_another(
    shared_server: ServerProcess, client: mq9.Client, box: mq9.Mailbox, tmp_path: Path
) -> None:
    program = (
        "import sys, time, mq9\n"
        "with mq9.connect_sync(sys.argv[1]) as client:\n"
        "    for message in client.consume(sys.argv[2], ack_wait_s=1):\n"
        "        print(message.text, flush=True)\n"
        "        time.sleep(60)\n"
    )
    worker = Process(
        [sys.executable, "-c", program, shared_server.url, box],
        tmp_path / "worker.log",
        {"PYTHONPATH": ROOT},
    )
    await client.send(box, "job")
    async with asyncio.timeout(DEADLINE_S):
        await asyncio.to_thread(worker.spawn)
        assert await asyncio.to_thread(worker.read_line) == "job\n"
        await asyncio.to_thread(worker.kill)
        message = await client.receive(box)
        assert (message.text, message.deliveries) == ("job", 2)


async def test_late_ack_says_that_the_message_is_lost(client: mq9.Client, box: mq9.Mailbox) -> None:
    await client.send(box, "job")
    async with asyncio.timeout(DEADLINE_S):
        message = await anext(aiter(client.consume(box)))
        (again,) = await client.fetch(box, group_name="default", max_wait_s=20, fence=True)
        assert await message.ack() is False
        await client.ack(box, "default", again.msg_id, fence=again.fence)
        with pytest.raises(mq9.DeliveryLost):
            await client.ack(box, "default", again.msg_id, fence=again.fence)
