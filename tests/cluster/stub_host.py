"""Stand-ins for the broker and the links around the leader or the follower of one slot."""

from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message
from msgspec import Struct

from broker_node.cluster.replication.host import Changes, Session
from broker_node.cluster.replication.leader import Leader
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store, Table
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer
from mq9.errors import Mq9Error
from mq9.testing.clock import ManualClock, ManualLoop

SLOT = 7
KEYS = [SLOT.to_bytes(2) + bytes(6) + number.to_bytes(9) for number in range(100)]
INCARNATIONS = {"a": 1, "b": 2, "c": 3}


class StubLink:
    """The link over which leader `node` sends. It records the replies of the follower."""

    is_congested = is_half_full = False
    replication_bytes = 0
    incarnation = 1

    def __init__(self, node: str = "a") -> None:
        self.node = node
        self.acks: list[Any] = []

    def send(self, kind: str, message: Message) -> None:
        assert kind == "acks"
        self.acks.append(message)

    def send_row(self, kind: str, row: Struct, size: int) -> None:
        raise AssertionError("replication sends no rows")

    def flush(self) -> None:
        """Nothing is queued."""

    def results(self) -> list[tuple[int, int]]:
        """Remove the replies, and return their results and epochs."""
        acks, self.acks = self.acks, []
        return [(ack.result, ack.epoch) for ack in acks]


class StubHost:
    """The `Host` and the `Session` of one broker, with a disk. It records messages and requests."""

    lease_s = 1.0
    uncommitted_bytes = copied_bytes = 0

    def __init__(self, name: str) -> None:
        self.session: Session = self
        self.node = name
        self.freeing_space: set[str] = set()
        self.incarnation = INCARNATIONS[name]
        self.brokers: dict[str, meta.Broker] = {}
        self.slots: dict[int, meta.Slot] = {}
        self.config: meta.ClusterConfig | None = None
        self.store: Store = MemoryStore()
        self.clock = ManualClock()
        self.now_s = self.clock.monotonic_s
        self.loop = ManualLoop(self.clock)
        call_soon = self.loop.call_soon
        self.commit = GroupCommit(
            self.store,
            self.clock,
            call_soon=call_soon,
            call_soon_threadsafe=call_soon,
            mode="inline",
        )
        self.commit.set_hooks(before_batch_close=self._before_batch_close)
        self.waits_s: dict[str, float] = {}
        self.slow_brokers: dict[str, meta.SlowBroker] = {}
        self.space_levels: dict[str, peer.Room] = {}
        self.sent: list[tuple[str, str, Any]] = []
        self.isr_requests: list[list[str]] = []
        self._with_open_batch: list[Leader] = []

    def send(self, node: str, kind: str, message: Message) -> bool:
        self.sent.append((node, kind, message))
        return True

    def link_incarnation(self, node: str) -> int:
        return INCARNATIONS[node]

    def registered_incarnation(self, node: str) -> int:
        return INCARNATIONS[node]

    def min_in_sync(self) -> int:
        return 2

    def may_send_snapshot(self, node: str) -> bool:
        return True

    def may_copy(self, size_bytes: int) -> bool:
        return True

    def run_repair(self, repair: Callable[[], None]) -> None:
        repair()

    def schedule_batch_close(self, leader: Leader) -> None:
        self.commit.then(self._on_committed)
        self._with_open_batch.append(leader)

    def _before_batch_close(self) -> None:
        for leader in self._with_open_batch:
            leader.close_batch(self.commit.batch, self.now_s())

    def _on_committed(self, failure: Mq9Error | None) -> None:
        leaders, self._with_open_batch = self._with_open_batch, []
        for leader in leaders:
            leader.on_local_commit(leader.log.last, self.now_s())

    def request_isr(
        self,
        change: meta.IsrChange,
        on_result: Callable[[meta.IsrChange, meta.SlotResult | None], None],
    ) -> None:
        self.isr_requests.append(list(change.isr))

    def lease_holds(self) -> bool:
        return True

    def has_meta_lease(self) -> bool:
        return True

    def is_renewal_late(self) -> bool:
        return False

    def on_promised(self, asked_s: float, length_s: float) -> None:
        """The lease is always valid."""

    def reregister(self) -> None: ...

    def report_positions(
        self, positions: list[meta.SlotPosition], on_done: Callable[[bool], None]
    ) -> None:
        raise AssertionError("only the replicator reports positions")

    def on_floors_changed(self, changes: Changes) -> None: ...


def message_keys(host: StubHost) -> list[bytes]:
    return host.store.keys(Table.MESSAGE, b"", b"\xff" * 20, 100)
