"""Ports for servers that a test starts later.

The operating system takes the ports of outgoing connections from its own range, which begins at 32768 on Linux, and
`mq9 cluster up` chooses ports from 20000 on. The ports here are below both, and `free_ports` returns no port twice in one test
run. So a port that is free now is still free when the server starts, also after a restart.
"""

import os
import socket
from collections.abc import Iterator
from itertools import cycle, islice
from pathlib import Path
from random import SystemRandom

from broker_node.maintenance.cluster_files import ClusterFiles, broker_names

# Runs at the same time, such as those of CI, each get a part of the range.
FIRST, LAST = map(int, os.environ.get("MQ9_TEST_PORTS", "10000-19999").split("-"))


def _share(number: int, processes: int) -> Iterator[int]:
    """The first port is random, because several runs may use one machine."""
    ports = range(FIRST + number, LAST + 1, processes)
    return islice(cycle(ports), SystemRandom().randrange(len(ports)), None)


_ports = _share(0, 1)


def use_share(number: int, processes: int) -> None:
    """This process is one of several that run tests. Each one gets every n-th port."""
    global _ports
    _ports = _share(number, processes)


def free_ports(number: int) -> list[int]:
    """Ports of the loopback addresses that no server uses."""
    ports: list[int] = []
    while len(ports) < number:
        port = next(_ports)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue  # a server uses it
        ports.append(port)
    return ports


def prepare_cluster(directory: Path, *, brokers: int, metas: int, is_shared: bool = False) -> None:
    """Choose the ports of a cluster that `mq9 cluster up` or `mq9 server --workers` creates in this directory.
    Otherwise it could choose ports of servers that other tests have stopped for a moment."""
    directory.mkdir()
    ports = iter(free_ports(3 * (metas + brokers)))
    ClusterFiles(
        directory.resolve(),
        meta={
            f"meta{number}": {"api": next(ports), "raft": next(ports), "monitor": next(ports)}
            for number in range(1, metas + 1)
        },
        brokers={
            name: {"client": next(ports), "peer": next(ports), "monitor": next(ports)}
            for name in broker_names(brokers)
        },
        is_shared=is_shared,
    ).save()
