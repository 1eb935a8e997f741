"""What the replication of a shard needs of its broker. The replicator and tests implement it."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Protocol

from google.protobuf.message import Message

from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer

if TYPE_CHECKING:
    from broker_node.cluster.replication.leader import Leader

# The changed rows of the tables GROUP and TRASH.
Changes = tuple[Mapping[bytes, bytes | None], Mapping[bytes, bytes | None]]


class Session(Protocol):
    """The session with the meta service (membership/broker_session.py)."""

    node: str
    incarnation: int
    brokers: dict[str, meta.Broker]
    slots: dict[int, meta.Slot]
    config: meta.ClusterConfig | None
    slow_brokers: Mapping[str, meta.SlowBroker]  # the verdicts of the meta service, by name

    @property
    def lease_s(self) -> float:
        """How long a broker serves after its last answered heartbeat."""

    def lease_holds(self) -> bool:
        """Whether this broker may serve right now.

        `Replicator.on_lease_changed` can lag behind this while the event loop is busy.
        """

    def has_meta_lease(self) -> bool:
        """Whether the meta service has renewed the lease, and not only the other brokers."""

    def is_renewal_late(self) -> bool:
        """Whether the lease may soon need the promises of the other brokers."""

    def on_promised(self, asked_s: float, length_s: float) -> None:
        """Renew the lease: all needed brokers have given the promise requested at `asked_s`."""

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
        """Note a committed entry that has changed consumer groups or removed mailboxes."""


class Host(Protocol):
    """The broker of a leader or follower. No method calls them back, except through `commit`."""

    session: Session
    store: Store
    commit: GroupCommit
    now_s: Callable[[], float]  # monotonic
    waits_s: Mapping[str, float]  # how long a commit would wait for each other broker, if known
    space_levels: dict[str, peer.Room]  # the brokers that are short of space, maybe this one too
    freeing_space: set[str]  # the brokers that get data faster than their history goes
    copied_bytes: int  # of the rows in all parts of snapshots; their senders count them
    # The size of all changes that the leaders here have not committed. They keep this count.
    uncommitted_bytes: int

    def send(self, node: str, kind: str, message: Message) -> bool:
        """Send a message to a replica, and return whether it was sent.

        Nothing is sent if there is no link, or if the replica is far behind on it.
        """

    def link_incarnation(self, node: str) -> int:
        """Return the incarnation of `node` at the other end of its link, or 0 without a link."""

    def registered_incarnation(self, node: str) -> int:
        """Return the incarnation of `node` in the view, or 0 if it is missing or fenced."""

    def min_in_sync(self) -> int:
        """Return the number of members that an in-sync set needs to commit entries."""

    def may_send_snapshot(self, node: str) -> bool:
        """Whether one more snapshot can be sent to the broker now."""

    def may_copy(self, size_bytes: int) -> bool:
        """Whether the copy rate allows a part of this size now. If so, the part counts as sent."""

    def run_repair(self, repair: Callable[[], None]) -> None:
        """Run a function that reads all rows for a repair: now, or soon."""

    def schedule_batch_close(self, leader: Leader) -> None:
        """Call `leader.close_batch` when the broker closes its next batch."""
