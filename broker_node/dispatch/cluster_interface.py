"""What the broker needs of its cluster, or of the replacement for one."""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

from broker_node.commands.all_brokers import AllBrokers
from broker_node.commands.handlers import msg_send
from broker_node.commands.request import Request
from broker_node.partitions.partition import Partition
from broker_node.pubsub.client import Client
from broker_node.pubsub.sublist import Subscription
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish


class Cluster(AllBrokers, Protocol):
    """Finds the partition of a slot: on this broker (standalone.py), or on several (cluster/routing)."""

    @property
    def only_partition(self) -> Partition | None:
        """The partition of all slots; None in a cluster."""

    @property
    def feature_level(self) -> int:
        """See mq9/features.py."""

    @property
    def staged_bytes(self) -> int:
        """Bytes of this broker that are not durable, or not replicated, yet."""

    @property
    def load_bytes(self) -> int:
        """The work in progress that the clients of this broker have caused, and that ends soon."""

    def locate(self, request: Request) -> Partition | None:
        """The partition of a request. None: another broker serves it, and the request is on its way there."""

    def find_partition(self, address: bytes) -> tuple[int, Partition | None]:
        """The slot of a mailbox (-1 outside a cluster), and its partition if it is on this broker."""

    def forward_sends(self, sends: msg_send.SendBurst, burst: list[Publish]) -> int:
        """Send a burst to the broker that serves its mailbox. Returns how many messages; the others need `locate`."""

    def forward_mixed(
        self, sends: msg_send.MixedSendBurst, burst: list[Publish]
    ) -> tuple[int, list[Publish], Partition | None]:
        """Divide the first SENDs of a burst to many mailboxes, and forward those for other brokers.

        Returns how many it has divided, those that stay here, and one of their partitions if this broker may serve now.
        """

    def final_error(self, request: Request, failure: Mq9Error) -> Mq9Error | None:
        """The error to reply with. None: the slot has moved to another broker, and the request follows it."""

    def partitions(self) -> Collection[Partition]:
        """All partitions of this broker."""

    def subscribe(self, client: Client, sub: Subscription) -> None:
        """A client subscribed to a mailbox."""

    def unsubscribe(self, sub: Subscription) -> None:
        """A client unsubscribed from a mailbox."""

    def end_waits(self, client: Client) -> None:
        """Reject the waiting requests of a client, wherever they wait."""

    def client_closed(self, client: Client) -> None:
        """A connection closed: all brokers release its leases."""

    def client_writable(self, client: Client) -> None:
        """The socket of a client has accepted queued bytes."""

    def has_unflushed_messages(self, client: Client) -> bool:
        """Whether a socket has not accepted some messages. If it closes, other clients get them."""

    def close(self) -> None:
        """Close the partitions, and reply to all waiting requests."""
