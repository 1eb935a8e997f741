"""Starts mq9 or RabbitMQ for AMQP clients, as one server or as a cluster."""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from bench.broker import LoadFailed
from bench.mq9_cluster import Mq9Cluster
from broker_node.maintenance.cluster_files import broker_names
from tests.support import rabbitmq
from tests.support.ports import free_ports
from tests.support.server import ServerProcess

SYSTEMS: Final = ("rabbitmq", "mq9")


class Servers(NamedTuple):
    """The AMQP port of each node, and all processes."""

    ports: list[int]
    pids: list[int]


@contextmanager
def started(system: str, count: int) -> Iterator[Servers]:
    """So many nodes, with new data. Raises LoadFailed at the end if mq9 has logged a traceback."""
    with tempfile.TemporaryDirectory(prefix="mq9-bench-") as name:
        with ExitStack() as stack:
            yield _start(system, count, Path(name), stack)
        for path in Path(name).rglob("*.log"):
            if "Traceback" in (log := path.read_text(errors="replace")):
                raise LoadFailed(log)


def _start(system: str, count: int, directory: Path, stack: ExitStack) -> Servers:
    if system == "rabbitmq":
        nodes = stack.enter_context(rabbitmq.started(directory, count))
        return Servers([node.amqp_port for node in nodes], [node.pid for node in nodes])
    ports = free_ports(count)
    if count == 1:
        server = ServerProcess(directory, amqp_port=ports[0], embedding="none").start()
        stack.callback(server.stop)
        return Servers(ports, [server.pid])
    flags = {
        name: ["--amqp-port", str(port)]
        for name, port in zip(broker_names(count), ports, strict=True)
    }
    return Servers(ports, Mq9Cluster(directory, stack, brokers=count, broker_flags=flags).pids())
