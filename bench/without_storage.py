"""What idle agents cost the brokers that store their mailboxes: connected directly, and through brokers without storage.

    python -m bench.without_storage [--agents 15000] [--seconds 120] [--fronts 2] [--waits window fetch]

Each row has a new cluster of three meta nodes and three storing brokers. Each agent has a connection, a subscription to its
inbox, and a mailbox with a consumer group, on which it waits: with a window, as the Python client does, or with a FETCH that it
repeats every minute. It answers pings. After the measurement, some agents get a message, which proves that they were waiting.
"""

from __future__ import annotations

import argparse
import json
import resource
import select
import socket
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final, NamedTuple

from bench.broker import cpu_s
from bench.idle import ADDRESSES, AT_ONCE, hello, memory_kb
from bench.mq9_cluster import Mq9Cluster
from bench.systems import ask, attempts
from mq9.cli import cluster_files
from mq9.limits import FETCH_WAIT_MS_MAX
from tests.support.raw import publication
from tests.support.server import HOST, ServerProcess

CONFIGS: Final = {"window": {"window": 1}, "fetch": {"max_wait_ms": FETCH_WAIT_MS_MAX}}
SETTLE_S: Final = 15.0  # for the writes of new mailboxes and groups, and for the distribution of the leaders
TIMEOUT_S: Final = 120
SAMPLES: Final = 100  # agents that get a message
WAKE_UP: Final = b"wake-up"


class Agents:
    """Sockets of waiting agents, which a thread serves."""

    def __init__(self, wait: str) -> None:
        self.woken: set[int] = set()
        self.problems: list[bytes] = []
        self._wait = wait
        self._poll = select.epoll()
        self._agents: dict[int, tuple[int, socket.socket]] = {}  # by file descriptor
        self._is_closed = False
        self._thread = threading.Thread(target=self._answer)
        self._thread.start()

    def connect(self, count: int, ports: list[int]) -> None:
        """Returns when all agents have their mailbox and their group, and have asked for a message."""
        for first in range(0, count, AT_ONCE):
            opened = {}
            for number in range(first, min(count, first + AT_ONCE)):
                source = ADDRESSES[number // len(ports) % len(ADDRESSES)], 0
                opened[number] = socket.create_connection((HOST, ports[number % len(ports)]), TIMEOUT_S, source)
                opened[number].sendall(hello(number) + _request(number, "MAILBOX.CREATE", {"name": f"agent{number}"}))
            for number, agent in opened.items():
                _await_success(agent)
                agent.sendall(_fetch(number, {"max_wait_ms": 0}))
            for number, agent in opened.items():
                _await_success(agent)
                self._agents[agent.fileno()] = number, agent
                agent.sendall(_fetch(number, CONFIGS[self._wait]))
                self._poll.register(agent, select.EPOLLIN)

    def _answer(self) -> None:
        while not self._is_closed:
            for descriptor, _ in self._poll.poll(1):
                number, agent = self._agents[descriptor]
                received = agent.recv(65_536)
                if b"PING\r\n" in received:
                    agent.sendall(b"PONG\r\n")
                if WAKE_UP in received:
                    self.woken.add(number)
                elif not received or b'"code"' in received:
                    self.problems.append(received or b"the broker has closed a connection")
                    self._poll.unregister(agent)
                elif b"MSG _INBOX" in received:  # the FETCH or the window has ended
                    agent.sendall(_fetch(number, CONFIGS[self._wait]))

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        self._poll.close()
        for _, agent in self._agents.values():
            agent.close()


def _request(number: int, command: str, body: object) -> bytes:
    return publication(f"$mq9.AI.{command}".encode(), json.dumps(body).encode(), b"_INBOX.%022d.1" % number)


def _fetch(number: int, config: dict[str, int]) -> bytes:
    body = {"group_name": "agent", "deliver": "earliest", "encoding": "text", "config": config}
    return _request(number, f"MSG.FETCH.agent{number}", body)


def _await_success(agent: socket.socket) -> None:
    received = b""
    while b'"error":' not in received or not received.endswith(b"\r\n"):
        received += agent.recv(4096) or sys.exit(f"the broker closes a connection: {received!r}")
    if b'"error":""' not in received:
        sys.exit(f"the broker rejects a request: {received!r}")


class Row(NamedTuple):
    """One measurement."""

    agents: int
    wait: str
    fronts: int  # brokers without storage; 0: the agents connect to the storing ones


def start_fronts(directory: Path, stack: ExitStack, count: int) -> list[ServerProcess]:
    """Brokers without storage for the cluster in this directory; the stack stops them."""
    files, fronts = cluster_files.load(directory), []
    for number in range(count):
        front = ServerProcess(
            directory / f"front{number}", node_id=f"front{number}", weight=0, meta=",".join(files.meta_addresses), peer_port=0,
            cluster_token=files.secret("token"), monitor_port=0, embedding="none",
        )  # fmt: skip
        fronts.append(front.start(TIMEOUT_S))
        stack.callback(front.stop)
    return fronts


def check_waiting(agents: Agents, count: int, port: int) -> None:
    """Exit unless agents get their messages."""
    chosen = set(range(0, count, max(1, count // SAMPLES)))
    for number in chosen:
        ask(port, f"$mq9.AI.MSG.SEND.agent{number}", {"text": WAKE_UP.decode()})
    for _ in attempts("the agents to get their messages"):
        if agents.problems:
            sys.exit(f"{len(agents.problems)} agents have stopped waiting: {agents.problems[0]!r}")
        if agents.woken == chosen:
            return


def measure(row: Row, seconds: float) -> None:
    """Print one row of the table."""
    with tempfile.TemporaryDirectory(prefix="mq9-bench-") as directory, ExitStack() as stack:
        cluster = Mq9Cluster(Path(directory), stack)
        fronts = start_fronts(Path(directory), stack, row.fronts)
        agents = stack.enter_context(closing(Agents(row.wait)))
        agents.connect(row.agents, [front.port for front in fronts] or cluster.ports)
        time.sleep(SETTLE_S)  # the cost of connecting is not part of the measurement
        groups = [cluster.pid(name) for name in cluster.names], [front.pid for front in fronts]
        before_s, from_s = [sum(map(cpu_s, pids)) for pids in groups], time.monotonic()
        time.sleep(seconds)  # the measured time at rest
        cells = []
        for pids, used_s in zip(groups, before_s, strict=True):
            share = (sum(map(cpu_s, pids)) - used_s) / (time.monotonic() - from_s)
            cells += [f"{sum(map(memory_kb, pids)) / 1000:,.0f}", f"{share:.1%}"] if pids else ["", ""]
        check_waiting(agents, row.agents, cluster.ports[0])
    way = f"{row.fronts} brokers without storage" if row.fronts else "storing brokers"
    print(f"| {row.agents:,} | {row.wait} | {way if row.agents else ''} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    """Measure without agents, and with each way to wait and to connect."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, default=15_000)
    parser.add_argument("--seconds", type=float, default=120.0, help="of each measurement; pings come every 120 s")
    parser.add_argument("--fronts", type=int, default=2, help="brokers without storage")
    parser.add_argument("--waits", nargs="+", choices=CONFIGS, default=list(CONFIGS))
    options = parser.parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if options.agents > hard - 256:
        sys.exit(f"{options.agents} agents need as many file descriptors, and this machine allows {hard} (ulimit -Hn)")
    print("| agents | wait with | connected to | storing brokers: memory, MB | processor | the others: memory, MB | processor |")
    print("| --- | --- | --- | --- | --- | --- | --- |")
    measure(Row(0, "", 0), options.seconds)
    for wait in options.waits:
        for fronts in (0, options.fronts):
            measure(Row(options.agents, wait, fronts), options.seconds)


if __name__ == "__main__":
    main()
