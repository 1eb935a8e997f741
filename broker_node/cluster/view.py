"""What a broker knows of its cluster: the leader of each slot, and the links to other brokers."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from google.protobuf.message import Message
    from msgspec import Struct


class PeerLink(Protocol):
    """One end of a link (transport/link.py). `node` and `incarnation` name the other broker."""

    node: str
    incarnation: int
    # A call of `flush` follows in this iteration of the event loop, whose first message schedules
    # that call. A sender that will flush anyway sets this before, which saves an iteration.
    is_flush_due: bool

    @property
    def replication_bytes(self) -> int:
        """The bytes that are queued for replication. The next two properties do not count them."""

    @property
    def is_congested(self) -> bool:
        """Whether so much is queued that callers should wait."""

    @property
    def is_half_full(self) -> bool:
        """Whether the link is half way to congestion. The broker then slows its clients down."""

    def send(self, kind: str, message: Message) -> None:
        """Queue a message; `kind` is its field in PeerBatch."""

    def send_row(self, kind: str, row: Struct, size: int) -> None:
        """Queue a msgpack row, which costs less than a message. `size` is an upper bound."""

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
    def incarnation(self) -> int:
        """The number of this broker's present registration."""

    @property
    def slots(self) -> int:
        """How many slots the cluster has."""

    @property
    def feature_level(self) -> int:
        """The feature level of the cluster, see mq9/common/config/features.py."""

    @property
    def staged_bytes(self) -> int:
        """Bytes of this broker that are not durable, or not replicated, yet."""

    @property
    def load_bytes(self) -> int:
        """The part of `staged_bytes` that is from local clients, and will be committed soon."""

    def leader(self, slot: int) -> str:
        """Return the broker that leads a slot; empty if none does."""

    def leaders(self) -> Mapping[int, str]:
        """Return the leader of each slot that has one."""

    def epoch(self, slot: int) -> int:
        """Return the epoch of a slot; 0 if the slot is unknown."""

    def replicas(self, slot: int) -> list[ReplicaState]:
        """Return the other replicas of a slot that this broker leads."""

    def link(self, node: str) -> PeerLink | None:
        """Return the link that this broker has opened to another one, if it is up."""

    def is_running(self, node: str) -> bool:
        """Return whether another broker has a session with the meta service."""

    def shortage(self, slot: int | None = None) -> str:
        """Return cause and remedy if too few brokers run for a slot (None: any); else empty."""

    def may_serve(self) -> bool:
        """Return whether the lease of this broker holds."""

    def is_recent(self) -> bool:
        """Return whether the lease lasts, so that this view lacks no change older than a lease."""
