"""What this broker knows of the cluster: which broker leads each slot, and the links to the other brokers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from google.protobuf.message import Message
    from msgspec import Struct


class PeerLink(Protocol):
    """One end of a link (transport/link.py). `node` and `incarnation` are those of the other broker."""

    node: str
    incarnation: int

    @property
    def replication_bytes(self) -> int:
        """What is queued for the replication of shards. The next two properties do not count it."""

    @property
    def is_congested(self) -> bool:
        """Whether so much is queued that callers should wait."""

    @property
    def is_half_full(self) -> bool:
        """Half of that: the broker slows its clients down."""

    def send(self, kind: str, message: Message) -> None:
        """Queue a message; `kind` is its field in PeerBatch."""

    def send_row(self, kind: str, row: Struct, size: int) -> None:
        """Queue a msgpack row, which costs less."""

    def flush(self) -> None:
        """Write what is queued now, and not when the iteration of the event loop ends."""


class ReplicaState(NamedTuple):
    """What the leader of a slot knows of another replica."""

    node: str
    is_in_sync: bool
    is_reachable: bool
    lag: int  # committed entries that it lacks
    behind_s: float


class ClusterView(Protocol):
    """The newest state of the cluster that this broker has received."""

    @property
    def node(self) -> str:
        """The name of this broker."""

    @property
    def slots(self) -> int:
        """How many slots the cluster has."""

    @property
    def feature_level(self) -> int:
        """The feature level of the cluster, see mq9/features.py."""

    @property
    def staged_bytes(self) -> int:
        """Bytes of this broker that are not durable, or not replicated, yet."""

    @property
    def load_bytes(self) -> int:
        """Those of them that come from the clients of this broker, and will be committed soon."""

    def leader(self, slot: int) -> str:
        """The broker that leads a slot; empty if none does."""

    def leaders(self) -> Mapping[int, str]:
        """The leader of each slot that has one."""

    def epoch(self, slot: int) -> int:
        """The epoch of the leader."""

    def replicas(self, slot: int) -> list[ReplicaState]:
        """The other replicas of a slot that this broker leads."""

    def link(self, node: str) -> PeerLink | None:
        """The link that this broker opened to another one, if it is up."""

    def shortage(self, slot: int | None = None) -> str:
        """Cause and remedy if too few brokers run for this slot, or for any slot; otherwise empty."""

    def may_serve(self) -> bool:
        """Whether the lease of this broker is valid."""
