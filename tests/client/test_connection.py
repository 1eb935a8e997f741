"""What a server can do to the connection of a client."""

import asyncio
from typing import Any

import pytest

import mq9
from mq9.client.transport.connection import nats_connection
from mq9.client.transport.pubsub import Msg
from tests.client.server import MESSAGE, TOO_MANY_WAIT, ScriptedServer
from tests.conftest import MakeServer
from tests.support.nats_server import NatsServer

pytestmark = pytest.mark.anyio

FAST: Any = {"reconnect_delay_s": 0.01, "timeout_s": 30}


async def test_only_the_request_fails_that_ends_the_connection() -> None:
    """The client does not know this error. All waiting calls are repeated, and the others succeed."""
    async with (
        ScriptedServer(rejected="bad") as server,
        mq9.connect(server.address, **FAST) as client,
    ):
        good = [asyncio.create_task(client.send("good", "x")) for _ in range(20)]
        with pytest.raises(mq9.RequestError, match="Strange Violation"):
            await client.send("bad", "x")
        assert await asyncio.gather(*good) == [1] * 20
        assert server.subjects.count("$mq9.AI.MSG.SEND.bad") == 2
        await client.mailbox_list()


@pytest.mark.parametrize("error", ["Slow Consumer", "Stale Connection", "Nobody Knows This", ""])
async def test_client_reconnects_after_any_error(error: str) -> None:
    async with ScriptedServer() as server, mq9.connect(server.address, **FAST) as client:
        await client.mailbox_list()
        server.end(error)
        while client.generation == 1:
            await client.mailbox_list()


async def test_only_lone_requests_are_written_at_once() -> None:
    async with ScriptedServer() as server, mq9.connect(server.address, **FAST) as client:
        exchange = client._connection.exchange

        async def queued_after_start(count: int) -> int:
            sends = [asyncio.create_task(client.send("box", "x")) for _ in range(count)]
            # This runs after the first step of each task, and before the write that they schedule.
            sizes: list[int] = []
            asyncio.get_running_loop().call_soon(lambda: sizes.append(len(exchange._outbox)))
            await asyncio.gather(*sends)
            return sizes[0]

        queued = [await queued_after_start(count) for count in (1, 1, 3, 3, 1, 1)]
    assert queued == [1, 0, 2, 3, 1, 0]


async def test_client_finds_the_other_servers_of_a_cluster() -> None:
    """It uses them with the same credentials when its first server ends, or wants to end."""
    async with ScriptedServer(cluster="a") as second, ScriptedServer(cluster="a") as first:
        first.info["connect_urls"] = [first.address]
        async with mq9.connect(f"nats://a:b@{first.address}", **FAST) as client:
            first.send(b'INFO {"ldm":true,"connect_urls":["%b"]}\r\n' % second.address.encode())
            await client.mailbox_list()
            await first.__aexit__(None, None, None)
            await client.mailbox_list()
        assert (second.connects[0]["user"], second.connects[0]["pass"]) == ("a", "b")


async def test_worker_waits_if_too_many_others_wait() -> None:
    async with ScriptedServer() as server, mq9.connect(server.address, **FAST) as client:
        server.replies = [TOO_MANY_WAIT, TOO_MANY_WAIT, MESSAGE]
        assert (await client.receive("box")).text == "a"


async def test_url_with_only_a_user_contains_a_token() -> None:
    async with ScriptedServer() as server, mq9.connect(f"nats://t%40ken@{server.address}"):
        assert server.connects[0]["auth_token"] == "t@ken"  # of this test
        assert server.connects[0]["name"] == "mq9-python"


async def test_requests_work_over_a_websocket(start_server: MakeServer) -> None:
    """Also more data than one WebSocket message may have."""
    server = start_server(ws_port=0)
    assert server.websocket_url is not None
    async with mq9.connect(server.websocket_url) as client:
        box = await client.mailbox_create()
        await asyncio.gather(*(client.send(box, bytes(600_000)) for _ in range(4)))
        assert (await client.receive(box)).payload == bytes(600_000)


async def test_core_messages_reach_their_subscribers(nats_server: NatsServer) -> None:
    async with (
        nats_connection(nats_server.url, {}) as nats,
        nats_connection(nats_server.url, {}) as other,
    ):
        got: asyncio.Queue[object] = asyncio.Queue()

        async def reply(msg: Msg) -> None:
            await msg.respond(msg.data + b"!")

        async def keep(msg: Msg) -> None:
            got.put_nowait((msg.data, msg.headers))

        inbox = nats.new_inbox()
        await nats.subscribe(inbox, cb=keep)
        subscription = await other.subscribe("a.*", cb=reply)
        await nats.flush()
        await other.flush()
        await nats.publish("a.b", b"hello", reply=inbox)
        assert await got.get() == (b"hello!", None)
        await other.publish(inbox, b"", headers={"X-A": "b: c"})
        assert await got.get() == (b"", {"X-A": "b: c"})
        await subscription.unsubscribe()


async def test_slow_subscriber_stops_the_reading(nats_server: NatsServer) -> None:
    """The program has a limited number of messages in memory, and loses none."""
    async with (
        nats_connection(nats_server.url, {}) as nats,
        nats_connection(nats_server.url, {}) as other,
    ):
        go_on, seen = asyncio.Event(), 0

        async def slow(_: object) -> None:
            nonlocal seen
            await go_on.wait()
            seen += 1

        await nats.subscribe("big", cb=slow)
        await nats.flush()
        for _ in range(40):
            await other.publish("big", bytes(100_000))
        await other.flush()
        link = nats._connection.exchange.link
        assert link is not None
        assert link._transport is not None
        while link._transport.is_reading():
            await other.flush()
        assert nats._waiting_bytes < 2_500_000
        go_on.set()
        while seen < 40:
            await other.flush()
