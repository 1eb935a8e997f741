"""Celery on mq9 beside Celery on Redis: tasks per second, processor time, and what a kill -9 does to tasks.

    python -m bench.celery_tasks [--tasks 3000] [--rounds 3] [--only rates|kills] [--json]

It needs redis-server and the Python package `redis`. One server is the broker and stores the results. Celery has its default
settings, one sender and one worker with two processes. The systems alternate in each round, and the table has the medians.

    mq9            a task is on disk when `delay` returns
    redis          the default settings of the program: a snapshot after a minute at the earliest
    redis always   `appendonly yes` and `appendfsync always`: the promise of mq9

    send           the sender calls `delay` while no worker runs
    work           the worker processes these tasks, which do nothing and have no result
    results        the sender sends tasks to the running worker, then gets all results
    one by one     the sender gets each result before it sends the next task

For a kill, 40 tasks of 0.25 s are sent. After the fourth has ended, the worker with its pool or the broker gets SIGKILL, and
starts again. A task is `missing` if it has not ended after --wait seconds. Of these, `held` ones are in the hash `unacked` of
Redis, and come back after the visibility timeout, which is one hour by default.
"""

import argparse
import importlib.util
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from bench.broker import LoadFailed
from bench.celery_app import TASK, new_app
from bench.hardware import print_hardware
from bench.systems import HOST, POLL_S, used_s
from tests.support import redis_server
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.server import ServerProcess, environment

SYSTEMS: Final[dict[str, tuple[str, ...] | None]] = {  # the arguments of redis-server
    "mq9": None,
    "redis": (),
    "redis always": ("--appendonly", "yes", "--appendfsync", "always"),
}
# what is killed; the ACKs
KILLS: Final = (("worker", "early"), ("worker", "late"), ("broker", "early"), ("broker", "late"))
KILL_TASKS: Final = 40  # more than a worker reserves
KILL_AFTER: Final = 4
KILL_TASK_S: Final = 0.25
STEP_S: Final = 300.0  # the longest time for one measurement

Figures = dict[str, float]
Table = dict[str, dict[str, Figures]]  # by case and system


class CeleryDeployment:
    """One server, with a Celery sender and a Celery worker."""

    def __init__(self, system: str, directory: Path, acks: str) -> None:
        arguments = SYSTEMS[system]
        self.server: ServerProcess | redis_server.RedisServer
        if arguments is None:
            self.server = ServerProcess(directory, embedding="none").start()
        else:
            self.server = redis_server.RedisServer(directory, free_ports(1)[0], *arguments).start()
        url = f"{system.split(maxsplit=1)[0]}://{HOST}:{self.server.port}"
        self.app = new_app(url)
        self._journal = directory / "journal"
        self._journal.touch()
        command = [sys.executable, "-m", "bench.celery_app", url, str(self._journal), acks]
        self.worker = Process(command, directory / "worker.log", environment({}))

    def send(self, number: int, duration_s: float = 0, *, result: bool = False) -> Any:
        """Send one task, and return its AsyncResult."""
        return self.app.send_task(TASK, (number, duration_s), ignore_result=not result)

    def ended(self) -> list[bytes]:
        """The numbers of the tasks that have ended, with repetitions."""
        return self._journal.read_bytes().split()

    def wait_for(self, count: int, limit_s: float) -> bool:
        """Wait until this many different tasks have ended. Returns False after the limit."""
        until_s = time.monotonic() + limit_s
        while len(set(self.ended())) < count:
            if not self.worker.running:
                raise LoadFailed(f"the worker has ended; its log:\n{self.worker.log}")
            if time.monotonic() > until_s:
                return False
            time.sleep(POLL_S / 4)  # the worker is another process, and needs the processor
        return True

    def require(self, count: int) -> None:
        """Wait until this many different tasks have ended, or end the benchmark."""
        if not self.wait_for(count, STEP_S):
            raise LoadFailed(
                f"{len(self.ended())} of {count} tasks ended in {STEP_S:.0f} s; the log:\n{self.worker.log}"
            )

    def start_worker(self) -> None:
        self.worker.spawn()
        self.worker.drain_output()

    def kill_worker(self) -> None:
        """Kill the worker with its pool, like the failure of a machine."""
        if self.worker.running:
            os.killpg(self.worker.pid, signal.SIGKILL)
            self.worker.wait()

    def used_s(self) -> Figures:
        """The processor time of each part so far."""
        pids = []
        if self.worker.running:
            children = Path(f"/proc/{self.worker.pid}/task").glob("*/children")
            pids = [
                self.worker.pid,
                *(int(pid) for path in children for pid in path.read_text().split()),
            ]
        return {
            "sender": time.process_time(),
            "worker": used_s(pids),
            "server": used_s([self.server.pid]),
        }

    def held(self) -> int:
        """The tasks that Redis keeps for a worker until the visibility timeout."""
        return (
            0
            if isinstance(self.server, ServerProcess)
            else int(self.app.backend.client.hlen("unacked"))
        )


@contextmanager
def _site(system: str, acks: str = "early") -> Iterator[CeleryDeployment]:
    with tempfile.TemporaryDirectory(prefix="mq9-bench-") as name:
        site = CeleryDeployment(system, Path(name), acks)
        try:
            yield site
        finally:
            site.kill_worker()
            site.app.close()
            site.server.kill()


def _measure(site: CeleryDeployment, count: int, step: Callable[[], object]) -> Figures:
    """The rate of a step with `count` tasks, and the microseconds of processor time for each task."""
    before, start_s = site.used_s(), time.monotonic()
    step()
    rate = count / (time.monotonic() - start_s)
    return {
        "tasks/s": rate,
        **{
            f"{part} us": (used - before[part]) * 1e6 / count
            for part, used in site.used_s().items()
        },
    }


def _get_all(site: CeleryDeployment, numbers: range) -> None:
    results = [site.send(number, result=True) for number in numbers]
    if [result.get(timeout=STEP_S) for result in results] != list(numbers):
        raise LoadFailed("a result is wrong")


def _get_each(site: CeleryDeployment, count: int) -> None:
    for number in range(count):
        _get_all(site, range(number, number + 1))


def rates(system: str, count: int) -> dict[str, Figures]:
    """One round of all cases on a new server."""
    with _site(system) as site:
        site.send(0)  # connects, and creates the queue
        found = {
            "send": _measure(
                site, count, lambda: [site.send(number) for number in range(1, count + 1)]
            )
        }
        site.start_worker()
        site.require(1)
        found["work"] = _measure(
            site, max(1, count + 1 - len(site.ended())), lambda: site.require(count + 1)
        )
        found["work"]["sender us"] = 0  # it only reads the journal
        _get_all(site, range(10))  # connects to the backend
        found["results"] = _measure(site, count, lambda: _get_all(site, range(count)))
        singles = max(1, count // 5)
        found["one by one"] = _measure(site, singles, lambda: _get_each(site, singles))
    return found


def kill(system: str, victim: str, acks: str, wait_s: float) -> Figures:
    """Kill the worker or the broker while tasks run, start it again, and count the tasks."""
    with _site(system, acks) as site:
        for number in range(KILL_TASKS):
            site.send(number, KILL_TASK_S)
        site.start_worker()
        site.require(KILL_AFTER)
        time.sleep(KILL_TASK_S / 3)  # so that the next tasks are running
        killed_s = time.monotonic()
        if victim == "worker":
            site.kill_worker()
            site.start_worker()
        else:
            site.server.kill()
            site.server.start()
        complete = site.wait_for(KILL_TASKS, wait_s)
        ended = site.ended()
        different = len(set(ended))
        counts = {
            "ended": different,
            "twice": len(ended) - different,
            "missing": KILL_TASKS - different,
        }
        return {
            **counts,
            "held": 0 if complete else site.held(),
            "waited s": time.monotonic() - killed_s,
        }


def _median_rates(options: argparse.Namespace) -> Table:
    rounds = [
        {system: rates(system, options.tasks) for system in options.systems}
        for _ in range(options.rounds)
    ]
    table: Table = {}
    for system, cases in rounds[0].items():
        for case, figures in cases.items():
            medians = {
                name: statistics.median(one[system][case][name] for one in rounds)
                for name in figures
            }
            table.setdefault(case, {})[system] = medians
    return table


def _kills(options: argparse.Namespace) -> Table:
    return {
        f"kill {victim}{', acks_late' * (acks == 'late')}": {
            s: kill(s, victim, acks, options.wait) for s in options.systems
        }
        for victim, acks in KILLS
    }


def _print(table: Table) -> None:
    rows = [
        (case, system, figures)
        for case, systems in table.items()
        for system, figures in systems.items()
    ]
    print(f"{'':38}" + "".join(f"{name:>11}" for name in rows[0][2]))
    for case, system, figures in rows:
        print(
            f"{case:24}{system:14}" + "".join(f"{value:>11,.0f}" for value in figures.values()),
            flush=True,
        )


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tasks", type=int, default=3000, help="for each rate")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--wait", type=float, default=60, help="seconds for the tasks after a kill")
    parser.add_argument("--only", choices=("rates", "kills"))
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args()
    print_hardware(is_json=options.json)
    if options.tasks < 500 or options.rounds < 1:
        parser.error("a rate needs at least 500 tasks and one round")
    if options.systems != ["mq9"] and redis_server.binary() is None:
        parser.error(redis_server.MISSING)
    if options.systems != ["mq9"] and importlib.util.find_spec("redis") is None:
        parser.error("the Python package `redis` is not installed: pip install 'celery[redis]'")
    tables: dict[str, Table] = {}
    for name, measure in (("rates", _median_rates), ("kills", _kills)):
        if options.only in (None, name):
            tables[name] = measure(options)
            if not options.json:
                _print(tables[name])
    if options.json:
        print(json.dumps(tables, indent=2))


if __name__ == "__main__":
    main()
