"""The interface through which the broker uses its cluster, or its stand-in on a single server."""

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
    """Finds the partition of a slot, and passes the events of clients to the partitions.

    standalone.py implements it for one broker, and cluster/routing for several.
    """

    @property
    def only_partition(self) -> Partition | None:
        """The partition of all slots; None in a cluster."""

    @property
    def staged_bytes(self) -> int:
        """The size of this broker's changes that are not durable, or not replicated, yet."""

    @property
    def load_bytes(self) -> int:
        """The size of the work in progress that this broker's clients have caused.

        Requests that merely wait do not count (docs/design/core.md#overload).
        """

    def locate(self, request: Request) -> Partition | None:
        """Return the partition of a request, or None if the cluster takes it to its leader."""

    def find_partition(self, address: bytes) -> tuple[int, Partition | None]:
        """Return the slot of a mailbox (-1 outside a cluster), and its partition if it is here."""

    def forward_sends(self, sends: msg_send.SendBurst, burst: list[Publish]) -> int:
        """Forward the first SENDs of a burst to the leader of their mailbox.

        Returns how many were forwarded. The others need `locate`.
        """

    def forward_mixed(
        self, sends: msg_send.MixedSendBurst, burst: list[Publish]
    ) -> tuple[int, list[Publish], Partition | None]:
        """Take the first SENDs of a burst to many mailboxes, and forward those for other brokers.

        Returns how many messages were taken, the taken messages that stay on this broker, and one
        of their partitions if this broker may serve now.
        """

    def final_error(self, request: Request, failure: Mq9Error) -> Mq9Error | None:
        """Return the error to reply with, or None if the request follows its slot elsewhere."""

    def partitions(self) -> Collection[Partition]:
        """Return all partitions of this broker."""

    def subscribe(self, client: Client, sub: Subscription) -> None:
        """Begin the subscription of a client to a mailbox."""

    def unsubscribe(self, sub: Subscription) -> None:
        """End the subscription of a client to a mailbox."""

    def end_waits(self, client: Client) -> None:
        """Reject the waiting requests of a client, wherever they wait."""

    def client_closed(self, client: Client) -> None:
        """Release the leases of a closed connection on all brokers."""

    def client_writable(self, client: Client) -> None:
        """Push more messages to a client whose socket has accepted queued bytes."""

    def has_unflushed_messages(self, client: Client) -> bool:
        """Return whether pushed messages still wait for the socket of a client."""

    def close(self) -> None:
        """Close the partitions, and reply to all waiting requests."""
