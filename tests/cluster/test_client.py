"""The Python client works with a mailbox that moves from broker to broker."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import mq9
from broker_node.storage.layout import slot_of
from meta_service.api.v1 import meta_pb2 as meta
from mq9.client.consumers.consumer import ConsumeOptions
from tests.client.proxy import Proxy
from tests.cluster.processes import Cluster
from tests.meta.cluster import until

pytestmark = pytest.mark.anyio

BOX = "moves"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, metas=1) as started:
        yield started


@pytest.fixture
async def client(cluster: Cluster) -> AsyncIterator[mq9.Client]:
    async with mq9.connect(
        [broker.url for broker in cluster.brokers.values()], timeout_s=30.0
    ) as started:
        await started.mailbox_create(BOX)
        yield started


async def move(cluster: Cluster) -> None:
    """Let another broker lead the mailbox."""
    number = slot_of(BOX.encode(), cluster.slots)

    async def moved() -> bool:
        async with cluster.client() as client:
            slot = next(each for each in (await client.view()).slots if each.slot == number)
            to = next(each for each in slot.isr if each != slot.primary)
            change = meta.TransferPrimary(slot=slot.slot, epoch=slot.epoch, ver=slot.ver, to=to)
            reply = await client.admin(meta.AdminRequest(transfer=change))
            return bool(reply.result.outcome == meta.OK)

    await until("the mailbox to move", moved)
    await cluster.settled()


@pytest.mark.slow
async def test_consumer_keeps_its_messages_after_a_move(
    cluster: Cluster, client: mq9.Client
) -> None:
    """The new leader knows the leases of tasks: it accepts the acknowledgements, and delivers nothing again."""
    for number in range(10):
        await client.submit(BOX, str(number))
    received: list[mq9.Message] = []
    async with client.consume(BOX, **ConsumeOptions(group_name="g", auto_ack=False)) as consumer:
        async for message in consumer:
            received.append(message)
            if len(received) == 5:
                await move(cluster)
            if len(received) == 10:
                assert all(await asyncio.gather(*(each.ack() for each in received)))
                break
    assert sorted(each.text for each in received) == [str(number) for number in range(10)]
    assert [group.lag for group in (await client.mailbox_info(BOX)).groups] == [0]


@pytest.mark.slow
async def test_ack_names_the_lost_deliveries_after_a_move(
    cluster: Cluster, client: mq9.Client
) -> None:
    for number in range(4):
        await client.send(BOX, str(number))
    await client.fetch(BOX, group_name="g", num_msgs=1)
    await move(cluster)
    # The new leader cannot exclude that message 2 had a lease too young to be stored.
    both = await client.fetch(BOX, group_name="g", num_msgs=1)
    with pytest.raises(mq9.DeliveryLost, match="message 2 "):
        await client.ack(BOX, "g", [1, 2])
    assert [message.text for message in both] == ["0"]
    again = await client.fetch(BOX, group_name="g", num_msgs=4)
    assert [message.text for message in again] == ["1", "2", "3"]


@pytest.mark.slow
async def test_late_ack_after_a_move_fails(cluster: Cluster, client: mq9.Client) -> None:
    await client.send(BOX, "0")
    async with client.consume(BOX, group_name="g", auto_ack=False, num_msgs=1) as consumer:
        message = await anext(aiter(consumer))
    await move(cluster)
    assert await message.ack() is False
    (again,) = await client.fetch(BOX, group_name="g")
    assert again.text == "0"


@pytest.mark.slow
async def test_next_leader_recognizes_an_ack_whose_reply_was_lost(
    cluster: Cluster, client: mq9.Client
) -> None:
    """The worker is connected to another broker than the leader, which crashes."""
    leader = await cluster.owner(BOX)
    port = next(broker.port for name, broker in cluster.brokers.items() if name != leader)
    await client.mailbox_create("outputs")
    async with Proxy(port) as proxy, mq9.connect(proxy.url, timeout_s=90, silence_s=90) as worker:
        for text in ("with an output", "without"):
            await client.send(BOX, text)
        first, second = await worker.fetch(BOX, group_name="g", fence=True, ack_wait_s=600)
        proxy.lose_replies = True
        acks = asyncio.gather(
            worker.ack(
                BOX,
                "g",
                first.msg_id,
                fence=first.fence,
                sends=[{"to": "outputs", "payload": "once"}],
            ),
            worker.ack(BOX, "g", second.msg_id, fence=second.fence),
        )

        async def are_applied() -> bool:
            return proxy.dropped.count(b'{"error":""}') == 2

        await until("the replies", are_applied)
        cluster.kill(leader)
        proxy.lose_replies = False
        proxy.cut()
        await acks
        assert [message.text for message in await worker.fetch("outputs", max_wait_s=30)] == [
            "once"
        ]
