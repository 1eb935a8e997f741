"""Prepares a real cluster for Kafka clients: leaders, mailboxes, and a load balancer."""

import asyncio
import json
from itertools import count

from meta_service.api.v1 import meta_pb2 as meta
from tests.client.proxy import Proxy
from tests.cluster.processes import Cluster
from tests.protocols.kafka.clients import TIMEOUT_S, ConfluentReader

BOXES = [f"box.{number}" for number in range(12)]  # more than brokers


async def spread(cluster: Cluster) -> None:
    """Let every broker lead a third of the slots. The broker that started first may lead all of them."""
    async with cluster.client() as client:
        for slot in (await client.view()).slots:
            to = cluster.names[slot.slot % 3]
            if slot.primary != to:
                change = meta.TransferPrimary(slot=slot.slot, epoch=slot.epoch, ver=slot.ver, to=to)
                await client.admin(meta.AdminRequest(transfer=change))
    await cluster.settled()


def created_mailboxes(reader: ConfluentReader, count: int) -> set[str]:
    """Read the audit log as a member of a group, until it names as many new mailboxes."""
    created: set[str] = set()
    with reader.subscribed("auditors", "mq9.audit") as consumer:
        while len(created) < count:
            message = consumer.poll(TIMEOUT_S)
            assert message is not None
            event = json.loads(message.value() or b"")
            if event["command"] == "MAILBOX.CREATE":
                created.add(event["mailbox"])
    return created


class RoundRobin(Proxy):
    """Passes each connection to the next broker that runs."""

    cluster: Cluster

    def __init__(self) -> None:
        super().__init__(0)
        self._attempts = count()

    @property
    def address(self) -> str:
        return self.url.removeprefix("nats://")

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        brokers = self.cluster.running
        self._port = int(
            brokers[next(self._attempts) % len(brokers)].kafka_address.rpartition(":")[2]
        )
        await super()._accepted(reader, writer)
