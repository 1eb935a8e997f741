"""Servers that stop, crash, hang or lose a response: every call succeeds or fails within its deadline."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from anyio.lowlevel import checkpoint

import mq9
from tests.client.proxy import Proxy
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


async def _stored(observer: mq9.Client, mailbox: str, count: int) -> None:
    """Wait until the mailbox has `count` messages."""
    seen: set[int] = set()
    while len(seen) < count:
        start = max(seen, default=0) + 1
        seen |= {
            each.msg_id
            for each in await observer.fetch(
                mailbox, deliver="from_id", from_id=start, max_wait_s=10
            )
        }


async def test_calls_succeed_after_a_server_restart(server: ServerProcess) -> None:
    async with mq9.connect(server.url, timeout_s=30, reconnect_delay_s=0.02) as client:
        mailbox = await client.mailbox_create()
        before = [await client.send(mailbox, f"before {number}") for number in range(20)]
        await asyncio.to_thread(server.kill)
        # No server runs when these calls start. The next server replies to them.
        waiting = [
            asyncio.create_task(client.send(mailbox, f"during {number}")) for number in range(20)
        ]
        await asyncio.to_thread(server.start)
        during = await asyncio.gather(*waiting)
        assert sorted([*before, *during]) == list(range(1, 41))
        texts = {message.text for message in await client.fetch(mailbox)}
        assert texts == {
            f"{when} {number}" for when in ("before", "during") for number in range(20)
        }
        assert client.generation == 2


async def test_send_retried_after_a_crash_is_stored_once(server: ServerProcess) -> None:
    """The responses are lost and the server is killed.
    The next server returns the same ids for the retried sends."""
    async with (
        Proxy(server.port) as proxy,
        mq9.connect(server.url, reconnect_delay_s=0.02) as observer,
    ):
        async with mq9.connect(proxy.url, timeout_s=30, reconnect_delay_s=0.02) as client:
            mailbox = await client.mailbox_create()
            proxy.lose_replies = True
            sends = [asyncio.create_task(client.send(mailbox, f"{number}")) for number in range(50)]
            await _stored(observer, mailbox, 50)
            proxy.refuse()
            await asyncio.to_thread(server.kill)
            proxy.lose_replies = False
            await asyncio.to_thread(server.start)
            await proxy.listen()
            receipts = await asyncio.gather(*sends)
        assert all(receipt.duplicate for receipt in receipts)
        assert sorted(receipts) == list(range(1, 51))
        messages = await observer.query(mailbox)
        assert [(message.msg_id, message.text) for message in messages] == sorted(
            (int(receipt), str(number)) for number, receipt in enumerate(receipts)
        )


@pytest.mark.slow
async def test_deadline_applies_without_a_connection(server: ServerProcess) -> None:
    async with mq9.connect(server.url, reconnect_delay_s=0.02) as client:
        mailbox = await client.mailbox_create()
        await asyncio.to_thread(server.kill)
        with pytest.raises(mq9.UnavailableError, match="not connected to nats://") as caught:
            await client.send(mailbox, b"x", timeout_s=0.2)
        assert not isinstance(caught.value, mq9.RequestTimeout)
        await asyncio.to_thread(server.start)
        await client.send(mailbox, b"x", timeout_s=30)


async def test_client_closes_after_its_last_reconnect_attempt(server: ServerProcess) -> None:
    async with mq9.connect(
        server.url, reconnect_attempts=1, reconnect_delay_s=0.02, timeout_s=60
    ) as client:
        await client.mailbox_create()
        await asyncio.to_thread(server.kill)
        with pytest.raises(mq9.UnavailableError, match="is closed"):
            await client.mailbox_create()  # raises long before its deadline
        assert not client.is_connected


@asynccontextmanager
async def _through_proxy(port: int) -> AsyncIterator[tuple[Proxy, mq9.Client, mq9.Client]]:
    """A proxy, a client that uses it, and a client that does not."""
    async with (
        Proxy(port) as proxy,
        mq9.connect(f"nats://127.0.0.1:{port}") as observer,
        mq9.connect(proxy.url, timeout_s=30, reconnect_delay_s=0.02) as client,
    ):
        yield proxy, client, observer


async def test_await_and_async_with_open_one_connection(shared_server: ServerProcess) -> None:
    async with Proxy(shared_server.port) as proxy, await mq9.connect(proxy.url) as client:
        assert len(proxy._links) == 1
        proxy.cut()
        assert await client.send(await client.mailbox_create(ttl_s=60), b"x") == 1


@pytest.mark.slow
async def test_close_does_not_wait_for_a_server_that_does_not_read(
    shared_server: ServerProcess,
) -> None:
    async with Proxy(shared_server.port) as proxy, asyncio.timeout(30):
        client = await mq9.connect(proxy.url)
        mailbox = await client.mailbox_create(ttl_s=60)
        proxy.freeze()
        sends = [asyncio.create_task(client.send(mailbox, bytes(500_000))) for _ in range(40)]
        await asyncio.wait(sends, return_when=asyncio.FIRST_COMPLETED, timeout=0.1)
        await client.close()
        results = await asyncio.gather(*sends, return_exceptions=True)
        assert all(isinstance(result, mq9.Mq9Error) for result in results)


async def test_delete_succeeds_if_a_lost_attempt_deleted_the_message(
    shared_server: ServerProcess,
) -> None:
    async with _through_proxy(shared_server.port) as (proxy, client, observer):
        mailbox = await client.mailbox_create()
        msg_id = await client.send(mailbox, b"x")
        proxy.lose_replies = True
        deleting = asyncio.create_task(client.delete(mailbox, msg_id))
        while (await observer.mailbox_info(mailbox)).messages:
            pass
        proxy.lose_replies = False
        proxy.cut()
        await deleting
        with pytest.raises(mq9.NotFound):
            await client.delete(mailbox, msg_id)
        await client.mailbox_remove(mailbox)


async def test_create_gets_the_reply_that_was_lost(
    shared_server: ServerProcess,
) -> None:
    async with _through_proxy(shared_server.port) as (proxy, client, observer):
        proxy.lose_replies = True
        making = asyncio.create_task(client.mailbox_create("client.lost.create"))
        await _exists(observer, "client.lost.create")
        proxy.lose_replies = False
        proxy.cut()
        assert (await making).is_new
        with pytest.raises(mq9.AlreadyExists):
            await client.mailbox_create("client.lost.create")
        await client.mailbox_remove("client.lost.create")


async def _exists(observer: mq9.Client, mailbox: str) -> None:
    while True:
        try:
            await observer.mailbox_info(mailbox)
        except mq9.NotFound:
            continue
        return


async def test_long_poll_continues_after_a_reconnect(shared_server: ServerProcess) -> None:
    async with _through_proxy(shared_server.port) as (proxy, client, sender):
        mailbox = await sender.mailbox_create()
        await client.fetch(mailbox, group_name="g", max_wait_s=0.001)  # creates the group
        waiting = asyncio.create_task(client.fetch(mailbox, group_name="g", max_wait_s=30))
        await client.mailbox_info(mailbox)
        proxy.cut()
        await client.mailbox_info(mailbox)  # on the new connection
        await sender.send(mailbox, b"here")
        assert [message.payload for message in await waiting] == [b"here"]
        await sender.mailbox_remove(mailbox)


async def test_client_works_after_a_cancelled_call(client: mq9.Client, box: mq9.Mailbox) -> None:
    waiting = asyncio.create_task(client.fetch(box, max_wait_s=60))
    await client.mailbox_info(box)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    assert not client._connection.exchange.is_waiting
    await client.send(box, b"x")


class PausedLoop(asyncio.SelectorEventLoop):
    """Its clock jumps, as after a long garbage collection in another thread."""

    paused_s = 0.0

    def time(self) -> float:
        return super().time() + self.paused_s

    async def pause(self, seconds: float) -> None:
        self.paused_s += seconds
        for _ in range(3):  # until a task that has slept continues
            await checkpoint()


def test_pause_of_the_client_is_no_silence_of_its_broker(shared_server: ServerProcess) -> None:
    async def run(loop: PausedLoop) -> None:
        async with (
            Proxy(shared_server.port) as proxy,
            mq9.connect(proxy.url, timeout_s=10_000, silence_s=1000) as client,
        ):
            mailbox = await client.mailbox_create(ttl_s=600)
            await loop.pause(1000)
            fetch = asyncio.create_task(client.fetch(mailbox, max_wait_s=20))
            await loop.pause(1000)  # the client sends a PING
            await loop.pause(1000)  # the PONG is still in the proxy
            await client.send(mailbox, "text")
            await fetch
            assert client.generation == 1

    loop = PausedLoop()
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(run(loop))
