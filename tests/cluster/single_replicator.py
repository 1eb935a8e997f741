"""The replicator of one broker, `a`, which is the primary of slot 1. The other brokers send nothing."""

from collections.abc import Callable
from typing import Final

from broker_node.cluster.replication.host import Changes
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.replicator import TICK_S, Replicator
from broker_node.cluster.replication.shard_commit import ShardCommit
from broker_node.storage.commit import GroupCommit
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import meta_pb2 as meta
from mq9.testing.clock import ManualClock, ManualLoop

SLOT: Final = 1


class StubSession:
    """A session with a fixed state of the cluster, whose meta service does not reply."""

    node = "a"
    incarnation = 1
    lease_s = 1.0

    def __init__(self) -> None:
        self.config: meta.ClusterConfig | None = meta.ClusterConfig(min_in_sync=1)
        self.brokers = {
            name: meta.Broker(id=name, incarnation=1, state=meta.ALIVE) for name in "abc"
        }
        self.slots = {
            SLOT: meta.Slot(slot=SLOT, epoch=5, ver=5, primary="a", replicas="abc", isr="a")
        }
        self.slow_brokers: dict[str, meta.SlowBroker] = {}
        self.reregistrations = 0
        self.unanswered_reports: list[Callable[[bool], None]] = []  # of positions

    def lease_holds(self) -> bool:
        return True

    def has_meta_lease(self) -> bool:
        return True

    def is_renewal_late(self) -> bool:
        return False

    def on_promised(self, asked_s: float, length_s: float) -> None:
        """The lease is always valid."""

    def reregister(self) -> None:
        self.reregistrations += 1

    def request_isr(
        self,
        change: meta.IsrChange,
        on_result: Callable[[meta.IsrChange, meta.SlotResult | None], None],
    ) -> None:
        """There is no result."""

    def report_positions(
        self, positions: list[meta.SlotPosition], on_done: Callable[[bool], None]
    ) -> None:
        self.unanswered_reports.append(on_done)

    def on_floors_changed(self, changes: Changes) -> None:
        """No consumer group is reported."""


class SingleReplicator:
    """`served` contains the commit of each slot that is served."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.loop = ManualLoop(self.clock)
        self.store = MemoryStore()
        call_soon = self.loop.call_soon
        self.commit = GroupCommit(
            self.store,
            self.clock,
            call_soon=call_soon,
            call_soon_threadsafe=call_soon,
            mode="inline",
        )
        self.session = StubSession()
        self.served: dict[int, ShardCommit] = {}
        self.replicator = Replicator(self.store, self.commit, self.clock, self.session, self)

    def start(self) -> None:
        """The lease is valid, and the state of the cluster has arrived."""
        self.replicator.on_lease_changed(True)
        self.replicator.on_slots_changed(self.session.slots.values())

    def change_slot(self, slot: meta.Slot) -> None:
        """The meta service has changed a slot."""
        self.session.slots[slot.slot] = slot
        self.replicator.on_slots_changed([slot])

    def tick(self, count: int = 3) -> None:
        for _ in range(count):
            self.clock.advance(TICK_S)
            self.replicator.tick()
            self.loop.run()

    def open(self, leader: Leader) -> None:
        self.served[leader.slot] = leader.commit

    def pause(self, slot: int) -> None:
        self.close(slot)

    def drop_memory(self, shard: range) -> None:
        """There are no mailboxes in memory."""

    def close(self, slot: int, *, keeps_memory: bool = False) -> None:
        del self.served[slot]
