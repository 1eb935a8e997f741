"""One server or a cluster in this process, in which each agent is in the registry of its leader."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest

from broker_node.registry.commits import Commit
from broker_node.storage.interface import Table
from broker_node.storage.memory_store import MemoryStore
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker, InProcessCluster
from tests.support.later import BrokersWithUsers

Reply = dict[str, Any]


class BrokersWithRegistry(BrokersWithUsers):
    """One broker or a cluster, with the commands of the registry.

    In a cluster, clients connect to a broker that leads nothing.
    """

    def __init__(self, system: InProcessBroker | InProcessCluster) -> None:
        self.cluster = system if isinstance(system, InProcessCluster) else None
        super().__init__(*(reversed(system.brokers.values()) if self.cluster else [system]))
        self.advance = self.host.advance
        self._load_agents()

    def call(
        self, client: InProcessClient, command: str, body: Reply, header: bytes = b""
    ) -> Reply:
        """`InProcessClient.command` that also waits for the indexing thread."""
        subject = client.publish(command, body, header)
        self.host.loop.run_until(lambda: any(each[0] == subject for each in client.received))
        return client.decode(subject)

    def register(self, *names: str, client: InProcessClient | None = None, **fields: Any) -> None:
        client = client or self.host.client()
        for name in names:
            assert not self.call(client, "AGENT.REGISTER", {"name": name, **fields})["error"]

    def agents(self, **query: Any) -> dict[str, Reply]:
        """DISCOVER. The brokers of an `InProcessCluster` list only their own agents."""
        replies = [host.client().command("AGENT.DISCOVER", query) for host in self.brokers]
        return {agent["name"]: agent for reply in replies for agent in reply["agents"]}

    def rows(self) -> list[tuple[bytes, bytes]]:
        return self.host.broker.store.scan(Table.AGENT, b"", b"\xff" * 9, 10_000)

    def fail_over(self) -> None:
        """The server restarts, or the leaders exchange their shards."""
        if self.cluster is None:
            self.host.restart()
            return
        for shard in self.cluster.shards:
            former = self.cluster.leaders[shard.start][0]
            self.cluster[former].broker.registry.unload_shard(shard)
            self.cluster.move(shard.start, "b" if former == "a" else "a")
        self._load_agents()

    def _load_agents(self) -> None:
        for slot, (name, _) in self.cluster.leaders.items() if self.cluster else ():
            self.cluster[name].broker.registry.load_shard([slot])
        self.host.loop.run()


def _commit_of(host: ClusterBroker, key: bytes) -> Commit | None:
    return host.commits.get(host.cluster.shard(int.from_bytes(key[:2])).start)


@contextmanager
def open_site(kind: str, **settings: Any) -> Iterator[BrokersWithRegistry]:
    if kind == "server":
        system = InProcessBroker(store=MemoryStore(), embedding="none", **settings)
    else:
        halves = {range(SLOTS // 2): "a", range(SLOTS // 2, SLOTS): "b"}
        system = InProcessCluster("abc", shards=halves, **settings)
        for host in system.brokers.values():
            host.broker.registry.join_cluster(partial(_commit_of, host), SLOTS)
    site = BrokersWithRegistry(system)
    try:
        with site.exits:
            yield site
    finally:
        system.close()


@pytest.fixture(params=["server", pytest.param("cluster", marks=pytest.mark.slow)])
def site(request: pytest.FixtureRequest) -> Iterator[BrokersWithRegistry]:
    with open_site(request.param) as opened:
        yield opened
