"""A cluster in this process whose commits a test can hold back, and release one by one.

The brokers, their routing and `ShardCommit` are real. Replication and the meta service are models.
"""

from collections import deque
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from broker_node.cluster.discovery.coordinator import DiscoveryCoordinator
from broker_node.cluster.replication.shard_commit import ShardCommit, outcome_unknown
from broker_node.cluster.routing.mailbox_router import MailboxRouter
from broker_node.dispatch.broker import Broker
from broker_node.registry.worker import Worker
from broker_node.storage.commit import Completion, complete
from broker_node.storage.interface import Batch
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker, InProcessCluster, StubLeader
from tests.cluster.memory_links import MemoryLink

_DISK_S_MAX: Final = 0.01
_REPLICAS_S_MAX: Final = 0.06


class _Entry(NamedTuple):
    batch: Batch
    waiting: list[Completion]


class LaggingLeader(StubLeader):
    """As on a real leader, an entry is made, then in the store, and only then committed."""

    pending_bytes = 0

    def __init__(self, broker: LaggingBroker, shard: range) -> None:
        super().__init__(shard.start, ShardCommit(self), shard=shard)
        self.host = SimpleNamespace(
            commit=broker.broker.commit,
            uncommitted_bytes=0,
            schedule_batch_close=self._schedule_batch_close,
        )
        self.view = SimpleNamespace(isr=())
        self.replicas: dict[str, object] = {}
        self.pending: deque[_Entry] = deque()
        self.is_stalled = False  # whether the replicas have stopped acknowledging
        self._unwritten: deque[_Entry] = deque()
        self._cluster = broker.cluster

    def has_capacity(self) -> bool:
        return True

    def is_busy(self) -> bool:
        return False

    def _within(self, seconds: float, step: Callable[[], None]) -> None:
        delay_s = self._cluster.random.uniform(0, seconds)
        self._cluster.loop.call_later(delay_s, lambda: self.commit.is_ended or step())

    def _schedule_batch_close(self, _: object) -> None:
        self._within(_DISK_S_MAX, self._close_batch)

    def _close_batch(self) -> None:
        batch, waiting = self.commit.take()
        self.pending.append(_Entry(batch, waiting))
        self._unwritten.append(self.pending[-1])
        self._within(_DISK_S_MAX, self._write)

    def _write(self) -> None:
        self._cluster.store.commit(self._unwritten.popleft().batch)
        self._within(_REPLICAS_S_MAX, self._acknowledge)

    def _acknowledge(self) -> None:
        if not self.is_stalled:
            self.commit_oldest()

    def commit_oldest(self) -> None:
        complete(self.pending.popleft().waiting, None)
        if not self.pending:
            self.commit.release()

    def close(self) -> None:
        for entry in self.pending:
            complete(entry.waiting, outcome_unknown())
        self.pending.clear()
        self.commit.end()


class _WorkerOnLoop(Worker[Any]):
    """Replaces a thread of the registry, whose speed would change the history of a seed."""

    def __init__(self, worker: Worker[Any], cluster: LaggingCluster) -> None:
        vars(self).update(vars(worker))
        self._loop = cluster.loop

    def _wake(self, item: Any, user: str) -> bool:
        if item is not None:
            self._items.add(user, item)
        self._loop.call_later(_DISK_S_MAX, self._work)
        return not self._closed

    def _work(self) -> None:
        if self._items:
            self._handle(self._take(len(self._items)))
        while not self._closed and self._idle() == 0:
            pass


class LaggingBroker(ClusterBroker):
    """A broker whose registry is sharded and connected as in broker_node/cluster/node.py."""

    def __init__(self, cluster: LaggingCluster, name: str, **settings: object) -> None:
        super().__init__(cluster, name, **settings)
        background = self.broker.registry.background
        background.jobs = _WorkerOnLoop(background.jobs, cluster)
        background.texts = _WorkerOnLoop(background.texts, cluster)
        self.broker.registry.join_cluster(self._commit_of, SLOTS)
        self._interest_handlers |= {
            "discovers": self._coordinator.on_requests,
            "discovered": self._coordinator.on_replies,
        }
        on_down = self.links.on_down

        def on_dialed_down(link: MemoryLink) -> None:
            self._coordinator.on_link_down(link)
            on_down(link)

        self.links.on_down = on_dialed_down

    def _new_router(self, broker: Broker) -> MailboxRouter:
        self._coordinator = DiscoveryCoordinator(broker.registry, self, self.clock, self.loop)
        self.router = MailboxRouter(
            broker, self, self._coordinator, lambda *_: None, self._on_closed
        )
        return self.router

    def _commit_of(self, key: bytes) -> ShardCommit | None:
        partition = self.partition(int.from_bytes(key[:2]))
        return partition.durable.commit if partition is not None else None

    def open_slot(self, slot: int) -> None:
        leader = LaggingLeader(self, self.cluster.shard(slot))
        self.commits[leader.slot] = leader
        self.router.partitions_here.open(leader)


class LaggingCluster(InProcessCluster):
    broker_class = LaggingBroker
    has_interest = True

    def __init__(self, seed: int, **settings: object) -> None:
        self.random = Random(seed)
        super().__init__(
            "abc", shards={range(3): "a", range(3, 6): "b", range(6, SLOTS): "c"}, **settings
        )

    def leader_of(self, shard: range) -> LaggingLeader:
        return self[self.leaders[shard.start][0]].commits[shard.start]
