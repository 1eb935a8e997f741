"""What the replication of one shard needs of its broker. The replicator implements it, and so do tests."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Protocol

from google.protobuf.message import Message

from broker_node.cluster.replication.slow_brokers import SlowBrokers
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store
from mq9.v1 import meta_pb2 as meta
from mq9.v1 import peer_pb2 as peer

if TYPE_CHECKING:
    from broker_node.cluster.replication.leader import Leader

# of the tables GROUP and TRASH
Changes = tuple[Mapping[bytes, bytes | None], Mapping[bytes, bytes | None]]


class Session(Protocol):
    """The session with the meta service (membership/broker_session.py)."""

    node: str
    incarnation: int
    brokers: dict[str, meta.Broker]
    slots: dict[int, meta.Slot]
    config: meta.ClusterConfig | None

    @property
    def lease_s(self) -> float:
        """How long a broker serves after its last answered heartbeat."""

    def lease_holds(self) -> bool:
        """Whether this broker may serve now. `Replicator.on_lease_changed` runs later if the event loop is busy."""

    def has_meta_lease(self) -> bool:
        """Whether the meta service has renewed the lease, and not only the other brokers."""

    def is_renewal_late(self) -> bool:
        """Whether the lease may soon need the promises of the other brokers."""

    def on_promised(self, asked_s: float, length_s: float) -> None:
        """All other brokers have given a promise for which this one asked at `asked_s`."""

    def reregister(self) -> None:
        """Give up all shards that this broker leads, and register as a new incarnation."""

    def request_isr(
        self,
        change: meta.IsrChange,
        on_result: Callable[[meta.IsrChange, meta.SlotResult | None], None],
    ) -> None:
        """Request a change of an in-sync set. The result is None if it is unknown."""

    def report_positions(
        self, positions: list[meta.SlotPosition], on_done: Callable[[bool], None]
    ) -> None:
        """Send positions to the meta service. `on_done` learns whether it has them."""

    def on_floors_changed(self, changes: Changes) -> None:
        """An entry is committed that changed consumer groups or removed mailboxes."""


class Host(Protocol):
    """One broker. No method calls back into the leader or follower that uses it, except through `commit`."""

    session: Session
    store: Store
    commit: GroupCommit
    now_s: Callable[[], float]  # monotonic
    slow_brokers: SlowBrokers  # the leaders add what they measure
    rooms: dict[str, peer.Room]  # the brokers that are short of room, maybe this one too
    copied_bytes: int  # of the rows in all parts of snapshots; their senders count them
    # of all changes that leaders here have not committed; the leaders count them
    uncommitted_bytes: int

    def send(self, node: str, kind: str, message: Message) -> bool:
        """Send a message to a replica. False: there is no link, or the replica is far behind on it, and nothing is sent."""

    def link_incarnation(self, node: str) -> int:
        """The incarnation of the broker at the other end of the link to `node`; 0 without a link."""

    def registered_incarnation(self, node: str) -> int:
        """The incarnation of `node` in the view of the meta service; 0 if it has none or is fenced."""

    def min_in_sync(self) -> int:
        """The number of members that an in-sync set needs to commit entries."""

    def may_send_snapshot(self, node: str) -> bool:
        """Whether one more snapshot can be sent to the broker now."""

    def may_copy(self, size_bytes: int) -> bool:
        """Whether the limit of the operator allows a part of this size now. If so, it counts as sent."""

    def run_repair(self, repair: Callable[[], None]) -> None:
        """Run a function that reads all rows for a repair: now, or soon."""

    def schedule_seal(self, leader: Leader) -> None:
        """Changes are staged for the shard: call `leader.seal` when the broker's next commit is closed."""
