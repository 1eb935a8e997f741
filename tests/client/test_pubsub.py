"""However a subscription ends, its messages stop counting, so that a paused link reads again."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from mq9.client.transport.connection import nats_connection
from mq9.client.transport.pubsub import WAITING_BYTES_MAX, Msg, PubSub
from tests.support.nats_server import NatsServer

pytestmark = pytest.mark.anyio

TIMEOUT_S = 5  # Only a failing test waits for this time.
MESSAGES = 3  # Only all of them together pause the link, and two keep it paused.
PAYLOAD = bytes(WAITING_BYTES_MAX // MESSAGES + 1)


@pytest.fixture
def url(nats_server: NatsServer) -> str:
    return nats_server.url


@pytest.fixture
async def nats(url: str) -> AsyncIterator[PubSub]:
    async with nats_connection(url, {}) as nats:
        yield nats


async def pause(nats: PubSub, url: str) -> None:
    """Publish to the subject `big` until the link of `nats` is paused."""
    await nats.flush()
    async with asyncio.timeout(TIMEOUT_S), nats_connection(url, {}) as other:
        for _ in range(MESSAGES):
            await other.publish("big", PAYLOAD)
        while not nats._is_paused:
            await other.flush()


async def check_reads_again(nats: PubSub) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        await nats.flush()
    assert nats._waiting_bytes == 0


async def hang(_: Msg) -> None:
    await asyncio.Event().wait()


async def test_unsubscribing_resumes_the_link(nats: PubSub, url: str) -> None:
    subscription = await nats.subscribe("big", cb=hang)
    await pause(nats, url)
    await subscription.unsubscribe()
    await subscription.unsubscribe()  # Nothing is subtracted twice.
    await check_reads_again(nats)


async def test_callback_can_unsubscribe_itself(nats: PubSub, url: str) -> None:
    go_on, seen = asyncio.Event(), []

    async def leave(msg: Msg) -> None:
        seen.append(msg.subject)
        await go_on.wait()
        await subscription.unsubscribe()

    subscription = await nats.subscribe("big", cb=leave)
    await pause(nats, url)
    go_on.set()
    await check_reads_again(nats)
    assert seen == ["big"]


async def test_failing_callback_gets_the_next_message(
    nats: PubSub, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    go_on = asyncio.Event()

    async def fail(_: Msg) -> None:
        await go_on.wait()
        raise ValueError("a bug")

    await nats.subscribe("big", cb=fail)
    await pause(nats, url)
    go_on.set()
    await check_reads_again(nats)
    assert caplog.messages.count("the callback of a subscription has failed") == MESSAGES


async def test_cancelled_callback_ends_its_subscription(nats: PubSub, url: str) -> None:
    awaited: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    await nats.subscribe("big", cb=lambda _: awaited)
    await pause(nats, url)
    awaited.cancel()
    await check_reads_again(nats)
    await nats.publish("big", b"later")
    await check_reads_again(nats)


async def test_closing_discards_the_waiting_messages(url: str) -> None:
    async with nats_connection(url, {}) as nats:
        await nats.subscribe("big", cb=hang)
        await pause(nats, url)
    assert nats._waiting_bytes == 0
