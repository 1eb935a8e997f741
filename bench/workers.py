"""What a message costs with `mq9 server --workers`: on one broker, on the worker that has the mailbox, and on another worker.

    python -m bench.workers [--seconds 2] [--rounds 5] [--exchanges]

The three are measured alternately, so that other programs disturb all of them. Printed are medians of the processor time of all
processes for 100,000 messages of 256 bytes, without the time that they need at rest. Two workers on two processors also compete
with the load generator, so the message rate says little. The processor time shows how many messages a larger machine can process.

With --exchanges, plain NATS clients ask each other: two SENDs, two FETCH requests and two ACKs. Printed is the processor time of
the whole server for one exchange, after the workers have passed the sockets, and with --keep-connections.
"""

import argparse
import re
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

from bench.broker import BATCH, Load, Target
from bench.cluster import end
from bench.hardware import print_hardware
from bench.mq9_cluster import Mq9Cluster, add_mailboxes
from bench.systems import HOST, used_s, wait_for_rest
from tests.support.process import Process
from tests.support.raw import RawClient
from tests.support.server import ServerProcess, environment

SENDS: Final = ((4, 16), (64, 16))  # connections x outstanding requests
REST_S: Final = 5.0
CONSUMERS: Final = (1, 8)
# by place
COLUMNS: Final = {"leader": "two workers, its mailbox", "other": "two workers, forwarded"}
# workers, and whether they keep their connections
SERVERS: Final = ((1, False), (2, True), (2, False), (4, True), (4, False))
AGENTS: Final = 20
# each agent has sent enough requests for a move by then, also on a slow machine
MOVED_S: Final = 16.0


class Place:
    """Where the load connects, and the processes that work for it."""

    def __init__(self, port: int, pids: list[int], rest: float) -> None:
        """`rest`: processor seconds of the processes in each second without load."""
        self.port = port
        self._pids = pids
        self._rest = rest

    def measure(self, load: Load, name: str, seconds: float) -> Iterator[tuple[str, float]]:
        """(case, processor seconds for 100,000 messages) with this mailbox."""
        subject, good = f"$mq9.AI.MSG.SEND.{name}", '"error":""'
        arguments: tuple[object, ...]
        stored = 0
        for connections, outstanding in SENDS:
            arguments = ("send", self.port, subject, connections, outstanding, 256, seconds, good)
            messages, used_s = self._run(load, seconds, *arguments)
            stored += messages
            yield f"SEND {connections}x{outstanding}", used_s
        for consumers in CONSUMERS:
            arguments = (
                "mq9",
                self.port,
                name,
                consumers,
                BATCH,
                stored // len(CONSUMERS),
                4 * seconds,
            )
            yield f"FETCH+ACK {consumers}", self._run(load, 4 * seconds, *arguments)[1]

    def _run(self, load: Load, seconds: float, *arguments: object) -> tuple[int, float]:
        wait_for_rest(self._pids, self._rest)
        started_s, before_s = time.monotonic(), used_s(self._pids)
        messages: int = load.run(*arguments, seconds=seconds)["messages"]
        rest_s = self._rest * (time.monotonic() - started_s)
        return messages, 100_000 * (used_s(self._pids) - before_s - rest_s) / messages


def measure_rest(pids: list[int]) -> float:
    """Processor seconds in each second without load."""
    before_s = used_s(pids)
    time.sleep(REST_S)  # the length of the measurement
    return (used_s(pids) - before_s) / REST_S


def _round(
    load: Load, target: Target, workers: Mq9Cluster, rest: float, seconds: float
) -> Iterator[tuple[str, str, float]]:
    """(column, case, processor seconds) of everything once."""
    name = target.fresh()
    for case, cost_s in Place(target.port, [target.pid], 0.0).measure(load, name, seconds):
        yield "one broker", case, cost_s
    target.drop(name)
    for place, column in COLUMNS.items():
        boxes = workers.boxes(1)
        for case, cost_s in Place(boxes[0].ports[place], workers.pids(), rest).measure(
            load, boxes[0].name, seconds
        ):
            yield column, case, cost_s
        workers.drop(boxes)


def exchange_us(
    load: Load, directory: Path, workers: int, seconds: float, *, keeps_connections: bool
) -> float:
    """Processor time for one exchange, on a new server."""
    flags = [
        "--workers",
        str(workers),
        "--port",
        "0",
        "--monitor-port",
        "-1",
        "--embedding",
        "none",
        "--data-dir",
        str(directory),
    ]
    flags += ["--keep-connections"] * keeps_connections
    server = Process(
        [sys.executable, "-m", "mq9.cli", "server", *flags],
        directory.with_suffix(".log"),
        environment({}),
    )
    server.spawn()
    try:
        ready = re.search(r"nats://\S+:(\d+)", server.read_line())
        assert ready is not None, server.log
        server.drain_output()
        port = int(ready[1])
        pids = [
            server.pid,
            *map(int, Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text().split()),
        ]
        add_mailboxes([port], "agent", AGENTS)
        rest, whole_s = measure_rest(pids), MOVED_S + seconds + 2
        with ThreadPoolExecutor() as pool:
            arguments = (
                "ask-mq9",
                port,
                "agent",
                AGENTS,
                AGENTS // 2,
                256,
                whole_s,
                '"error":""',
                Mq9Cluster.id_header,
            )
            running = pool.submit(load.run, *arguments, seconds=whole_s)
            time.sleep(MOVED_S)  # the length of the warm-up
            exchanges, started_s, before_s = _exchanges(port), time.monotonic(), used_s(pids)
            time.sleep(seconds)  # that of the measurement
            exchanges = _exchanges(port) - exchanges
            busy_s = used_s(pids) - before_s - rest * (time.monotonic() - started_s)
            running.result()
        return 1e6 * busy_s / exchanges
    finally:
        server.stop()


def _exchanges(port: int) -> int:
    """So far: each one stores one message for an agent with an even number."""
    with RawClient(HOST, port) as client:
        client.connect()
        return sum(
            client.call(b"$mq9.AI.MAILBOX.INFO.agent.%d" % number)["messages"]
            for number in range(0, AGENTS, 2)
        )


def print_exchanges(rounds: int, seconds: float) -> None:
    results: dict[tuple[int, bool], list[float]] = {each: [] for each in SERVERS}
    with tempfile.TemporaryDirectory(prefix="mq9-bench-") as name:
        load = Load(Path(name))
        for number, (workers, keeps) in enumerate(SERVERS * rounds):
            found = exchange_us(
                load, Path(name, f"server{number}"), workers, seconds, keeps_connections=keeps
            )
            results[workers, keeps].append(found)
    print(f"workers{'sockets':>10}{'processor µs':>16}{'to one broker':>16}")
    for (workers, keeps), costs in results.items():
        ratio = median(costs) / median(results[SERVERS[0]])
        print(
            f"{workers:7}{'stay' if keeps or workers == 1 else 'passed':>10}{median(costs):16,.0f}{ratio:16.2f}"
        )


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=2.0, help="of one measurement")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--exchanges", action="store_true", help="measure exchanges between agents instead"
    )
    options = parser.parse_args()
    print_hardware()
    signal.signal(signal.SIGTERM, end)
    if options.exchanges:
        print_exchanges(options.rounds, options.seconds)
        return
    results: dict[str, dict[str, list[float]]] = {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
        load = Load(directory)
        server = ServerProcess(directory / "single", embedding="none").start()
        stack.callback(server.stop)
        target = Target("one broker", server.port, server.raw(), is_mq9=True, pid=server.pid)
        workers = Mq9Cluster(directory / "workers", stack, brokers=2, replicas=1)
        rest = measure_rest(workers.pids())
        for _ in range(options.rounds):
            for column, case, cost_s in _round(load, target, workers, rest, options.seconds):
                results.setdefault(case, {}).setdefault(column, []).append(cost_s)
    columns = next(iter(results.values()))
    print(f"{'cpu s/100k':16}" + "".join(f"{column:>28}" for column in columns))
    for case, found in results.items():
        print(f"{case:16}" + "".join(f"{median(found[column]):28.2f}" for column in columns))
    print(f"two workers at rest: {rest:.2f} processor seconds in each second")


if __name__ == "__main__":
    main()
