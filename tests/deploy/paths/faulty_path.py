"""A cluster in network namespaces, one path to it, and the faults. Clients can reach all announced addresses too."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

from tests.client.proxy import Proxy
from tests.cluster.load import pause
from tests.cluster.namespaces import Network
from tests.cluster.processes import CLIENT_PORT, MONITOR_PORT, Cluster
from tests.deploy.balancers import NameServer, balancing, name_server
from tests.support.certificates import Authority
from tests.support.process import Process

PATHS: Final = ("direct", "haproxy", "nginx", "tls", "tunnel")  # the last two lead through HAProxy
FAULTS: Final = ("killed", "hung", "cut_off", "new_address", "balancer_restarted")
# those in the shipped configurations
NAMES: Final = {"broker1": "b0", "broker2": "b1", "broker3": "b2"}
VICTIM: Final = "b0"
RESTART_S: Final = 1.0


class FaultyPath:
    """A cluster, the network path to it, and the faults of this path.

    All names lead to the victim until `spread`, so that each fault hits all clients.
    """

    def __init__(self, path: str, cluster: Cluster, network: Network, dns: NameServer) -> None:
        self.path, self.cluster, self.network = path, cluster, network
        self.authority = Authority(cluster.directory / "authority")
        self.url = f"nats://{network.hosts[VICTIM]}:{CLIENT_PORT}"
        self._dns = dns
        self._balancer: Process
        self._tunnel: Proxy | None = None
        dns.names = dict.fromkeys(NAMES, network.hosts[VICTIM])

    async def start_balancer(self, stack: AsyncExitStack) -> None:
        kind = "nginx" if self.path == "nginx" else "haproxy"
        brokers = [(name, CLIENT_PORT, MONITOR_PORT) for name in NAMES]
        port, self._balancer = stack.enter_context(
            balancing(kind, brokers, self.cluster.directory, edit=self._configure)
        )
        self.url = f"tls://localhost:{port}" if self.path == "tls" else f"nats://127.0.0.1:{port}"
        if self.path == "tunnel":
            self._tunnel = await stack.enter_async_context(Proxy(port))
            self.url = self._tunnel.url

    def _configure(self, text: str) -> str:
        """The load balancer has its own source address, so that brokers can tell it from clients."""
        source = self.network.add_own_address()
        text = text.replace("\nbackend brokers\n", f"\nbackend brokers\n    source {source}\n")
        text = text.replace("proxy_pass brokers;", f"proxy_pass brokers; proxy_bind {source};")
        if self.path == "tls":
            pair, both = self.authority.issue("balancer"), self.cluster.directory / "balancer.pem"
            both.write_text(pair.cert.read_text() + pair.key.read_text())
            text = re.sub(r"frontend nats\n +bind \S+", rf"\g<0> ssl crt {both}", text)
        return self._dns.configure(text)

    def spread(self) -> None:
        self._dns.names = {name: self.network.hosts[broker] for name, broker in NAMES.items()}

    def direct_packets(self) -> int:
        """What the client ports of all brokers have sent straight to clients, also in reply to a SYN."""
        return sum(map(self.network.counted_packets, self.cluster.names))

    async def begin(self, fault: str) -> None:
        match fault:
            case "killed":
                self.cluster.kill(VICTIM)
            case "hung":
                self.cluster.pause(VICTIM)
            case "cut_off":  # from its cluster; clients and the load balancer still reach it
                for other in self.network.hosts.keys() - {VICTIM}:
                    self.network.block(VICTIM, other)
            case "new_address":
                self.cluster.kill(VICTIM)
                host = self.network.renumber(VICTIM)
                self.cluster.brokers[VICTIM].values |= {
                    "host": host,
                    "peer_host": host,
                    "monitor_host": host,
                }
                self.spread()
                await asyncio.to_thread(self.cluster.start, VICTIM)
            case "balancer_restarted":
                await self._restart_balancer()

    async def _restart_balancer(self) -> None:
        if self._tunnel is not None:
            self._tunnel.refuse()
            self._tunnel.cut()
        await asyncio.to_thread(self._balancer.stop)
        await pause(RESTART_S)
        self._balancer.spawn()
        if self._tunnel is not None:
            await self._tunnel.listen()

    def end(self, fault: str) -> None:
        """A victim that cannot serve would delay the stop of the cluster."""
        if fault in ("hung", "cut_off"):
            self.cluster.kill(VICTIM)


@asynccontextmanager
async def running_scene(path: str, directory: Path) -> AsyncIterator[FaultyPath]:
    async with AsyncExitStack() as stack:
        network = stack.enter_context(Network(["n0", *NAMES.values()]))
        cluster = Cluster(
            directory, metas=1, brokers=0, network=network, tls_terminated=path == "tls"
        )
        for name in NAMES.values():
            cluster.add(name, server_name=name)
            network.count_packets(name, CLIENT_PORT)
        await stack.enter_async_context(cluster)
        scene = FaultyPath(path, cluster, network, stack.enter_context(name_server()))
        if path != "direct":
            await scene.start_balancer(stack)
        yield scene
