"""`mq9 bench`: measures a server from this machine.

The Python client limits the result, so the server may be faster.
"""

import struct
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from time import perf_counter, perf_counter_ns
from typing import TYPE_CHECKING, Annotated, Any

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import Verbs, option
from mq9.cli.common.pipeline import async_iterator, pipelined
from mq9.errors import error

if TYPE_CHECKING:
    from asyncio import Event

    from mq9.client.client import Client

app = Verbs(help="Benchmark a server. The Python client can be the bottleneck.")

FILL_WINDOW = 256  # concurrent sends that fill the mailbox for a FETCH
GROUP = "mq9-bench"
MAILBOX_TTL_S = 3600  # removes the mailbox if the command is killed
_SEND_TIME_NS = struct.Struct("<q")  # the beginning of each payload of `pubsub`

Messages = Annotated[
    int, option("--messages", "-m", type=click.IntRange(1), help="Number of messages.")
]
Size = Annotated[
    int, option(type=click.IntRange(_SEND_TIME_NS.size), help="Size of each payload in bytes.")
]
Window = Annotated[
    int, option("--window", "-w", type=click.IntRange(1), help="In-flight requests per connection.")
]
Connections = Annotated[
    int, option("--connections", "-c", type=click.IntRange(1), help="Number of connections.")
]


class _Measurement:
    """The latency of each request in seconds, and the time of the whole run."""

    def __init__(self, name: str, size_bytes: int) -> None:
        self.name = name
        self.size_bytes = size_bytes
        self.messages = 0
        self._latencies_s: dict[str, list[float]] = {}
        self._start_s = perf_counter()

    def add(self, request: str, latency_s: float) -> None:
        self._latencies_s.setdefault(request, []).append(latency_s)

    def print(self, *, as_json: bool) -> None:
        seconds = perf_counter() - self._start_s
        rate = self.messages / seconds
        latencies_ms = {
            request: _percentiles_ms(latencies) for request, latencies in self._latencies_s.items()
        }
        if as_json:
            output.json_line(
                {
                    "bench": self.name,
                    "messages": self.messages,
                    "size": self.size_bytes,
                    "seconds": seconds,
                    "per_second": rate,
                    "latency_ms": latencies_ms,
                }
            )
            return
        output.line(
            f"{self.name}: {self.messages} messages of {self.size_bytes} B in {seconds:.2f} s"
        )
        output.line(f"{rate:,.0f} messages/s, {output.size_text(rate * self.size_bytes)}/s")
        rows = [
            (request, *(f"{value:.3f}" for value in values.values()))
            for request, values in latencies_ms.items()
        ]
        output.table(("MS", "P50", "P99", "P99.9", "MAX"), rows)


def _percentiles_ms(latencies_s: list[float]) -> dict[str, float]:
    """The p-th percentile is the smallest latency that p percent of all latencies do not exceed."""
    ordered = sorted(latencies_s)
    last = len(ordered) - 1
    shares = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999, "max": 1.0}
    return {
        name: ordered[min(last, int(len(ordered) * share))] * 1000 for name, share in shares.items()
    }


@asynccontextmanager
async def _clients_and_mailbox(
    session: Session, connections: int
) -> AsyncIterator[tuple[list[Client], str]]:
    """Yield connected clients, and a new mailbox that is removed at the end."""
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(session.client()) for _ in range(connections)]
        mailbox = await clients[0].mailbox_create(ttl_s=MAILBOX_TTL_S)
        try:
            yield clients, mailbox
        finally:
            await clients[0].mailbox_remove(mailbox)


@command(app, "send")
async def send(
    session: Session,
    messages: Messages = 10_000,
    size: Size = 256,
    window: Window = 64,
    connections: Connections = 1,
) -> None:
    """Measure SEND throughput to one mailbox. Each reply means that the message is durable."""
    payload = bytes(size)
    async with _clients_and_mailbox(session, connections) as (clients, mailbox):
        with output.progress("sending", messages) as bar:
            result = _Measurement("send", size)

            async def send_one(number: int) -> None:
                start_s = perf_counter()
                await clients[number % connections].send(mailbox, payload)
                result.add("SEND", perf_counter() - start_s)
                bar.update(1)

            await pipelined(async_iterator(range(messages)), send_one, window * connections)
            result.messages = messages
        result.print(as_json=session.json)


@command(app, "fetch")
async def fetch(
    session: Session,
    messages: Messages = 10_000,
    size: Size = 256,
    batch: Annotated[
        int, option("--batch", "-b", type=click.IntRange(1, 1000), help="Messages per FETCH.")
    ] = 100,
    connections: Connections = 1,
) -> None:
    """Measure a group's FETCH and ACK throughput, after filling the mailbox."""
    payload = bytes(size)
    async with _clients_and_mailbox(session, connections) as (clients, mailbox):

        async def send_one(_: int) -> None:
            await clients[0].send(mailbox, payload)

        await pipelined(async_iterator(range(messages)), send_one, FILL_WINDOW)
        with output.progress("fetching", messages) as bar:
            result = _Measurement("fetch", size)

            async def fetch_all(client: Client) -> None:
                while result.messages < messages:
                    start_s = perf_counter()
                    received = await client.fetch(
                        mailbox, group_name=GROUP, num_msgs=batch, max_wait_s=0.1
                    )
                    if not received:
                        continue
                    fetched_s = perf_counter()
                    await client.ack(mailbox, GROUP, received[-1].msg_id)
                    result.add("FETCH", fetched_s - start_s)
                    result.add("ACK", perf_counter() - fetched_s)
                    result.messages += len(received)
                    bar.update(len(received))

            await pipelined(async_iterator(clients), fetch_all, connections)
        result.print(as_json=session.json)


@command(app, "pubsub")
async def pubsub(
    session: Session,
    messages: Messages = 100_000,
    size: Size = 256,
    window: Window = 1000,
    connections: Connections = 1,
) -> None:
    """Measure core publish and subscribe: one publisher, `connections` subscribers, up to `window`
    messages in flight.
    """
    from asyncio import Event  # noqa: PLC0415  # takes 30 ms, which --help does not need

    from mq9.client.transport.connection import nats_connection  # noqa: PLC0415

    async with AsyncExitStack() as stack:
        publisher, *subscribers = [
            await stack.enter_async_context(
                nats_connection(session.server, session.connect_options())
            )
            for _ in range(connections + 1)
        ]
        subject = publisher.new_inbox()
        total = messages * connections
        with output.progress("publishing", total) as bar:
            result = _Measurement("pubsub", size)
            has_progress = Event()

            async def on_message(msg: Any) -> None:
                latency_ns = perf_counter_ns() - _SEND_TIME_NS.unpack_from(msg.data)[0]
                result.add("DELIVERY", latency_ns / 1e9)
                result.messages += 1
                bar.update(1)
                has_progress.set()

            for subscriber in subscribers:
                await subscriber.subscribe(subject, cb=on_message)
                await subscriber.flush()
            padding = bytes(size - _SEND_TIME_NS.size)
            for published in range(messages):
                # Each message is delivered once to each subscriber.
                while published * connections - result.messages >= window * connections:
                    await _wait(has_progress, session.timeout)
                await publisher.publish(subject, _SEND_TIME_NS.pack(perf_counter_ns()) + padding)
            while result.messages < total:
                await _wait(has_progress, session.timeout)
        result.print(as_json=session.json)


async def _wait(has_progress: Event, timeout_s: float) -> None:
    """Wait for another message. Raises TIMEOUT if none arrives: core NATS may drop messages."""
    from asyncio import timeout  # noqa: PLC0415

    has_progress.clear()
    try:
        async with timeout(timeout_s):
            await has_progress.wait()
    except TimeoutError:
        raise error("TIMEOUT", seconds=timeout_s) from None
