"""The table of the README: the Python client on mq9, and nats-py on JetStream, with one server and with a cluster of three.

    python -m bench.headline [--seconds 1]

All clients are in this process, and all servers on this machine. Messages have 256 bytes and an idempotency id, and a consumer
acknowledges each of them. Sending and consuming are means of three runs, in a cluster one through each server.
"""

import argparse
import asyncio
import itertools
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import mean
from typing import Final

import nats

import mq9
from bench.agent_work import OPEN_TASKS, WORKERS, measure_tasks
from bench.broker import start_targets
from bench.cluster import CLUSTERS, end
from bench.hardware import print_hardware
from bench.jetstream_cluster import JetStreamCluster, add_subjects
from bench.mq9_cluster import add_mailboxes
from bench.sdks.consume import BATCH, consume_jetstream, consume_mq9
from bench.systems import HOST

RUNS: Final = 3
AT_ONCE: Final = 100
PAYLOAD: Final = b"x" * 256
CONSUMED_MAX: Final = 20_000
ROWS: Final = (
    "send, one at a time",
    f"send, {AT_ONCE} at once",
    "consume",
    f"tasks, {OPEN_TASKS} at once",
)


class Sender:
    """Fills the mailbox `m.0`, or the stream `m`."""

    def __init__(self, seconds: float, *, is_mq9: bool) -> None:
        self.count = 0
        self._seconds = seconds
        self._is_mq9 = is_mq9

    async def rate(self, url: str, at_once: int) -> float:
        if self._is_mq9:
            async with mq9.connect(url) as client:
                # the client adds an id
                return await self._repeat(lambda _: client.send("m.0", PAYLOAD), at_once)
        async with await nats.connect(url) as connection:
            publish, header = connection.jetstream().publish, JetStreamCluster.id_header
            return await self._repeat(
                lambda number: publish("load.m.0", PAYLOAD, headers={header: str(number)}), at_once
            )

    async def _repeat(self, send: Callable[[int], Awaitable[object]], at_once: int) -> float:
        before, started_s = self.count, time.monotonic()

        async def loop() -> None:
            while time.monotonic() < started_s + self._seconds:
                self.count += 1
                await send(self.count)

        await asyncio.gather(*(loop() for _ in range(at_once)))
        return (self.count - before) / (time.monotonic() - started_s)


def measure(ports: list[int], seconds: float, *, is_mq9: bool) -> Iterator[float]:
    """The rate of each of ROWS."""
    for name, count, readers in (
        ("m", 1, ""),
        ("task", WORKERS, "push"),
        ("result", len(ports), "push"),
    ):
        if is_mq9:
            add_mailboxes(ports, name, count)
        else:
            add_subjects(ports, name, count, readers)
    urls = [f"nats://{HOST}:{port}" for port in itertools.islice(itertools.cycle(ports), RUNS)]
    sender = Sender(seconds, is_mq9=is_mq9)
    for at_once in (1, AT_ONCE):
        yield mean(asyncio.run(sender.rate(url, at_once)) for url in urls)
    consume, name = (consume_mq9, "m.0") if is_mq9 else (consume_jetstream, "m")
    # nats-py would wait for the rest of a batch
    count = min(CONSUMED_MAX, sender.count // BATCH * BATCH)
    yield mean(
        count / asyncio.run(consume(url, name, f"group{run}", count))
        for run, url in enumerate(urls)
    )
    yield asyncio.run(measure_tasks(ports, [], RUNS * seconds, is_mq9=is_mq9))["rate"]


def _print_rows(place: str, rates: dict[str, list[float]]) -> None:
    for number, row in enumerate(ROWS):
        print(
            f"| {place}: {row} |",
            *(f"{rates[name][number]:,.0f} |" for name in CLUSTERS),
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=1.0, help="of one run")
    parser.add_argument(
        "--directory", help="where the stores are: a directory on the disk to measure"
    )
    options = parser.parse_args()
    print_hardware(options.directory)
    signal.signal(signal.SIGTERM, end)
    print(
        "| per second | mq9 | JetStream default | JetStream `always` |\n| --- | --- | --- | --- |"
    )
    with tempfile.TemporaryDirectory(prefix="mq9-bench-", dir=options.directory) as directory:
        with ExitStack() as stack:
            targets = start_targets(stack, Path(directory))
            rates = {
                each.name: list(measure([each.port], options.seconds, is_mq9=each.is_mq9))
                for each in targets
            }
        _print_rows("server", rates)
        for name, start in CLUSTERS.items():
            with ExitStack() as stack:
                cluster = start(Path(tempfile.mkdtemp(dir=directory)), stack)
                rates[name] = list(measure(cluster.ports, options.seconds, is_mq9=name == "mq9"))
        _print_rows("cluster", rates)


if __name__ == "__main__":
    main()
