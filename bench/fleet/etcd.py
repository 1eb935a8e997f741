"""The same fleet on three etcd nodes: each agent has a lease, its card under this lease, and a watch on the key of its work.

As with the Go client of etcd, the agents of a connection share one gRPC stream for keep-alives, and one for watches. This module
writes HTTP/2 itself, because grpcio would need a whole core for the keep-alives of 100,000 agents.
"""

import asyncio
import os
import struct
import tempfile
from collections import defaultdict
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from pathlib import Path
from typing import Final, cast
from urllib.request import ProxyHandler, build_opener

from h2 import events
from h2.connection import H2Connection

from bench.broker import LoadFailed
from bench.fleet.agents import Plan, show
from bench.fleet.program import TIMEOUT_S, description_of, for_each, name_of
from bench.fleet.usage import Usage
from bench.systems import ANSWER_S, HOST, attempts
from mq9.client.requests.heartbeats import HEARTBEAT_S
from tests.support.ports import free_ports
from tests.support.process import Process

TTL_S: Final = 3 * HEARTBEAT_S
PREFIX: Final = struct.Struct(">xI")  # of a gRPC message: its length


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)


def _message(*fields: int | bytes) -> bytes:
    """A protobuf message with these values in the fields 1, 2, ..."""
    return b"".join(
        bytes([tag << 3]) + _varint(value)
        if isinstance(value, int)
        else bytes([tag << 3 | 2]) + _varint(len(value)) + value
        for tag, value in enumerate(fields, 1)
    )


class Channel(asyncio.Protocol):
    """A gRPC connection for small messages."""

    def __init__(self) -> None:
        self._http = H2Connection()
        self._transport: asyncio.Transport
        # by stream
        self._replies: defaultdict[int, asyncio.StreamReader] = defaultdict(asyncio.StreamReader)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._http.initiate_connection()

    def data_received(self, data: bytes) -> None:
        for event in self._http.receive_data(data):
            if isinstance(event, events.DataReceived):
                self._replies[event.stream_id].feed_data(event.data)
                self._http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, events.StreamEnded) and event.stream_id in self._replies:
                self._replies[event.stream_id].feed_eof()
        self._transport.write(self._http.data_to_send())

    def open(self, method: str) -> int:
        stream = self._http.get_next_available_stream_id()
        target = {
            ":method": "POST",
            ":scheme": "http",
            ":authority": HOST,
            ":path": f"/etcdserverpb.{method}",
        }
        self._http.send_headers(
            stream, [*target.items(), ("content-type", "application/grpc"), ("te", "trailers")]
        )
        return stream

    async def exchange(
        self, stream: int, messages: list[bytes], *, is_last: bool = False
    ) -> list[bytes]:
        """Send messages in one write, and return as many replies."""
        self._http.send_data(
            stream, b"".join(PREFIX.pack(len(each)) + each for each in messages), end_stream=is_last
        )
        self._transport.write(self._http.data_to_send())
        async with asyncio.timeout(TIMEOUT_S):
            return [await self.read(stream) for _ in messages]

    async def read(self, stream: int) -> bytes:
        [size] = PREFIX.unpack(await self._replies[stream].readexactly(PREFIX.size))
        return await self._replies[stream].readexactly(size)

    async def call(self, method: str, message: bytes) -> None:
        stream = self.open(method)
        await self.exchange(stream, [message], is_last=True)
        del self._replies[stream]


class Agents:
    """The agents of one connection."""

    def __init__(self, channel: Channel) -> None:
        self.expired = 0  # leases, at the latest renewal
        self._channel = channel
        self._watches = channel.open("Watch/Watch")
        self._renewals = channel.open("Lease/LeaseKeepAlive")
        self._leases: list[bytes] = []
        self._watching = asyncio.Lock()

    async def start(self, number: int) -> None:
        name, lease = name_of(number).encode(), number + 1
        await self._channel.call("Lease/LeaseGrant", _message(TTL_S, lease))
        self._leases.append(_message(lease))
        await self._channel.call(
            "KV/Put", _message(b"cards/" + name, description_of(number).encode(), lease)
        )
        async with self._watching:
            await self._channel.exchange(self._watches, [_message(_message(b"work/" + name))])

    async def keep_alive(self, first_s: float) -> None:
        await asyncio.sleep(first_s)
        while True:
            await asyncio.gather(self._renew(), asyncio.sleep(HEARTBEAT_S))

    async def _renew(self) -> None:
        expired = 0
        for first in range(0, len(self._leases), 1000):  # so many fit into a frame
            replies = await self._channel.exchange(
                self._renewals, self._leases[first : first + 1000]
            )
            # the field 3 is the new TTL
            expired += sum(not reply.endswith(bytes([3 << 3, TTL_S])) for reply in replies)
        self.expired = expired

    async def check_watch(self, number: int) -> None:
        await self._channel.call("KV/Put", _message(b"work/" + name_of(number).encode(), b"a task"))
        if b"a task" not in await asyncio.wait_for(self._channel.read(self._watches), TIMEOUT_S):
            raise LoadFailed("etcd: a watch has not reported its key")


def _start_nodes(directory: Path, stack: ExitStack) -> dict[int, int]:
    """The process of each client port."""
    ports, pids = free_ports(6), {}
    peers = {port: f"http://{HOST}:{peer}" for port, peer in zip(ports[:3], ports[3:], strict=True)}
    for port, peer in peers.items():
        flags = {
            "name": port,
            "data-dir": directory / str(port),
            "listen-client-urls": f"http://{HOST}:{port}",
            "advertise-client-urls": f"http://{HOST}:{port}",
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": ",".join(f"{name}={url}" for name, url in peers.items()),
        }
        node = Process(
            ["etcd", *(f"--{name}={value}" for name, value in flags.items())],
            directory / f"{port}.log",
            {"PATH": os.environ["PATH"]},
        )
        node.spawn()
        stack.callback(node.kill)
        pids[port] = node.pid
    for _ in attempts("etcd to elect a leader"):
        if all(map(_is_healthy, pids)):
            break
    return pids


def _is_healthy(port: int) -> bool:
    with (
        suppress(OSError),
        build_opener(ProxyHandler({})).open(f"http://{HOST}:{port}/health", timeout=ANSWER_S),
    ):
        return True
    return False


async def _measure(plan: Plan, ports: list[int], pids: list[int]) -> None:
    [empty] = await plan.rest(pids)
    show("empty", empty.at_rest())
    clients: list[Agents] = []
    async with asyncio.TaskGroup() as renewals, AsyncExitStack() as stack:
        for first in range(0, plan.agents, plan.per_client):
            transport, channel = await asyncio.get_running_loop().create_connection(
                Channel, HOST, ports[len(clients) % 3]
            )
            stack.enter_context(closing(transport))
            clients.append(Agents(channel))
            stack.callback(
                renewals.create_task(
                    clients[-1].keep_alive(HEARTBEAT_S * first / plan.agents)
                ).cancel
            )
        before = Usage.of(pids)
        await for_each(
            range(plan.agents), lambda number: clients[number // plan.per_client].start(number)
        )
        used = Usage.of(pids).since(before)
        show("start", plan.cost(used))
        [used] = await plan.rest(pids)
        show("at rest", used.at_rest(), f"{sum(each.expired for each in clients):,} leases expired")
        await clients[0].check_watch(0)


def measure(plan: Plan) -> None:
    """Print the figures of one fleet on a new cluster."""
    print(f"etcd, {plan.agents:,} leases and watches", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="mq9-bench-", dir=plan.directory) as directory,
        ExitStack() as stack,
    ):
        nodes = _start_nodes(Path(directory), stack)
        try:
            asyncio.run(_measure(plan, list(nodes), list(nodes.values())))
        except* asyncio.IncompleteReadError, TimeoutError:
            show(
                "no result",
                "etcd has ended a stream or stopped replying; the machine is probably too small for this fleet",
            )
