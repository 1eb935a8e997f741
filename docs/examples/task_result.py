"""Task result delivery: submit a task, disconnect, and get the result after reconnecting.

A planner submits a task to an analyst and does not wait. It keeps only the id of the task, which is a text. The analyst
finishes while the planner is offline, and the broker stores the result. The id contains 26 random characters, so only
those who know it can read the result.

    python docs/examples/task_result.py [URL]
"""

import asyncio
import os
import sys

import mq9

URL = os.environ.get("MQ9_URL", "nats://127.0.0.1:4222")


async def submit(url: str, analysts: str) -> str:
    """The planner: submit a task, and return its id."""
    async with mq9.connect(url) as planner:
        task = await planner.submit(analysts, [120, 80, 42])
        return task.id


async def analyse(url: str, mailbox: str) -> None:
    """The analyst: do one task. If it is killed, the broker gives the task to another analyst."""
    started = asyncio.Event()

    async def add(numbers: list[int]) -> int:
        print("analyst: working", flush=True)
        started.set()
        await asyncio.sleep(0.3)
        return sum(numbers)

    async with mq9.connect(url) as analyst, analyst.work(mailbox, add):
        await started.wait()  # the end of the block waits until the result is stored
    print("analyst: the result is stored")


async def main(url: str = URL) -> None:
    """Run the planner, the analyst, and the planner again, each with its own connection."""
    async with mq9.connect(url) as client:
        mailbox = await client.mailbox_create(ttl_s=3600)
    task_id = await submit(url, mailbox.send_address)
    print("planner: the task is submitted; going offline", flush=True)
    await analyse(url, mailbox)
    async with mq9.connect(url) as planner:
        print(
            f"result: the planner is online again, and receives {await planner.task(task_id).result()}"
        )


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
