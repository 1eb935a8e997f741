"""What a message costs when payloads are larger, or when a broker has more messages, mailboxes, groups, connections or agents.

    python -m bench.growth [--only payload] [--scale 1.0] [--plot docs/images/growth.svg]

Each part starts a broker of its own, and measures at each size:

    SEND         processor time for each message; 256 outstanding, or 2 MB if the payloads are large
    FETCH+ACK    the same for a message that the group reads, in batches of 100
    memory       resident memory of the broker
    start        time until a broker with this data accepts clients again

`--scale 0.01` measures a hundredth of the largest sizes. `--plot` needs matplotlib.
"""

import argparse
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from bench.broker import BATCH, Load, cpu_s
from bench.hardware import print_hardware
from bench.systems import HOST
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

SECONDS: Final = 1.0  # of one measurement
PULLED_MAX: Final = 50_000
OUTSTANDING_BYTES: Final = 2_000_000
PIPELINE: Final = 5_000  # requests that are sent together to create something


class Row(NamedTuple):
    """The figures at one size."""

    size: int  # or the number
    send_us: float
    pull_us: float
    memory_mb: float
    start_s: float


class Broker:
    """The broker of one part."""

    def __init__(self, directory: Path, load: Load, stack: ExitStack) -> None:
        self.server = ServerProcess(
            directory, embedding="none", max_mailbox_messages=10_000_000, max_mailboxes=2_000_000
        ).start()
        stack.callback(self.server.stop)
        self.client = self.server.raw()
        self._load = load

    def create(self, subject: str, bodies: Iterable[Mapping[str, object]]) -> None:
        """Send requests that create something, many at a time."""
        inbox = b"_INBOX.growth"
        self.client.sub(inbox)
        waiting = 0
        for body in bodies:
            self.client.pub(subject.encode(), json.dumps(body).encode(), reply=inbox)
            waiting += 1
            if waiting == PIPELINE:
                self._wait(waiting)
                waiting = 0
        self._wait(waiting)

    def _wait(self, count: int) -> None:
        for _ in range(count):
            reply = self.client.next_frame().json()
            if reply.get("error"):
                raise SystemExit(f"the broker rejects a request: {reply}")

    def fill(self, mailbox: str, count: int) -> None:
        """Store messages of 256 bytes until the mailbox has `count`."""
        stored = self.client.call(f"$mq9.AI.MAILBOX.INFO.{mailbox}".encode()).get("messages", 0)
        while stored < count:
            stored += self._send(mailbox, 256, 2.0)[0]

    def measure(self, count: int, mailbox: str, size: int = 256) -> Row:
        """The figures of SEND and FETCH+ACK with this mailbox."""
        sent, send_us = self._send(mailbox, size, SECONDS)
        _, pull_us = self._timed(
            "mq9", self.server.port, mailbox, 1, BATCH, min(sent, PULLED_MAX), 10 * SECONDS
        )
        memory_mb = _memory_mb(self.server.pid)
        self.client.close()
        self.server.stop()
        started_s = time.monotonic()
        self.server.start()
        start_s = time.monotonic() - started_s
        self.client = self.server.raw()
        return Row(count, send_us, pull_us, memory_mb, start_s)

    def _send(self, mailbox: str, size: int, seconds: float) -> tuple[int, float]:
        outstanding = max(1, min(256, OUTSTANDING_BYTES // size))
        return self._timed(
            "send",
            self.server.port,
            f"$mq9.AI.MSG.SEND.{mailbox}",
            1,
            outstanding,
            size,
            seconds,
            '"error":""',
        )

    def _timed(self, *arguments: object) -> tuple[int, float]:
        """Run the load. Returns the number of messages, and the processor time of each one in microseconds."""
        before_s = cpu_s(self.server.pid)
        count: int = self._load.run(*arguments, seconds=60)["messages"]
        return count, (cpu_s(self.server.pid) - before_s) / max(1, count) * 1e6


def _memory_mb(pid: int) -> float:
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


def _steps(highest: int, scale: float) -> Iterator[int]:
    """Sizes up to `highest`, each ten times as large as the one before."""
    highest = max(10, int(highest * scale))
    yield from (highest // 10**power for power in range(3, -1, -1) if highest // 10**power)


def _payloads(broker: Broker, scale: float) -> Iterator[Row]:
    for size in (16, 256, 4096, 65_536, 1_000_000):
        if size <= 1_000_000 * scale:
            broker.create("$mq9.AI.MAILBOX.CREATE", [{"name": f"box{size}"}])
            yield broker.measure(size, f"box{size}", size)


def _messages(broker: Broker, scale: float) -> Iterator[Row]:
    broker.create("$mq9.AI.MAILBOX.CREATE", [{"name": "box"}])
    for count in _steps(3_000_000, scale):
        broker.fill("box", count)
        yield broker.measure(count, "box")


def _mailboxes(broker: Broker, scale: float) -> Iterator[Row]:
    created = 0
    for count in _steps(1_000_000, scale):
        broker.create(
            "$mq9.AI.MAILBOX.CREATE", ({"name": f"box{number}"} for number in range(created, count))
        )
        created = count
        yield broker.measure(count, f"box{count // 2}")


def _groups(broker: Broker, scale: float) -> Iterator[Row]:
    """All groups read the same mailbox, which may have 1,000."""
    broker.create("$mq9.AI.MAILBOX.CREATE", [{"name": "box"}])
    created = 0
    for count in _steps(900, scale):
        requests = (
            {"group_name": f"group{number}", "config": {"max_wait_ms": 0}}
            for number in range(created, count)
        )
        broker.create("$mq9.AI.MSG.FETCH.box", requests)
        created = count
        yield broker.measure(count, "box")


def _connections(broker: Broker, scale: float) -> Iterator[Row]:
    """Idle clients from ten addresses, because each address gets only a part of all connections."""
    broker.create("$mq9.AI.MAILBOX.CREATE", [{"name": "box"}])
    for count in _steps(19_000, scale):
        clients = []
        for number in range(count):
            clients.append(RawClient(HOST, broker.server.port, source=f"127.0.0.{2 + number % 10}"))
            clients[-1].connect()
        yield broker.measure(count, "box")
        for client in clients:
            client.close()


def _agents(broker: Broker, scale: float) -> Iterator[Row]:
    broker.create("$mq9.AI.MAILBOX.CREATE", [{"name": "box"}])
    created = 0
    for count in _steps(100_000, scale):
        agents = (
            {"name": f"agent{number}", "payload": f"Answers questions about topic {number}"}
            for number in range(created, count)
        )
        broker.create("$mq9.AI.AGENT.REGISTER", agents)
        created = count
        yield broker.measure(count, "box")


PARTS: Final[dict[str, Callable[[Broker, float], Iterator[Row]]]] = {
    "payload bytes": _payloads,
    "stored messages": _messages,
    "mailboxes": _mailboxes,
    "groups of the mailbox": _groups,
    "connections": _connections,
    "agents": _agents,
}


def _plot(results: dict[str, list[Row]], path: Path) -> None:
    """One diagram for each part."""
    from matplotlib import rcParams  # noqa: PLC0415  # an optional package
    from matplotlib.figure import Figure  # noqa: PLC0415

    rcParams["svg.fonttype"] = "none"  # text instead of outlines
    figure = Figure(figsize=(11, 6), layout="constrained")
    for axes, (name, rows) in zip(figure.subplots(2, 3).flat, results.items(), strict=False):
        counts = [row.size for row in rows]
        axes.plot(counts, [row.send_us for row in rows], "o-", label="SEND, µs")
        axes.plot(counts, [row.pull_us for row in rows], "s-", label="FETCH+ACK, µs")
        axes.plot(counts, [row.memory_mb for row in rows], "^:", color="gray", label="memory, MB")
        axes.set(xscale="log", yscale="log", xlabel=name, ylim=(1, 10_000))
        axes.grid(alpha=0.3)
    figure.axes[0].legend()
    figure.savefig(path, metadata={"Date": None})


def main() -> None:
    """Measure, and print a table in Markdown."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=PARTS, action="append")
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--plot", type=Path)
    options = parser.parse_args()
    print_hardware()
    results: dict[str, list[Row]] = {}
    print(
        "| | | SEND, µs | FETCH+ACK, µs | memory, MB | start, s |\n| --- | --- | --- | --- | --- | --- |"
    )
    for name in options.only or PARTS:
        results[name] = []
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
            for row in PARTS[name](
                Broker(directory / "data", Load(directory), stack), options.scale
            ):
                results[name].append(row)
                cells = f"{row.send_us:.1f} | {row.pull_us:.1f} | {row.memory_mb:.0f} | {row.start_s:.1f}"
                print(f"| {name} | {row.size:,} | {cells} |", flush=True)
    if options.plot:
        _plot(results, options.plot)


if __name__ == "__main__":
    main()
