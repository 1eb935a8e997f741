"""One side of `bench.paired`: starts the servers of one version, and runs its client against them.

    python -P bench/paired_side.py server|cluster DIRECTORY

The working directory and PYTHONPATH select the version. All imports below come from that version,
so this file may use only what each release in `bench.paired.RELEASES` has.

The program prints an empty line when it is ready. Then it reads lines with the number of a row and
the number of a run, and answers each with the CPU seconds of the servers and of the client for one
operation. At the end of its input, it stops the servers.
"""

import asyncio
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path
from typing import Final

import mq9
from bench.agent_work import OPEN_TASKS, WORKERS, _mq9_workers
from bench.cluster import end
from bench.headline import AT_ONCE, PAYLOAD
from bench.mq9_cluster import Mq9Cluster, add_mailboxes
from bench.sdks.consume import consume_mq9
from bench.systems import HOST
from tests.support.server import ServerProcess

# The operations of one run, which takes about a third of a second on one server.
SINGLE_SENDS: Final = 500
CONCURRENT_SENDS: Final = 8_000
CONSUMED: Final = 20_000  # the three runs of the row before it have sent that many
TASKS: Final = 600
WARMING_TASKS: Final = 2 * OPEN_TASKS  # each worker has opened its window after them


def cpu_s(pids: list[int]) -> float:
    """The CPU time of all threads of these processes. /proc/PID/stat counts in steps of 10 ms."""
    # This is the number that clock_getcpuclockid(3) returns on Linux.
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)


async def repeat(operation: Callable[[int], Awaitable[object]], count: int, at_once: int) -> None:
    """Call the operation with each number below `count`."""
    numbers = iter(range(count))

    async def loop() -> None:
        for number in numbers:
            await operation(number)

    await asyncio.gather(*(loop() for _ in range(at_once)))


class Rows:
    """The rows of `bench.headline`, with a fixed amount of work instead of a fixed time."""

    def __init__(self, ports: list[int], pids: list[int]) -> None:
        self._urls = [f"nats://{HOST}:{port}" for port in ports]
        self._pids = pids
        add_mailboxes(ports, "m", 1)
        add_mailboxes(ports, "task", WORKERS)

    async def measure(self, row: int, run: int) -> None:
        """Print the cost of one of `headline.ROWS`. Successive runs use successive servers."""
        url = self._urls[run % len(self._urls)]
        if row == 0:
            await self._send(url, SINGLE_SENDS, 1)
        elif row == 1:
            await self._send(url, CONCURRENT_SENDS, AT_ONCE)
        elif row == 2:
            with self._printing_cost(CONSUMED):
                await consume_mq9(url, "m.0", f"group{run}", CONSUMED)
        else:
            await self._run_tasks()

    async def _send(self, url: str, count: int, at_once: int) -> None:
        async with mq9.connect(url) as client:
            with self._printing_cost(count):
                await repeat(lambda _: client.send("m.0", PAYLOAD), count, at_once)

    async def _run_tasks(self) -> None:
        async with AsyncExitStack() as stack:
            run_task = await _mq9_workers(stack, self._urls)

            async def call(number: int) -> None:
                assert await run_task(number % len(self._urls), number) == 2 * number

            await repeat(call, WARMING_TASKS, OPEN_TASKS)
            with self._printing_cost(TASKS):
                await repeat(call, TASKS, OPEN_TASKS)

    @contextmanager
    def _printing_cost(self, operations: int) -> Iterator[None]:
        servers_before_s, client_before_s = cpu_s(self._pids), time.process_time()
        yield
        client_s = time.process_time() - client_before_s
        servers_s = cpu_s(self._pids) - servers_before_s
        print(servers_s / operations, client_s / operations)


def start(place: str, directory: Path, stack: ExitStack) -> Rows:
    """Start one server or a cluster. The stack stops it."""
    if place == "cluster":
        cluster = Mq9Cluster(directory, stack)
        return Rows(cluster.ports, cluster.pids())
    server = ServerProcess(directory, embedding="none").start()
    stack.callback(server.stop)
    return Rows([server.port], [server.pid])


def main() -> None:
    place, directory = sys.argv[1:]
    signal.signal(signal.SIGTERM, end)
    with ExitStack() as stack:
        rows = start(place, Path(directory), stack)
        print(flush=True)
        for line in sys.stdin:
            row, run = map(int, line.split())
            asyncio.run(rows.measure(row, run))
            sys.stdout.flush()  # only now, because closing the clients would disturb the other side


if __name__ == "__main__":
    main()
