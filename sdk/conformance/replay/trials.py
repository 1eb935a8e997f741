"""Submits programs to an interpreter, plays their callers and subtasks, and judges the runs."""

import asyncio
import json
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from typing import Any, Final, NamedTuple

import mq9
from sdk.conformance.replay.contract_programs import generate_in_contract
from sdk.conformance.replay.interpreter import jitter, latency
from sdk.conformance.replay.oracle import Runs, faults, read_runs
from sdk.conformance.replay.programs import Node, generate, may_pause, nodes
from sdk.conformance.replay.starvation import Starvation

LANES: Final = 32  # programs at the same time, because each one mostly waits
DEADLINE_S: Final = 60  # of one run, and of the wait for the next one
RUNS_MAX: Final = 200
POLL_S: Final = 0.5  # a pause ends no request


class Ending(NamedTuple):
    """What the broker shows of a task."""

    state: str
    stored_paths: list[str]
    rows: list[Any]  # the journal, as TASK.STEPS returns it


class Verdict(NamedTuple):
    """`name` is `right` or `paused`, or a fault: `wrong`, `warned`, `stuck` or `needless pause`."""

    program: Node
    name: str
    detail: str
    runs: Runs
    rows: list[Any]
    was_starved: bool = False  # The machine has delayed the interpreter enough for a stall.

    @property
    def is_fault(self) -> bool:
        return self.name not in ("right", "paused")


async def run_trials(
    url: str,
    interpreter: Sequence[str],
    seeds: Sequence[int],
    *,
    in_contract: bool = False,
    contract_program: Callable[[int], Node] = generate_in_contract,
) -> list[Verdict]:
    """`interpreter` is its command. With `in_contract`, the programs keep the contract of replay."""
    ends: dict[int, Ending] = {}
    async with mq9.connect(url, timeout_s=DEADLINE_S) as client:
        # With a time limit, workers do not fetch ahead. So one that stops returns its message at once.
        echo, *boxes = [
            await client.mailbox_create(
                retry_delay_s=[0], max_deliver=RUNS_MAX, attempt_timeout_s=DEADLINE_S
            )
            for _ in range(min(LANES, len(seeds)) + 1)
        ]
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *interpreter, url, echo, *boxes, stdin=pipe, stdout=pipe
        )
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            features = json.loads(await process.stdout.readline())["features"]
            output = asyncio.create_task(process.stdout.read())
            programs = [
                contract_program(seed) if in_contract else generate(seed, features)
                for seed in seeds
            ]
            async with client.work(echo, _echo, concurrency=LANES):
                remaining = iter(programs)
                with closing(Starvation(process.pid)) as starvation:
                    await asyncio.gather(*(_feed(client, box, remaining, ends) for box in boxes))
        finally:
            process.stdin.close()
            await process.wait()
    runs = read_runs((await output).splitlines())
    verdicts = [_judge(each, runs[each["seed"]], ends[each["seed"]]) for each in programs]
    return [each._replace(was_starved=starvation.explains_stall) for each in verdicts]


def _judge(program: Node, runs: Runs, ending: Ending) -> Verdict:
    """Neither a warning nor a later pause excuses a fault."""
    fault = next(faults(program, runs, ending.stored_paths), "")
    warnings = [row["error"] for row in ending.rows if row["kind"] == "warning"]
    if fault:
        name = "wrong"
    elif not ending.state.startswith(("completed", "paused")):
        name = "stuck"
    elif warnings and program["in_contract"]:
        name, fault = "warned", warnings[0]
    elif ending.state == "completed":
        name = "right"
    else:
        name = "paused" if may_pause(program) else "needless pause"
    return Verdict(program, name, f"{fault}; {ending.state}", runs, ending.rows)


def _path_in(payload: Any) -> Any:
    return payload["path"] if isinstance(payload, dict) else payload


async def _echo(payload: Any) -> Any:
    await jitter()
    return [_path_in(payload), random.random()]


async def _feed(
    client: mq9.Client, box: str, programs: Iterator[Node], ends: dict[int, Ending]
) -> None:
    for program in programs:
        task = await client.submit(box, program)
        async with asyncio.TaskGroup() as group:
            group.create_task(_signal(task, program))
            end = await _end(task, group.create_task(_answer(task)))
            # Only the owner of the mailbox gets the results.
            name = task.id.rpartition("/")[2]
            steps = await client.task(f"{box}/{name}").steps()
            results = [each.result for each in steps if not each.name.endswith(":done")]
            paths = [each[0] for each in results if isinstance(each, list)]
            journal = await client.command("TASK.STEPS", box, name, fields={"values": True})
            ends[program["seed"]] = Ending(end, paths, journal.get("steps") or [])
            if end != "completed":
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
                answer = [_path_in(part.value.value), random.random()]
                await task.answer(answer, question=part.value.id)


async def _end(task: mq9.Task, answering: asyncio.Task[None]) -> str:
    polls: Counter[tuple[int, bool]] = Counter()
    while True:
        await asyncio.wait([answering], timeout=POLL_S)
        status = await task.status()
        # On an overloaded machine, a run can use all its time. Its worker then needs more time to
        # ask for work again.
        stage = status.attempt, status.waiting_code == "no_worker"
        polls[stage] += 1
        is_stuck = polls[stage] * POLL_S > DEADLINE_S or status.attempt > RUNS_MAX
        if status.has_ended or status.waiting_code == "paused" or is_stuck:
            break
    if status.state == "completed":
        return status.state
    return f"{status.waiting_code or status.state}: {status.waiting or status.reason}"
