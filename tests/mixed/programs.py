"""Random programs of steps, subtasks, questions, sleeps and signals; the agent that runs them; and the checker of what it saw.

A program is a list of operations, and the input of a task. Each operation gets the text of the one before it, and the model gives
another text at each call. So a step that runs again, or a value that reaches the wrong call, changes what later operations see.
"""

import asyncio
import secrets
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Final

import mq9
from tests.cluster.load import pause
from tests.mixed.verdict import Kind, Verdict

# with their weights
KINDS: Final = {
    "step": 6,
    "retried": 1,
    "ask": 2,
    "call": 2,
    "sleep": 2,
    "signal": 4,
    "parallel": 2,
}
NAMES: Final = ("a", "b")  # so few that calls share them
SLEEPS_S: Final = (0, 0.05, 1.2)  # only the last one is long enough to end a run
PAUSES_S: Final = (0, 0, 0.3, 1.3)  # of the caller before a signal
DEPTH_MAX: Final = 2


@dataclass
class Operation:
    """`number` is unique in its program. `branches` are those of `parallel`, or the program of a subtask."""

    kind: str
    number: int
    name: str | None = None
    seconds: float = 0
    has_new_input: bool = False  # a step whose arguments differ in each run
    branches: list[list[Operation]] = field(default_factory=list)


@dataclass
class Job:
    """The input of a task. `label` names it in the journal."""

    label: str
    program: list[Operation]
    text: str = ""


def random_program(seed: object) -> list[Operation]:
    rng, numbers = Random(str(seed)), count(1)

    def sequence(depth: int, *, is_subtask: bool, is_branch: bool) -> list[Operation]:
        left_out = {"signal"} if is_subtask else set()
        left_out |= {"call", "parallel"} if depth == DEPTH_MAX else set()
        weights = [0 if kind in left_out else weight for kind, weight in KINDS.items()]
        own, operations = next(numbers), []
        for kind in rng.choices(
            list(KINDS), weights, k=rng.randint(1, 3) if depth else rng.randint(2, 6)
        ):
            operations.append(operation := Operation(kind, next(numbers), rng.choice(NAMES)))
            # they have no input, so only their names tell branches apart
            if kind in ("sleep", "signal"):
                operation.name, operation.seconds = f"{kind}{own}", rng.choice(SLEEPS_S)
            if kind in ("ask", "call") and rng.random() < 0.3:
                operation.name = None
            if kind == "step":
                operation.has_new_input = not is_branch and rng.random() < 0.2
            if kind == "call":
                operation.branches = [sequence(depth + 1, is_subtask=True, is_branch=False)]
            if kind == "parallel":
                branches = range(rng.randint(2, 3))
                operation.branches = [
                    sequence(depth + 1, is_subtask=is_subtask, is_branch=True) for _ in branches
                ]
        return operations

    return sequence(0, is_subtask=False, is_branch=False)


def operations_of(program: list[Operation]) -> Iterator[Operation]:
    """With those of all branches and subtasks."""
    for operation in program:
        yield operation
        for branch in operation.branches:
            yield from operations_of(branch)


def signals_of(program: list[Operation]) -> list[tuple[str, str]]:
    """The name and the value of each signal that the program waits for. Those with the same name are in their order."""
    return [
        (each.name, f"signal {each.number}")
        for each in operations_of(program)
        if each.kind == "signal"
    ]


def new_text(prefix: object) -> str:
    """The model."""
    return f"{prefix} <{secrets.token_hex(4)}>"


def answer_to(question: str) -> str:
    return new_text(f"answer to {question.partition(':')[0]}")


class Journal:
    """What the runs have seen, by label and number of the operation. It stands for the world, so it survives all crashes."""

    def __init__(self) -> None:
        self.values: dict[tuple[str, int], set[str]] = defaultdict(set)  # that a call has returned
        self.repeated: set[tuple[str, int]] = set()
        self.subtasks: dict[tuple[str, int], set[str]] = defaultdict(set)  # their ids
        # that the broker has confirmed
        self.answers: dict[tuple[str, int], set[str]] = defaultdict(set)

    def check(self, verdict: Verdict, subject: str, job: Job, sent: list[list]) -> None:
        """The task has completed. `sent` are the messages of the steps."""
        messages = Counter((number, text) for label, number, text in sent if label == job.label)
        for operation in operations_of(job.program):
            key = (job.label, operation.number)
            for kind, text in self._faults(operation, key, messages):
                verdict.report(
                    subject, kind, text, [(*key, operation.kind, sorted(self.values[key]))]
                )

    def _faults(
        self, operation: Operation, key: tuple[str, int], messages: Counter
    ) -> Iterator[tuple[Kind, str]]:
        values, number = self.values[key], operation.number
        if not values:
            yield Kind.LOST, "an operation was skipped"
        if len(values) > 1:
            yield Kind.WRONG, "runs have got different values"
        if key in self.repeated:
            yield Kind.REPEATED, "a stored step ran again"
        if len(self.subtasks[key]) > 1:
            yield Kind.REPEATED, "a subtask was opened again"
        if self.answers[key] - values:
            yield Kind.LOST, "an answer"
        if any(value.partition(" <")[0].split()[-1] != str(number) for value in values):
            yield Kind.WRONG, "the value of another operation"
        if operation.kind == "step":
            texts = [
                text
                for (each, text), times in messages.items()
                if each == number
                for _ in range(times)
            ]
            if not values.issubset(texts):
                yield Kind.LOST, "the message of a step"
            if len(texts) > 1:
                yield Kind.REPEATED, "the message of a step"


@dataclass
class Interpreter:
    """The agent. Subtasks go to the two `addresses` alternately. `on_point` is called wherever a crash would be interesting."""

    addresses: tuple[str, str]
    outbox: str
    journal: Journal = field(default_factory=Journal)
    on_point: Callable[[], None] = lambda: None

    async def work(self, job: Job, task: mq9.RunningTask) -> str:
        label, _, number = job.label.partition("/")
        if number:
            self.journal.subtasks[label, int(number)].add(task.id)
        text = await self._sequence(label, job.program, job.text, task)
        return f"result {number or label} <{text.rpartition('<')[2].rstrip('>')}>"

    async def _sequence(
        self, label: str, program: list[Operation], text: str, task: mq9.RunningTask
    ) -> str:
        for operation in program:
            self.on_point()
            text = await self._perform(label, operation, text, task)
            self.journal.values[label, operation.number].add(text)
        self.on_point()
        return text

    async def _perform(
        self, label: str, operation: Operation, text: str, task: mq9.RunningTask
    ) -> str:
        number, name = operation.number, operation.name
        match operation.kind:
            case "step" | "retried":
                return await self._step(label, operation, text, task)
            case "ask":
                return await task.ask(f"{number}: {text}?", name=name)
            case "call":
                job = Job(f"{label}/{number}", operation.branches[0], text)
                return await task.call(self.addresses[number % 2], job, name=name)
            case "sleep":
                await task.sleep(name, operation.seconds)
                return f"sleep {number}"
            case "signal":
                # A wait that has given up must not swallow the signal.
                return await task.wait_for(
                    name, timeout_s=operation.seconds
                ) or await task.wait_for(name)
        texts = await asyncio.gather(
            *(self._sequence(label, branch, text, task) for branch in operation.branches)
        )
        return f"branches {number} <{''.join(each.partition('<')[2][:4] for each in texts)}>"

    async def _step(
        self, label: str, operation: Operation, text: str, task: mq9.RunningTask
    ) -> str:
        key, was_stored = (label, operation.number), False

        async def think(number: int, _text: str) -> str:
            nonlocal was_stored
            was_stored = bool(self.journal.values[key])
            await pause(secrets.randbelow(10) / 1000)  # so branches end in any order
            self.on_point()
            if operation.kind == "retried" and secrets.randbelow(2):
                raise ConnectionError("the model is busy")
            task.emit(result := new_text(f"step {number}"))
            if operation.kind == "step":
                task.send(self.outbox, [*key, result])
            return result

        options = {"attempts": 100, "retry_delay_s": 0.01} if operation.kind == "retried" else {}
        result = await task.step(
            operation.name,
            think,
            operation.number,
            new_text("") if operation.has_new_input else text,
            **options,
        )
        # only here, because a run that has lost its lease may begin a step, but cannot store it
        if was_stored:
            self.journal.repeated.add(key)
        return result


async def attend(
    task: mq9.Task, job: Job, journal: Journal, rng: Random, pauses_s: tuple[float, ...] = PAUSES_S
) -> str:
    """Be the caller of a task until it has its result. After an error of a request, it is safe to call this again."""

    async def send_signals() -> None:
        for name, value in signals_of(job.program):
            await pause(rng.choice(pauses_s))
            for _ in range(rng.randint(1, 2)):
                await task.signal(name, value, msg_id=value)

    async def answer_questions() -> None:
        async for part in task.stream(questions=True):
            if part.kind == "question":
                await pause(rng.choice(pauses_s) / 10)
                answer = answer_to(part.value.value)
                if await task.answer(answer, question=part.value):
                    journal.answers[job.label, int(part.value.value.partition(":")[0])].add(answer)

    helpers = [asyncio.create_task(send_signals()), asyncio.create_task(answer_questions())]
    try:
        await asyncio.gather(*helpers)
    finally:
        for helper in helpers:
            helper.cancel()
            with suppress(asyncio.CancelledError, mq9.Mq9Error):
                await helper
    return await task.result()
