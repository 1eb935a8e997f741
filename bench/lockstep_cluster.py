"""Real brokers in one process, which alternate: sessions, routing, links, replication, journal and LMDB.

Calls replace the sockets, a fixed view replaces the meta service, and the caller moves the clock.
"""

# ruff: noqa: SLF001  # this module does what `ClusterNode.start` does, without a network

import asyncio
import cProfile
import itertools
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, cast

from broker_node.clients.connection import Connection, Timing
from broker_node.clients.manager import ConnectionManager
from broker_node.cluster.node import ClusterNode
from broker_node.cluster.pubsub.router import ClusterRouter
from broker_node.cluster.routing.mailbox_router import MailboxRouter
from broker_node.cluster.transport.link import BrokerLink, LinkLimits
from broker_node.dispatch.broker import Broker
from broker_node.installed import FullBroker
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1.peer_pb2 import PeerBatch
from mq9.common.config.features import FEATURE_LEVEL
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock, ManualLoop


class Member:
    """One broker. For its `ClusterNode`, it is also the server and the `PeerLinks`."""

    def __init__(self, name: str, directory: Path, clock: ManualClock) -> None:
        self.loop = ManualLoop(clock)
        self.input: list[Callable[[], None]] = []  # what has arrived since its last iteration
        self.links: dict[str, BrokerLink] = {}
        self.link = self.links.get
        self.batches = 0  # that it has received on links
        settings = Settings(
            node_id=name,
            meta="127.0.0.1:1",
            data_dir=str(directory / name),
            commit="inline",
            embedding="none",
            disk_reserve=0,
            max_mailbox_messages=10**8,
            max_mailbox_bytes=10**12,
        )
        self.broker = FullBroker(
            settings, clock, self.loop, None, self._make_cluster, ClusterRouter(self.loop)
        )
        self.clients = ConnectionManager(
            settings, clock, self.broker, cast("Any", self.loop), cast("Any", self), timing=Timing()
        )

    def _make_cluster(self, broker: Broker) -> MailboxRouter:
        self.node = ClusterNode(broker, self)
        self.node.peers = cast("Any", self)
        return self.node.router

    def on_urls_changed(self, urls: list[str]) -> None: ...

    def on_websockets_changed(self, addresses: Mapping[str, str]) -> None: ...

    def on_isolation_changed(self, is_isolated: bool) -> None: ...

    def set_peers(self, *places: object) -> None: ...

    def start(self, view: meta.Delta) -> None:
        node, session = self.node, self.node.session
        session.incarnation, session._loop = 1, asyncio.get_running_loop()
        session._apply(view)
        session._lease.begin(session.incarnation, 2.5)
        session._lease.on_renewed(session.incarnation, sent_s=float("inf"), rev=0)  # it never ends
        cast("Any", session).report_positions = lambda _, on_done: self.loop.call_soon(
            partial(on_done, True)
        )
        self.broker.registry.join_cluster(node._commit_of, node.slots)
        node._is_started = True
        node.on_view_changed(view)
        node.on_lease_changed(True)
        node._tick()
        self.broker.start()

    def dial(self, other: Member) -> None:
        here, there = _LinkEnd(self, other, is_dialed=True), _LinkEnd(other, self, is_dialed=False)
        here.other, there.other = there, here
        self.links[other.node.node] = here.link
        other.node.on_accepted(there.link)
        self.node.on_link_up(here.link)

    def run_iteration(self) -> None:
        """Read all input, and run one iteration of the event loop."""
        calls, self.input = self.input, []
        for call in calls:
            call()
        self.loop.turn()

    def counts(self) -> dict[str, float]:
        return {
            "forwarded": self.node.router.stats()["forwarded"],
            "link messages": self.batches,
            "entries": sum(leader.log.last for leader in self.node.replicator.leaders.values()),
            "commits": self.broker.commit.stats.commits,
            "rows": self.broker.commit.stats.changes,
        }


class _LinkEnd:
    """The stream of a link."""

    is_writable = True
    other: _LinkEnd

    def __init__(self, owner: Member, peer: Member, *, is_dialed: bool) -> None:
        self.owner = owner
        self.link = BrokerLink(peer.node.node, 1, LinkLimits(), self, is_dialed=is_dialed)
        self.link._loop = cast("Any", owner.loop)

    def write(self, message: bytes) -> None:
        self.other.owner.input.append(partial(self.other.on_message, message))

    def on_message(self, message: bytes) -> None:
        self.owner.batches += 1
        self.owner.node.on_batch(self.link, PeerBatch.FromString(message))


class Socket(asyncio.Transport):
    """A connection of a client. The client calls `send`, and the broker the other methods."""

    def __init__(
        self, cluster: LockstepCluster, member: Member, on_data: Callable[[bytes], None]
    ) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self._cluster, self._member, self._on_data = cluster, member, on_data
        self._sent: list[bytes] = []
        self._connection = Connection(member.clients)
        self._connection.connection_made(self)

    def send(self, data: bytes) -> None:
        if not self._sent:
            self._member.input.append(self._deliver)
        self._sent.append(data)

    def _deliver(self) -> None:
        sent, self._sent = self._sent, []
        self._connection.data_received(b"".join(sent))

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._cluster.output.append(partial(self._on_data, bytes(data)))

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False


class LockstepCluster:
    """Each broker leads one shard, and the next two have its replicas. Links need a running loop, but nothing runs on it."""

    def __init__(self, directory: Path, brokers: int, slots: int) -> None:
        self.clock = ManualClock()
        self.output: list[Callable[[], None]] = []  # what the clients have not read yet
        self.profile: cProfile.Profile | None = None  # gets only the iterations of the brokers
        self._used_s = 0.0
        view = _view(brokers, slots)
        self.members = [Member(broker.id, directory, self.clock) for broker in view.brokers]
        self._rotation = itertools.cycle(self.members)
        for member in self.members:
            member.start(view)
        for member, other in itertools.permutations(self.members, 2):
            member.dial(other)
        self.settle()

    def leader_of(self, mailbox: bytes) -> Member:
        return next(
            member
            for member in self.members
            if member.broker.find_partition(mailbox)[1] is not None
        )

    def step(self) -> None:
        """The next broker runs one iteration, and then the clients react."""
        member, started_s = next(self._rotation), time.process_time()
        if self.profile is None:
            member.run_iteration()
        else:
            self.profile.runcall(member.run_iteration)
        self._used_s += time.process_time() - started_s
        for call in self.output:
            call()
        self.output.clear()

    def settle(self) -> None:
        """Run long enough for all requests and for some ticks."""
        for _ in range(100):
            for _ in self.members:
                self.step()
            self.clock.advance(0.005)

    def counts(self) -> Mapping[str, float]:
        """Of all brokers, since the start."""
        total: Counter[str] = Counter()
        for member in self.members:
            total.update(member.counts())
        return {**total, "processor µs": self._used_s * 1e6}

    def close(self) -> None:
        for member in self.members:
            member.broker.close()


def _view(brokers: int, slots: int) -> meta.Delta:
    config = meta.ClusterConfig(
        cluster_id=b"x" * 16,
        slots=slots,
        replication_factor=3,
        min_in_sync=2,
        feature_level=FEATURE_LEVEL,
    )
    view = meta.Delta(rev=1, full=True, config=config)
    for number in range(brokers):
        replicas = [f"b{(number + each) % brokers}" for each in range(3)]
        view.brokers.add(id=replicas[0], incarnation=1, state=meta.ALIVE)
        shard = range(slots * number // brokers, slots * (number + 1) // brokers)
        for slot in shard:
            view.slots.add(
                slot=slot,
                slots_before=slot - shard.start,
                slots_after=shard[-1] - slot,
                epoch=1,
                ver=1,
                primary=replicas[0],
                replicas=replicas,
                isr=replicas,
            )
    return view
