"""Complete tasks per second: submitted, processed by two worker processes, and the results read by the caller.

    python -m bench.tasks [--tasks 2000] [--rounds 3] [--celery PYTHON]

mq9 is measured in two ways. In the first, the caller submits all tasks and then reads their results. In the second, 50 tasks are
open at once, and each one is timed from `submit` to its result. The processor time is that of all threads of each process.

With `--celery`, Celery and Redis are measured in the first way, alternating with mq9. PYTHON is an interpreter with the package
`celery[redis]`, and `redis-server` must be installed. Redis writes each change to the disk before it replies, as mq9 does
(`appendfsync always`), and Celery acknowledges a task after its work (`acks_late`).
"""

import argparse
import asyncio
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import mq9
from bench.broker import cpu_s
from bench.hardware import print_hardware
from tests.support.server import ServerProcess

WORKERS: Final = 2
# tasks that one worker process handles at the same time, and requests of the caller
TOGETHER: Final = 100
AT_ONCE: Final = 50  # tasks between `submit` and their result, in the second way
QUEUE: Final = "bench"
CELERY: Final = """\
import os, sys, time
from celery import Celery

app = Celery("jobs")
app.conf.update(broker_url=os.environ["REDIS"], result_backend=os.environ["REDIS"], task_acks_late=True)


@app.task
def double(number):
    return 2 * number


if __name__ == "__main__":
    started = time.perf_counter()
    results = [double.delay(number) for number in range(int(sys.argv[1]))]
    assert [result.get() for result in results] == [2 * number for number in range(len(results))]
    print(len(results) / (time.perf_counter() - started))
"""


class Figures(NamedTuple):
    """Of one run. Processor times are in microseconds for each task."""

    rate: float
    p99_ms: float
    broker_us: float
    caller_us: float
    workers_us: float


async def double(number: int) -> int:
    """The work of a task."""
    return 2 * number


async def work(url: str) -> None:
    """A worker process."""
    async with mq9.connect(url) as client:
        await client.work(QUEUE, double, concurrency=TOGETHER)


async def call(url: str, count: int) -> list[float]:
    """Submit all tasks, and then read their results. Returns the seconds that each task has taken."""
    limit = asyncio.Semaphore(TOGETHER)

    async with mq9.connect(url) as client:

        async def run(number: int) -> float:
            async with limit:
                started = time.perf_counter()
                task = await client.submit(QUEUE, str(number))
            async with limit:
                assert await task.result() == 2 * number
            return time.perf_counter() - started

        return await asyncio.gather(*(run(number) for number in range(count)))


async def call_steadily(url: str, count: int) -> list[float]:
    """`call` with AT_ONCE open tasks: each result is followed by the next task."""
    numbers, times_s = iter(range(count)), []

    async with mq9.connect(url) as client:

        async def run() -> None:
            for number in numbers:
                started = time.perf_counter()
                task = await client.submit(QUEUE, str(number))
                assert await task.result() == 2 * number
                times_s.append(time.perf_counter() - started)

        await asyncio.gather(*(run() for _ in range(AT_ONCE)))
    return times_s


@contextmanager
def processes(*commands: list[str], **options: object) -> Iterator[list[int]]:
    """Run programs for the duration of the block. Yields their process ids."""
    running = [
        subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **options)  # type: ignore[call-overload]
        for command in commands
    ]
    try:
        yield [process.pid for process in running]
    finally:
        for process in running:
            process.terminate()
            process.wait()


def measure_mq9(
    directory: Path, count: int, caller: Callable[[str, int], Coroutine[Any, Any, list[float]]]
) -> Figures:
    """mq9 with its default settings."""
    server = ServerProcess(directory, monitor_port=-1)
    server.start()
    try:
        with server.raw() as client:
            client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": QUEUE})
        with processes(
            *[[sys.executable, "-m", "bench.tasks", "--worker", server.url]] * WORKERS
        ) as workers:

            def used_s() -> tuple[float, float, float]:
                return cpu_s(server.pid), time.process_time(), sum(map(cpu_s, workers))

            asyncio.run(caller(server.url, 200))  # the workers are ready
            before, started = used_s(), time.perf_counter()
            times_s = sorted(asyncio.run(caller(server.url, count)))
            rate = count / (time.perf_counter() - started)
            costs_us = [
                (end - start) * 1e6 / count for start, end in zip(before, used_s(), strict=True)
            ]
            return Figures(rate, times_s[count * 99 // 100] * 1000, *costs_us)
    finally:
        server.close_clients()
        server.stop()


def measure_celery(directory: Path, count: int, python: str) -> float:
    """Celery with Redis."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = str(free.getsockname()[1])
    (directory / "jobs.py").write_text(CELERY)
    environment = {**os.environ, "REDIS": f"redis://127.0.0.1:{port}/0"}
    durable = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    redis = ["redis-server", "--port", port, "--dir", str(directory), *durable]
    worker = [python, "-m", "celery", "-A", "jobs", "worker", "--concurrency", str(WORKERS)]
    with processes(redis), processes(worker, cwd=directory, env=environment):
        # first wait for the workers
        return [_call_celery(python, each, directory, environment) for each in (10, count)][-1]


def _call_celery(python: str, count: int, directory: Path, environment: dict[str, str]) -> float:
    command = [python, "jobs.py", str(count)]
    return float(
        subprocess.run(
            command, cwd=directory, env=environment, check=True, capture_output=True
        ).stdout
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tasks", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--celery", metavar="PYTHON")
    parser.add_argument("--worker", metavar="URL", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        asyncio.run(work(options.worker))
        return
    print_hardware()
    ways = {
        "mq9, all tasks and then all results": call,
        f"mq9, {AT_ONCE} tasks at once": call_steadily,
    }
    runs: dict[str, list[Figures]] = {name: [] for name in ways}
    celery = []
    for _ in range(options.rounds):
        for name, caller in ways.items():
            with tempfile.TemporaryDirectory() as directory:
                runs[name].append(measure_mq9(Path(directory), options.tasks, caller))
        if options.celery:
            with tempfile.TemporaryDirectory() as directory:
                celery.append(measure_celery(Path(directory), options.tasks, options.celery))
    for name, figures in runs.items():
        _print_rates(name, [each.rate for each in figures])
        _, p99_ms, broker_us, caller_us, workers_us = map(median, zip(*figures, strict=True))
        print(f"    p99 from submit to result: {p99_ms:,.0f} ms")
        print(
            f"    processor time for a task: broker {broker_us:.0f} us, caller {caller_us:.0f} us, workers {workers_us:.0f} us"
        )
    if celery:
        _print_rates("Celery and Redis", celery)


def _print_rates(name: str, rates: list[float]) -> None:
    print(
        f"{name}: {median(rates):,.0f} tasks per second (rounds: {', '.join(f'{rate:,.0f}' for rate in rates)})"
    )


if __name__ == "__main__":
    main()
