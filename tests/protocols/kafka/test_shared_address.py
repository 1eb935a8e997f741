"""All brokers advertise the address of one load balancer, so a connection reaches any of them."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from broker_node.protocols.kafka import messages as kafka
from broker_node.protocols.kafka.codec import Input, decode
from broker_node.protocols.kafka.messages import ErrorCode
from tests.cluster.processes import Cluster
from tests.cluster.without_storage import ONE_COPY, linked, start
from tests.meta.cluster import until
from tests.protocols.kafka.admin import commit, create, described, listed
from tests.protocols.kafka.clients import READERS, ConfluentReader, leaves_sockets
from tests.protocols.kafka.clusters import BOXES, RoundRobin, created_mailboxes, spread
from tests.protocols.kafka.raw import RawKafka

pytestmark = [pytest.mark.anyio, pytest.mark.slow, *leaves_sockets]


@pytest.fixture
async def balancer(tmp_path: Path) -> AsyncIterator[RoundRobin]:
    """In front of three brokers with storage, and of `front` without. Each mailbox contains its name."""
    async with RoundRobin() as proxy:
        settings: dict[str, Any] = {"kafka_port": 0, "kafka_advertise": proxy.address}
        async with Cluster(tmp_path, metas=1, meta_settings={"slots": 6}, **settings) as cluster:
            proxy.cluster = cluster
            await spread(cluster)
            front = await start(cluster, "front")
            await linked(cluster, "front", ["b0", "b1", "b2"])
            async with mq9.connect(front.url) as client:
                for box in BOXES:
                    await client.mailbox_create(box)
                    await client.send(box, box)
            yield proxy


def call(client: RawKafka, request: tuple[Any, ...], version: int, reply: type) -> Any:
    client.send(request, version)
    return decode(reply, version, Input(client.receive()[4:]))


def fetch(client: RawKafka, topic: str) -> Any:
    request = kafka.FetchRequest(
        -1, 0, 0, 1000, 0, [kafka.FetchTopic(topic, [kafka.FetchPartition(0, 0, 1000)])]
    )
    return call(client, request, 4, kafka.FetchResponse).topics[0].partitions[0]


async def test_each_broker_creates_topics_and_reports_all_groups(balancer: RoundRobin) -> None:
    def check() -> None:
        for number, broker in enumerate(balancer.cluster.running):
            with RawKafka(broker.kafka_address) as client:
                two_copies = [kafka.NewConfig("min.insync.replicas", "2")]
                topic = kafka.NewTopic(f"new-{number}", 1, 3, configs=two_copies)
                assert create(client, topic).error == ErrorCode.NONE
                assert (
                    create(client, kafka.NewTopic("new-0")).error == ErrorCode.TOPIC_ALREADY_EXISTS
                )
                for group in BOXES:
                    assert commit(client, group, "new-0") == ErrorCode.NONE
                assert listed(client) == sorted(BOXES)
                assert [each.state for each in described(client, *BOXES)] == ["Empty"] * len(BOXES)

    await asyncio.to_thread(check)


async def test_groups_read_and_continue_until_too_few_brokers_run(balancer: RoundRobin) -> None:
    cluster, readers = balancer.cluster, [kind(balancer.address) for kind in READERS]

    async def consume() -> list[list[bytes]]:
        return await asyncio.gather(
            *(asyncio.to_thread(each.consume, BOXES[0], type(each).__name__, 1) for each in readers)
        )

    read = await asyncio.to_thread(
        ConfluentReader(balancer.address).consume_all, BOXES, "analysts", len(BOXES)
    )
    assert sorted(read) == sorted(box.encode() for box in BOXES)
    assert await consume() == [[BOXES[0].encode()]] * len(readers)
    await asyncio.to_thread(cluster.kill, await cluster.owner(BOXES[0]))
    await cluster.settled(replicas=2)
    async with mq9.connect(cluster.brokers["front"].url) as client:
        await client.send(BOXES[0], "second")
    assert await consume() == [[b"second"]] * len(readers)

    await asyncio.to_thread(cluster.check_idle)
    survivor = await cluster.owner(BOXES[0])
    stopped = next(
        name for name in cluster.names if name != survivor and cluster.brokers[name].running
    )
    await asyncio.to_thread(cluster.kill, stopped)
    with RawKafka(cluster.brokers[survivor].kafka_address) as raw:

        async def names_the_cause() -> bool:
            reply = call(
                raw, kafka.FindCoordinatorRequest(BOXES[0]), 1, kafka.FindCoordinatorResponse
            )
            return reply.error == ErrorCode.COORDINATOR_NOT_AVAILABLE and "too few brokers" in (
                reply.text or ""
            )

        await until("the reply to name the cause", names_the_cause)
    await asyncio.to_thread(cluster.start, stopped)
    await cluster.settled(replicas=2)


async def test_waiting_request_ends_with_its_connection(balancer: RoundRobin) -> None:
    """The second member would wait ten minutes for the first one. Their owner token separates them from a stranger."""
    cluster = balancer.cluster
    address = cluster.brokers["front"].kafka_address
    join = kafka.JoinGroupRequest(
        "g", 600_000, 600_000, "", None, "consumer", [kafka.GroupProtocol("range", b"box~token")]
    )
    with RawKafka(address) as first, RawKafka(address) as second, RawKafka(address) as stranger:
        joined = call(first, join, 2, kafka.JoinGroupResponse)
        heartbeat = kafka.HeartbeatRequest("g", joined.generation, joined.member)
        call(
            first,
            kafka.SyncGroupRequest("g", joined.generation, joined.member, None, []),
            1,
            kafka.SyncGroupResponse,
        )
        assert call(first, heartbeat, 1, kafka.ErrorResponse).error == ErrorCode.NONE
        assert (
            call(stranger, heartbeat, 1, kafka.ErrorResponse).error == ErrorCode.UNKNOWN_MEMBER_ID
        )
        second.send(join, 2)

        async def is_waiting() -> bool:
            return bool(
                call(first, heartbeat, 1, kafka.ErrorResponse).error
                == ErrorCode.REBALANCE_IN_PROGRESS
            )

        await until("the second member to wait", is_waiting)

    async def has_ended() -> bool:
        page = await cluster.varz("front")
        return page is not None and page["cluster"]["in_flight"] == 0

    await until("the coordinator to end the request", has_ended)


async def test_leader_applies_the_grants_of_the_client(tmp_path: Path) -> None:
    key, user = new_api_key("robot")
    async with (
        RoundRobin() as proxy,
        Cluster(
            tmp_path,
            metas=1,
            brokers=1,
            meta_settings=ONE_COPY,
            token="operator",
            kafka_port=0,
            kafka_advertise=proxy.address,
            audit_retention_s=86_400,
        ) as cluster,
    ):
        proxy.cluster = cluster
        async with mq9.connect(cluster.brokers["b0"].url, token="operator") as client:
            await client.access_set(
                f"{user}\nrobot may receive orders\nrobot may receive $audit\n", ""
            )
            for box in ("orders", "salaries"):
                await client.mailbox_create(box)
                await client.send(box, "hello")
        front = await start(cluster, "front")
        await linked(cluster, "front", ["b0"])
        options = {
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanisms": "PLAIN",
            "sasl.username": "token",
        }
        reader = ConfluentReader(proxy.address, **options, **{"sasl.password": key})
        assert await asyncio.to_thread(created_mailboxes, reader, 2) == {"orders", "salaries"}
        with RawKafka(front.kafka_address) as raw:
            for request in (
                kafka.SaslHandshakeRequest("PLAIN"),
                kafka.SaslAuthenticateRequest(f"\0token\0{key}".encode()),
            ):
                raw.send(request, 1)
                raw.receive()
            assert b"hello" in fetch(raw, "orders").records
            assert fetch(raw, "mq9.audit").error == ErrorCode.NONE
            for topic in ("salaries", "", "not valid"):
                assert fetch(raw, topic).error == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
