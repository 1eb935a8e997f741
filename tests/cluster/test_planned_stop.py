"""Real brokers stop while clients of nats-py, which repeats no request, use them."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import nats
import pytest
from nats.aio.client import Client
from nats.js.errors import FetchDisconnectedError

from tests.cluster.processes import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.anyio, pytest.mark.timeout(600)]

TIMEOUT_S = 60
BOXES = [f"box{number}" for number in range(8)]  # in slots of all brokers
STREAMS = [f"S{number}" for number in range(8)]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path, metas=1, embedding="none")
    for broker in cluster.brokers.values():
        del broker.values["lame_duck_close_s"]
    for name in ("b1", "b2"):
        del cluster.brokers[name].values["lame_duck_grace_s"]
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.finish(check=False)


async def command(client: Client, subject: str, body: bytes) -> None:
    assert not json.loads(
        (await client.request(f"$mq9.AI.{subject}", body, timeout=TIMEOUT_S)).data
    )["error"]


async def pull_once(subscription):
    """`fetch` gives up at a reconnect. The reply to its request must still arrive."""
    try:
        return await subscription.fetch(1, timeout=2 * TIMEOUT_S)
    except FetchDisconnectedError:
        message = await subscription._sub.next_msg(2 * TIMEOUT_S)
        assert message.data == b"x"
        return [message]


async def test_no_request_is_lost_and_the_last_ones_do_not_wait(cluster: Cluster) -> None:
    """First one broker stops, with a short grace period. Then the other two stop together, with the default periods."""
    await cluster.settled()
    # nats-py pauses before it tries a server to which it has connected a moment ago.
    moving, staying = [
        await nats.connect(cluster.brokers[name].url, reconnect_time_wait=0.1)
        for name in ("b0", "b1")
    ]
    for box in BOXES:
        await command(staying, "MAILBOX.CREATE", json.dumps({"name": box}).encode())
    pulls = []
    for name in STREAMS:
        await staying.jetstream(timeout=TIMEOUT_S).add_stream(name=name, subjects=[name])
        # it waits only a second for a client, and a machine can be slow
        is_leaving = await cluster.owner(f"$js.{name}") == "b0"
        for number, client in enumerate((staying,) if is_leaving else (staying, moving)):
            subscription = await client.jetstream(timeout=TIMEOUT_S).pull_subscribe(
                name, f"C{number}", stream=name
            )
            pulls.append(asyncio.create_task(pull_once(subscription)))
    await moving.flush(TIMEOUT_S)
    stopped = asyncio.create_task(asyncio.to_thread(cluster.brokers["b0"].stop))

    async def send(client: Client, box: str) -> None:
        while not stopped.done():
            await command(client, f"MSG.SEND.{box}", b"x")

    await asyncio.gather(*(send(client, box) for client in (moving, staying) for box in BOXES))
    for name in STREAMS:
        await staying.jetstream(timeout=TIMEOUT_S).publish(name, b"x")
    assert [len(messages) for messages in await asyncio.gather(*pulls)] == [1] * len(pulls)
    assert (await stopped, moving.stats["reconnects"]) == (0, 1)
    assert staying.stats["reconnects"] == 0

    assert await asyncio.to_thread(cluster.stop_brokers) == {"b1": 0, "b2": 0}
    await asyncio.gather(moving.close(), staying.close(), return_exceptions=True)
    assert "no other broker accepts them" in cluster.brokers["b1"].log
