"""What a cluster stores while its producers offer 1, 2 and 10 times its capacity, and how long another client waits meanwhile.

Three brokers keep three replicas. The capacity is the rate of a few producers that wait for their replies. Then many producers
send at a fixed rate without waiting: they leave a message out only if their socket is full. Each has a mailbox of its own, and
two thirds of them are connected to a broker that does not lead it. The useful rate counts the messages that are confirmed.
"""

import argparse
import asyncio
import itertools
import os
import secrets
import socket
import struct
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final, cast

from bench.hardware import print_hardware
from bench.mq9_cluster import Mq9Cluster
from bench.systems import HOST, Box
from mq9.client.requests.objects import PART_BYTES_MAX
from mq9.nats import replies

FACTORS: Final = (1, 2, 10)
CAPACITY_PRODUCERS: Final = 6
# until the buffers of all sockets are full, this takes a part of the processor time
WARM_UP_S: Final = 3.0
REST_S: Final = 1.0
PACE_S: Final = 0.02  # between two rounds of the producers
PROBE_S: Final = 0.1  # between two messages of the other client
FILE_PARTS: Final = 8
_INBOX: Final = b"_INBOX.overload"
_REPLY: Final = b"MSG " + _INBOX
_STORED: Final = b'"error":""'


def messages(box: Box, payload: bytes) -> Iterator[bytes]:
    return itertools.repeat(
        replies.publish(b"$mq9.AI.MSG.SEND." + box.name.encode(), _INBOX, b"", payload)
    )


def file_parts(box: Box, payload: bytes) -> Iterator[bytes]:
    while True:
        name = secrets.token_hex(16).encode()
        for part in range(FILE_PARTS):
            header = b"NATS/1.0\r\nmq9-object: %b\r\nmq9-part: %d\r\n\r\n" % (name, part)
            yield replies.publish(
                b"$mq9.AI.OBJECT.PUT." + box.name.encode(), _INBOX, header, payload
            )


@dataclass(frozen=True, slots=True)
class Kind:
    """What the producers send. `window`: how many requests each one has in flight while the capacity is measured."""

    frames: Callable[[Box, bytes], Iterator[bytes]]
    size: int
    window: int


KINDS: Final = {
    "small": Kind(messages, 128, 500),
    "large": Kind(messages, 900_000, 2),
    "files": Kind(file_parts, PART_BYTES_MAX, 4),
}


class Producer(asyncio.Protocol):
    """One connection, which only counts its replies."""

    def __init__(self, frames: Iterator[bytes]) -> None:
        self.sent = self.replied = self.stored = 0
        self.on_replies: Callable[[], object] = lambda: None
        self._frames = frames
        self._rest = b""
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(
            replies.connect({"verbose": False, "headers": True})
            + replies.subscribe(_INBOX, b"", b"1")
        )

    def data_received(self, data: bytes) -> None:
        lines, _, self._rest = (self._rest + data).rpartition(b"\n")
        self.replied += lines.count(_REPLY)
        self.stored += lines.count(_STORED)
        self.on_replies()

    def send(self, count: int) -> None:
        self.sent += count
        self._transport.write(b"".join(itertools.islice(self._frames, count)))

    def offer(self, count: int) -> None:
        if count and not self._transport.get_write_buffer_size():
            self.send(count)

    def keep_in_flight(self, count: int) -> None:
        self.on_replies = lambda: self.send(count - self.sent + self.replied)
        self.on_replies()

    def reset(self) -> None:
        """Close the connection, without what the sockets still have."""
        self._transport.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        )
        self._transport.abort()


async def connect(port: int, frames: Iterator[bytes]) -> Producer:
    return (
        await asyncio.get_running_loop().create_connection(lambda: Producer(frames), HOST, port)
    )[1]


async def pace(producers: list[Producer], rate: float) -> None:
    """Offer so many messages per second. The producers begin at different times."""
    due, last_s = [number / len(producers) for number in range(len(producers))], time.monotonic()
    while True:
        await asyncio.sleep(PACE_S)
        now_s = time.monotonic()
        for number, producer in enumerate(producers):
            count, due[number] = divmod(due[number] + (now_s - last_s) * rate / len(producers), 1)
            producer.offer(int(count))
        last_s = now_s


async def probe(client: Producer, waits_s: list[float]) -> None:
    """Send one small message at a time. The last wait counts too, also if it has not ended."""
    has_reply = asyncio.Event()
    client.on_replies = has_reply.set
    while True:
        began_s = time.monotonic()
        client.send(1)
        try:
            while client.replied < client.sent:
                has_reply.clear()
                await has_reply.wait()
        finally:
            waits_s.append(time.monotonic() - began_s)
        await asyncio.sleep(PROBE_S)


@dataclass(frozen=True, slots=True)
class Result:
    rate: float  # confirmed messages per second
    refused: int
    longest_wait_s: float  # of the other client


async def measure(
    ports: list[int], boxes: list[Box], kind: Kind, rate: float, seconds: float
) -> Result:
    """The first mailbox is that of the other client. Without a `rate`, the producers wait for their replies."""
    payload, waits_s = os.urandom(kind.size), list[float]()
    other = await connect(boxes[0].ports["other"], messages(boxes[0], b"small"))
    producers = [
        await connect(ports[number // len(ports) % len(ports)], kind.frames(box, payload))
        for number, box in enumerate(boxes[1:])
    ]
    tasks = [asyncio.create_task(probe(other, waits_s))]
    if rate:
        tasks.append(asyncio.create_task(pace(producers, rate)))
    else:
        for producer in producers:
            producer.keep_in_flight(kind.window)
    await asyncio.sleep(WARM_UP_S)
    before, began_s = sum(each.stored for each in producers), time.monotonic()
    await asyncio.sleep(seconds)
    stored = sum(each.stored for each in producers)
    useful = (stored - before) / (time.monotonic() - began_s)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    for each in (other, *producers):
        each.reset()
    return Result(
        useful, sum(each.replied - each.stored for each in (other, *producers)), max(waits_s)
    )


def run(cluster: Mq9Cluster, name: str, factors: list[int], producers: int, seconds: float) -> None:
    """Print the rows for one kind."""
    kind, capacity = KINDS[name], 0.0
    boxes = cluster.boxes(1 + producers)
    for factor in (0, *factors):
        versions = [slot.ver for slot in cluster.view().slots]
        used = boxes if factor else boxes[: 1 + CAPACITY_PRODUCERS]
        result = asyncio.run(measure(cluster.ports, used, kind, factor * capacity, seconds))
        capacity = capacity or result.rate
        time.sleep(REST_S)  # the brokers store what they have read
        changed = sum(
            slot.ver != ver for slot, ver in zip(cluster.view().slots, versions, strict=True)
        )
        rates = f"{result.rate:,.0f} | {result.rate * kind.size / 1e6:.1f}"
        cells = (
            name,
            factor or "capacity",
            rates,
            result.refused,
            f"{result.longest_wait_s:.2f}",
            changed,
        )
        print("|", " | ".join(map(str, cells)), "|", flush=True)
    cluster.drop(cluster.placed(boxes))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.overload", description=__doc__)
    parser.add_argument("--kinds", nargs="+", choices=list(KINDS), default=list(KINDS))
    parser.add_argument(
        "--factors",
        nargs="+",
        type=int,
        default=list(FACTORS),
        help="offered load, in times the capacity",
    )
    parser.add_argument("--producers", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each measurement")
    args = parser.parse_args()
    print_hardware()
    with tempfile.TemporaryDirectory(prefix="mq9-overload-") as directory, ExitStack() as stack:
        cluster = Mq9Cluster(Path(directory), stack)
        print(
            "| kind | load | stored per second | MB/s | refused | longest wait of another client, s | slots that changed |"
        )
        print("| --- | --- | --- | --- | --- | --- | --- |")
        for name in args.kinds:
            run(cluster, name, args.factors, args.producers, args.seconds)


if __name__ == "__main__":
    main()
