"""What only Python programs do with time limits, live output and groups: threads, blocked event loops, the synchronous client."""

import asyncio
import threading
from dataclasses import replace
from datetime import timedelta

import anyio
import pytest

import mq9
from mq9.client.consumers.inflight import InflightMessages
from mq9.client.consumers.leases import Lease
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

DEADLINE_S = 60  # only a failing test reaches it


async def test_worker_continues_without_a_thread_that_hangs(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    released, stopped = threading.Event(), threading.Event()

    def work(text: str, task: mq9.RunningTask) -> str:
        if text == "hang":
            released.wait(DEADLINE_S)
            with pytest.raises(mq9.DeliveryLost):
                task.emit("too late")
            stopped.set()
        return text

    async with client.work(box, work):
        hanging = await client.submit(box, "hang", attempt_timeout_s=0.5, max_deliver=1)
        assert await (await client.submit(box, "next")).result(timeout_s=DEADLINE_S / 2) == "next"
        released.set()
        assert await anyio.to_thread.run_sync(stopped.wait, DEADLINE_S)
        with pytest.raises(mq9.TaskFailed, match=r"longer than 0\.5 s"):
            await hanging.result()


def test_batch_with_the_first_time_limit_is_returned() -> None:
    inflight = InflightMessages(limit=100, workers=2)
    lease = Lease("box", "g", 30, lambda *_: None)
    lease.begin("f", 0, 1)
    inflight.add(
        [
            mq9.Message(n, b"", mq9.Priority.NORMAL, 0, headers={"mq9-attempt-timeout": "5"})
            for n in range(4)
        ],
        lease,
        0,
    )
    assert inflight.next(0) is not None
    assert (inflight.is_unbuffered, inflight.clear_surplus(), inflight.fetch_size()) == (
        True,
        [("f", 2), ("f", 3)],
        0,
    )


async def test_parts_leave_while_the_event_loop_is_blocked(
    client: mq9.Client, box: mq9.Mailbox, shared_server: ServerProcess
) -> None:
    seen = threading.Event()

    async def work(_: str, task: mq9.RunningTask) -> bool:
        task.emit("a")
        return seen.wait(DEADLINE_S / 2)

    def read(task_id: str) -> list[tuple[str, object]]:
        parts = []
        with mq9.connect_sync(shared_server.url) as caller:
            for part in caller.task(task_id).stream():
                parts.append((part.kind, part.value))
                seen.set()
        return parts

    task = await client.submit(box, "go")
    reading = asyncio.get_running_loop().run_in_executor(None, read, task.id)
    async with client.work(box, work):
        assert await reading == [("part", "a"), ("result", True)]


async def test_sync_client_with_the_address_of_an_agent(
    client: mq9.Client, shared_server: ServerProcess
) -> None:
    """Each call has a new client, which finds the private mailbox with the agent key."""

    def call(address: str) -> None:
        for step in (
            lambda c: c.schedule(address, timedelta(hours=1), "x").every_s == 3600,
            lambda c: c.schedule_pause(address).paused,
            lambda c: c.schedule_remove(address) is None and c.schedule_list(address) == [],
            lambda c: c.mailbox_update(address, key_limit=2).key_limit == 2,
            lambda c: c.delayed_cancel(address, c.send(address, "x", delay_s=3600)) is None,
        ):
            with mq9.connect_sync(shared_server.url) as other:
                assert step(other)
        with mq9.connect_sync(shared_server.url) as other:
            group = other.task_group(other.submit_many(address, ["a", "b"]).id)
            assert {task.index: task.result() for task in group.as_completed()} == {0: "A", 1: "B"}
            assert (group.results(), group.status().states) == (["A", "B"], {"completed": 2})
            task = other.submit(address, "c", delay_s=3600)
            task.move(delay_s=0)
            assert task.result(timeout_s=DEADLINE_S) == "C"

    async with client.agent("sync.caller.of.groups") as me, me.work(lambda text: text.upper()):
        await anyio.to_thread.run_sync(call, str(me.address))


def use_endless_batches(task: mq9.RunningTask) -> None:
    """Call this before the first part, which creates the sender."""
    task.link.worker = replace(task.link.worker, batch_s=3600)


@pytest.mark.parametrize("batch_output", [True, False])
async def test_later_parts_share_a_request_unless_turned_off(
    client: mq9.Client, box: mq9.Mailbox, batch_output: bool
) -> None:
    """The batch is endless here, so a part that waits for its end never arrives."""
    received = asyncio.Queue()

    async def work(_: str, task: mq9.RunningTask) -> int:
        use_endless_batches(task)
        task.emit("first")
        await received.get()
        task.emit("second")
        for _ in range(5):
            await task.progress("a round trip")
        if not batch_output:
            await received.get()
        return received.qsize()

    values = []
    async with client.work(box, work, batch_output=batch_output):
        async for part in (await client.submit(box, "go")).stream():
            values.append(part.value)
            received.put_nowait(None)
    assert values == ["first", "second", 0]


async def test_full_request_of_parts_does_not_wait(client: mq9.Client, box: mq9.Mailbox) -> None:
    received = asyncio.Queue()
    large = [letter * 50_000 for letter in "abc"]

    async def work(_: str, task: mq9.RunningTask) -> bool:
        use_endless_batches(task)
        task.emit("first")
        await received.get()
        for text in large:
            task.emit(text)
            await task.progress("a round trip")
        return [await received.get() for _ in large[:2]] == large[:2]

    async with client.work(box, work):
        task = await client.submit(box, "go")
        async for part in task.stream():
            received.put_nowait(part.value)
    assert await task.result() is True


@pytest.mark.parametrize("relays", [False, True])
async def test_parts_do_not_wait_behind_a_subtask(
    client: mq9.Client, box: mq9.Mailbox, relays: bool
) -> None:
    """A question of the subtask would overtake the text that it is about."""
    received = asyncio.Queue()

    async def work(role: str, task: mq9.RunningTask) -> str:
        if role == "child":
            task.emit("draft")
            return await received.get()
        use_endless_batches(task)
        task.emit("first")
        await received.get()
        if relays:
            return await task.relay(await task.submit(box, "child"))
        task.emit("draft")
        return await task.call(box, "child")

    async with asyncio.timeout(DEADLINE_S), client.work(box, work):
        task = await client.submit(box, "parent")
        async for part in task.stream():
            received.put_nowait(part.value)
    assert await task.result() == "draft"
