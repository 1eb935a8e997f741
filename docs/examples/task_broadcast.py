"""Task broadcast: workers share the tasks of one mailbox, and no task is lost when a worker crashes.

Three workers, each in its own process, are members of one consumer group: every task goes to one of them. Ada
receives the first task and hangs. Bob and cyd finish the others. When only the task of ada is missing, the
boss kills ada. Her client does not renew the lease of her task any more, so it goes to another worker. The broker stores
each report together with the acknowledgement of its task, so there is exactly one report for each task.

    python docs/examples/task_broadcast.py [URL]
"""

import asyncio
import os
import sys
from asyncio.subprocess import PIPE, Process
from collections import Counter

import mq9

URL = os.environ.get("MQ9_URL", "nats://127.0.0.1:4222")
TASKS = 20
LEASE_S = 2  # after a crash, another worker gets the task after this time; the default is 30 s
# each call is retried for this time while the broker is unavailable: longer than a restart
TIMEOUT_S = 30.0


async def work(url: str, tasks: str, reports: str, name: str) -> None:
    """A worker. It fetches one task at a time, because its work is slow, so that the others can fetch the rest."""

    async def process(number: int, task: mq9.RunningTask) -> None:
        if name == "ada":
            print(f"ada: hangs in task {number} (process {os.getpid()})", flush=True)
            await asyncio.Event().wait()
        await asyncio.sleep(0.1)  # the work
        task.send(reports, {"worker": name, "task": number})  # in one step with the acknowledgement

    async with mq9.connect(url, timeout_s=TIMEOUT_S) as worker:
        await worker.work(tasks, process, ack_wait_s=LEASE_S)


async def supervise(boss: mq9.Client, reports: str, ada: Process) -> dict[int, str]:
    """Wait until all tasks are finished, and return the worker for each task. Kill ada when only her task is missing."""
    finished: dict[int, str] = {}
    async for report in boss.consume(reports):
        result = report.json()
        finished[result["task"]] = result["worker"]
        print(f"{result['worker']}: finished task {result['task']}")
        if len(finished) == TASKS:
            break
        if len(finished) == TASKS - 1 and ada.returncode is None:
            print("boss: only one task is missing; killing ada")
            ada.kill()
    return finished


async def main(url: str = URL, *role: str) -> None:
    """Run the boss. With `role`, run one worker: the boss starts the workers in this way."""
    if role:
        await work(url, *role)
        return
    async with mq9.connect(url, timeout_s=TIMEOUT_S) as boss:
        tasks, reports = (
            await boss.mailbox_create(ttl_s=3600),
            await boss.mailbox_create(ttl_s=3600),
        )
        for number in range(1, TASKS + 1):
            await boss.send(tasks, str(number))
        start = [sys.executable, __file__, url, tasks, reports]
        ada = await asyncio.create_subprocess_exec(*start, "ada", stdout=PIPE)
        assert ada.stdout is not None
        print((await ada.stdout.readline()).decode(), end="")
        bob, cyd = [await asyncio.create_subprocess_exec(*start, name) for name in ("bob", "cyd")]
        try:
            finished = await supervise(boss, reports, ada)
        finally:
            for worker in (ada, bob, cyd):
                if worker.returncode is None:
                    worker.kill()
                await worker.wait()
    by_worker = ", ".join(
        f"{name} {number}" for name, number in sorted(Counter(finished.values()).items())
    )
    print(f"result: {len(finished)} of {TASKS} tasks finished ({by_worker})")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
