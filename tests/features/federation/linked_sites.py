"""Clusters in this process, each with a clock of its own, and links between them whose bytes the test moves."""

from collections import deque
from typing import Any

from broker_node.access.rules.principal import Actor, Identity, Principal
from broker_node.dispatch.broker import Broker
from broker_node.features.federation.federation import Federation
from broker_node.features.federation.link import FederationLink
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.peer_status import PeerStatus
from mq9.testing.broker import InProcessBroker, InProcessClient
from mq9.testing.clock import ManualClock, ManualLoop
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker, InProcessCluster
from tests.cluster.memory_links import MemoryNetwork


class TwoBrokers(InProcessCluster):
    """A cluster that begins with the data and the time of the test."""

    def __init__(self, store: MemoryStore, clock: ManualClock, **settings: object) -> None:
        self.clock, self.loop, self.store = clock, ManualLoop(clock), store
        self.network = MemoryNetwork(self.loop.call_soon)
        self.leaders = {slot: ("ab"[slot % 2], 1) for slot in range(SLOTS)}
        self.brokers = {name: ClusterBroker(self, name, **settings) for name in "ab"}
        for broker in self.brokers.values():
            broker.learn_leaders(range(SLOTS))
        for slot, (name, _) in self.leaders.items():
            self.brokers[name].open_slot(slot)
        self.network.connect_all()
        self.loop.run()


class FederatedSite:
    """One side of a federation: a cluster of two brokers, or a single broker."""

    def __init__(
        self,
        name: str,
        peers: str,
        *,
        is_cluster: bool = False,
        store: MemoryStore | None = None,
        now_ms: int = 0,
        **more: Any,
    ) -> None:
        self.name = name
        self.store = store or MemoryStore()
        self.clock = ManualClock(now_ms) if now_ms else ManualClock()
        settings = {"cluster_name": name, "peers": peers, **more}
        self.cluster = TwoBrokers(self.store, self.clock, **settings) if is_cluster else None
        self.nodes: list[InProcessBroker] = (
            list(self.cluster.brokers.values())
            if self.cluster is not None
            else [InProcessBroker(store=self.store, clock=self.clock, embedding="none", **settings)]
        )
        self.operator = self.nodes[0].client()

    @property
    def loop(self) -> ManualLoop:
        return self.nodes[0].loop

    @property
    def brokers(self) -> list[Broker]:
        return [node.broker for node in self.nodes]

    def federation(self, index: int = 0) -> Federation:
        return self.brokers[index].parts[Federation]

    def load(self, *lines: str) -> None:
        """The access document. `operator` can still do everything."""
        for broker in self.brokers:
            broker.access.load("\n".join(lines))

    def user(self, name: str) -> InProcessClient:
        client = self.nodes[-1].client(name)
        client.account = Principal(name)
        client.access = self.brokers[-1].access.access_of(
            Identity(client.account, "key", ""), "192.0.2.1"
        )
        return client

    def create(self, *names: str) -> None:
        for name in names:
            assert not self.operator.command("MAILBOX.CREATE", {"name": name})["error"]

    def messages(self, address: str) -> list[dict[str, Any]]:
        """All messages of a mailbox, oldest first; none if it does not exist."""
        reply = self.operator.command(f"MSG.QUERY.{address}", {"encoding": "text", "limit": 1000})
        return sorted(reply.get("messages", ()), key=lambda message: message["msg_id"])

    def payloads(self, address: str) -> list[str]:
        return [message["payload"] for message in self.messages(address)]

    def status(self) -> PeerStatus:
        """Of the peer `us` or `eu`."""
        return next(each for each in self.federation().status() if each.name in ("us", "eu"))

    def close(self) -> None:
        for node in self.nodes:
            node.close()


def copy_of(store: Store) -> MemoryStore:
    """A backup."""
    batch, copy = Batch(), MemoryStore()
    for table in Table:
        batch.update({table: dict(store.scan(table, b"", b"\xff" * 9, 1 << 30))})
    copy.commit(batch)
    return copy


class End:
    """One end of a wire: the `Pipe` of its link."""

    def __init__(self, federation: Federation, peer: str) -> None:
        self.chunks: deque[bytes] = deque()  # on their way to the other end
        self.link: FederationLink = federation.open_link(
            self, Actor(peer, "key", "192.0.2.7"), "test"
        )

    def write(self, chunk: bytes) -> None:
        self.chunks.append(chunk)

    def unsent_bytes(self) -> int:
        return sum(map(len, self.chunks))

    def on_link_closed(self, reason: str) -> None:
        """What it has written can still arrive, as over TCP."""


class Wire:
    """A link between one broker of each site."""

    def __init__(
        self,
        first: FederatedSite,
        second: FederatedSite,
        brokers: tuple[int, int] = (0, 0),
    ) -> None:
        self.sites = first, second
        self.ends = (
            End(first.federation(brokers[0]), second.name),
            End(second.federation(brokers[1]), first.name),
        )

    def move(self, side: int) -> None:
        """What this side has written arrives."""
        chunks, link = self.ends[side].chunks, self.ends[1 - side].link
        while chunks:
            chunk = chunks.popleft()
            if not link.is_closed:
                link.feed(chunk)

    def cut(self) -> None:
        """All data on its way is lost."""
        for end in self.ends:
            end.link.close("cut")
            end.chunks.clear()

    def run(self, seconds: int = 0) -> None:
        """Let both sites work, and exchange their bytes without a delay."""
        for second in range(seconds + 1):
            for site in self.sites:
                site.loop.advance(1 if second else 0)
            while any(end.chunks for end in self.ends):
                for side in (0, 1):
                    self.move(side)
                    self.sites[1 - side].loop.run()

    def command(
        self, client: InProcessClient, command: str, body: Any = b"", header: bytes = b""
    ) -> dict[str, Any]:
        """The reply to a command that needs the other site."""
        reply = client.publish(command, body, header)
        self.run()
        return client.decode(reply)
