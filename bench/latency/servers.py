"""Starts the systems that the benchmark compares, as one server or as a cluster of three."""

from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.jetstream_cluster import NODES, JetStreamCluster
from bench.mq9_cluster import Mq9Cluster
from bench.systems import HOST
from broker_node.maintenance.cluster_files import broker_names
from tests.support.nats_server import NatsServer
from tests.support.ports import free_ports
from tests.support.server import ServerProcess

TOKEN: Final = "t" * 32  # The content policy needs access control. JetStream ignores the token.
# The column of each system, by its name on the command line.
SYSTEMS: Final = {"mq9": "mq9", "always": "JetStream `always`", "default": "JetStream default"}
_SYNC_INTERVALS: Final = {"always": "always", "default": "2m"}


@dataclass(frozen=True, slots=True)
class Servers:
    """A running system. `monitor_port` belongs to the server with the first of `ports`."""

    is_mq9: bool
    ports: list[int]
    monitor_port: int
    pids: list[int]

    def url(self, number: int) -> str:
        """Return the URL for a client. In a cluster, consecutive numbers get different servers."""
        return f"nats://{HOST}:{self.ports[number % len(self.ports)]}"


def start_server(system: str, directory: Path, stack: ExitStack) -> Servers:
    """Start one server, which the stack stops."""
    [monitor_port] = free_ports(1)
    server: ServerProcess | NatsServer
    if system == "mq9":
        server = ServerProcess(
            directory,
            embedding="none",
            token=TOKEN,
            access_file=directory / "access",
            monitor_port=monitor_port,
        )
    else:
        config = directory / "nats.conf"
        interval = _SYNC_INTERVALS[system]
        config.write_text(f'jetstream {{ store_dir: "{directory}", sync_interval: {interval} }}\n')
        server = NatsServer(directory, "-c", str(config), "-m", str(monitor_port))
    server.start()
    stack.callback(server.stop)
    return Servers(system == "mq9", [server.port], monitor_port, [server.pid])


def start_cluster(system: str, directory: Path, stack: ExitStack) -> Servers:
    """Start three servers with three replicas of everything, which the stack stops."""
    cluster: Mq9Cluster | JetStreamCluster
    if system == "mq9":
        config = directory / "brokers.toml"
        config.write_text(f'token = "{TOKEN}"\n')
        flags = {name: ["--config", str(config)] for name in broker_names(len(NODES))}
        cluster = Mq9Cluster(directory / "cluster", stack, broker_flags=flags)
    else:
        cluster = JetStreamCluster(directory, stack, _SYNC_INTERVALS[system])
    return Servers(system == "mq9", cluster.ports, cluster.monitor_ports[0], cluster.pids())
