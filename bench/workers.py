"""What a message costs with `mq9 server --workers`: on one broker, on the worker that has the mailbox, and on another worker.

    python -m bench.workers [--seconds 2] [--rounds 5]

The three are measured in turn, so that other programs disturb all of them. Printed are medians of the processor time of all
processes for 100,000 messages of 256 bytes, without the time that they need at rest. Two workers on two processors also compete
with the load generator, so the message rate says little. The processor time shows how many messages a larger machine can process.
"""

from __future__ import annotations

import argparse
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

from bench.broker import BATCH, Load, Target
from bench.cluster import end
from bench.mq9_cluster import Mq9Cluster
from bench.systems import used_s, wait_for_rest
from tests.support.server import ServerProcess

SENDS: Final = ((4, 16), (64, 16))  # connections x outstanding requests
REST_S: Final = 5.0
CONSUMERS: Final = (1, 8)
COLUMNS: Final = {"leader": "two workers, its mailbox", "other": "two workers, forwarded"}  # by place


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
            arguments = ("mq9", self.port, name, consumers, BATCH, stored // len(CONSUMERS), 4 * seconds)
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


def _round(load: Load, target: Target, workers: Mq9Cluster, rest: float, seconds: float) -> Iterator[tuple[str, str, float]]:
    """(column, case, processor seconds) of everything once."""
    name = target.fresh()
    for case, cost_s in Place(target.port, [target.pid], 0.0).measure(load, name, seconds):
        yield "one broker", case, cost_s
    target.drop(name)
    for place, column in COLUMNS.items():
        boxes = workers.boxes(1)
        for case, cost_s in Place(boxes[0].ports[place], workers.pids(), rest).measure(load, boxes[0].name, seconds):
            yield column, case, cost_s
        workers.drop(boxes)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=2.0, help="of one measurement")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, end)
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
