"""Runs one job in a forked process, so that no state of an earlier job can change its schedule."""

import asyncio
import gc
import hashlib
import logging
import os
import pickle
import sys
import traceback
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from coverage import Coverage

from tests.cluster.whole.cluster import Cluster
from tests.cluster.whole.network import NETWORK
from tests.cluster.whole.runner import Job, Outcome, Scenario
from tests.cluster.whole.system import seed_all
from tests.cluster.whole.world import WORLD, Machine, Process, Thread

_LIMIT_S: Final = 3600.0  # of simulated time
_LAST_LINES: Final = 200  # of the log of a failed job
_DATA_LOSS: Final = "no replica has the newest acknowledged changes"
_IN_MEMORY: Final = Path("/dev/shm")  # noqa: S108  # Each job gets a private folder in it.


class _Log(logging.Handler):
    """The log of all hosts. An exception, a critical error or a report of lost data fails the job."""

    def __init__(self, cluster: Cluster, directory: str, *, prints: bool) -> None:
        super().__init__()
        self.lines: list[str] = []
        self.bugs: list[str] = []
        self._cluster, self._directory, self._prints = cluster, directory, prints

    def emit(self, record: logging.LogRecord) -> None:
        host, text = WORLD.machine.name, self.format(record).replace(self._directory, "")
        line = f"{WORLD.now_s:10.6f} {host:<4} {record.levelname:<7} {text}\n"
        self._cluster.logs.append((host, record))
        self.lines.append(line)
        is_exception = record.exc_info and record.levelno >= logging.ERROR
        if is_exception or record.levelno >= logging.CRITICAL or _DATA_LOSS in text:
            self.bugs.append(line)
        if self._prints:
            sys.stdout.write(line)


def import_lazy_modules() -> None:
    """Import once what the servers import when they start, which each job would repeat."""
    for name in (
        "broker_node.cluster.routing.connection_moves",
        "broker_node.monitor.offsets",
        "broker_node.monitor.peers",
        "broker_node.protocols.jetstream.cluster.deliveries",
        "broker_node.protocols.jetstream.cluster.directory_copies",
    ):
        with suppress(ModuleNotFoundError):  # A module that has moved only costs time.
            import_module(name)


def run_forked(job: Job) -> Outcome:
    function = getattr(import_module(job.module), job.function)
    scenario = getattr(function, "scenario", function)
    sys.stdout.flush()
    reading, writing = os.pipe()
    with TemporaryDirectory(dir=_IN_MEMORY if _IN_MEMORY.is_dir() else None) as directory:
        if not (child := os.fork()):
            _run_as_child(job, scenario, directory, writing)
        os.close(writing)
        with os.fdopen(reading, "rb") as pipe:
            result = pipe.read()
        _, status = os.waitpid(child, 0)
    return pickle.loads(result) if result else Outcome(f"the process has died: {status}", 0, "")


def _run_as_child(job: Job, scenario: Scenario, directory: str, result: int) -> None:
    try:
        gc.disable()  # It would run finalizers at moments that the seed does not decide.
        outcome = _run(job, scenario, directory)
        with os.fdopen(result, "wb") as pipe:
            pickle.dump(outcome, pipe)
        if coverage := Coverage.current():
            coverage.save()
    except BaseException:  # noqa: BLE001  # The child must never return to the loop of its parent.
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        os._exit(0)


def _run(job: Job, scenario: Scenario, directory: str) -> Outcome:
    seed_all(job.seed)
    cluster = Cluster(Path(directory))
    log = _Log(cluster, directory, prints=job.prints_log)
    logging.basicConfig(level=logging.INFO, handlers=[log], format="%(message)s", force=True)
    problems: list[str] = []
    results: list[object] = []

    async def main() -> None:
        try:
            results.append(await scenario(cluster, **job.arguments))
        except Exception as failure:  # noqa: BLE001  # It is the outcome.
            problems.append(_describe(failure))
        WORLD.has_ended = True
        WORLD.thread.wait()

    machine = NETWORK.machines["192.0.2.200"] = Machine("test", "192.0.2.200")
    Thread(Process(machine), lambda: asyncio.run(main()))
    try:
        WORLD.run(_LIMIT_S)
    except TimeoutError as failure:
        problems.append(f"{failure}: {cluster.describe()}")
    problem = "\n".join([*log.bugs[:3], *problems])
    digest = hashlib.sha256(repr((log.lines, results)).encode()).hexdigest()[:16]
    output = "".join(log.lines[-_LAST_LINES:]) if problem else ""
    return Outcome(problem, WORLD.now_s, digest, output, *results)


def _describe(failure: BaseException) -> str:
    """Return the text and the traceback. A bare `assert` has no text, so it gets its variables."""
    while isinstance(failure, ExceptionGroup):
        failure = failure.exceptions[0]
    *_, (frame, _) = traceback.walk_tb(failure.__traceback__)
    text = str(failure) or repr({name: f"{each!r:.200}" for name, each in frame.f_locals.items()})
    place = "".join(traceback.format_tb(failure.__traceback__)[-3:])
    return f"{type(failure).__name__}: {text}\n{place}"
