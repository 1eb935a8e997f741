"""Kafka clients on a cluster of three brokers: they connect to one, and read from all."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from threading import Event

import pytest

import mq9
from broker_node.protocols.kafka.brokers import NO_BROKER
from broker_node.storage.layout import slot_of
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.protocols.kafka.clients import (
    READERS,
    TIMEOUT_S,
    ConfluentReader,
    KafkaReader,
    leaves_sockets,
)
from tests.protocols.kafka.clusters import BOXES, created_mailboxes, spread

pytestmark = [pytest.mark.anyio, pytest.mark.slow, *leaves_sockets]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, metas=1, kafka_port=0) as started:
        await spread(started)
        yield started


async def send(cluster: Cluster, text: str) -> None:
    """Send one message to each mailbox."""
    async with mq9.connect(cluster.running[0].url) as client:
        for box in BOXES:
            await client.mailbox_create(box, exist_ok=True)
            await client.send(box, f"{text} {box}")


async def test_audit_log_has_a_partition_for_each_slot(tmp_path: Path) -> None:
    """A member of a group reads the partitions from all brokers."""
    async with Cluster(
        tmp_path, metas=1, kafka_port=0, audit_retention_s=86_400, token="operator"
    ) as cluster:
        await spread(cluster)
        async with mq9.connect(cluster.brokers["b0"].url, token="operator") as client:
            await client.access_set(
                "anyone may send, receive, manage >\nanyone may receive $audit\n", ""
            )
        await send(cluster, "first")
        reader = ConfluentReader(cluster.brokers["b0"].kafka_address)
        assert await asyncio.to_thread(created_mailboxes, reader, len(BOXES)) == set(BOXES)


async def test_connected_clients_follow_when_brokers_are_killed(cluster: Cluster) -> None:
    """Their mailboxes and their groups get other leaders twice."""
    readers: list[KafkaReader] = [kind(cluster.brokers["b0"].kafka_address) for kind in READERS]
    received: list[set[bytes]] = [set() for _ in readers]
    is_done = Event()
    await send(cluster, "first")
    following = [
        asyncio.create_task(asyncio.to_thread(reader.follow, BOXES, messages.add, is_done))
        for reader, messages in zip(readers, received, strict=True)
    ]

    async def have_received(text: str) -> None:
        wanted = {f"{text} {box}".encode() for box in BOXES}

        async def have_all() -> bool:
            return all(wanted <= messages for messages in received)

        await until(f"all clients to read: {text}", have_all)

    try:
        await have_received("first")
        for name in ("b1", "b0"):
            await asyncio.to_thread(cluster.kill, name)
            await send(cluster, f"without {name}")
            await have_received(f"without {name}")
            await asyncio.to_thread(cluster.start, name)
            await cluster.settled()
    finally:
        is_done.set()
        await asyncio.gather(*following)


async def test_topic_without_a_leader_keeps_its_partition(tmp_path: Path) -> None:
    """Otherwise the members of a group would distribute their partitions again, without this one."""
    one_copy = {"replication_factor": 1, "min_in_sync": 1}
    async with Cluster(
        tmp_path, metas=1, brokers=2, meta_settings=one_copy, kafka_port=0
    ) as cluster:
        await send(cluster, "first")
        leader = await cluster.owner(BOXES[0])
        await asyncio.to_thread(cluster.kill, leader)
        reader = ConfluentReader(cluster.running[0].kafka_address)
        assert await asyncio.to_thread(reader.leaders, BOXES[0]) == [NO_BROKER]
        cluster.start(leader)


async def test_member_commits_after_its_coordinator_has_stopped(cluster: Cluster) -> None:
    await send(cluster, "first")
    coordinator = await cluster.owner("analysts")
    other = next(name for name in cluster.names if name != coordinator)
    reader = ConfluentReader(cluster.brokers[other].kafka_address)
    with reader.subscribed("analysts", BOXES[0]) as consumer:
        message = await asyncio.to_thread(consumer.poll, TIMEOUT_S)
        assert message is not None
        member = consumer.memberid()
        await asyncio.to_thread(cluster.brokers[coordinator].stop)
        await send(cluster, "second")
        message = await asyncio.to_thread(consumer.poll, TIMEOUT_S)
        assert message is not None
        assert message.value() == f"second {BOXES[0]}".encode()
        await asyncio.to_thread(lambda: consumer.commit(message=message, asynchronous=False))
        assert consumer.memberid() == member
    cluster.start(coordinator)


async def test_group_continues_when_its_coordinator_is_killed(cluster: Cluster) -> None:
    await send(cluster, "first")
    reader = ConfluentReader(cluster.brokers["b0"].kafka_address)
    read = await asyncio.to_thread(reader.consume_all, BOXES, "analysts", len(BOXES))
    assert sorted(read) == sorted(f"first {box}".encode() for box in BOXES)
    slot = slot_of(b"analysts", cluster.slots)
    coordinator = next(each.primary for each in (await cluster.view()).slots if each.slot == slot)
    await asyncio.to_thread(cluster.kill, coordinator)
    await send(cluster, "second")
    survivor = next(name for name in cluster.names if name != coordinator)
    read = await asyncio.to_thread(
        ConfluentReader(cluster.brokers[survivor].kafka_address).consume_all,
        BOXES,
        "analysts",
        len(BOXES),
    )
    assert sorted(read) == sorted(f"second {box}".encode() for box in BOXES)
    cluster.start(coordinator)
