"""What a test sees of a simulated task."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from mq9.client.data.values import decode_payload
from mq9.client.replay.journal import FAILURE, STEP
from mq9.client.tasks.task import Task, TaskFailed
from mq9.client.tasks.task_records import result_in
from mq9.testing.stand_in import StandIn
from mq9.testing.stored_tasks import StoredTask


class StepRecord(NamedTuple):
    """One try of a step: its result as JSON has it, or its error."""

    name: str
    result: Any = None
    error: str = ""


class QuestionRecord(NamedTuple):
    """A question of a task. `name` can be empty, and `answer` is None if none has come."""

    name: str
    value: Any
    answer: Any


class SubtaskRecord(NamedTuple):
    """A subtask at its end."""

    address: str
    payload: Any
    state: str


class SentRecord(NamedTuple):
    """A message of `task.send`."""

    address: str
    value: Any


@dataclass(frozen=True)
class Outcome:
    """A task at its end. All lists are in the order in which the broker has got their items.

    `questions` and `sent` also have those of subtasks. `output` has the parts that a reader has at
    the end, and `cleanup` the steps of `on_abort`. `runs` counts the starts of the function, and
    `elapsed_s` is the time that the clock has skipped.
    """

    state: str
    reason: str
    steps: list[StepRecord]
    cleanup: list[StepRecord]
    questions: list[QuestionRecord]
    subtasks: list[SubtaskRecord]
    sent: list[SentRecord]
    output: list[Any]
    progress: list[Any]
    runs: int
    elapsed_s: float
    error: Exception | None  # that the last run has raised
    _result: Any = field(repr=False)

    @property
    def result(self) -> Any:
        """What `Task.result` returns.

        Raises TaskFailed if there is none; its cause is the exception of the function.
        """
        if self.state != "completed":
            raise TaskFailed(self.reason, state=self.state) from self.error
        return self._result


async def outcome_of(stand_in: StandIn, task: Task) -> Outcome:
    """Collect the outcome of a simulation.

    `task` is the stand-in's root task, as its caller has it.
    """
    root, clock = stand_in.root, stand_in.tasks
    subtasks = [
        SubtaskRecord(
            stand_in.names.get(child.address, child.address),
            decode_payload(*child.input),
            child.state,
        )
        for child in root.children.values()
    ]
    return Outcome(
        state=root.state,
        reason=root.reason,
        steps=_steps(stand_in, root),
        cleanup=_cleanup(stand_in, root.cleanup),
        questions=[
            QuestionRecord(asked.name, asked.value, asked.answer) for asked in stand_in.questions
        ],
        subtasks=subtasks,
        sent=[SentRecord(address, decode_payload(*letter)) for address, letter in stand_in.sent],
        output=list(root.parts.values()),
        progress=root.progress,
        runs=root.attempt,
        elapsed_s=(clock.now_ms - clock.start_ms) / 1000,
        error=root.error,
        _result=await task.result() if root.state == "completed" else None,
    )


def _steps(stand_in: StandIn, task: StoredTask) -> list[StepRecord]:
    records = []
    for row in task.rows:
        if row["kind"] == STEP:
            records.append(
                StepRecord(
                    row["name"], result_in(stand_in.loaded(row["value"], is_object="object" in row))
                )
            )
        elif row["kind"] == FAILURE:
            records.append(StepRecord(row["name"], error=row["error"]))
    return records


def _cleanup(stand_in: StandIn, task: StoredTask | None) -> list[StepRecord]:
    """Return the step records of a clean-up.

    If the clean-up has failed outside its steps, the last record has the error and no name.
    """
    if task is None:
        return []
    steps = _steps(stand_in, task)
    is_explained = task.state == "completed" or any(step.error for step in steps)
    return steps if is_explained else [*steps, StepRecord("", error=task.reason)]
