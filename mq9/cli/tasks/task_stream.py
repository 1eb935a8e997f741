"""`mq9 task stream`: prints the live output of a task as its worker produces it."""

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.tasks.task_values import TaskId, as_text, printable, task_of
from mq9.errors import NotFound

if TYPE_CHECKING:
    from mq9.client.tasks.task import Task
    from mq9.client.tasks.task_records import Part

app = click.Group()


@command(app, "stream")
async def stream(session: Session, task_id: TaskId) -> None:
    """Print the live output of a task, and then its result, unless that is the same text."""
    from mq9.client.requests.agent_addresses import open_with_key  # noqa: PLC0415  # for --help
    from mq9.client.tasks.task_records import Part  # noqa: PLC0415  # --help does not need it

    printer = _Printer()
    async with session.client() as client:
        task = task_of(client, task_id)
        await open_with_key(client, task.reader.address)  # Only a reader gets whole errors.
        try:
            async for item in _parts(task):
                part = Part(item.kind, printable(item.value), item.omitted)
                if session.json:
                    label = {"source": item.source, "id": item.id} if item.source or item.id else {}
                    output.json_line(
                        {"kind": part.kind, "value": part.value, "omitted": part.omitted, **label}
                    )
                else:
                    printer.add(part)
        finally:
            printer.end_line()


async def _parts(task: Task) -> AsyncIterator[Part]:
    """Yield the live output of a task, or its result if the broker has evicted the output."""
    from mq9.client.tasks.task_records import Part  # noqa: PLC0415  # --help does not need it

    try:
        async for part in task.stream():
            yield part
    except NotFound as failure:
        if failure.code != "TASK_EVICTED":
            raise
        result = await task.result()
        output.note("the broker has evicted the live output of this task")
        yield Part("result", result)


class _Printer:
    """Prints live output: text inline, other values on own lines, remarks to standard error."""

    def __init__(self) -> None:
        self._texts: list[str] = []  # the pieces of text that this attempt has printed
        self._is_in_line = False  # whether the last line of standard output lacks its end

    def add(self, part: Part) -> None:
        if part.kind == "restart":
            self._texts.clear()
            self._note("a new attempt has begun; the output above is void")
        if part.omitted:
            parts = "part" if part.omitted == 1 else "parts"
            self._note(f"the broker does not have {part.omitted} {parts} of the output")
        if part.text:
            self._texts.append(part.text)
            self._write(part.text)
        elif self._has_new_value(part):
            value = part.value
            self._line(as_text(value))

    def _has_new_value(self, part: Part) -> bool:
        """Return whether a part has a value to print. A result may only repeat the text."""
        if part.kind == "result":
            return part.value is not None and part.value != "".join(self._texts)
        return part.kind == "part" and part.value != ""

    def _write(self, text: str) -> None:
        output.piece(text)
        self._is_in_line = not text.endswith("\n")

    def _line(self, text: str) -> None:
        self.end_line()
        self._write(f"{text}\n")

    def _note(self, text: str) -> None:
        self.end_line()
        output.note(text)

    def end_line(self) -> None:
        if self._is_in_line:
            self._write("\n")
