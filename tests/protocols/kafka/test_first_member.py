"""When the first member of a group waits for others. The clock of the broker stands still."""

import asyncio

import pytest

from broker_node.protocols.kafka.brokers import Brokers
from broker_node.protocols.kafka.client import KafkaClient
from broker_node.protocols.kafka.codec import encode
from broker_node.protocols.kafka.group_requests import GroupRequests
from broker_node.protocols.kafka.messages import (
    ErrorCode,
    GroupProtocol,
    JoinGroupRequest,
    Subscription,
)
from mq9.testing.broker import InProcessBroker

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(
    ("topics", "waits"),
    [
        (["none"], False),
        (["none", "no name"], False),
        (["box"], True),
        (["none", "box"], True),
        (["none"] * 9, True),
        ([], True),
    ],
)
async def test_it_waits_unless_its_topics_are_missing(
    broker: InProcessBroker, topics: list[str], *, waits: bool
) -> None:
    requests = GroupRequests(broker.broker, Brokers(broker.broker, None, "127.0.0.1:9092"))
    protocols = [GroupProtocol("range", encode(Subscription(0, topics), 0))]
    request = JoinGroupRequest("g", 10_000, 1000, "", None, "consumer", protocols)
    joining = asyncio.create_task(
        requests.join(KafkaClient(broker.broker, 1000, "127.0.0.1"), request)
    )
    for _ in range(len(topics) + 3):  # the broker and the request alternate
        await asyncio.wait([joining], timeout=0)
        broker.advance(0)
    assert joining.done() is not waits
    broker.advance(1)
    requests.tick()
    joined = await joining
    assert (joined.error, joined.generation, joined.leader) == (ErrorCode.NONE, 1, joined.member)
