"""Compares the CPU time of this checkout with that of a release, for the rows of `bench.headline`.

    python -m bench.paired [--release 0.7] [--rounds 10] [--only server|cluster]

Each round starts new servers of both versions, each with a client of its own version. The versions
alternate with the same work, so that a change in the speed of the machine affects both. Times are
microseconds for one operation. A ratio below 1 means that this checkout needs less CPU time, and
the figure after it is its standard error over the rounds. The command needs Linux.
"""

import argparse
import math
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import mean, stdev
from typing import Final, NamedTuple

from bench.broker import LoadFailed
from bench.cluster import end
from bench.hardware import print_hardware
from bench.headline import ROWS, RUNS
from tests.support.releases import BY_NAME, PACKAGES, PREVIOUS, ROOT, extract

PLACES: Final = ("server", "cluster")
# Earlier releases lack parts of the benchmarks that paired_side.py imports.
RELEASES: Final = [name for name, release in BY_NAME.items() if release.feature_level >= 7]
FOLDERS: Final = (*PACKAGES, "bench", "tests")
SIDE_PROGRAM: Final = Path(__file__).with_name("paired_side.py")


class Cost(NamedTuple):
    """The CPU seconds of one operation."""

    servers_s: float
    client_s: float

    @property
    def total_s(self) -> float:
        return self.servers_s + self.client_s


class Pair(NamedTuple):
    """The costs of one row in one round."""

    checkout: Cost
    release: Cost


class Side:
    """The process of `paired_side.py` for the version in `tree`. The stack ends it."""

    def __init__(self, tree: Path, place: str, directory: Path, stack: ExitStack) -> None:
        self._tree = tree
        data = stack.enter_context(tempfile.TemporaryDirectory(dir=directory))
        process = subprocess.Popen(
            [sys.executable, "-P", str(SIDE_PROGRAM), place, data],
            cwd=tree,
            env={**os.environ, "PYTHONPATH": str(tree)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._process = stack.enter_context(process)
        self._read_line()  # it is ready

    def measure(self, row: int, run: int) -> Cost:
        print(row, run, file=self._process.stdin, flush=True)
        return Cost(*map(float, self._read_line().split()))

    def _read_line(self) -> str:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise LoadFailed(f"the benchmark of {self._tree} has ended with the error above")
        return line


def copy_checkout(tree: Path) -> None:
    """Copy only the source, so that both versions are built and loaded in the same way."""
    compiled = shutil.ignore_patterns("__pycache__", "*.so")
    for folder in FOLDERS:
        shutil.copytree(ROOT / folder, tree / folder, ignore=compiled)


def build(tree: Path) -> None:
    """Compile the functions in C with the flags that pip uses."""
    compiler = f"{sysconfig.get_config_var('LDSHARED')} {sysconfig.get_config_var('CFLAGS')}"
    flags = ["-O3", "-fPIC", "-I", sysconfig.get_path("include")]
    subprocess.run(
        [*compiler.split(), *flags, "_loops.c", "-o", "_loops.so"],
        cwd=tree / "broker_node" / "base",
        check=True,
    )


def mean_cost(costs: list[Cost]) -> Cost:
    return Cost(mean(cost.servers_s for cost in costs), mean(cost.client_s for cost in costs))


def measure_round(
    checkout: Path, release: Path, place: str, directory: Path, number: int
) -> list[Pair]:
    """The costs of each row on new servers. The versions alternate in starting and running first."""
    orders = (checkout, release), (release, checkout)
    pairs = []
    with ExitStack() as stack:
        sides = {tree: Side(tree, place, directory, stack) for tree in orders[number % 2]}
        for row in range(len(ROWS)):
            costs: dict[Path, list[Cost]] = {checkout: [], release: []}
            for run in range(RUNS):
                for tree in orders[(number + run) % 2]:
                    costs[tree].append(sides[tree].measure(row, run))
            pairs.append(Pair(mean_cost(costs[checkout]), mean_cost(costs[release])))
    return pairs


def format_row(name: str, pairs: list[Pair]) -> str:
    """The line of the table for the rounds of one row."""
    checkout = mean_cost([pair.checkout for pair in pairs])
    release = mean_cost([pair.release for pair in pairs])
    times = " | ".join(f"{1e6 * seconds:,.1f}" for seconds in (*checkout, *release))
    ratios = [pair.checkout.total_s / pair.release.total_s for pair in pairs]
    standard_error = stdev(ratios) / math.sqrt(len(ratios))
    return f"| {name} | {times} | {mean(ratios):.3f} ± {standard_error:.3f} |"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--release", choices=RELEASES, default=PREVIOUS.name)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--only", choices=PLACES, help="measure only these four rows")
    parser.add_argument(
        "--directory", help="where the stores are: a directory on the disk to measure"
    )
    options = parser.parse_args()
    if options.rounds < 2:
        parser.error("a standard error needs at least 2 rounds")
    print_hardware(options.directory)
    signal.signal(signal.SIGTERM, end)
    print(f"| CPU µs | servers | client | {options.release}: servers | client | ratio |")
    print("| --- | --- | --- | --- | --- | --- |", flush=True)
    with tempfile.TemporaryDirectory(prefix="mq9-bench-", dir=options.directory) as name:
        directory = Path(name).resolve()
        checkout, release = directory / "new", directory / "old"
        copy_checkout(checkout)
        extract(BY_NAME[options.release], release, *FOLDERS)
        build(checkout)
        build(release)
        for place in [options.only] if options.only else PLACES:
            rounds = [
                measure_round(checkout, release, place, directory, number)
                for number in range(options.rounds)
            ]
            for row, title in enumerate(ROWS):
                pairs = [each[row] for each in rounds]
                print(format_row(f"{place}: {title}", pairs), flush=True)


if __name__ == "__main__":
    main()
