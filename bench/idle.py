"""What idle agents cost one broker: memory, processor time at rest, and the latency of a SEND beside them.

    python -m bench.idle [--agents 250000] [--seconds 135] [--in-memory]

Each agent sends CONNECT, subscribes to its inbox, and then only answers pings. The agents connect from ten addresses, because
one address gets only a share of all connections. Another client sends one message after the other.

A process needs a file descriptor for each connection. If the hard limit of the machine (`ulimit -Hn`) is too low, use
`--in-memory`: the sockets of the agents are then objects in the broker process. Everything else is the same, so add the memory of
a socket, which a run with fewer agents and without this option shows.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import resource
import select
import socket
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, cast

from bench.broker import cpu_s
from broker_node.clients.connection import Connection
from broker_node.process.server import Server
from mq9.settings import Settings
from tests.support.raw import RawClient
from tests.support.server import HOST, ServerProcess

ADDRESSES: Final = [f"127.0.0.{1 + number}" for number in range(10)]
AT_ONCE: Final = 200  # agents that connect together
PAUSE_S: Final = 0.02  # between two messages
AGENTS_VARIABLE: Final = "BENCH_IDLE_AGENTS"
HELLO: Final = (
    b'CONNECT {"verbose":false,"pedantic":false,"headers":true,"no_responders":true,"lang":"python3","version":"2"}\r\n'
)


def hello(number: int) -> bytes:
    """What an agent sends when it connects."""
    return HELLO + b"SUB _INBOX.%022d.* 1\r\nPING\r\n" % number


class Agents:
    """Sockets of idle agents, which a thread serves."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._poll = select.epoll()
        self._sockets: dict[int, socket.socket] = {}
        self.closed = 0
        threading.Thread(target=self._answer, daemon=True).start()

    def connect(self, count: int) -> None:
        """Open so many connections; returns when the broker has answered all of them."""
        for first in range(0, count, AT_ONCE):
            opened = []
            for number in range(first, min(count, first + AT_ONCE)):
                agent = socket.create_connection((HOST, self._port), 60, (ADDRESSES[number % len(ADDRESSES)], 0))
                agent.sendall(hello(number))
                opened.append(agent)
            for agent in opened:
                received = b""
                while not received.endswith(b"PONG\r\n"):
                    received += agent.recv(4096) or sys.exit(f"the broker closes a connection: {received!r}")
                self._sockets[agent.fileno()] = agent
                self._poll.register(agent, select.EPOLLIN)

    def _answer(self) -> None:
        while True:
            for number, _ in self._poll.poll():
                agent = self._sockets[number]
                if agent.recv(4096):
                    agent.sendall(b"PONG\r\n")
                else:
                    self._poll.unregister(agent)
                    self.closed += 1


class MemorySocket:
    """The transport of an agent inside the broker process."""

    __slots__ = ("_address", "_connection", "_loop")

    def __init__(self, loop: asyncio.AbstractEventLoop, connection: Connection, address: str) -> None:
        self._loop = loop
        self._connection = connection
        self._address = address

    def write(self, data: bytes) -> None:
        if data == b"PING\r\n":
            self._loop.call_soon(self._connection.data_received, b"PONG\r\n")

    def get_extra_info(self, name: str) -> tuple[str, int] | None:
        return (self._address, 1) if name == "peername" else None

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False

    def can_write_eof(self) -> bool:
        return False

    def close(self) -> None:
        self._loop.call_soon(self._connection.connection_lost, None)

    abort = close

    def ignore(self, *_: object) -> None:
        """The other methods of a transport."""

    set_write_buffer_limits = pause_reading = resume_reading = ignore


async def connect_in_memory(server: Server, count: int) -> None:
    """Connect agents without sockets to this server."""
    loop = asyncio.get_running_loop()
    for number in range(count):
        connection = Connection(server.clients)
        agent = MemorySocket(loop, connection, ADDRESSES[number % len(ADDRESSES)])
        connection.connection_made(cast(asyncio.Transport, agent))
        connection.data_received(hello(number))
        if not number % AT_ONCE:
            await asyncio.sleep(0)


def serve() -> int:
    """`python -m broker_node`, with agents inside the process."""
    from broker_node import __main__ as node  # noqa: PLC0415  # only the process of the broker needs it
    from mq9 import program  # noqa: PLC0415
    from mq9.settings import FIELDS, resolve  # noqa: PLC0415

    class ServerWithAgents(Server):
        async def run(self, on_ready: Callable[[], None]) -> None:
            def begin() -> None:
                self.clients.max_connections = self.settings.max_connections  # these need no file descriptors
                self._connecting = asyncio.get_running_loop().create_task(connect())

            async def connect() -> None:
                await connect_in_memory(self, int(os.environ[AGENTS_VARIABLE]))
                on_ready()

            await super().run(begin)

    def run(settings: Settings) -> int:
        node.Server = ServerWithAgents  # type: ignore[attr-defined]  # the module imports this name
        return node.run(settings)

    return program.main("bench.idle", FIELDS, resolve, run)


def memory_kb(pid: int) -> float:
    """The memory of a process that is not a part of a file, in kB."""
    fields = dict(line.split(":") for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return float(fields["RssAnon"].split()[0])


def send_latencies(client: RawClient, seconds: float) -> list[float]:
    """Send one message after the other, and return the milliseconds until each reply, in ascending order."""
    found: list[float] = []
    end_s = time.monotonic() + seconds
    while (started_s := time.monotonic()) < end_s:
        reply: dict[str, Any] = client.call(b"$mq9.AI.MSG.SEND.box", {"n": len(found)})
        found.append((time.monotonic() - started_s) * 1000)
        if reply["error"]:
            sys.exit(f"the broker rejects a message: {reply}")
        time.sleep(PAUSE_S)
    return sorted(found)


def measure(count: int, seconds: float, *, in_memory: bool) -> None:
    """Print one row of the table."""
    with tempfile.TemporaryDirectory(prefix="mq9-bench-") as directory:
        started_s = time.monotonic()
        command = [sys.executable, "-m", "bench.idle", "--serve"] if in_memory else None
        environment = {AGENTS_VARIABLE: str(count)}
        server = ServerProcess(Path(directory), command=command, environment=environment, embedding="none").start(timeout_s=600)
        try:
            empty_kb = memory_kb(server.pid)
            if not in_memory:
                started_s = time.monotonic()
                agents = Agents(server.port)
                agents.connect(count)
            connect_s = time.monotonic() - started_s
            client = server.raw()
            client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})
            total_kb = memory_kb(server.pid)
            before_s, from_s = cpu_s(server.pid), time.monotonic()
            time.sleep(seconds / 2)
            share = (cpu_s(server.pid) - before_s) / (time.monotonic() - from_s)
            latencies = send_latencies(client, seconds / 2)
        finally:
            server.kill()
    each_kb = (total_kb - (0 if in_memory else empty_kb)) / max(1, count)
    p50, p99 = statistics.median(latencies), latencies[int(len(latencies) * 0.99)]
    print(
        f"| {count:,} | {total_kb / 1000:,.0f} | {each_kb:.2f} | {connect_s:.1f} | {share:.1%} |"
        f" {p50:.2f} | {p99:.2f} | {latencies[-1]:.1f} |",
        flush=True,
    )


def main() -> None:
    """Measure without agents, and with them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, default=250_000)
    parser.add_argument("--seconds", type=float, default=270.0, help="half at rest, half with messages; pings come every 120 s")
    parser.add_argument("--in-memory", action="store_true", help="agents without sockets")
    options = parser.parse_args()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if not options.in_memory and options.agents > hard - 256:
        sys.exit(f"{options.agents} agents need as many file descriptors, and this machine allows {hard}: see --in-memory")
    print("| agents | memory, MB | kB for each | connected after, s | processor at rest | SEND p50, ms | p99 | max |")
    print("| --- | --- | --- | --- | --- | --- | --- | --- |")
    for count in (0, options.agents):
        measure(count, options.seconds, in_memory=options.in_memory)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--serve"]:
        del sys.argv[1]
        sys.exit(serve())
    main()
