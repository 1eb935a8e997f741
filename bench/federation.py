"""Throughput and delay between two clusters. Each is a single server, and a proxy on the loopback interface delays their link."""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import tempfile
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import mq9
from bench.hardware import print_hardware
from mq9.access.identities import new_api_key
from tests.support.server import ServerProcess

TOKEN: Final = "token-of-the-benchmark"  # noqa: S105  # of servers that end with the benchmark
SENDERS: Final = 256  # requests at the same time


class SlowNetwork:
    """A TCP proxy that delays the bytes of each direction by half of the round trip. Its bandwidth has no limit."""

    def __init__(self, port: int, round_trip_s: float) -> None:
        self._port = port
        self._delay_s = round_trip_s / 2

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
        with suppress(OSError):
            while data := await reader.read(1 << 20):
                chunks.put_nowait((time.monotonic() + self._delay_s, data))
        chunks.put_nowait((0, b""))
        await delivering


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

    async def received() -> int:
        return int((await receiver.command("PEER.STATUS", fields={}))["peers"][0]["received"])

    for address in addresses:
        await receiver.mailbox_create(address.partition("@")[0])
    numbers, payload, goal = iter(range(count)), bytes(size), await received() + count

    async def send() -> None:
        for number in numbers:
            await sender.send(addresses[number % len(addresses)], payload)

    start_s, used_s = time.monotonic(), [processor_s(server) for server in servers]
    await asyncio.gather(*(send() for _ in range(SENDERS)))
    while await received() < goal:  # noqa: ASYNC110  # the event is in another process
        await asyncio.sleep(0.02)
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


async def run(directory: Path, round_trip_ms: float, count: int) -> None:
    """Print one line for each measurement."""
    key, user = new_api_key("us")
    (directory / "access").write_text(f"{user}\nus may send >\n")
    common: dict[str, Any] = {"token": TOKEN, "embedding": "none"}
    eu = ServerProcess(
        directory / "eu",
        cluster_name="eu",
        peers="us",
        access_file=str(directory / "access"),
        **common,
    ).start()
    proxy = await asyncio.start_server(
        SlowNetwork(eu.port, round_trip_ms / 1000).serve, "127.0.0.1", 0
    )
    peers = f"eu=nats://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    us = ServerProcess(directory / "us", cluster_name="us", peers=peers, peer_key=key, **common)
    try:
        await asyncio.to_thread(us.start)
        async with (
            mq9.connect(us.url, token=TOKEN) as here,
            mq9.connect(eu.url, token=TOKEN) as there,
        ):
            await delay(here, there, "first@eu", 3, 0.5)  # until the link is open
            measure = partial(throughput, [us, eu])
            print(f"round trip of the link: {round_trip_ms:g} ms")
            print("delay, 5 messages/s:         ", await delay(here, there, "rare@eu", 30, 0.2))
            print("delay, 100 messages/s:       ", await delay(here, there, "often@eu", 300, 0.01))
            print(
                "1 KiB, one mailbox:          ", await measure(here, there, ["one@eu"], count, 1024)
            )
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
    finally:
        for server in (us, eu):
            if server.running:
                await asyncio.to_thread(server.stop)
        proxy.close()


def main() -> None:
    """Read the options, and run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--round-trip-ms", type=float, default=80)
    parser.add_argument(
        "--messages", type=int, default=40_000, help="for each measurement of the throughput"
    )
    options = parser.parse_args()
    print_hardware()
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(run(Path(directory), options.round_trip_ms, options.messages))


if __name__ == "__main__":
    main()
