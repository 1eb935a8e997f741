"""`mq9 task watch`, and the option `--wait`: follows one task until it has ended.

The command waits for the events of the task. No event reports a new step, or a new reason why the
task waits, so a background task polls for these.
"""

import sys
from bisect import bisect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Annotated, Final

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.files import file_errors
from mq9.cli.common.parameters import option
from mq9.cli.tasks.task_pause import PAUSED, repair_lines, waiting_text
from mq9.cli.tasks.task_show import question_text, questions_in
from mq9.cli.tasks.task_steps import (
    ARRIVAL,
    StepLines,
    StepReader,
    place_of_event,
    place_of_step,
    signal_fields,
)
from mq9.cli.tasks.task_values import TaskId, as_builtins, as_text, event_text, printable, task_of
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from mq9 import Step, Task, TaskEvent, TaskStatus

app = click.Group()

POLL_S: Final = 2.0

Wait = Annotated[
    bool, option("--wait", "-w", help="Wait for the result, and print it. Fails if the task fails.")
]
Save = Annotated[
    str | None, option(metavar="PATH", help="Wait for the result, and write it to this file.")
]


@command(app, "watch")
async def watch(
    session: Session,
    task_id: TaskId,
    after: Annotated[
        int,
        option(type=click.IntRange(0), help="Only events with a higher number, and later steps."),
    ] = 0,
    save: Save = None,
) -> None:
    """Print a task's history, follow its events and steps until it finishes, and print
    its result.
    """
    async with session.client() as client:
        task = task_of(client, task_id)
        # The reply has the event with the number `after`. The steps up to its time are skipped.
        details = await task.reader.get(after=max(0, after - 1), limit=1, details=True)
        timeline = _Timeline(
            StepReader(client, task, details), details["generation"], as_json=session.json
        )
        await timeline.read_steps()
        if after:
            events = details["events"]
            timeline.skip_until(events[0]["time_ms"] if events else details["updated_ms"])
        async with _polling(timeline.print_new_steps, _WaitReasonPrinter(task).print_if_new):
            async for event in task.events(after=after):
                await timeline.print_event(event)
        await _print_result(session, task, save)


async def wait_for_result(session: Session, task: Task, save: str | None) -> None:
    """Print only the result to standard output. The id and the reasons of a delay are notes."""
    output.note(f"task {task.id}")
    async with _polling(_WaitReasonPrinter(task).print_if_new):
        await _print_result(session, task, save, id=task.id)


async def _print_result(session: Session, task: Task, save: str | None, **fields: str) -> None:
    if save is not None:
        with file_errors():
            await task.save_result(save)
        output.result({**fields, "path": save}, None, as_json=session.json)
        return
    result = printable(await task.result())
    output.result({**fields, "result": result}, as_text(result), as_json=session.json)


@asynccontextmanager
async def _polling(*polls: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Call these functions every POLL_S while the block runs."""
    import asyncio  # noqa: PLC0415  # --help does not need it

    async def repeat() -> None:
        while True:
            await asyncio.sleep(POLL_S)
            for poll in polls:
                with suppress(Mq9Error):  # If the error lasts, the block reports it.
                    await poll()

    repeating = asyncio.create_task(repeat())
    try:
        yield
    finally:
        repeating.cancel()


class _WaitReasonPrinter:
    """Prints each new reason why a task waits to standard error."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._last_reasons: list[str] = []

    async def print_if_new(self) -> None:
        asked = [
            f"`mq9 task answer` for: {question_text(each)}"
            for each in questions_in(await self._task.tree())
        ]
        status = await self._task.status()
        reasons = _stable_reasons(status, asked)
        is_new = reasons != self._last_reasons
        text = "; ".join(asked) or waiting_text(status)
        if is_new and text:
            output.note(f"waiting: {text}")
            for line in repair_lines(status):
                output.note(line)
        self._last_reasons = reasons


def _stable_reasons(status: TaskStatus, questions: list[str]) -> list[str]:
    """Return texts that change only when a task waits for a new reason."""
    if questions:
        reasons = list(questions)
    elif status.waiting_code in ("sleep", "signal"):
        reasons = [status.waiting, status.reason]
    else:  # The other texts in `waiting` contain numbers that change often.
        reasons = [status.waiting_code, status.reason]
    if status.waiting_code == PAUSED:  # A decision needs the latest generation.
        reasons.append(str(status.generation))
    return reasons


class _Timeline:
    """Prints the events and the steps of a task in the order of their times.

    A step stays in `_unprinted` until a later event is printed, or until the next poll.
    """

    def __init__(self, reader: StepReader, generation: int, *, as_json: bool) -> None:
        """Create a timeline. The caller reads the steps for the events up to `generation`."""
        import asyncio  # noqa: PLC0415  # --help does not need it

        self._reader = reader
        self._initial_generation = generation
        self._as_json = as_json
        self._lines = StepLines()
        self._unprinted: list[Step] = []
        self._reading = asyncio.Lock()  # An event and a poll must not read the same steps.

    async def read_steps(self) -> None:
        async with self._reading:
            steps = await self._reader.read()
            self._unprinted += steps

    def skip_until(self, time_ms: int) -> None:
        self._unprinted = [each for each in self._unprinted if each.time_ms > time_ms]

    async def print_event(self, event: TaskEvent) -> None:
        if event.generation > self._initial_generation:
            with suppress(Mq9Error):  # the events continue while a broker restarts
                await self.read_steps()
        earlier_steps = bisect(self._unprinted, place_of_event(event), key=place_of_step)
        self._print_steps(earlier_steps)
        output.result(as_builtins(event), event_text(event), as_json=self._as_json)
        sys.stdout.flush()

    async def print_new_steps(self) -> None:
        await self.read_steps()
        self._print_steps(len(self._unprinted))

    def _print_steps(self, count: int) -> None:
        for step in self._unprinted[:count]:
            fields = {"signal": signal_fields(step)} if step.kind == ARRIVAL else {"step": step}
            output.result(as_builtins(fields), self._lines.line(step), as_json=self._as_json)
        del self._unprinted[:count]
        sys.stdout.flush()
