"""Ordinary programs neither lose nor repeat work: they cancel calls, block, send large messages, and end at any time."""

import asyncio
import time
from typing import Any

import pytest
from anyio.lowlevel import checkpoint

import mq9
from sdk.conformance.broker import NO_MESSAGES, scripted_broker
from sdk.conformance.driver import DEADLINE_S, Driver, DriverError
from tests.client.server import MESSAGE, TOO_MANY_WAIT, ScriptedServer
from tests.conftest import MakeServer
from tests.support.nats_server import NatsServer
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(90, func_only=True)]


async def test_cancelled_receive(
    sdk: Driver, client: Any, box: str, shared_server: ServerProcess
) -> None:
    """P1: a message that arrives in the moment of the cancellation returns to the group at once."""
    async with mq9.connect(shared_server.url) as other:
        for step in range(10):
            receiving = asyncio.create_task(client.receive(box))
            await checkpoint()
            while not (await client.mailbox_info(box)).groups:
                pass
            await other.send(box, str(step))
            await asyncio.wait([receiving], timeout=step / 1000)
            sdk.cancel_running()
            try:
                message = await receiving
            except DriverError:
                message = await other.receive(box, timeout_s=20)
            assert message.payload == str(step).encode()
            assert await message.ack()


async def test_order_after_cancelled_receive(sdk: Driver, nats_server: NatsServer) -> None:
    """P10: the next `receive` fetches only when such a message is back in the group. Otherwise it would get a later one."""
    delivery = {"error": "", "messages": [{"msg_id": 1, "payload": "YQ==", "fence": "f"}]}
    async with scripted_broker(nats_server) as broker:
        unanswered: asyncio.Queue[tuple[str, str]] = asyncio.Queue()

        def answer(request: dict[str, Any]) -> Any:
            command = request["subject"].split(".")[3]
            if command == "SEND":
                return {"error": "", "msg_id": 1}
            return unanswered.put_nowait((command, broker.reply_subjects[-1]))

        broker.answer = answer
        client = await sdk.connect(nats_server.url, timeout_s=DEADLINE_S)
        receiving = asyncio.create_task(client.receive("box"))
        _, fetch = await unanswered.get()
        sdk.cancel_running()
        with pytest.raises(DriverError):
            await receiving
        # a client may stop to wait for the reply to its release after this time
        patient_until_s = time.monotonic() + 2
        await broker.respond(fetch, delivery)
        _, release = await unanswered.get()
        assert broker.requests[-1]["body"]["outcome"] == "release"
        receiving = asyncio.create_task(client.receive("box"))
        for _ in range(20):  # time for a FETCH that comes too early
            await client.send("other", "x")
        if not unanswered.empty() and time.monotonic() > patient_until_s:
            sdk.cancel_running()
            await asyncio.gather(receiving, return_exceptions=True)
            broker.answer = lambda _: NO_MESSAGES
            pytest.skip(
                "the machine was too slow: the client had stopped waiting for the reply to its release"
            )
        assert unanswered.empty()
        await broker.respond(release, {"error": ""})
        command, fetch = await unanswered.get()
        assert command == "FETCH"
        broker.answer = None
        await broker.respond(fetch, delivery)
        assert (await receiving).msg_id == 1
        await client.drain()


async def test_lease_of_receive(client: Any, shared_server: ServerProcess) -> None:
    """P2: the client renews the lease of a received message in the time that the mailbox defines."""
    box = (await client.mailbox_create(ttl_s=600, ack_wait_s=1.5)).address
    async with mq9.connect(shared_server.url) as other:
        await client.send(box, "slow")
        await client.receive(box)
        with pytest.raises(mq9.RequestTimeout):
            await other.receive(box, timeout_s=2.5)


async def test_many_waiting_workers(sdk: Driver) -> None:
    """P3: a thousand requests may wait for the messages of a mailbox. One more worker waits too."""
    async with ScriptedServer(version="2.10.0") as server:
        client = await sdk.connect(server.address)
        server.replies = [TOO_MANY_WAIT, TOO_MANY_WAIT, MESSAGE]
        assert (await client.receive("box")).payload == b"a"


async def test_large_requests(client: Any, box: str) -> None:
    """P4: a request above a limit of the server fails at once and alone, and the error names the limit."""
    waiting = asyncio.create_task(client.fetch(box, tags=["none"], max_wait_s=2))
    for address, payload, headers, limit in (
        (box, bytes(1024 * 1024), {}, "1048576"),
        (box, "x", {"X-Trace": "v" * 17_000}, "16384"),
        ("a" * 5000, "x", {}, "1024"),
    ):
        with pytest.raises(DriverError, match=limit) as caught:
            await client.send(address, payload, headers=headers)
        assert caught.value.kind == "RequestError"
    await client.send(box, "small")
    assert await waiting == []


async def test_unknown_server_errors(sdk: Driver) -> None:
    """P5: after an error that the client does not know, it connects again, and only the request fails that caused it."""
    async with ScriptedServer(rejected="bad", version="2.10.0") as server:
        client = await sdk.connect(server.address, reconnect_delay_s=0.01, timeout_s=30)
        server.is_silent = True  # so the other requests still wait when the connection ends
        good = [asyncio.create_task(client.send("good", "x")) for _ in range(30)]
        while len(server.subjects) < len(good):
            server.received.clear()
            await server.received.wait()
        with pytest.raises(DriverError, match="Strange Violation"):
            await client.send("bad", "x")
        await asyncio.gather(*good)
        server.end("Slow Consumer")
        await client.send("good", "x")


async def test_encoded_credentials(sdk: Driver, start_server: MakeServer) -> None:
    """P6: a URL may contain encoded characters."""
    server = start_server(user="a@b", password="p@s/s:%")
    await (
        await sdk.connect(server.url.replace("://", "://a%40b:p%40s%2Fs%3A%25@"))
    ).mailbox_create()


async def test_blocking_function(client: Any, box: str, shared_server: ServerProcess) -> None:
    """P7: a function that blocks the event loop, or all threads of the runtime, keeps its message."""
    task = await client.submit(box, "job")
    run = await (await client.work(box, ack_wait_s=1.5)).event("run")
    async with mq9.connect(shared_server.url) as other:
        blocking = asyncio.create_task(run.block(3))
        assert await other.fetch(box, group_name="default", max_wait_s=2.5) == []
        await blocking
    await run.finish("done")
    assert await task.result() == "done"
    assert (await task.status()).attempt == 1


async def test_deadline_of_drain(
    sdk: Driver, shared_server: ServerProcess, client: Any, box: str
) -> None:
    """P8: `drain` ends at its deadline although a function still runs, and the message returns to the group."""
    draining = await sdk.connect(shared_server.url)
    await client.send(box, "job")
    await (await draining.work(box)).event("run")
    async with asyncio.timeout(20):
        await draining.drain(timeout_s=0.1)
        assert (await client.receive(box)).deliveries == 1


@pytest.mark.long
async def test_default_deadline_of_drain(
    sdk: Driver, shared_server: ServerProcess, client: Any, box: str
) -> None:
    """P8: without a deadline, `drain` waits for a function that needs 25 s more."""
    draining = await sdk.connect(shared_server.url)
    task = await client.submit(box, "job")
    run = await (await draining.work(box)).event("run")
    # the suite waits only 20 s for an answer, and the call continues
    drain = asyncio.ensure_future(draining.drain())
    for _ in range(2):
        assert await client.fetch(box, group_name="default", max_wait_s=12.5) == []
    await run.finish("done")
    assert await task.result() == "done"
    await asyncio.gather(drain, return_exceptions=True)
