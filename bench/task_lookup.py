"""The time of a search by msg_id or tag, while one mailbox grows.

    python -m bench.task_lookup [--tasks 100000 1000000] [--lookups 2000]

Each task has a msg_id and two tags. Ten tasks share the first tag, and all have the second. The times are medians.
"""

import argparse
import asyncio
import random
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Final

import mq9
from bench.broker import cpu_s
from bench.hardware import print_hardware
from tests.support.server import ServerProcess

BOX: Final = "orders"
PER_CUSTOMER: Final = 10
TOGETHER: Final = 500


def tags_of(number: int) -> list[str]:
    return [f"customer-{number // PER_CUSTOMER}", "shop"]


async def fill(client: mq9.Client, numbers: range) -> None:
    for start in range(0, len(numbers), TOGETHER):
        batch = numbers[start : start + TOGETHER]
        await asyncio.gather(
            *(client.submit(BOX, {"order": n}, msg_id=f"order-{n}", tags=tags_of(n)) for n in batch)
        )


async def by_id(client: mq9.Client, number: int) -> None:
    await client.find_task(BOX, f"order-{number}")


async def by_tag(client: mq9.Client, number: int) -> None:
    assert len((await client.task_list(BOX, tags=tags_of(number)[0])).tasks) == PER_CUSTOMER


async def by_two_tags(client: mq9.Client, number: int) -> None:
    assert len((await client.task_list(BOX, tags=tags_of(number))).tasks) == PER_CUSTOMER


async def measure(server: ServerProcess, sizes: list[int], lookups: int) -> None:
    rng, stored = random.Random(1), 0
    async with mq9.connect(server.url, timeout_s=120) as client:
        await client.mailbox_create(BOX)
        for size in sorted(each - each % PER_CUSTOMER for each in sizes):
            await fill(client, range(stored, size))
            stored, began_s = size, time.perf_counter()
            assert (await client.task_count(BOX)).total == size
            print(
                f"{size:>9} tasks  count of all {time.perf_counter() - began_s:.1f} s", flush=True
            )
            for lookup in (by_id, by_tag, by_two_tags):
                times_s, used_s = [], cpu_s(server.pid)
                for _ in range(lookups):
                    began_s = time.perf_counter()
                    await lookup(client, rng.randrange(size))
                    times_s.append(time.perf_counter() - began_s)
                broker_us = (cpu_s(server.pid) - used_s) / lookups * 1e6
                print(
                    f"{size:>9} tasks  {lookup.__name__:<12} {median(times_s) * 1e6:.0f} µs, broker CPU {broker_us:.0f} µs",
                    flush=True,
                )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tasks", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--lookups", type=int, default=2000)
    arguments = parser.parse_args()
    print_hardware()
    with tempfile.TemporaryDirectory() as directory:
        server = ServerProcess(Path(directory), monitor_port=-1, max_mailbox_bytes=4 << 30).start()
        try:
            asyncio.run(measure(server, arguments.tasks, arguments.lookups))
        finally:
            server.stop()


if __name__ == "__main__":
    main()
