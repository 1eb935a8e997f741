"""A cluster with three replicas against JetStream R3: the same machine, the same run, the same load generator.

    python -m bench.cluster [--part agents|mailbox] [--seconds 2] [--rounds 3] [--size 256] [--only mq9|jetstream] [--json]
    python -m bench.cluster --catch-up 1000000000 [--size 4096]

The part `agents` has clients on all three servers. Each round starts mq9, JetStream with its default sync, and JetStream with
sync_interval: always, one at a time. The processor time is that of all servers, with their time at rest.

    SEND       64 clients with 16 requests each, with ids, to 1,000 mailboxes (subjects of one stream) or to one
    task       48 open tasks for 30 workers, with the Python clients. JetStream: only two messages and their ACKs
    at rest    1,000 agents wait for messages, each with its own connection and mailbox (consumer)
    exchange   a question and its answer between pairs of these agents: two SENDs and two ACKs. The requests for messages
               stay open: a window in mq9, as in its SDKs, and a large batch in JetStream

In the part `mailbox`, two clusters run at once and alternate, case by case, so that other work of the machine affects both:

    mq9         three meta nodes and three brokers; every answer after an fsync on all replicas in sync, of which two must be
    jetstream   three nats-servers with sync_interval: always and streams of three replicas: an answer after an fsync on two

Each is loaded through the node that leads the mailbox (stream, consumer) and through another one. A case is `connections x
outstanding requests`; those `of 8` go to eight mailboxes (streams) that all nodes lead round-robin, each connection to one of
them. SEND is a request that is answered when the message is stored; FETCH+ACK reads what SEND stored, in batches of 100, each
confirmed and the confirmation answered.

Printed are messages per second with ratios, latencies of a request or batch, and the processor seconds that all processes of
a system together spent on 100,000 messages: medians of the rounds. Before each measurement its system comes to rest, so that
it does not pay for what was stored or deleted before.

--catch-up: stops one broker, writes that many bytes of payload to mailboxes of all slots, starts it again, and says how long
it takes until it is in every in-sync set.
"""

import argparse
import itertools
import json
import resource
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.agent_work import AT_REST, Cluster, measure_all
from bench.broker import BATCH, MANY, PULL_MESSAGES, Load, LoadFailed
from bench.catch_up import catch_up
from bench.hardware import print_hardware
from bench.jetstream_cluster import JetStreamCluster
from bench.mq9_cluster import Mq9Cluster
from bench.systems import PLACES, Box, System, used_s, wait_for_rest

# connections, outstanding, mailboxes
SENDS: Final = ((1, 1, 1), (1, 256, 1), (64, 16, 1), (8, 1, 8), (64, 16, 8))
PULLS: Final = ((1, 1), (8, 1), (8, 8))  # consumers, mailboxes
# mailboxes do not fill evenly, and a reader of the last mailbox alone would be slower
FILLED_READ: Final = 0.8
TRIES: Final = 3  # a failed request makes a measurement invalid: it is repeated

CLUSTERS: Final[dict[str, Callable[[Path, ExitStack], Cluster]]] = {
    "mq9": Mq9Cluster,
    "jetstream default": partial(JetStreamCluster, sync="2m"),
    "jetstream always": JetStreamCluster,
}

Result = dict[str, Any]
Results = dict[str, dict[str, list[Result]]]  # case -> column -> the results of all rounds


@dataclass(frozen=True, slots=True)
class Case:
    """One row: how much at once, on how many mailboxes."""

    kind: str
    connections: int
    outstanding: int
    mailboxes: int

    @property
    def name(self) -> str:
        spread = f" of {self.mailboxes}" if self.mailboxes > 1 else ""
        return f"{self.kind} {self.connections}{f'x{self.outstanding}' if self.kind == 'SEND' else ''}{spread}"


CASES: Final = (
    *(
        Case("SEND", connections, outstanding, mailboxes)
        for connections, outstanding, mailboxes in SENDS
    ),
    *(Case("FETCH+ACK", consumers, BATCH, mailboxes) for consumers, mailboxes in PULLS),
)


class ClusterComparison:
    """The systems under load, and how one measurement is done."""

    def __init__(self, load: Load, systems: list[System], options: argparse.Namespace) -> None:
        self._load = load
        self.systems = systems
        self._options = options
        # processor seconds a second at rest
        self.idle = {system.name: self._idle(system) for system in systems}
        self.failures: list[str] = []

    def round(self) -> Iterator[tuple[str, str, Result]]:
        """(case, column, result) of everything once."""
        for case in CASES:
            for system in self.systems:
                for place in PLACES:
                    column = f"{system.name} {place}"
                    result = self._tried(case, system, place)
                    if result is not None:
                        yield case.name, column, result

    def _tried(self, case: Case, system: System, place: str) -> Result | None:
        """One measurement; None when it failed each time."""
        measure = self._send if case.kind == "SEND" else self._pull
        for _ in range(TRIES):
            boxes: list[Box] = []
            try:
                boxes = system.boxes(case.mailboxes)
                result = measure(case, system, place, boxes)
                system.drop(boxes)
            except LoadFailed as failure:
                self.failures.append(f"{case.name}, {system.name} {place}: {failure}")
                print(self.failures[-1], file=sys.stderr)
            else:
                return result
        return None

    def _send(self, case: Case, system: System, place: str, boxes: list[Box]) -> Result:
        wait_for_rest(system.pids(), self.idle[system.name])
        return self._timed(
            system, *self._sending(case.connections, case.outstanding, system, place, boxes)
        )

    def _pull(self, case: Case, system: System, place: str, boxes: list[Box]) -> Result:
        """FETCH+ACK of what is stored just before."""
        seconds = self._options.seconds
        filled = self._load.run(*self._sending(8, 256, system, "leader", boxes), seconds=seconds)
        count = min(PULL_MESSAGES, int(filled["messages"] * (FILLED_READ if len(boxes) > 1 else 1)))
        boxes = system.add_readers(boxes)
        mode, source = system.pull_arguments(boxes)
        wait_for_rest(system.pids(), self.idle[system.name])
        limit_s = 4 * seconds
        return self._timed(
            system,
            mode,
            _ports(boxes, place),
            source,
            case.connections,
            case.outstanding,
            count,
            limit_s,
        )

    def _sending(
        self, connections: int, outstanding: int, system: System, place: str, boxes: list[Box]
    ) -> tuple[object, ...]:
        subjects, good = system.send_arguments(boxes)
        size, seconds = self._options.size, self._options.seconds
        return (
            "send",
            _ports(boxes, place),
            subjects,
            connections,
            outstanding,
            size,
            seconds,
            good,
        )

    def _timed(self, system: System, *arguments: object) -> Result:
        """One measurement, with the processor time it took the system."""
        before_s = used_s(system.pids())
        result = self._load.run(*arguments, seconds=4 * self._options.seconds)
        result["cpu_s_per_100k"] = round(
            100_000 * (used_s(system.pids()) - before_s) / max(1, result["messages"]), 3
        )
        return result

    # --- Rest -----------------------------------------------------------------------------------------------------------

    def _idle(self, system: System) -> float:
        seconds: float = self._options.seconds
        before_s = used_s(system.pids())
        time.sleep(seconds)
        return round((used_s(system.pids()) - before_s) / seconds, 3)


def _ports(boxes: list[Box], place: str) -> str:
    return ",".join(str(box.ports[place]) for box in boxes)


# --- Printing -------------------------------------------------------------------------------------------------------------


def _median(found: list[Result], field: str) -> float:
    values: list[float] = [result[field] for result in found]
    return statistics.median(values)


def _table(
    title: str, results: Results, columns: list[str], cell: Callable[[list[Result]], str]
) -> None:
    print(f"\n{title}")
    print(f"{'':20}" + "".join(f"{column:>20}" for column in columns))
    for case, by_column in results.items():
        print(
            f"{case:20}"
            + "".join(
                f"{cell(by_column[each]) if each in by_column else '-':>20}" for each in columns
            )
        )


def _ratios(results: Results, pairs: list[tuple[str, str]]) -> None:
    print("\nrates as multiples")
    print(f"{'':20}" + "".join(f"{f'{ours} / {theirs}':>36}" for ours, theirs in pairs))
    for case, by_column in results.items():
        cells = ""
        for pair in pairs:
            rates = [
                _median(by_column[column], "rate") if column in by_column else 0.0
                for column in pair
            ]
            cells += f"{rates[0] / rates[1]:>36.2f}" if all(rates) else f"{'-':>36}"
        print(f"{case:20}{cells}")


def _report(results: Results, bench: ClusterComparison) -> None:
    columns = [f"{system.name} {place}" for system in bench.systems for place in PLACES]
    _table(
        "messages/s, median of the rounds",
        results,
        columns,
        lambda found: f"{_median(found, 'rate'):,.0f}",
    )
    names = [system.name for system in bench.systems]
    pairs = [
        (f"{ours} {place}", f"{theirs} {place}")
        for place in PLACES
        for ours, theirs in itertools.pairwise(names)
    ]
    _ratios(results, [*pairs, *((f"{name} {PLACES[1]}", f"{name} {PLACES[0]}") for name in names)])
    title = "ms of a request or of a batch, p50 / p99"
    latency = ("p50_us", "p99_us")
    _table(
        title,
        results,
        columns,
        lambda found: " / ".join(f"{_median(found, each) / 1000:.2f}" for each in latency),
    )
    title = "processor seconds of all processes for 100,000 messages"
    _table(title, results, columns, lambda found: f"{_median(found, 'cpu_s_per_100k'):.2f}")
    print(
        "\nprocessor seconds a second at rest: "
        + ", ".join(f"{name} {used:.3f}" for name, used in bench.idle.items())
    )
    for failure in bench.failures:
        print(f"failed, and done again: {failure}")


def _report_agents(results: Results, columns: list[str]) -> None:
    def rate_and_cost(found: list[Result]) -> str:
        cost_us = statistics.median(
            1e6 * result["server_s"] / max(1, result["messages"]) for result in found
        )
        return f"{_median(found, 'rate'):,.0f} ({cost_us:,.0f})"

    loads = {row: by_column for row, by_column in results.items() if row != AT_REST}
    _table(
        "per second (processor µs of all servers for each), medians of the rounds",
        loads,
        columns,
        rate_and_cost,
    )
    _table(
        "% of a core",
        {AT_REST: results.get(AT_REST, {})},
        columns,
        lambda found: f"{_median(found, 'percent'):.1f}",
    )
    _table("p99 in ms", loads, columns, lambda found: f"{_median(found, 'p99_us') / 1000:.1f}")
    if len(columns) > 1:
        _ratios(loads, [(columns[0], other) for other in columns[1:]])


# --- Running --------------------------------------------------------------------------------------------------------------


def _measure_agents(options: argparse.Namespace) -> dict[str, object]:
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    results: Results = {}
    columns = [name for name in CLUSTERS if name.startswith(options.only or "")]
    for name in columns * options.rounds:
        with ExitStack() as stack:
            directory = Path(
                stack.enter_context(
                    tempfile.TemporaryDirectory(prefix="mq9-bench-", dir=options.directory)
                )
            )
            load, system = Load(directory), CLUSTERS[name](directory / "cluster", stack)
            try:
                for row, result in measure_all(
                    system, load, options.agents, options.size, options.seconds
                ):
                    results.setdefault(row, {}).setdefault(name, []).append(result)
            except LoadFailed as failure:
                print(f"{name} lacks the rest of a round: {failure}", file=sys.stderr)
    if not options.json:
        _report_agents(results, columns)
    return {"agents": results}


def _measure_mailbox(options: argparse.Namespace) -> dict[str, object]:
    results: Results = {}
    with ExitStack() as stack:
        directory = Path(
            stack.enter_context(
                tempfile.TemporaryDirectory(prefix="mq9-bench-", dir=options.directory)
            )
        )
        load = Load(directory)
        systems: list[System] = []
        if options.only != "jetstream":
            systems.append(Mq9Cluster(directory / "mq9", stack))
        if options.only != "mq9":
            systems.append(JetStreamCluster(directory / "jetstream", stack))
        bench = ClusterComparison(load, systems, options)
        for _ in range(options.rounds):
            for case, column, result in bench.round():
                results.setdefault(case, {}).setdefault(column, []).append(result)
        if not options.json:
            _report(results, bench)
    return {"results": results, "idle": bench.idle, "failures": bench.failures}


def _catch_up(options: argparse.Namespace) -> None:
    with ExitStack() as stack:
        directory = Path(
            stack.enter_context(
                tempfile.TemporaryDirectory(prefix="mq9-bench-", dir=options.directory)
            )
        )
        load = Load(directory)
        figures = catch_up(
            Mq9Cluster(directory / "mq9", stack), load, options.catch_up, options.size
        )
    print(
        json.dumps(figures)
        if options.json
        else "\n".join(f"{name}: {value}" for name, value in figures.items())
    )


def end(*_: object) -> None:
    """SIGTERM: stop what was started."""
    sys.exit(1)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--part", choices=("agents", "mailbox"), help="measure only this part")
    parser.add_argument(
        "--agents", type=int, default=MANY, help="on a busy machine, JetStream needs fewer"
    )
    parser.add_argument("--seconds", type=float, default=2.0, help="of one measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--size", type=int, default=0, help="bytes of a payload (256; with --catch-up 4096)"
    )
    parser.add_argument("--only", choices=("mq9", "jetstream"), help="measure one of the two")
    parser.add_argument(
        "--catch-up", type=int, nargs="?", const=1_000_000_000, metavar="BYTES", help="(1 GB)"
    )
    parser.add_argument(
        "--directory", default=None, help="where the stores are: a directory on the disk to measure"
    )
    parser.add_argument(
        "--json", action="store_true", help="print all results instead of the tables"
    )
    options = parser.parse_args()
    print_hardware(options.directory, is_json=options.json)
    options.size = options.size or (4096 if options.catch_up else 256)
    signal.signal(signal.SIGTERM, end)
    if options.catch_up:
        _catch_up(options)
        return
    found = _measure_agents(options) if options.part != "mailbox" else {}
    found |= _measure_mailbox(options) if options.part != "agents" else {}
    if options.json:
        print(json.dumps(found))


if __name__ == "__main__":
    main()
