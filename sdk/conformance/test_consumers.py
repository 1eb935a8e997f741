"""Consumers: each message is handled once, and no message is lost or stays leased."""

import asyncio
import base64
from typing import Any

import pytest

import mq9
from sdk.conformance.driver import Driver, DriverError
from tests.client.proxy import Proxy
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

# a short wait, because a stopped consumer returns messages after its last FETCH
GROUP = {"group_name": "g", "max_wait_s": 0.05}


@pytest.fixture
async def other(sdk: Driver, shared_server: ServerProcess) -> Any:
    """Another program, with its own connection."""
    return await sdk.connect(shared_server.url)


async def fill(client: Any, box: str, count: int) -> None:
    await asyncio.gather(*(client.send(box, str(number)) for number in range(1, count + 1)))


async def group(client: Any, box: str, name: str = "g") -> tuple[int, int]:
    """The number of unacknowledged messages, and how many of them are delivered."""
    (info,) = [each for each in (await client.mailbox_info(box)).groups if each.name == name]
    return info.lag, info.unacked


async def returned(client: Any, box: str, count: int) -> list[tuple[int, int]]:
    """The ids and deliveries of messages that the group gets again."""
    messages: list[Any] = []
    while len(messages) < count:
        fetched = await client.fetch(box, group_name="g", max_wait_s=10, hold=True)
        assert fetched, f"the group gets only {messages}"
        messages += fetched
    return sorted((message.msg_id, message.deliveries) for message in messages)


async def test_loop_acknowledges_each_message_once(client: Any, box: str) -> None:
    """K2, K3: requesting the next message acknowledges the current one."""
    await fill(client, box, 150)
    loop = await client.consume(box, num_msgs=20, **GROUP)
    assert [(await loop.next()).msg_id for _ in range(150)] == list(range(1, 151))
    await client.send(box, "last")
    last = await loop.next()
    assert await last.ack()
    assert await last.ack()
    await loop.leave()
    assert await group(client, box) == (0, 0)


async def test_headers_with_any_text(client: Any, box: str) -> None:
    """M1, M2: also the libraries that accept only ASCII send and receive them."""
    await client.send(box, "x", headers={"X-City": "Zürich"}, key="größe", tags=["été"])
    (message,) = await client.fetch(box)
    assert (message.headers, message.key, message.tags) == ({"X-City": "Zürich"}, "größe", ["été"])


async def test_leaving_a_loop_returns_its_messages(client: Any, box: str, other: Any) -> None:
    """K4: the current message and the buffered ones, and no acknowledged message."""
    await fill(client, box, 4)
    loop = await client.consume(box, **GROUP)
    message = [await loop.next() for _ in range(3)][-1]
    assert await message.ack()
    message = await loop.next()
    await loop.leave()
    assert await returned(other, box, 1) == [(4, 2)]
    assert not await message.ack()  # another worker has it


async def test_failed_function(client: Any) -> None:
    """K5: the message comes back, after max_deliver attempts as a dead letter with the reason. Others are not affected."""
    dead = (await client.mailbox_create(ttl_s=600)).send_address
    box = (
        await client.mailbox_create(ttl_s=600, retry_delay_s=[0], max_deliver=2, dead_letter=dead)
    ).address
    await fill(client, box, 2)
    worker = await client.work(box, concurrency=2, **GROUP)
    deliveries = []
    for _ in range(3):
        run = await worker.event("run")
        deliveries.append((run.value, run.message.deliveries))
        await (run.fail("not yet") if run.value == "1" else run.finish(None))
    assert sorted(deliveries) == [("1", 1), ("1", 2), ("2", 1)]
    await worker.drain()
    assert await group(client, box) == (0, 0)


async def test_reconnects(proxy: Proxy, sdk: Driver, client: Any, box: str) -> None:
    """K8: a consumer continues after each lost connection, and neither loses nor repeats messages."""
    behind = await sdk.connect(proxy.url, timeout_s=30, reconnect_delay_s=0.02)
    await fill(client, box, 100)
    loop = await behind.consume(box, ack_wait_s=1, **GROUP)
    seen = []
    for number in range(100):
        seen.append((await loop.next()).msg_id)
        if number % 30 == 10:
            proxy.cut()
    assert sorted(seen) == list(range(1, 101))


async def test_long_interruption(proxy: Proxy, sdk: Driver, client: Any, box: str) -> None:
    """K8: also errors at the deadline of a FETCH do not end a consumer."""
    behind = await sdk.connect(proxy.url, timeout_s=0.2, reconnect_delay_s=0.02)
    # The cut can lose the reply to the first acknowledgement, so that the client counts that message as in progress.
    # If the FETCH with the second message then misses its deadline, that message waits for the end of its lease.
    worker = await behind.work(box, ack_wait_s=5, **GROUP)
    await fill(client, box, 1)
    await (await worker.event("run")).finish(None)
    # Without the acknowledgement, the broker would deliver the first message again.
    while await group(client, box) != (0, 0):
        pass
    proxy.refuse()
    proxy.cut()
    # Each call lasts nearly as long as a FETCH. The first can be sent before the client notices
    # the cut, and then lacks only its reply.
    for expected in ("UnavailableError|RequestTimeout", "UnavailableError", "UnavailableError"):
        with pytest.raises(DriverError, match=expected):
            await behind.mailbox_info(box)
    await proxy.listen()
    await client.send(box, "after")
    assert (await worker.event("run")).value == "after"


async def test_lost_reply_of_a_fetch(proxy: Proxy, sdk: Driver, client: Any, box: str) -> None:
    """K8: a consumer gets the messages of a FETCH whose reply was lost before the end of their lease."""
    behind = await sdk.connect(proxy.url, timeout_s=0.2)
    # first, because a later message could arrive in a window, without a FETCH
    await client.send(box, "its reply is lost")
    proxy.lose_from = b"its reply is lost", base64.b64encode(b"its reply is lost")
    worker = await behind.work(box, **GROUP)
    await proxy.has_dropped.wait()
    await group(client, box)  # the broker has then sent the rest of this reply
    proxy.lose_replies = False
    assert (await worker.event("run")).value == "its reply is lost"


async def test_error_ends_the_consumer(client: Any, box: str) -> None:
    """K9: a loop and `wait` raise the error."""
    await fill(client, box, 1)
    loop = await client.consume(box, **GROUP)
    await loop.next()
    worker = await client.work(box, **GROUP)
    await client.mailbox_remove(box)
    for call in (loop.next, worker.wait):
        with pytest.raises(DriverError, match="NotFound"):
            await call()


async def test_late_acknowledgement(client: Any, box: str, other: Any) -> None:
    """K10, F1: `ack` says whether the message is acknowledged. An outdated fencing token changes nothing."""
    await fill(client, box, 2)
    loop = await client.consume(box, auto_ack=False, **GROUP)
    first, second = await loop.next(), await loop.next()
    await client.ack(box, "g", [first.msg_id], fence=first.fence, outcome="release")
    (again,) = await other.fetch(box, group_name="g", fence=True, max_wait_s=20)
    assert not await first.ack()
    assert await second.ack()
    with pytest.raises(DriverError, match="DeliveryLost"):
        await client.ack(box, "g", first.msg_id, fence=first.fence)
    assert await group(client, box) == (1, 1)
    await other.ack(box, "g", again.msg_id, fence=again.fence)
    assert await group(client, box) == (0, 0)


async def test_lease_is_renewed(client: Any, box: str, other: Any) -> None:
    """F2: no other worker gets a message while a function runs, however long that takes."""
    await fill(client, box, 1)
    worker = await client.work(box, ack_wait_s=1.2, **GROUP)
    run = await worker.event("run")
    assert await other.fetch(box, group_name="g", max_wait_s=2) == []
    await run.finish(None)
    await worker.drain()
    assert await group(client, box) == (0, 0)


async def test_drain_and_stop(client: Any, box: str, other: Any) -> None:
    """K11: functions run in parallel. Drain waits for them, stop cancels them, and both return all other messages."""
    await fill(client, box, 6)
    worker = await client.work(box, concurrency=2, **GROUP)
    runs = [await worker.event("run") for _ in range(2)]
    draining = asyncio.create_task(worker.drain())
    assert [msg_id for msg_id, _ in await returned(other, box, 4)] == [3, 4, 5, 6]
    assert not draining.done()
    for run in runs:
        await run.finish(None)
    await draining
    assert (await group(client, box))[0] == 4
    await other.nack(box, "g", [3])
    worker = await client.work(box, **GROUP)
    run = await worker.event("run")
    await worker.stop()
    await run.event("stopped")
    await worker.stop()
    assert await returned(other, box, 1) == [(3, 2)]


async def test_last_fetch_of_a_stopped_consumer(client: Any, box: str, other: Any) -> None:
    """K11: a message that arrives after the stop goes back to the group at once."""
    worker = await client.work(box, group_name="g", max_wait_s=20)
    while not (await client.mailbox_info(box)).groups:
        pass
    await worker.stop()
    await client.send(box, "x")
    assert await returned(other, box, 1) == [(1, 1)]


async def test_busy_worker_leaves_messages_to_others(client: Any, box: str, other: Any) -> None:
    """K1: with default options, a slow worker has only the message that it works on."""
    await fill(client, box, 10)
    worker = await client.work(box, group_name="g")
    await worker.event("run")
    assert len(await other.fetch(box, group_name="g")) == 9


async def test_work_that_turns_slow_leaves_messages_to_others(
    client: Any, box: str, other: Any
) -> None:
    """K1: a loop returns the batch that it has fetched for fast work, and no attempt counts."""
    await fill(client, box, 150)
    loop = await client.consume(box, ack_wait_s=600, **GROUP)
    own = [await loop.next() for _ in range(40)]
    of_other = []
    while True:
        # This wait is the slow work. It is shorter than the second after which any buffer returns.
        of_other += await other.fetch(
            box, group_name="g", num_msgs=150, max_wait_s=0.4, hold=True, ack_wait_s=600
        )
        if len(own) + len(of_other) >= 145:
            break
        assert len(own) < 70, "the loop still holds its batch"
        own.append(await loop.next())
    msg_ids = [message.msg_id for message in own]
    assert msg_ids == sorted(msg_ids)
    assert {message.deliveries for message in own + of_other} == {1}


async def test_watch(client: Any, box: str) -> None:
    """K12: every message once and in order, also if the most urgent ones fill a whole reply. It records nothing."""
    await asyncio.gather(*(client.send(box, "n") for _ in range(100)))
    await asyncio.gather(*(client.send(box, "u", priority="urgent") for _ in range(1100)))
    loop = await client.watch(box)
    seen = [(await loop.next()).msg_id for _ in range(1200)]
    assert seen == list(range(1, 1201))
    latest = await client.watch(box, deliver="latest")
    waiting = asyncio.create_task(latest.next())
    while not waiting.done():
        await client.send(box, "new")
    first = waiting.result().msg_id
    assert first > 1200
    await client.send(box, "new")
    assert (await latest.next()).msg_id == first + 1
    assert not (await client.mailbox_info(box)).groups


async def test_watch_with_large_headers(
    client: Any, box: str, shared_server: ServerProcess
) -> None:
    """K12: the broker cuts a reply by its size with all headers, and the least urgent messages are missing then."""
    async with mq9.connect(shared_server.url) as sender:
        await sender.send(box, "", priority="low")
        await asyncio.gather(
            *(sender.send(box, "", headers={"large": "x" * 15_000}) for _ in range(300))
        )
    loop = await client.watch(box)
    assert (await loop.next()).msg_id == 1
    await loop.leave()


async def test_receive(sdk: Driver, shared_server: ServerProcess, client: Any, box: str) -> None:
    """K13: the next call and the normal end of the program acknowledge a message. A failed program gets it again."""
    with pytest.raises(DriverError, match="no message arrived"):
        await client.receive(box, timeout_s=0.1)
    calls = [asyncio.create_task(client.receive(box)) for _ in range(2)]
    (rejected,), (waiting,) = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
    assert "receives from" in str(rejected.exception())
    sdk.cancel_running()
    with pytest.raises(DriverError):
        await waiting
    await fill(client, box, 3)
    assert (await client.receive(box)).msg_id == 1
    assert (await client.receive(box)).msg_id == 2
    await client.drain()
    for deliveries in (1, 2):
        program = await sdk.connect(shared_server.url)
        assert (await group(program, box, "default"))[0] == 1
        message = await program.receive(box)
        assert (message.msg_id, message.deliveries) == (3, deliveries)
        if deliveries == 2:
            await message.nack(delay_s=0)
            assert (await program.receive(box)).deliveries == 3
        await program.close()


async def test_returned_message_arrives_again_early(client: Any, box: str) -> None:
    """Y10: a loop returns its message, which arrives again before the loop continues. This does not acknowledge it."""
    await client.send(box, "job")
    loop = await client.consume(box)
    first = await loop.next()
    await first.nack(delay_s=0)
    while not (await client.mailbox_info(box)).groups[0].unacked:
        pass
    assert not await first.ack()
    second = await loop.next()
    assert (second.msg_id, second.deliveries) == (first.msg_id, 2)
    assert await second.ack()
