"""The registries of several brokers in one process, with real stores and links in memory.

When a slot moves, the next leader gets its rows, as with replication. The former leader learns of the move
first. The test runs the loop by hand.
"""

import heapq
import math
from collections.abc import Callable, Iterable, Mapping
from itertools import count
from pathlib import Path
from typing import Any

import msgspec

from broker_node.base.loop_hooks import Cancellable
from broker_node.cluster.discovery.coordinator import RETRY_S, DiscoveryCoordinator
from broker_node.registry.commits import Commit
from broker_node.registry.registry import Registry, RegistryHost
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import slot_of, slot_range
from meta_service.api.v1.peer_pb2 import PeerBatch
from mq9.common.config.features import FEATURE_LEVEL
from mq9.errors import Mq9Error
from mq9.testing.clock import ManualClock
from tests.cluster.memory_links import MemoryLink, MemoryNetwork
from tests.registry.broker import TIMEOUT_S, CallbackLoop, RegistryBroker, WordModel, lmdb_opener

SLOTS = 12
TABLES = (Table.AGENT, Table.AGENT_VECTOR)


class Hooks:
    """Scheduled calls: those for now run on the loop, and later ones when the test moves the clock."""

    def __init__(self, loop: CallbackLoop, clock: ManualClock) -> None:
        self._loop = loop
        self._clock = clock
        self._numbers = count()
        self.timers: list[tuple[float, int, _Timer]] = []

    def call_soon(self, call: Callable[[], None]) -> None:
        self._loop.call_soon(call)

    call_soon_threadsafe = call_soon

    def call_later(self, seconds: float, call: Callable[[], None]) -> Cancellable:
        timer = _Timer(call)
        heapq.heappush(
            self.timers, (self._clock.monotonic_s() + seconds, next(self._numbers), timer)
        )
        return timer

    def advance(self, seconds: float) -> None:
        """Move the clock, and schedule the calls that are due."""
        self._clock.advance(seconds)
        while self.timers and self.timers[0][0] <= self._clock.monotonic_s():
            timer = heapq.heappop(self.timers)[2]
            if timer.call is not None:
                self._loop.call_soon(timer.call)


class _Timer:
    def __init__(self, call: Callable[[], None]) -> None:
        self.call: Callable[[], None] | None = call

    def cancel(self) -> None:
        self.call = None


class Member(RegistryBroker):
    """One broker.

    `registry` has the agents of its slots, and `coordinator` processes the commands of its clients.
    """

    def __init__(self, cluster: DiscoveryCluster, name: str, path: Path, **settings: Any) -> None:
        self.cluster = cluster
        self.name = name
        self.lease = True
        self.feature_level = FEATURE_LEVEL
        self.words = WordModel()
        super().__init__(lmdb_opener(path / name), self.words, **settings)

    def start(self) -> None:
        cluster = self.cluster
        self.clock, self.loop = cluster.clock, cluster.loop
        self.store = self.open_store()
        self.commit = GroupCommit(
            self.store,
            self.clock,
            call_soon=self.loop.call_soon,
            call_soon_threadsafe=self.loop.call_soon,
            mode="inline",
        )
        self.registry = Registry(
            self.store,
            self.commit,
            self.clock,
            self.settings,
            self.loop.call_soon,
            RegistryHost(make_embedder=self._make_embedder),
        )
        # real time, so a busy machine would give partial results
        self.registry.background.loading_wait_s = TIMEOUT_S
        self.registry.pauses.gap_ms_max = math.inf  # the time passes without ticks
        self.registry.join_cluster(self._commit_of, SLOTS)
        self.coordinator = DiscoveryCoordinator(self.registry, self, self.clock, cluster.hooks)
        links = cluster.network.join(self.name)
        links.on_batch = self._on_batch
        links.on_down = self.coordinator.on_link_down

    def stop(self) -> None:
        self.registry.close()
        self.coordinator.close()
        self.commit.close()
        self.store.close()

    def change_model(self, model: WordModel) -> None:
        """Restart with another embedding model. Other brokers lead all slots."""
        self.cluster.network.leave(self.name)
        self.stop()
        self.provider = self.words = model
        self.start()
        self.cluster.network.connect_all()

    def _commit_of(self, key: bytes) -> Commit | None:
        slot = int.from_bytes(key[:2], "big")
        return self.commit if self.cluster.leaders_now.get(slot) == self.name else None

    def _on_batch(self, link: MemoryLink, batch: PeerBatch) -> None:
        self.coordinator.on_requests(link, batch.discovers)
        self.coordinator.on_replies(link, batch.discovered)

    # --- The `ClusterView` ------------------------------------------------------------------------------------

    @property
    def node(self) -> str:
        return self.name

    @property
    def slots(self) -> int:
        return SLOTS

    staged_bytes = load_bytes = 0

    def leaders(self) -> Mapping[int, str]:
        return self.cluster.leaders_now

    def leader(self, slot: int) -> str:
        return self.cluster.leaders_now.get(slot, "")

    def epoch(self, slot: int) -> int:
        return 1

    def link(self, node: str) -> MemoryLink | None:
        return self.cluster.network.nodes[self.name].link(node)

    def shortage(self, slot: int | None = None) -> str:
        return ""

    def may_serve(self) -> bool:
        return self.lease

    # --- Commands of clients ----------------------------------------------------------------------------------

    def send(self, verb: str, body: object) -> list[Mq9Error | None]:
        results: list[Mq9Error | None] = []
        payload = body if isinstance(body, bytes) else msgspec.json.encode(body)
        getattr(self.coordinator, verb)(payload, lambda failure, *_: results.append(failure))
        return results

    def send_discover(self, body: object, owner: int = 1) -> list[dict[str, Any]]:
        replies: list[dict[str, Any]] = []

        def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
            replies.append(
                {"failure": failure} if failure is not None else msgspec.json.decode(reply)
            )

        if isinstance(body, dict):
            body = {"min_score": 0, **body}  # as in tests/registry/broker.py
        self.coordinator.discover(
            body if isinstance(body, bytes) else msgspec.json.encode(body), owner, on_reply
        )
        return replies


class DiscoveryCluster:
    """The brokers `a`, `b` and `c`. They lead the slots round-robin."""

    def __init__(self, path: Path, **settings: Any) -> None:
        self.clock = ManualClock()
        self.loop = CallbackLoop()
        self.hooks = Hooks(self.loop, self.clock)
        self.network = MemoryNetwork(self.loop.call_soon)
        self.leaders_now: dict[int, str] = {}
        self.members = {name: Member(self, name, path, **settings) for name in "abc"}
        self.network.connect_all()
        for slot in range(SLOTS):
            self.lead(slot, "abc"[slot % 3])

    def __getitem__(self, name: str) -> Member:
        return self.members[name]

    def lead(self, slot: int, name: str) -> None:
        """This broker leads the slot from now on, and has all its rows."""
        self.loop.run_waiting()  # vectors are stored, and replicated, after the reply
        former = self.leaders_now.pop(slot, "")
        if former in self.members:
            self[former].registry.unload_shard([slot])
            self.copy(slot, former, name)
        self.leaders_now[slot] = name
        self[name].registry.load_shard([slot])

    def copy(self, slot: int, source: str, target: str) -> None:
        """Copy the rows of a slot from one broker to another, as replication does."""
        batch = Batch()
        for table in TABLES:
            for key, _ in self[target].store.scan(table, *slot_range(slot), 1 << 30):
                batch.delete(table, key)
            for key, value in self[source].store.scan(table, *slot_range(slot), 1 << 30):
                batch.put(table, key, value)
        self[target].store.commit(batch)

    def replicate(self) -> None:
        """Copy the rows of every slot to all brokers."""
        self.loop.run_waiting()  # vectors are stored after the reply
        for slot, leader in self.leaders_now.items():
            for name in self.members:
                if name != leader:
                    self.copy(slot, leader, name)

    def kill(self, name: str) -> None:
        """A broker dies, and its slots have no leader."""
        self.network.leave(name)
        self.members.pop(name).stop()
        self.leaders_now = {
            slot: leader for slot, leader in self.leaders_now.items() if leader != name
        }

    def elect(self) -> None:
        """The remaining brokers lead the slots without a leader. They have the rows."""
        for slot in range(SLOTS):
            if slot not in self.leaders_now:
                self.leaders_now[slot] = sorted(self.members)[slot % len(self.members)]
                self[self.leaders_now[slot]].registry.load_shard([slot])

    def leader(self, agent: str) -> Member:
        """The broker that leads the slot of an agent."""
        return self[self.leaders_now[slot_of(agent.encode(), SLOTS)]]

    def register(self, name: str, **fields: Any) -> None:
        """Register an agent on the leader of its slot, a millisecond after the previous one."""
        self.clock.advance(0.001)
        self.leader(name).register(name, **fields)

    def register_all(self, bodies: Iterable[dict[str, Any]]) -> None:
        """The same for many agents together.

        Agents of the same millisecond would have no order over several brokers.
        """
        results = []
        for body in bodies:
            self.clock.advance(0.001)
            results.append(self.leader(body["name"]).send("register", body))
        self.loop.run_until(lambda: all(results))
        assert all(result == [None] for result in results)

    def call(self, verb: str, name: str, **fields: Any) -> None:
        self.leader(name).call(verb, {"name": name, **fields})

    def tick(self) -> None:
        for member in self.members.values():
            member.registry.tick()
        self.loop.run_waiting()

    def run_until_retry(self) -> None:
        """Run the loop until a broker waits to repeat a request for slots that no reply covers."""
        soon_s = self.clock.monotonic_s() + RETRY_S
        self.loop.run_until(
            lambda: any(due_s <= soon_s and timer.call for due_s, _, timer in self.hooks.timers)
        )

    def late(self, replies: list[dict[str, Any]]) -> dict[str, Any]:
        """The reply to a DISCOVER that cannot be complete: it arrives at the deadline."""
        self.run_until_retry()
        assert not replies, "the missing slots may get another leader"
        return self.after(5, replies)

    def after(self, seconds: float, replies: list[dict[str, Any]]) -> dict[str, Any]:
        """The reply after this time."""
        self.hooks.advance(seconds)
        self.loop.run_until(lambda: bool(replies))
        return replies[0]

    def rows(self, agent: str) -> int:
        """The number of rows of an agent in the store of its leader."""
        store, slot = self.leader(agent).store, slot_of(agent.encode(), SLOTS)
        rows = [row for table in TABLES for row in store.scan(table, *slot_range(slot), 1 << 30)]
        return sum(key[2:].split(b"\0")[0] == agent.encode() for key, _ in rows)

    def close(self) -> None:
        for member in self.members.values():
            member.stop()
