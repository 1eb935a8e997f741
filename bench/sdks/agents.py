"""Two agents in one process, each with a client of its own. costs.py measures their processor time.

All programs with this name have the same arguments: URL exchange|task NAME COUNT.

    exchange  TOGETHER consumers wait on the mailboxes NAME.0, NAME.1, ... The other client sends a number to each of them, and
              the next one when it has arrived. The consumers acknowledge each message.
    task      A worker doubles numbers from the mailbox NAME.0, TOGETHER at once. The other client submits as many tasks, and the
              next one after each result.

The mailboxes exist. For each line on its standard input, a program does this COUNT times, and then prints a line.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import Final

import mq9

TOGETHER: Final = 50
# gets the number of its loop, and that of the message or the task
Step = Callable[[int, int], Awaitable[None]]


def start_exchange(
    sender: mq9.Client, receiver: mq9.Client, name: str, jobs: asyncio.TaskGroup
) -> Step:
    """Start the consumers."""
    arrived: list[asyncio.Queue[bytes]] = [asyncio.Queue() for _ in range(TOGETHER)]

    async def consume(loop: int) -> None:
        async for message in receiver.consume(f"{name}.{loop}", group_name="agents"):
            arrived[loop].put_nowait(message.payload)

    async def step(loop: int, number: int) -> None:
        await sender.send(f"{name}.{loop}", str(number))
        assert int(await arrived[loop].get()) == number

    for loop in range(TOGETHER):
        jobs.create_task(consume(loop))
    return step


def start_task(caller: mq9.Client, worker: mq9.Client, name: str, jobs: asyncio.TaskGroup) -> Step:
    """Start the worker."""

    async def double(number: int) -> int:
        return 2 * number

    async def work() -> None:
        await worker.work(f"{name}.0", double, concurrency=TOGETHER)

    async def step(_: int, number: int) -> None:
        task = await caller.submit(f"{name}.0", str(number))
        assert await task.result() == 2 * number

    jobs.create_task(work())
    return step


async def main(url: str, work: str, name: str, count: int) -> None:
    """Run until the process is ended."""
    async with mq9.connect(url) as first, mq9.connect(url) as second, asyncio.TaskGroup() as jobs:
        step = (start_exchange if work == "exchange" else start_task)(first, second, name, jobs)

        async def repeat(loop: int) -> None:
            for number in range(loop, count, TOGETHER):
                await step(loop, number)

        while await asyncio.to_thread(sys.stdin.readline):
            await asyncio.gather(*map(repeat, range(TOGETHER)))
            print("done", flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4])))
