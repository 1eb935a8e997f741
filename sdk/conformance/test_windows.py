"""Windows: single messages arrive without a request, and none is lost or repeated if the consumer stops or reconnects."""

import asyncio
from typing import Any

import pytest

from mq9.nats.encoder import error
from mq9.nats.replies import publish
from sdk.conformance.driver import DEADLINE_S, Driver
from sdk.conformance.tap import Tap

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

# no FETCH and no lease ends by itself
GROUP = {"group_name": "g", "max_wait_s": 20, "ack_wait_s": 600}


@pytest.fixture
async def worker(tap: Tap, sdk: Driver, client: Any, box: str) -> Any:
    """A worker behind the tap that has finished message 1, and has opened its window."""
    await client.send(box, "first")
    behind = await sdk.connect(tap.url, timeout_s=DEADLINE_S, reconnect_delay_s=0.02)
    started = await behind.work(box, **GROUP)
    await (await started.event("run")).finish(None)
    await tap.until(tap.has_window)
    await until_group(client, box, (0, 0))
    return started


async def until_group(client: Any, box: str, expected: tuple[int, int]) -> None:
    """Wait for the number of unacknowledged messages, and for how many of them are delivered."""
    async with asyncio.timeout(DEADLINE_S):
        while [(group.lag, group.unacked) for group in (await client.mailbox_info(box)).groups] != [
            expected
        ]:
            pass


async def test_single_messages_need_no_fetch(tap: Tap, client: Any, box: str, worker: Any) -> None:
    """K14: messages and tasks arrive in a window. An ordinary ACK confirms the acknowledgements that have no reply."""
    for msg_id in range(2, 21):
        await client.send(box, str(msg_id))
        run = await worker.event("run")
        assert (run.value, run.message.msg_id, run.message.deliveries) == (str(msg_id), msg_id, 1)
        await run.finish(None)
    task = await client.submit(box, "a task")
    await (await worker.event("run")).finish("its result")
    assert await task.result() == "its result"
    await worker.drain()
    assert len(tap.windows()) < 15  # the first FETCH, and changes of the size
    assert tap.windows().count(None) < 3
    assert len(tap.bodies("DONE")) > 5
    assert tap.acknowledged() >= set(range(1, 21))
    await until_group(client, box, (0, 0))


async def test_idle_consumer_waits_in_a_window(
    tap: Tap, sdk: Driver, client: Any, box: str
) -> None:
    """K21: a worker that has never had a message opens a window, also after a reconnect, and does not poll."""
    behind = await sdk.connect(tap.url, timeout_s=DEADLINE_S, reconnect_delay_s=0.02)
    worker = await behind.work(box, max_wait_s=0.01)
    await tap.until(tap.has_window)
    assert tap.windows() == [None, 1]
    tap.cut()
    tap.published.clear()
    await tap.until(tap.has_window)
    await client.send(box, "first")
    run = await worker.event("run")
    assert (run.value, run.message.deliveries) == ("first", 1)
    await run.finish(None)
    await until_group(client, box, (0, 0))


@pytest.mark.parametrize(
    "options", [{"tags": ["a"]}, {"auto_ack": False}, {}], ids=["tags", "manual", "time-limit"]
)
async def test_window_only_while_idle(
    tap: Tap, sdk: Driver, client: Any, box: str, options: dict[str, Any]
) -> None:
    """K21: a consumer whose messages must not arrive unasked does not poll either. It closes its window at the first one."""
    behind = await sdk.connect(tap.url, timeout_s=DEADLINE_S)
    loop = await behind.consume(box, max_wait_s=0.01, **options)
    for value in ("first", "second"):
        arriving = asyncio.ensure_future(loop.next())
        await tap.until(tap.has_window)
        tap.published.clear()
        if "tags" in options:
            await client.send(box, "for others", tags=["b"])
        await client.send(box, value, tags=["a"], **({} if options else {"attempt_timeout_s": 600}))
        message = await arriving
        assert (await message.value(), message.deliveries) == (value, 1)
        await tap.until(tap.windows)
        assert tap.windows()[0] == 0
        assert await message.ack()
    await tap.until(tap.has_window)


@pytest.mark.parametrize("end", ["status", "error", "inbox"])
async def test_end_that_the_client_has_not_requested(
    tap: Tap, sdk: Driver, client: Any, box: str, end: str
) -> None:
    """K22: the consumer fetches, and opens a window again. No earlier one stays open, which would take messages away."""
    behind = await sdk.connect(tap.url, timeout_s=DEADLINE_S)
    worker = await behind.work(box, max_wait_s=0.01)
    await tap.until(tap.has_window)
    window = tap.requests("FETCH")[-1]
    if end == "status":
        tap.from_client.feed_data(
            publish(window.subject, window.reply, b"", b'{"config": {"window": 0}}')
        )
    elif end == "error":
        # as for a request that a later one has replaced, so the window is still open
        tap.from_client.feed_data(publish(b"$mq9.AI.MAILBOX.INFO.missing", window.reply, b"", b""))
    else:
        inbox = window.reply.decode().rpartition(".")[0]
        tap.to_client.write(error(f'Permissions Violation for Subscription to "{inbox}.*"'))
    await tap.until(lambda: tap.windows().count(None) > 1 and tap.has_window())
    assert tap.open_windows() == [1]
    await client.send(box, "first")
    assert (await worker.event("run")).message.deliveries == 1


async def test_idle_window_follows_a_new_ack_wait(
    tap: Tap, sdk: Driver, client: Any, box: str
) -> None:
    """K21: a worker that takes its lease duration from the mailbox gets a new one before the next message."""
    # the others have a default of their own
    expected_ms = 600_000 if sdk.language in ("js", "go", "csharp") else 30_000
    behind = await sdk.connect(tap.url, timeout_s=DEADLINE_S)
    worker = await behind.work(box, max_wait_s=0.01)
    await tap.until(tap.has_window)
    await client.mailbox_update(box, ack_wait_s=600)
    await tap.until(
        lambda: tap.has_window() and tap.bodies("FETCH")[-1]["config"]["ack_wait_ms"] == expected_ms
    )
    await client.send(box, "first")
    assert (await worker.event("run")).message.deliveries == 1


async def test_headers_in_a_window(tap: Tap, client: Any, box: str, worker: Any) -> None:
    """K14, M1: a message has the same fields as in the reply to a FETCH."""
    await client.send(
        box,
        b"\xff",
        headers={"X-City": "Zürich: 1"},
        key="größe",
        tags=["été", "b"],
        priority="urgent",
        ttl_s=600,
    )
    pushed = (await worker.event("run")).message
    (fetched,) = await client.fetch(box, deliver="from_id", from_id=2)
    for name in ("msg_id", "payload", "headers", "key", "tags", "priority", "create_time_ms"):
        assert pushed.fields[name] == fetched.fields[name]


async def test_dropped_message_leaves_the_window(
    tap: Tap, client: Any, box: str, worker: Any
) -> None:
    """K14: the message of a canceled task does not keep the next one away until its lease ends."""
    task = await client.submit(box, "canceled")
    run = await worker.event("run")
    await task.cancel()
    await run.event("stopped")
    await client.send(box, "next")
    assert (await worker.event("run")).value == "next"


async def test_window_after_a_reconnect(tap: Tap, client: Any, box: str, worker: Any) -> None:
    """K15: the consumer repeats an acknowledgement that was lost with the connection, and opens its window again."""
    await client.send(box, "second")
    run = await worker.event("run")
    tap.is_passing.clear()
    count = len(tap.published)
    await run.finish(None)
    await tap.until(lambda: len(tap.published) > count)
    tap.cut()
    tap.published.clear()
    tap.is_passing.set()
    await until_group(client, box, (0, 0))
    for value in ("third", "fourth"):
        await client.send(box, value)
        run = await worker.event("run")
        assert run.value == value
        await run.finish(None)
    await tap.until(tap.has_window)
    await worker.drain()
    await until_group(client, box, (0, 0))


@pytest.mark.parametrize("end", ["stop", "drain"])
async def test_message_on_its_way_at_the_end(
    tap: Tap, client: Any, box: str, worker: Any, end: str
) -> None:
    """K16: the broker sends a message before it learns that the window ends. The group gets it back, and no attempt counts."""
    tap.is_passing.clear()
    ending = asyncio.ensure_future(getattr(worker, end)())
    await tap.until(lambda: tap.windows()[-1] == 0)
    await client.send(box, "late")
    await until_group(client, box, (1, 1))
    tap.is_passing.set()
    await ending
    (message,) = await client.fetch(box, group_name="g", max_wait_s=10)
    assert (message.msg_id, message.deliveries) == (2, 1)
