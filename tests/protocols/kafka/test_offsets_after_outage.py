"""A group cannot use its offsets while its server is off, so it gets time to come back."""

import asyncio

import pytest

from broker_node.protocols.kafka.brokers import Brokers
from broker_node.protocols.kafka.group_requests import GroupRequests
from broker_node.protocols.kafka.offsets import Offset, StoredOffsets
from mq9.common.config.limits import KAFKA_OFFSETS_KEPT_DAYS
from mq9.testing.broker import InProcessBroker

pytestmark = pytest.mark.anyio


def offsets_of(broker: InProcessBroker, group: str) -> StoredOffsets:
    return StoredOffsets(broker.broker.partition, 0, group, "")


async def test_offsets_outlast_a_long_outage(broker: InProcessBroker) -> None:
    async def run_broker() -> None:
        broker.loop.run()

    def groups_after(seconds: float) -> list[str]:
        broker.clock.advance(seconds)
        for _ in range(brokers.slots):
            requests.tick()
        broker.loop.run()
        return [group for group in ("returns", "gone") if offsets_of(broker, group).all()]

    for group in ("returns", "gone"):
        await asyncio.gather(
            offsets_of(broker, group).commit({("box", 0): Offset(7)}), run_broker()
        )
    broker.clock.advance((KAFKA_OFFSETS_KEPT_DAYS + 1) * 86_400)
    broker.restart()
    brokers = Brokers(broker.broker, None, "127.0.0.1:9092")
    requests = GroupRequests(broker.broker, brokers)

    assert groups_after(3500) == ["returns", "gone"]
    offsets_of(broker, "returns").keep()
    broker.loop.run()
    assert groups_after(200) == ["returns"]
