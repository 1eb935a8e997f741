"""A durable consumer with nats-py and a real server that is killed, and then stopped."""

import asyncio

import nats
import pytest
from nats.aio.msg import Msg

from tests.support.server import ServerProcess


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.server(lame_duck_grace_s=60)
async def test_acks_survive_a_kill_and_a_stop_ends_pulls(server: ServerProcess) -> None:
    client = await nats.connect(server.url, allow_reconnect=False)
    js = client.jetstream(timeout=30)
    await js.add_stream(name="S", subjects=["s"])
    for _ in range(3):
        await js.publish("s", b"x")
    subscription = await js.pull_subscribe("s", "C")
    messages = await subscription.fetch(3, timeout=30)
    await messages[1].ack_sync(timeout=30)
    await client.close()
    server.kill()
    server.restart()

    client = await nats.connect(server.url, allow_reconnect=False)
    js = client.jetstream(timeout=30)
    await js.add_consumer("S", durable_name="idle", deliver_policy="new")
    statuses: asyncio.Queue[dict[str, str]] = asyncio.Queue()

    async def on_status(message: Msg) -> None:
        await statuses.put(message.headers or {})

    await client.subscribe("pulled", cb=on_status)
    await client.publish("$JS.API.CONSUMER.MSG.NEXT.S.idle", b"7", reply="pulled")
    info = await js.consumer_info("S", "C")
    assert (info.num_ack_pending, info.num_pending) == (2, 0)
    stopped = asyncio.create_task(asyncio.to_thread(server.stop))
    status = await asyncio.wait_for(statuses.get(), 30)
    await client.close()
    assert (status["Description"], status["Nats-Pending-Messages"], await stopped) == (
        "Server Shutdown",
        "7",
        0,
    )
