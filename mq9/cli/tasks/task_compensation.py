"""`mq9 task compensate` and `waive`, and the texts about a compensation that has not succeeded."""

import shlex
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

import click

from mq9.cli.common import output
from mq9.cli.common.command import MailboxSession, command
from mq9.cli.tasks.task_values import TaskId, one_line, task_of, use_owner_token
from mq9.protocol.address import public_address
from mq9.protocol.repairs import UNSETTLED, Compensation
from mq9.protocol.task_states import ENDED_WITHOUT_RESULT

if TYPE_CHECKING:
    from mq9 import Client, Task, TaskNode, TaskStatus

app = click.Group()

_CAN_RUN_AGAIN: Final = (Compensation.FAILED, Compensation.CANCELED)
_TEXTS: Final[dict[str, str]] = {
    Compensation.OPEN: "has not finished",
    Compensation.FAILED: "has failed",
    Compensation.CANCELED: "was canceled",
    Compensation.LOST: "is missing, and may not have run",
    Compensation.COMPLETED: "has succeeded",
    Compensation.WAIVED: "was waived",
}
_FOR_READERS: Final = (
    "only readers of its mailbox can run the compensation: "
    "use a `receive` grant, --agent, or the address with its owner token"
)


@command(app, "compensate")
async def compensate(session: MailboxSession, task_id: TaskId) -> None:
    """Run the failed or canceled compensation of a task again, and those of its subtasks.

    Finished steps of a compensation are not repeated. Once it has succeeded, the task can be
    retried.
    """
    async with _opened(session, task_id) as (client, task):
        status = await task.status()
        nodes = [each for each in await task.tree() if each.compensation in _CAN_RUN_AGAIN]
        if not all(each.id for each in nodes):
            raise click.ClickException(f"a subtask is not compensated, but {_FOR_READERS}")
        tasks = [client.task(each.id) for each in nodes]
        if status.compensation in _CAN_RUN_AGAIN:
            tasks.append(task)
        if not tasks:
            cause = compensation_text(status.compensation) or "the task has no compensation"
            raise click.ClickException(f"nothing can run again: {cause}")
        retried = [await _run_again(each) for each in tasks]
    output.result({"retried": retried}, "\n".join(retried), as_json=session.json)


@asynccontextmanager
async def _opened(session: MailboxSession, task_id: str) -> AsyncIterator[tuple[Client, Task]]:
    """Yield the task, with the rights that `mq9 task show` has when it prints these commands."""
    async with session.open(task_id.partition("/")[0]) as client:
        task = task_of(client, task_id)
        if not client.needs_credentials:
            await use_owner_token(client, task.reader.address)
        yield client, task


async def _run_again(task: Task) -> str:
    """Retry the compensation task of this task, and return its id."""
    reader = task.reader
    reply = await reader.get(limit=0, details=True)
    if "cleanup" not in reply:
        raise click.ClickException(_FOR_READERS)
    client, address = reader.client, _present_address(task)
    await client.command(
        "TASK.RETRY", address, reply["cleanup"], fields={}, msg_id=client.next_id()
    )
    return f"{public_address(reader.address)}/{reply['cleanup']}"


def _present_address(task: Task) -> str:
    """Return the mailbox that has the task, with the owner token if the user has given it."""
    reader = task.reader
    has_moved = public_address(reader.address) != public_address(reader.given_address)
    return reader.address if has_moved else reader.given_address


@command(app, "waive")
async def waive(session: MailboxSession, task_id: TaskId) -> None:
    """Let a task start over although its compensation, or that of a subtask, has not succeeded.

    A retry then repeats work that is not undone, such as a payment. The task records who has
    waived. Cancel a compensation task that is still open first.
    """
    async with _opened(session, task_id) as (client, task):
        status = await task.status()
        fields = {"decision": "waive", "if_generation": status.generation}
        address, msg_id = _present_address(task), client.next_id()
        await task.reader.command("TASK.DECIDE", fields, address=address, msg_id=msg_id)
    output.result({"waived": [task_id]}, task_id, as_json=session.json)


def compensation_text(state: str) -> str:
    """Say what has become of a compensation; empty if the task has none."""
    return f"the compensation {_TEXTS.get(state, state)}" if state else ""


def remedy_lines(status: TaskStatus, tree: Sequence[TaskNode]) -> list[str]:
    """Return why an ended task cannot start over, and the commands that change that."""
    subtasks = [each for each in tree[1:] if each.compensation in UNSETTLED]
    is_unsettled = status.compensation in UNSETTLED or subtasks
    if status.state not in ENDED_WITHOUT_RESULT or not is_unsettled:
        return []
    # As the user has written it: with an owner token, and without the escapes of `task_of`.
    task = shlex.quote(unquote(status.id))
    lines = [
        f"In the subtask {one_line(each.id or each.mail_address)}, "
        f"{compensation_text(each.compensation)}."
        for each in subtasks
    ]
    lines.append("The work may not be undone, so the task cannot start over.")
    states = {status.compensation, *(each.compensation for each in subtasks)}
    if not states.isdisjoint(_CAN_RUN_AGAIN):
        lines += ["To run the compensation again:", f"  mq9 task compensate {task}"]
    if status.compensation == Compensation.OPEN:
        lines.append("Wait for the clean-up task, or cancel it first.")
    return [*lines, "To start over without the compensation:", f"  mq9 task waive {task}"]
