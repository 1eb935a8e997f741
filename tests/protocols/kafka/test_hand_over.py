"""Groups and lists of topics on a cluster in this process, while leaders change."""

import asyncio
from collections.abc import Coroutine, Iterator, Mapping
from typing import Any, cast

import pytest
from anyio.lowlevel import checkpoint

from broker_node.access.rules.policy import ANONYMOUS
from broker_node.protocols.kafka.brokers import Brokers, ClusterNode
from broker_node.protocols.kafka.client import KafkaClient
from broker_node.protocols.kafka.codec import ProtocolError
from broker_node.protocols.kafka.group_requests import GroupRequests
from broker_node.protocols.kafka.messages import (
    ErrorCode,
    GroupProtocol,
    HeartbeatRequest,
    JoinGroupRequest,
    JoinGroupResponse,
    MetadataRequest,
    SyncGroupRequest,
)
from broker_node.protocols.kafka.new_topics import NewTopics
from broker_node.protocols.kafka.stored_members import delete_abandoned
from broker_node.protocols.kafka.topic_requests import TopicRequests
from broker_node.storage.interface import Table
from mq9.common.config.limits import KAFKA_TOPICS_LISTED_MAX
from tests.cluster.in_process_cluster import ClusterBroker, InProcessCluster

pytestmark = pytest.mark.anyio
SESSION_S = 10


class KafkaNode:
    """A broker of the cluster in this process as a `ClusterNode`."""

    cluster_id = "cluster"

    def __init__(self, broker: ClusterBroker) -> None:
        self._broker = broker

    def __getattr__(self, name: str) -> Any:
        return getattr(self._broker, name)

    def advertised(self, _field: str) -> Mapping[str, str]:
        return {name: f"{name}:9092" for name in "ab"}


class KafkaCluster(InProcessCluster):
    """Two brokers. `a` coordinates the group at first. A hand-over ends all connections."""

    def __init__(self) -> None:
        super().__init__("ab")
        self.group = self.address_at("a")
        self._connections: dict[str, KafkaClient] = {}
        self.groups: dict[str, GroupRequests] = {}
        self.topics: dict[str, TopicRequests] = {}
        for name, each in self.brokers.items():
            brokers = Brokers(each.broker, cast("ClusterNode", KafkaNode(each)), "")
            self.groups[name] = GroupRequests(each.broker, brokers)
            self.topics[name] = TopicRequests(
                each.broker, brokers, NewTopics(each.broker, brokers), lambda: 0
            )

    def connect(self, node: str) -> KafkaClient:
        if node not in self._connections:
            client = self._connections[node] = KafkaClient(self[node].broker, 1000, "127.0.0.1")
            client.begin(ANONYMOUS)
        return self._connections[node]

    async def finish[T](self, request: Coroutine[Any, Any, T] | asyncio.Task[T]) -> T:
        task = asyncio.ensure_future(request)
        while not task.done():
            self.run()
            await checkpoint()
        return task.result()

    async def join(
        self, node: str, member: str = "", topic: bytes = b"box"
    ) -> asyncio.Task[JoinGroupResponse]:
        protocols, session_ms = [GroupProtocol("range", topic)], SESSION_S * 1000
        request = JoinGroupRequest(
            self.group, session_ms, session_ms, member, None, "consumer", protocols
        )
        joining = asyncio.create_task(self.groups[node].join(self.connect(node), request))
        await checkpoint()
        return joining

    async def first_member(self, topic: bytes = b"box") -> JoinGroupResponse:
        joining = await self.join("a", topic=topic)
        self.advance(1)
        self.groups["a"].tick()
        joined = await joining
        assert await self.sync("a", joined) == ErrorCode.NONE
        return joined

    async def sync(self, node: str, joined: JoinGroupResponse) -> int:
        request = SyncGroupRequest(self.group, joined.generation, joined.member, None, [])
        return (await self.groups[node].sync(self.connect(node), request)).error

    def heartbeat(self, node: str, joined: JoinGroupResponse) -> int:
        request = HeartbeatRequest(self.group, joined.generation, joined.member, None)
        reply = self.groups[node].heartbeat(self.connect(node), request)
        self.run()
        return reply.error

    def hand_over(self, old: str, new: str) -> None:
        partition = self[old].partition(self.slot(self.group))
        assert partition is not None
        self.groups[old].prepare_hand_over(partition)
        self.run()
        self.move(self.slot(self.group), new)
        self.groups[old].tick()
        self._connections.clear()

    def rows(self) -> list[bytes]:
        return [row for _, row in self.store.scan(Table.KAFKA_OFFSET, b"", b"\xff", 10)]

    async def listed(self) -> list[str]:
        reply = await self.topics["b"].metadata(self.connect("b"), MetadataRequest(None))
        return sorted(each.name for each in reply.topics)


@pytest.fixture
def cluster() -> Iterator[KafkaCluster]:
    started = KafkaCluster()
    yield started
    started.close()


@pytest.mark.parametrize("topic", [b"box", b"box~secret"])
async def test_member_survives_hand_overs(cluster: KafkaCluster, topic: bytes) -> None:
    joined = await cluster.first_member(topic)
    cluster.hand_over("a", "b")
    assert [b"secret" in row for row in cluster.rows()] == [False]
    assert cluster.heartbeat("a", joined) == ErrorCode.NOT_COORDINATOR
    assert cluster.heartbeat("b", joined) == ErrorCode.NONE
    cluster.hand_over("b", "a")
    cluster.hand_over("a", "b")  # before the member has found `a`
    assert cluster.heartbeat("b", joined) == ErrorCode.NONE
    assert not cluster.rows()


async def test_rebalance_begins_again_after_a_hand_over(cluster: KafkaCluster) -> None:
    first = await cluster.first_member()
    interrupted = await cluster.join("a")
    cluster.hand_over("a", "b")
    assert (await interrupted).error == ErrorCode.NOT_COORDINATOR
    assert cluster.heartbeat("b", first) == ErrorCode.REBALANCE_IN_PROGRESS
    second = await cluster.join("b")
    leader = await (await cluster.join("b", first.member))
    assert (len(leader.members), (await second).generation) == (2, first.generation + 1)


async def test_member_without_its_assignment_joins_again(cluster: KafkaCluster) -> None:
    joined = await cluster.first_member()
    cluster.hand_over("a", "b")
    assert await cluster.sync("b", joined) == ErrorCode.REBALANCE_IN_PROGRESS


async def test_row_lasts_as_long_as_a_session(cluster: KafkaCluster) -> None:
    await cluster.first_member()
    cluster.hand_over("a", "b")
    slot = cluster.slot(cluster.group)
    partition = cluster["b"].partition(slot)
    assert partition is not None
    for rows in (1, 0):
        cluster.advance(SESSION_S * 0.6)
        delete_abandoned(partition, slot)
        cluster.run()
        assert len(cluster.rows()) == rows


async def test_list_waits_for_a_leader_or_fails(cluster: KafkaCluster) -> None:
    names = sorted(cluster.address_at(node) for node in "ab")
    for name in names:
        cluster["b"].client().command("MAILBOX.CREATE", {"name": name})
    slot = cluster.slot(names[0])
    cluster.remove_leader(slot)
    cluster.announce(slot)
    early = asyncio.create_task(cluster.listed())
    await checkpoint()
    cluster.advance(6)
    late = asyncio.create_task(cluster.listed())
    with pytest.raises(ProtocolError, match="cannot list all topics"):
        await cluster.finish(early)
    cluster.elect(slot, "b")
    assert await cluster.finish(late) == names


@pytest.mark.slow
async def test_list_has_more_topics_than_a_page(cluster: KafkaCluster) -> None:
    client = cluster["b"].client()
    names = [f"box.{number:05}" for number in range(KAFKA_TOPICS_LISTED_MAX + 500)]
    for number, name in enumerate(names):
        fields = {"name": name, "storage": "disk" if number % 10 else "memory"}
        assert not client.command("MAILBOX.CREATE", fields)["error"]
    assert await cluster.finish(cluster.listed()) == names
