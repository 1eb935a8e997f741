"""Throughput and delay between two clusters, on a fast link or a slow one.

Each cluster is a single server. A proxy on the loopback interface delays and throttles their link.
"""

import argparse
import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import mq9
from bench.hardware import print_hardware
from broker_node.access.rules.identities import new_api_key
from tests.support.releases import running_in
from tests.support.server import COMMAND, ServerProcess

TOKEN: Final = "token-of-the-benchmark"  # noqa: S105  # of servers that end with the benchmark
SENDERS: Final = 256  # requests at the same time
BACKLOG_S: Final = 30  # A slow link could carry its backlog in this time.
REPORT_BYTES: Final = 20_000
PACKET_BYTES: Final = 1460


class SlowNetwork:
    """A TCP proxy with a delay, and optionally a speed for each direction.

    Its queues have no limit, so the sender learns nothing from its socket.
    """

    def __init__(self, port: int, round_trip_s: float, bytes_per_s: float) -> None:
        self.round_trip_s = round_trip_s
        self.bytes_per_s = bytes_per_s  # 0: no limit
        self._port = port

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """One connection."""
        with suppress(OSError, asyncio.CancelledError):
            other_reader, other_writer = await asyncio.open_connection("127.0.0.1", self._port)
            await asyncio.gather(self._copy(reader, other_writer), self._copy(other_reader, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        chunks = asyncio.Queue[tuple[float, bytes]]()

        async def deliver() -> None:
            while (chunk := await chunks.get())[1]:
                await asyncio.sleep(chunk[0] - time.monotonic())
                writer.write(chunk[1])
            writer.close()

        delivering = asyncio.create_task(deliver())
        free_s = 0.0  # when all bytes so far have passed the bottleneck
        with suppress(OSError):
            while data := await reader.read(PACKET_BYTES if self.bytes_per_s else 1 << 20):
                free_s = max(free_s, time.monotonic())
                if self.bytes_per_s:
                    free_s += len(data) / self.bytes_per_s
                chunks.put_nowait((free_s + self.round_trip_s / 2, data))
        chunks.put_nowait((0, b""))
        await delivering


class Sites(NamedTuple):
    """The servers `us` and `eu`, a client of each, and the network between them."""

    servers: list[ServerProcess]
    here: mq9.Client
    there: mq9.Client
    network: SlowNetwork


async def received(client: mq9.Client) -> int:
    return int((await client.command("PEER.STATUS", fields={}))["peers"][0]["received"])


async def until_received(client: mq9.Client, goal: int, pause_s: float = 0.02) -> float:
    """Wait until a server has so many messages of its peer, and return the time."""
    while await received(client) < goal:  # noqa: ASYNC110  # the event is in another process
        await asyncio.sleep(pause_s)
    return time.monotonic()


async def delay(
    sender: mq9.Client, receiver: mq9.Client, address: str, count: int, pause_s: float
) -> str:
    """From the begin of the SEND until a waiting consumer has the message."""
    await receiver.mailbox_create(address.partition("@")[0])
    times_ms: list[float] = []

    async def send() -> None:
        for _ in range(count + 1):
            await sender.send(address, str(time.monotonic()).encode())
            await asyncio.sleep(pause_s)

    sending = asyncio.create_task(send())
    while len(times_ms) <= count:
        messages = await receiver.fetch(
            address.partition("@")[0], group_name="g", deliver="earliest", hold=True, max_wait_s=5
        )
        times_ms += [1000 * (time.monotonic() - float(message.payload)) for message in messages]
    await sending
    return f"median {statistics.median(times_ms[1:]):.0f} ms, maximum {max(times_ms[1:]):.0f} ms"


async def throughput(
    servers: list[ServerProcess],
    sender: mq9.Client,
    receiver: mq9.Client,
    addresses: list[str],
    count: int,
    size: int,
) -> str:
    """From the first SEND until the receiver has stored the last message."""

    for address in addresses:
        await receiver.mailbox_create(address.partition("@")[0])
    numbers, payload, goal = iter(range(count)), bytes(size), await received(receiver) + count

    async def send() -> None:
        for number in numbers:
            await sender.send(addresses[number % len(addresses)], payload)

    start_s, used_s = time.monotonic(), [processor_s(server) for server in servers]
    await asyncio.gather(*(send() for _ in range(SENDERS)))
    await until_received(receiver, goal)
    rate = count / (time.monotonic() - start_s)
    us, eu = (
        1e6 * (processor_s(server) - before) / count
        for server, before in zip(servers, used_s, strict=True)
    )
    return f"{rate:,.0f} messages/s, {rate * size / 2**20:.1f} MiB/s; processor time for each: us {us:.0f} µs, eu {eu:.0f} µs"


def processor_s(server: ServerProcess) -> float:
    """What the process has used. Other programs on the machine change this less than the throughput."""
    fields = Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def backlog(sites: Sites, sender: mq9.Client, receiver: mq9.Client, peer: str) -> str:
    """Measure the share of the link that payloads get, and the delay of tasks meanwhile."""
    for name in ("desk", *(f"reports{number}" for number in range(4))):
        await receiver.mailbox_create(name)
    count = int(BACKLOG_S * sites.network.bytes_per_s / REPORT_BYTES)
    goal = await received(receiver) + count
    start_s = time.monotonic()
    for number in range(count):
        await sender.send(f"reports{number % 4}@{peer}", os.urandom(REPORT_BYTES))
    draining = asyncio.create_task(until_received(receiver, goal, pause_s=0.1))
    times_s = []
    while not draining.done():
        submitted_s = time.monotonic()
        await sender.submit(f"desk@{peer}", "small", timeout_s=4 * BACKLOG_S)
        times_s.append(time.monotonic() - submitted_s)
        await asyncio.sleep(1)
    use = count * REPORT_BYTES / sites.network.bytes_per_s / (draining.result() - start_s)
    return (
        f"payloads use {use:.0%} of the link; {len(times_s)} tasks were accepted after: "
        f"median {statistics.median(times_s):.2f} s, maximum {max(times_s):.2f} s"
    )


async def round_trips(sites: Sites) -> str:
    """Count the round trips of consecutive tasks of 500 kB. The first one finds a new link."""
    await sites.there.mailbox_create("desk")
    counts = []
    for _ in range(6):
        start_s = time.monotonic()
        await sites.here.submit("desk@eu", os.urandom(500_000))
        counts.append((time.monotonic() - start_s) / sites.network.round_trip_s)
    return f"{counts[0]:.1f} round trips for the first, then {statistics.median(counts[1:]):.1f}"


def command_of(source: Path | None) -> list[str]:
    return [*running_in(source), *COMMAND] if source else COMMAND


@asynccontextmanager
async def linked_sites(directory: Path, options: argparse.Namespace) -> AsyncIterator[Sites]:
    """Run both servers and the proxy."""
    key, user = new_api_key("us")
    (directory / "access").write_text(f"{user}\nus may send >\n")
    common: dict[str, Any] = {"token": TOKEN, "embedding": "none"}
    eu = ServerProcess(
        directory / "eu",
        command=command_of(options.eu_source),
        cluster_name="eu",
        peers="us",
        access_file=str(directory / "access"),
        **common,
    ).start()
    network = SlowNetwork(eu.port, options.round_trip_ms / 1000, options.kbit * 1000 / 8)
    proxy = await asyncio.start_server(network.serve, "127.0.0.1", 0)
    peers = f"eu=nats://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    us = ServerProcess(
        directory / "us",
        command=command_of(options.us_source),
        cluster_name="us",
        peers=peers,
        peer_key=key,
        **common,
    )
    try:
        await asyncio.to_thread(us.start)
        async with (
            mq9.connect(us.url, token=TOKEN) as here,
            mq9.connect(eu.url, token=TOKEN) as there,
        ):
            await delay(here, there, "first@eu", 3, 0.5)  # until the link is open
            yield Sites([us, eu], here, there, network)
    finally:
        for server in (us, eu):
            if server.running:
                await asyncio.to_thread(server.stop)
        proxy.close()


async def measure_fast_link(sites: Sites, count: int) -> None:
    servers, here, there, network = sites
    measure = partial(throughput, servers)
    if network.round_trip_s:
        print("tasks of 500 kB:             ", await round_trips(sites))
    print("delay, 5 messages/s:         ", await delay(here, there, "rare@eu", 30, 0.2))
    print("delay, 100 messages/s:       ", await delay(here, there, "often@eu", 300, 0.01))
    print("1 KiB, one mailbox:          ", await measure(here, there, ["one@eu"], count, 1024))
    print(
        "1 KiB, from the dialed side: ",
        await measure(there, here, ["back@us"], count, 1024),
    )
    print(
        "1 KiB, 100 mailboxes:        ",
        await measure(here, there, [f"b{n}@eu" for n in range(100)], count, 1024),
    )
    print(
        "64 KiB, one mailbox:         ",
        await measure(here, there, ["large@eu"], count // 40, 65_536),
    )


async def run(directory: Path, options: argparse.Namespace) -> None:
    """Print one line for each measurement."""
    print(f"round trip of the link: {options.round_trip_ms:g} ms")
    async with linked_sites(directory, options) as sites:
        if options.kbit:
            print("from the dialing side:", await backlog(sites, sites.here, sites.there, "eu"))
            print("from the dialed side: ", await backlog(sites, sites.there, sites.here, "us"))
        else:
            await measure_fast_link(sites, options.messages)


def main() -> None:
    """Read the options, and run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--round-trip-ms", type=float, default=80)
    parser.add_argument(
        "--messages", type=int, default=40_000, help="for each measurement of the throughput"
    )
    parser.add_argument("--kbit", type=float, default=0, help="measure a backlog at this speed")
    for name in ("us", "eu"):
        parser.add_argument(f"--{name}-source", type=Path, help="checkout of another release")
    options = parser.parse_args()
    print_hardware()
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(run(Path(directory), options))


if __name__ == "__main__":
    main()
