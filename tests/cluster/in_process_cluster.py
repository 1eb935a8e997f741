"""Brokers of a cluster in this process, without replication, and with links in memory.

All brokers share one store, as if each were a replica with all data. The test decides which broker leads a
slot, and drives the loop and the clock by hand.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from broker_node.cluster.pubsub.router import ClusterRouter
from broker_node.cluster.routing.envelopes import read_forwards
from broker_node.cluster.routing.mailbox_router import MailboxRouter
from broker_node.cluster.view import ReplicaState
from broker_node.dispatch.broker import Broker
from broker_node.installed import FullBroker
from broker_node.partitions.partition import Partition
from broker_node.storage.commit import GroupCommit
from broker_node.storage.layout import slot_of
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1.peer_pb2 import PeerBatch
from mq9.common.config.features import FEATURE_LEVEL
from mq9.common.config.settings import Settings
from mq9.errors import StorageError
from mq9.testing.broker import InProcessBroker, InProcessClient
from mq9.testing.clock import ManualClock, ManualLoop
from tests.cluster.memory_links import MemoryLink, MemoryLinks, MemoryNetwork
from tests.support.idle import IDLE

SLOTS = 8


@dataclass
class StubLeader:
    """The replication of a slot without replicas: every change is committed at once.

    `reports` has the reported corruption.
    """

    slot: int
    commit: GroupCommit
    corruption: StorageError | None = None
    reports: list[StorageError] = field(default_factory=list)
    is_intact_elsewhere: bool = False
    shard: range = range(0)  # empty: only `slot`

    def __post_init__(self) -> None:
        self.shard = self.shard or range(self.slot, self.slot + 1)

    def report_corruption(self, failure: StorageError) -> None:
        self.reports.append(failure)

    def has_intact_replica(self) -> bool:
        return self.is_intact_elsewhere


class ClusterBroker(InProcessBroker):
    """One broker. It knows the leaders that the test has announced to it."""

    staged_bytes = load_bytes = 0

    def __init__(self, cluster: InProcessCluster, name: str, **settings: object) -> None:
        self.cluster = cluster
        self.node = name
        self.clock = cluster.clock
        self.loop = cluster.loop
        self.slots = SLOTS
        self.known: dict[int, tuple[str, int]] = {}  # slot -> leader and epoch
        self.lease = True
        self.shortages: dict[int, str] = {}  # slots with too few brokers -> the text for clients
        self.feature_level = FEATURE_LEVEL
        self.commits: dict[int, GroupCommit] = {}  # by the first slot of the shard
        self.links: MemoryLinks = cluster.network.join(name)
        self._clients = 0
        self.settings = Settings(
            storage="memory", commit="inline", disk_reserve=0, embedding="none", **settings
        )  # type: ignore[arg-type]
        self.router: MailboxRouter
        core = ClusterRouter(self.loop) if cluster.has_interest else None
        self.broker = FullBroker(
            self.settings, self.clock, self.loop, cluster.store, self._new_router, core
        )
        self.broker.registry.background.imports_on_thread = False
        self._interest_handlers: dict[str, Callable[..., None]] = {}
        self.links.on_batch = self._on_batch
        self.links.on_up = self.router.on_link_up
        self.links.on_down = self.links.on_accepted_down = self.router.on_link_down
        if core is not None:
            self._share_interest(core)
        self.broker.start()

    def _share_interest(self, core: ClusterRouter) -> None:
        """Connect the parts as broker_node/cluster/node.py does."""
        interest = core.interest
        self._interest_handlers = {
            "interests": interest.on_interests,
            "messages": interest.on_messages,
        }

        def on_up(link: MemoryLink) -> None:
            interest.on_link_up(link)
            self.router.on_link_up(link)

        def on_down(link: MemoryLink) -> None:
            interest.on_link_down(link)
            self.router.on_link_down(link)

        self.links.on_up = on_up
        self.links.on_down = self.links.on_accepted_down = on_down

    def _new_router(self, broker: Broker) -> MailboxRouter:
        self.router = MailboxRouter(broker, self, broker.registry, lambda *_: None, self._on_closed)
        return self.router

    def _on_closed(self) -> None:
        for slot in list(self.commits):
            self.close_slot(slot)

    def _on_batch(self, link: MemoryLink, batch: PeerBatch) -> None:
        for kind, handle in {**self._interest_handlers, **self.router.handlers}.items():
            messages = getattr(batch, kind)
            if kind == "forwards":
                messages = [row for each in messages for row in read_forwards(each)]
            if messages:
                handle(link, messages)

    def client(self, name: str = "") -> InProcessClient:
        """Connect a new client. Brokers count their clients, but the inbox of each client is random."""
        self._clients += 1
        return InProcessClient(
            self, self._clients, name, b"_INBOX.%b%d" % (self.node.encode(), self._clients)
        )

    def partition(self, slot: int) -> Partition | None:
        return self.router.partitions_here.get(slot)

    # --- The `ClusterView` ----------------------------------------------------------------------------------------

    def leaders(self) -> Mapping[int, str]:
        return {slot: name for slot, (name, _) in self.known.items() if name}

    def leader(self, slot: int) -> str:
        return self.known.get(slot, ("", 0))[0]

    def epoch(self, slot: int) -> int:
        return self.known.get(slot, ("", 0))[1]

    def replicas(self, slot: int) -> list[ReplicaState]:
        return []

    def link(self, node: str) -> MemoryLink | None:
        return self.links.link(node)

    @property
    def incarnation(self) -> int:
        return self.links.incarnation

    def is_running(self, node: str) -> bool:
        return node in self.cluster.network.nodes

    def shortage(self, slot: int | None = None) -> str:
        return (
            self.shortages.get(slot, "")
            if slot is not None
            else next(iter(self.shortages.values()), "")
        )

    def may_serve(self) -> bool:
        return self.lease

    def is_recent(self) -> bool:
        return self.lease

    # --- For tests ------------------------------------------------------------------------------------------------

    def learn_leaders(self, slots: Iterable[int]) -> None:
        """Get the present leaders of the shards of these slots from the meta service."""
        shards = {
            each: self.cluster.shard(slot) for slot in slots for each in self.cluster.shard(slot)
        }
        for slot in shards:
            self.known[slot] = self.cluster.leaders[slot]
        self.router.on_slots_changed(
            [
                meta.Slot(slot=slot, slots_before=slot - shard[0], slots_after=shard[-1] - slot)
                for slot, shard in shards.items()
            ]
        )

    def open_slot(self, slot: int) -> None:
        """Serve the shard of a slot."""
        shard = self.cluster.shard(slot)
        commit = self.commits[shard.start] = GroupCommit(
            self.cluster.store,
            self.clock,
            call_soon=self.loop.call_soon,
            call_soon_threadsafe=self.loop.call_soon,
            mode="inline",
        )
        self.router.partitions_here.open(StubLeader(shard.start, commit, shard=shard))

    def close_slot(self, slot: int, *, keeps_memory: bool = False) -> None:
        """Stop serving the shard of a slot. Staged changes are committed, as if they had been replicated in time."""
        slot = self.cluster.shard(slot).start
        self.router.partitions_here.close(slot, keeps_memory=keeps_memory)
        self.commits.pop(slot).close()


class InProcessCluster:
    """Several brokers. They lead the slots round-robin."""

    broker_class = ClusterBroker
    has_interest = False  # whether the brokers know the subscriptions of each other
    shards: tuple[range, ...] = tuple(range(slot, slot + 1) for slot in range(SLOTS))

    def __init__(
        self, names: str = "ab", store: Any = None, shards: Any = None, **settings: object
    ) -> None:
        """`store` replaces the one in memory. `shards` has the leader of each range, for all slots."""
        self.clock = ManualClock()
        self.loop = ManualLoop(self.clock)
        self.store = store or MemoryStore()
        self.network = MemoryNetwork(self.loop.call_soon)
        shards = shards or {shard: names[shard.start % len(names)] for shard in self.shards}
        self.shards = tuple(shards)
        self.leaders: dict[int, tuple[str, int]] = {
            slot: (name, 1) for shard, name in shards.items() for slot in shard
        }
        self.brokers = {name: self.broker_class(self, name, **settings) for name in names}
        for broker in self.brokers.values():
            broker.learn_leaders(range(SLOTS))
        for shard, name in shards.items():
            self.brokers[name].open_slot(shard.start)
        self.network.connect_all()
        self.loop.run()

    def __getitem__(self, name: str) -> ClusterBroker:
        return self.brokers[name]

    def run(self) -> None:
        """Run the event loop until it has no more calls for now."""
        self.loop.run()

    def advance(self, seconds: float) -> None:
        self.loop.advance(seconds)

    def address_at(self, name: str, prefix: str = "box") -> str:
        """A mailbox address whose slot this broker leads."""
        addresses = (f"{prefix}{number}" for number in range(1000))
        return next(address for address in addresses if self.leaders[self.slot(address)][0] == name)

    def slot(self, address: str) -> int:
        return slot_of(address.encode(), SLOTS)

    def shard(self, slot: int) -> range:
        """The shard of a slot. The following methods apply to all its slots."""
        return next(shard for shard in self.shards if slot in shard)

    def remove_leader(self, slot: int, *, keeps_memory: bool = False) -> None:
        """The leader stops serving the slot. The other brokers do not know this yet."""
        name, epoch = self.leaders[slot]
        self.leaders.update(dict.fromkeys(self.shard(slot), ("", epoch + 1)))
        self.brokers[name].close_slot(slot, keeps_memory=keeps_memory)

    def forget_new_leases(self, slot: int) -> None:
        """The leader stores no lease when it stops serving next, as if it had crashed."""
        partition = self[self.leaders[slot][0]].partition(slot)
        assert partition is not None
        partition.fetcher.leases._unstored.clear()
        partition.fetcher.leases.groups_of.clear()

    def elect(self, slot: int, name: str) -> None:
        """This broker serves the slot from now on. It learns this first, then all others do."""
        shard = self.shard(slot)
        self.leaders.update(
            dict.fromkeys(shard, (name, max(self.leaders[each][1] for each in shard) + 1))
        )
        for other in self.brokers.keys() - {name}:
            self.brokers[other].router.partitions_here.drop_memory(shard)
        self.brokers[name].learn_leaders([slot])
        self.brokers[name].open_slot(slot)
        self.announce(slot)

    def announce(self, slot: int) -> None:
        """All brokers learn the leader of the slot, or that there is none."""
        for broker in self.brokers.values():
            broker.learn_leaders([slot])
        self.run()

    def move(self, slot: int, name: str) -> None:
        self.remove_leader(slot)
        self.elect(slot, name)

    def reshape(self, shards: dict[range, str]) -> None:
        """Split and merge: these shards, each with its leader, replace those that have their slots.

        If a partition refuses the hand-over, it closes as after a failure.
        """
        slots = sorted(slot for shard in shards for slot in shard)
        old = list(dict.fromkeys(map(self.shard, slots)))
        assert [slot for shard in old for slot in shard] == slots
        for shard in old:
            partition = self[self.leaders[shard.start][0]].partition(shard.start)
            assert partition is not None
            deadline_s = self.clock.monotonic_s() + 60
            while not partition.prepare_reshape():
                assert self.clock.monotonic_s() < deadline_s
                self.advance(0.01)
            partition.prepare_hand_over(stays=True)
            self.remove_leader(shard.start, keeps_memory=True)
        self.shards = (*(shard for shard in self.shards if shard not in old), *shards)
        for shard, name in shards.items():
            self.elect(shard.start, name)

    def close(self) -> None:
        """Fails if a broker keeps something of its clients."""
        try:
            IDLE.check_brokers(each.broker for each in self.brokers.values())
        finally:
            for broker in self.brokers.values():
                broker.close()
