"""Which broker leads a topic or coordinates a group, and where Kafka clients reach it."""

from collections.abc import Mapping
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, Protocol
from zlib import crc32

from broker_node.core import Partition
from broker_node.protocols.kafka.messages import BrokerAddress
from mq9.common.config.limits import SLOTS

if TYPE_CHECKING:
    from broker_node.core import Broker
    from broker_node.core.cluster import IsolationDetector, MailboxRouter

ADDRESS_FIELD: Final = "kafka_address"  # of `Standing` in proto/
NO_BROKER: Final = -1  # the number of the leader of a slot that has none


class ClusterNode(Protocol):
    """What this package uses of cluster/node.py."""

    router: MailboxRouter
    isolation: IsolationDetector

    @property
    def node(self) -> str: ...

    @property
    def slots(self) -> int: ...

    @property
    def cluster_id(self) -> str: ...

    @property
    def replication_factor(self) -> int: ...

    @property
    def min_in_sync(self) -> int: ...

    def leader(self, slot: int) -> str: ...

    def partition(self, slot: int) -> Partition | None: ...

    def shortage(self, slot: int) -> str: ...

    def is_congested_to(self, node: str) -> bool: ...

    def advertised(self, field: str) -> Mapping[str, str]:
        """Return the address of each broker that serves Kafka clients, by its name."""


def number_of(node: str) -> int:
    """Return the number by which Kafka clients know a broker. It must never change."""
    return crc32(node.encode()) & 0x7FFF_FFFF


class Brokers:
    """All brokers that serve Kafka clients. A single server has no `node`, and leads all slots."""

    def __init__(self, broker: Broker, node: ClusterNode | None, address: str) -> None:
        """Create the list of brokers.

        `address` is the host:port of this broker if it is not in a cluster.
        """
        self._broker = broker
        self._node = node
        self._address = address
        self.slots = node.slots if node is not None else SLOTS
        self.number = number_of(node.node if node is not None else "")

    @property
    def is_cluster(self) -> bool:
        return self._node is not None

    @property
    def cluster_id(self) -> str:
        """Never empty: librdkafka crashes without one. It stays the same over restarts.

        A single broker stores no id, so its id follows from the address that its clients use.
        """
        if self._node is None:
            return blake2b(self._address.encode(), digest_size=16).hexdigest()
        return self._node.cluster_id

    @property
    def replicas(self) -> int:
        """The number of brokers that should have a copy of each mailbox."""
        return self._node.replication_factor if self._node is not None else 1

    @property
    def min_in_sync(self) -> int:
        """The least number of brokers that have a record when its producer gets the reply."""
        return self._node.min_in_sync if self._node is not None else 1

    def addresses(self) -> list[BrokerAddress]:
        """Return the addresses of all brokers that serve Kafka clients."""
        if self._node is None:
            return [_parse_address("", self._address)]
        addresses = self._node.advertised(ADDRESS_FIELD)
        return [_parse_address(node, address) for node, address in sorted(addresses.items())]

    def leader(self, slot: int) -> int:
        """The number of the broker that leads a slot; NO_BROKER if clients cannot reach it now."""
        if self._node is None:
            return self.number
        name = self._node.leader(slot)
        return number_of(name) if name in self._node.advertised(ADDRESS_FIELD) else NO_BROKER

    def shortage(self, slot: int) -> str:
        """Cause and remedy if too few brokers run for this slot; otherwise empty."""
        return self._node.shortage(slot) if self._node is not None else ""

    def slot_of_group(self, group: str) -> int:
        """Return the slot whose leader coordinates a group and stores its offsets."""
        return crc32(group.encode()) % self.slots  # `slot_of` would omit an ending of the name.

    def partition(self, slot: int) -> Partition | None:
        """The partition of a slot, if this broker serves it."""
        return self._node.partition(slot) if self._node is not None else self._broker.partition


def _parse_address(node: str, address: str) -> BrokerAddress:
    host, _, port = address.rpartition(":")
    return BrokerAddress(number_of(node), host.strip("[]"), int(port))
