"""Submits programs to an interpreter, plays their callers and subtasks, and judges the runs."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import mq9
from sdk.conformance.replay.interpreter import jitter, latency
from sdk.conformance.replay.oracle import Runs, faults, read_runs
from sdk.conformance.replay.programs import Node, generate, nodes

LANES: Final = 24  # programs at the same time, because each one mostly waits
DEADLINE_S: Final = 60  # of one run
RUNS_MAX: Final = 200
POLL_S: Final = 0.5  # a pause ends no request


class Ending(NamedTuple):
    """What the broker shows of a task."""

    state: str
    has_warning: bool


class Verdict(NamedTuple):
    """`name` is `right`, `wrong` or `stuck`. A racy program can also be `paused`, or differ and have `warned`."""

    seed: int
    name: str
    detail: str
    runs: int


async def run_trials(
    url: str, interpreter: Sequence[str], seeds: Sequence[int], log: Path
) -> list[Verdict]:
    """`log` gets the output of the interpreter."""
    ends: dict[int, Ending] = {}
    async with mq9.connect(url, timeout_s=DEADLINE_S) as client:
        # With a time limit, workers do not fetch ahead. So one that stops returns its message at once.
        echo, *boxes = [
            await client.mailbox_create(retry_delay_s=[0], attempt_timeout_s=DEADLINE_S)
            for _ in range(LANES + 1)
        ]
        with log.open("w") as output:
            process = await asyncio.create_subprocess_exec(
                *interpreter, url, echo, *boxes, stdin=asyncio.subprocess.PIPE, stdout=output
            )
        try:
            async with client.work(echo, _echo, concurrency=LANES):
                remaining = iter(seeds)
                await asyncio.gather(*(_feed(client, box, remaining, ends) for box in boxes))
        finally:
            assert process.stdin is not None
            process.stdin.close()
            await process.wait()
    with log.open() as lines:
        runs = read_runs(lines)
    return [_judge(generate(seed), runs[seed], ends[seed]) for seed in seeds]


def _judge(program: Node, runs: Runs, ending: Ending) -> Verdict:
    end, has_warning = ending
    fault = next(faults(runs, is_deterministic=not program["has_io"]), "")
    if fault:
        name = "warned" if program["is_racy"] and has_warning else "wrong"
    elif end == "completed":
        name = "right"
    else:
        name = "paused" if program["is_racy"] and end.startswith("paused") else "stuck"
    return Verdict(program["seed"], name, f"{end}; {fault}", len(runs))


async def _echo(path: str) -> Any:
    await jitter()
    return [path, random.random()]


async def _feed(
    client: mq9.Client, box: str, seeds: Iterator[int], ends: dict[int, Ending]
) -> None:
    for seed in seeds:
        program = generate(seed)
        task = await client.submit(box, program)
        async with asyncio.TaskGroup() as group:
            group.create_task(_signal(task, program))
            end = await _end(task, group.create_task(_answer(task)))
            ends[seed] = Ending(
                end,
                end.startswith("paused")
                or any(each.kind == "warning" for each in await task.steps()),
            )
            with suppress(mq9.TaskEnded):
                await task.cancel()


async def _signal(task: mq9.Task, program: Node) -> None:
    for node in nodes(program["root"]):
        if node["kind"] in ("signal", "poll"):
            await latency(random.random() * POLL_S / 2)
            await task.signal(node["name"], random.random())


async def _answer(task: mq9.Task) -> None:
    """Ends with the task."""
    with suppress(mq9.TaskFailed):
        async for part in task.stream(questions=True):
            if part.kind == "question":
                await jitter()
                await task.answer([part.value.value, random.random()], question=part.value.id)


async def _end(task: mq9.Task, answering: asyncio.Task[None]) -> str:
    polls: Counter[int] = Counter()  # by run
    while True:
        await asyncio.wait([answering], timeout=POLL_S)
        status = await task.status()
        polls[status.attempt] += 1
        is_stuck = polls[status.attempt] * POLL_S > DEADLINE_S or status.attempt > RUNS_MAX
        if status.has_ended or status.waiting_code == "paused" or is_stuck:
            break
    if status.state == "completed":
        return status.state
    return f"{status.waiting_code or status.state}: {status.waiting or status.reason}"
