"""The callers and the worker for mq9. Arguments: the URL, then `rates SECONDS`, `long STEPS WAITS` or `sleepers COUNT`."""

import asyncio
import sys
import time
from typing import Final

import mq9
from bench.steps.load import CALLERS, expected, measured, rates, wait_for_parent

BATCH: Final = 500  # tasks that go to sleep together
LANES: Final = 3  # so that the broker always has requests
SLEEP_MS: Final = 86_400_000


async def add(number: int) -> int:
    return number + 1


async def job(request: tuple[int, int], task: mq9.RunningTask) -> int:
    number, steps = request
    for _ in range(steps):
        number = await task.step("add", add, number)
    return number


async def measure_rates(client: mq9.Client) -> None:
    async def run(number: int, steps: int) -> int:
        return int(await (await client.submit("jobs", [number, steps])).result())

    async with client.work("jobs", job, concurrency=CALLERS):
        await rates(run)


async def measure_long(client: mq9.Client, steps_max: int, waits_max: int) -> None:
    """Each wait is a question. `runs` counts the starts of the function: one, unless the worker drops the suspended run."""
    runs = 0

    async def long_job(request: tuple[int, int], task: mq9.RunningTask) -> int:
        nonlocal runs
        runs += 1
        number, (steps, waits) = 0, request
        for _ in range(waits):
            for _ in range(steps // waits):
                number = await task.step("add", add, number)
            await task.ask("Go on?", name="go on")
        return number

    async def run(steps: int, waits: int) -> None:
        task = await client.submit("jobs", [steps, waits])
        async for event in task.events():
            if event.state == "input-required":
                await task.answer(True)
        if (result := await task.result()) != expected(0, steps - steps % waits):
            raise SystemExit(f"the task with {steps} steps has the result {result!r}")

    async with client.work("jobs", long_job):
        await run(10, 1)  # connects, and imports
        for steps, waits in ((steps_max // 10, waits_max // 10), (steps_max, waits_max)):
            runs = 0
            with measured(f"{steps:,} steps, {waits} waits") as figures:
                await run(steps, waits)
                figures["runs"] = runs
        await wait_for_parent()


async def put_to_sleep(client: mq9.Client, count: int) -> None:
    """Open tasks, and store for each what `task.sleep` stores. Functions would need several times as long for this."""
    batches, last = iter(range(0, count, BATCH)), ""
    row = {"kind": "sleep", "name": "day", "key": "e3b0c44298fc1c14.1", "delay_ms": SLEEP_MS}

    async def sleep(message: mq9.Message) -> None:
        wait = {"until_ms": round(time.time() * 1000) + SLEEP_MS, "name": "day"}
        fields = {"fence": message.fence, "steps": [row], "wait": wait}
        await client.command("TASK.UPDATE", "jobs", message.task.rpartition("/")[2], fields=fields)

    async def lane() -> None:
        nonlocal last
        for first in batches:
            numbers = range(first, min(count, first + BATCH))
            requests = [
                (b"%d" % number, {"mq9-task": "new", "mq9-msg-id": client.next_id()})
                for number in numbers
            ]
            for receipt in await client.send_run("jobs", requests):
                if isinstance(receipt, mq9.Mq9Error):
                    raise receipt
            missing = len(numbers)
            while missing:
                messages = await client.fetch(
                    "jobs", group_name="default", num_msgs=missing, fence=True, hold=True
                )
                await asyncio.gather(*map(sleep, messages))
                missing, last = missing - len(messages), messages[-1].task if messages else last

    with measured("sleepers"):
        await asyncio.gather(*(lane() for _ in range(LANES)))
        if (status := await client.task(last).status()).waiting_code != "sleep":
            raise SystemExit(f"the last task does not sleep: {status}")
    await wait_for_parent()


async def main(url: str, part: str, *sizes: str) -> None:
    async with mq9.connect(url, timeout_s=60) as client:
        await client.mailbox_create("jobs")
        if part == "rates":
            await measure_rates(client)
        elif part == "long":
            await measure_long(client, *map(int, sizes))
        else:
            await put_to_sleep(client, int(sizes[0]))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
