"""Attaches the port for Kafka clients to a server."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from broker_node.core import (
    KeyRules,
    Measure,
    OwningTenant,
    Partition,
    PartitionPart,
    ServerExtension,
    ServerHost,
    SlotChange,
    Table,
    TenantItems,
    url_address,
)
from mq9.common.config.limits import KAFKA_CONNECTIONS_MAX, SLOTS
from mq9.common.config.settings import Settings, host_port

if TYPE_CHECKING:
    from broker_node.protocols.kafka.server import KafkaServer


class KafkaRows(PartitionPart):
    """The Kafka offsets of one partition. A broker without --kafka-port can lead offsets too."""

    def __init__(self, partition: Partition, on_hand_over: Callable[[Partition], None]) -> None:
        self._partition = partition
        self._on_hand_over = on_hand_over

    def prepare_hand_over(self) -> None:
        self._on_hand_over(self._partition)

    def state_of(self, tenant: OwningTenant) -> TenantItems:
        from broker_node.protocols.kafka import offsets  # noqa: PLC0415  # see `KafkaExtension`

        return offsets.state_of(self._partition, tenant)


class KafkaExtension(ServerExtension):
    """The port for Kafka clients.

    Only a broker with --kafka-port loads the other modules of this folder.
    """

    _address = ""  # that clients use
    _server: KafkaServer | None = None

    def open(self, partition: Partition) -> KafkaRows:
        return KafkaRows(partition, self._on_hand_over)

    def _on_hand_over(self, partition: Partition) -> None:
        if self._server is not None:
            self._server.groups.prepare_hand_over(partition)

    @classmethod
    def key_rules(cls, change: SlotChange) -> KeyRules:
        def copies(key: bytes) -> list[bytes]:
            """Return a key for each slot that a group may have after a restore.

            The exact slot is unknown, because no row has the group's name. Unused copies expire.
            """
            first = int.from_bytes(key[:2]) % change.step  # A key begins with its slot.
            return [slot.to_bytes(2) + key[2:] for slot in range(first, SLOTS, change.step)]

        return {Table.KAFKA_OFFSET: copies}

    def reserved_descriptors(self) -> int:
        return KAFKA_CONNECTIONS_MAX if self.broker.settings.kafka_port >= 0 else 0

    async def listen(self, server: ServerHost) -> None:
        settings = server.settings
        if port := await server.listen(self._accept, settings.kafka_host, "kafka_port"):
            from broker_node.protocols.kafka.brokers import ADDRESS_FIELD  # noqa: PLC0415  # see the class

            self._address = settings.kafka_advertise or host_port(settings.kafka_host, port)
            if server.node is not None:
                server.node.advertise(ADDRESS_FIELD, self._address)

    def on_joined(self, server: ServerHost) -> None:
        if self._address:
            from broker_node.protocols.kafka.server import KafkaServer  # noqa: PLC0415  # see the class

            self._server = KafkaServer(
                self.broker, server.clients, server.node, self._address, server.tls
            )

    def _accept(self) -> asyncio.Protocol:
        assert self._server is not None, "no client is accepted before the end of the start"
        return self._server.accept()

    @staticmethod
    def addresses(settings: Settings, ports: Mapping[str, int]) -> Iterator[str]:
        if "kafka_port" in ports:
            yield f"kafka={url_address(settings.kafka_host, ports['kafka_port'])}"

    def tick(self) -> None:
        if self._server is not None:
            self._server.tick()

    def metrics(self) -> Iterator[Measure]:
        count = len(self._server.connections) if self._server is not None else 0
        yield Measure("mq9_kafka_connections", "Connected Kafka clients.", count)

    async def close_connections(self, wait_s: float) -> None:
        if self._server is not None:
            await self._server.close(wait_s)


EXTENSION: Final = KafkaExtension
