"""Tasks with steps: mq9 beside Restate, DBOS and Temporal.

    python -m bench.steps [--only rates|long|sleepers] [--sleepers 1000000] [--json]

    rates      50 callers open tasks without steps, and then with 5 steps. The callers and the worker share one process. Each
               system has its default settings, and its data on the disk. The systems alternate; the table has the medians.
    long       one task with --steps and --waits, and one with a tenth of both. The worker caches the suspended run.
    sleepers   the memory and the processor time of the broker while so many tasks sleep.

A peer that is not installed is left out. They need `pip install restate-sdk hypercorn aiohttp dbos temporalio`, perhaps for
another --python, and the programs `restate-server` and `temporal`.
"""

import argparse
import json
import shutil
import statistics
import sys
import time
from pathlib import Path
from typing import Final

from bench.broker import LoadFailed
from bench.fleet.usage import Usage
from bench.hardware import print_hardware
from bench.steps.load import CASES
from bench.steps.systems import SYSTEMS, RunningSystem, missing, running
from bench.systems import used_s, wait_for_rest
from tests.support.process import Process, StartError
from tests.support.server import environment

CASE_S: Final = 3600.0  # the longest time for one measurement
IDLE: Final = 0.01  # the share of a core that a broker without work uses at most

Figures = dict[str, float]
Table = dict[str, Figures]  # by row


def _cases(site: RunningSystem, directory: Path, arguments: list[object], count: int) -> Table:
    """Run the callers for `count` cases. Each has their figures, and the seconds of processor time."""
    program = Process(
        [*site.command, *map(str, arguments)], directory / "program.log", environment({})
    )
    program.spawn()
    parts, table = {"program": [program.pid], "server": site.pids}, {}
    try:
        for _ in range(count):
            case = json.loads(program.read_line(CASE_S))["case"]
            before = {part: used_s(pids) for part, pids in parts.items()}
            figures = json.loads(program.read_line(CASE_S))
            table[case] = figures | {
                part: used_s(pids) - before[part] for part, pids in parts.items()
            }
    except StartError as failure:
        raise LoadFailed(str(failure)) from None
    finally:
        program.kill()
    return table


def _round(name: str, options: argparse.Namespace) -> Table:
    with running(name, options) as (site, directory):
        cases = _cases(site, directory, ["rates", options.seconds], len(CASES))
    table = {}
    for case, figures in cases.items():
        used_ms = {
            f"{part} ms": figures[part] * 1000 / figures["tasks"] for part in ("program", "server")
        }
        table[case] = {
            "tasks/s": figures["tasks"] / figures["s"],
            **used_ms,
            "both ms": sum(used_ms.values()),
        }
    return table


def _installed(options: argparse.Namespace) -> list[str]:
    lacks = {name: missing(name, options) for name in options.systems}
    for name in filter(lacks.get, lacks):
        print(f"{name} is left out: it needs {', '.join(lacks[name])}", file=sys.stderr)
    return [name for name in lacks if not lacks[name]]


def rates(options: argparse.Namespace) -> Table:
    """The last two columns say how many times mq9 is faster, and how many times it is cheaper."""
    names = _installed(options)
    rounds = [{name: _round(name, options) for name in names} for _ in range(options.rounds)]
    table = {}
    for case in CASES:
        medians = {name: _medians([each[name][case] for each in rounds]) for name in names}
        for name, figures in medians.items():
            if own := medians.get("mq9"):
                figures["mq9 rate x"] = own["tasks/s"] / figures["tasks/s"]
                figures["time of mq9 x"] = figures["both ms"] / own["both ms"]
            table[f"{case}: {name}"] = figures
    return table


def _medians(rounds: list[Figures]) -> Figures:
    return {
        column: statistics.median(figures[column] for figures in rounds) for column in rounds[0]
    }


def long(options: argparse.Namespace) -> Table:
    """Seconds of processor time. The last row is the ratio of the other two."""
    with running("mq9", options) as (site, directory):
        cases = _cases(site, directory, ["long", options.steps, options.waits], 2)
    table = {}
    for case, figures in cases.items():
        used = {f"{part} s": figures[part] for part in ("program", "server")}
        table[case] = {
            "runs": figures["runs"],
            "duration s": figures["s"],
            **used,
            "both s": sum(used.values()),
        }
    small, large = table.values()
    return table | {
        "ratio": {column: large[column] / small[column] if small[column] else 0 for column in large}
    }


def _at_rest(pid: int, seconds: float) -> Figures:
    wait_for_rest([pid], IDLE)
    before = Usage.of([pid])
    time.sleep(seconds)  # the length of the measurement
    used = Usage.of([pid]).since(before)
    return {"processor %": used.cores * 100, "memory MB": used.memory_mb}


def sleepers(options: argparse.Namespace) -> Table:
    """The same broker without tasks, and with the sleeping ones."""
    with running("mq9", options) as (site, directory):
        empty = _at_rest(site.pids[0], options.seconds)
        [opening] = _cases(site, directory, ["sleepers", options.sleepers], 1).values()
        full = _at_rest(site.pids[0], options.seconds)
    costs = {
        "opening s": opening["s"],
        "its program s": opening["program"],
        "its server s": opening["server"],
    }
    return {"no tasks": empty, f"{options.sleepers:,} sleeping tasks": full | costs}


def _print(table: Table) -> None:
    print(
        f"{'':28}" + "".join(f"{column:>15}" for column in max(table.values(), key=len, default={}))
    )
    for row, figures in table.items():
        print(
            f"{row:28}"
            + "".join(f"{value:>15,.{0 if value >= 100 else 2}f}" for value in figures.values())
        )
    print(flush=True)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m bench.steps", None, __doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=("rates", "long", "sleepers"))
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument(
        "--seconds", type=float, default=5, help="for each rate, and for the broker at rest"
    )
    parser.add_argument("--rounds", type=int, default=1, help="of the rates")
    parser.add_argument("--steps", type=int, default=10_000, help="of the long task")
    parser.add_argument("--waits", type=int, default=100, help="of the long task")
    parser.add_argument("--sleepers", type=int, default=1_000_000)
    parser.add_argument(
        "--python", default=sys.executable, help="the Python that has the packages of the peers"
    )
    parser.add_argument("--restate", default="restate-server", help="the path of this program")
    parser.add_argument("--temporal", default="temporal", help="the path of this program")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args()
    print_hardware(is_json=options.json)
    if (
        min(options.seconds, options.rounds, options.sleepers) <= 0
        or not 10 <= options.waits <= options.steps
    ):
        parser.error(
            "all numbers must be above 0, and the long task needs at least 10 waits, and a step for each"
        )
    if shutil.which(options.python) is None:
        parser.error(f"--python: {options.python} is not a program")
    return options


def main() -> None:
    """Measure and print."""
    options, tables = _options(), {}
    for measure in (rates, long, sleepers):
        if not options.only or measure.__name__ in options.only:
            tables[measure.__name__] = table = measure(options)
            if not options.json:
                _print(table)
    if options.json:
        print(json.dumps(tables, indent=2))
