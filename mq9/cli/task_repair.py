"""`mq9 task retry`, `cancel`, `resume` and `rm`: for the tasks that are named, or for all that match filters."""

from __future__ import annotations

import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli import arguments, output
from mq9.cli.bulk import Bulk
from mq9.cli.command import command
from mq9.cli.mailbox import rate as parse_rate
from mq9.cli.parameters import argument, option
from mq9.cli.task_search import SearchSession, addresses_of
from mq9.cli.task_values import task_of
from mq9.cli.task_watch import Wait, wait_for_result
from mq9.errors import TaskChanged, from_reply

if TYPE_CHECKING:
    from mq9 import BulkResult, Client, Task
    from mq9.client.tasks.search import BulkAction

app = click.Group()

_PARTICIPLES: Final = {
    "retry": "retried",
    "cancel": "canceled",
    "resume": "resumed",
    "delete": "deleted",
}
_PROGRESS_S: Final = 1.0  # between two lines

Targets = Annotated[
    tuple[str, ...],
    argument(
        "Tasks, as ADDRESS/TASK or ADDRESS/MSG_ID. With filters: one mailbox; default: all mailboxes."
    ),
]


def _time(text: str) -> float:
    """`rm --until 6M` must not delete all tasks that are older than six minutes."""
    if str(text).strip().endswith("M"):
        raise click.BadParameter(
            f"{text!r} is ambiguous; use m for minutes, and d or w instead of months"
        )
    return arguments.time(text)


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairSession(SearchSession):
    """The options of a command that changes tasks."""

    since: Annotated[
        float | None,
        option(type=_time, help="Only tasks last changed after this time, such as 15m (ago)."),
    ] = None
    until: Annotated[
        float | None, option(type=_time, help="Only tasks last changed before this time.")
    ] = None
    dry_run: Annotated[
        bool, option(help="With filters: count the matching tasks, and change nothing.")
    ] = False
    rate: Annotated[
        float | None,
        option(type=parse_rate, help="With filters: tasks per second, or a rate such as 30/m."),
    ] = None
    yes: Annotated[
        bool, option("--yes", "-y", help="With filters: skip the confirmation prompt.")
    ] = False


@command(app, "retry")
async def retry(
    session: RepairSession,
    task_id: Targets = (),
    from_step: Annotated[
        str | None,
        option(metavar="NAME", help='Rerun this step and all later ones; "" reruns all steps.'),
    ] = None,
    from_number: Annotated[
        int | None,
        option(
            type=click.IntRange(1),
            help="Like --from-step, with a step number from `mq9 task show`.",
        ),
    ] = None,
    wait: Wait = False,
) -> None:
    """Retry failed, rejected or canceled tasks, keeping their id, input and finished steps.

    Filters select canceled tasks only with --state canceled or --msg-id.
    """
    if from_number and from_step is not None:
        raise click.UsageError("use either --from-step or --from-number")
    if session.filters():
        if wait or from_number:
            raise click.UsageError(
                "--wait and --from-number require task ids, and cannot be used with filters"
            )
        await _change_matching(session, task_id, "retry", from_step=from_step)
    else:
        await _change_named(
            session,
            task_id,
            "retry",
            lambda task: _retry(task, from_number or from_step),
            wait=wait,
        )


async def _retry(task: Task, from_step: str | int | None) -> None:
    try:
        await task.retry(from_step=from_step)
    except TaskChanged as failure:
        failure.add_note("The task is still open; see `mq9 task show`.")
        raise


@command(app, "cancel")
async def cancel(
    session: RepairSession,
    task_id: Targets = (),
    reason: Annotated[str, option(help="The reason that the caller sees.")] = "",
) -> None:
    """Cancel tasks. Their workers stop within a second."""
    if session.filters():
        await _change_matching(session, task_id, "cancel", reason=reason)
    else:
        await _change_named(session, task_id, "cancel", lambda task: task.cancel(reason))


@command(app, "resume")
async def resume(session: RepairSession, task_id: Targets = ()) -> None:
    """Resume paused tasks, so that any worker version can try them."""
    if session.filters():
        await _change_matching(session, task_id, "resume")
    else:
        await _change_named(session, task_id, "resume", _resume)


async def _resume(task: Task) -> None:
    if not await task.resume():
        raise click.ClickException("the task is not paused")


@command(app, "rm")
async def rm(session: RepairSession, task_id: Targets = ()) -> None:
    """Delete finished tasks with their inputs, steps, files, subtasks, dead letters and conversation copies."""
    if session.filters():
        await _change_matching(session, task_id, "delete")
    else:
        await _change_named(session, task_id, "delete", lambda task: task.delete())


async def _change_named(
    session: RepairSession,
    ids: tuple[str, ...],
    action: BulkAction,
    change: Callable[[Task], Awaitable[None]],
    *,
    wait: bool = False,
) -> None:
    if not ids:
        raise click.UsageError(
            "give task ids, or select tasks with filters such as --state and --tag"
        )
    if session.dry_run or session.rate:
        raise click.UsageError("--dry-run and --rate require filters, such as --state and --tag")
    bulk = Bulk(as_json=session.json, is_single=len(ids) == 1)
    async with session.open(
        ids[0].partition("/")[0] if session.agent or action == "delete" else None
    ) as client:
        for each in dict.fromkeys(ids):
            with bulk.item(each):
                await change(task_of(client, each))
        for changed in bulk.done if wait else ():
            with bulk.guard(changed):
                await wait_for_result(session, task_of(client, str(changed)), None)
    if bulk.failures or not wait:
        bulk.finish({_PARTICIPLES[action]: bulk.done})


async def _change_matching(
    session: RepairSession, targets: tuple[str, ...], action: BulkAction, **options: Any
) -> None:
    if len(targets) > 1:
        raise click.UsageError("with filters, give at most one mailbox")
    address, participle = next(iter(targets), None), _PARTICIPLES[action]
    options |= session.filters()
    async with session.open(address) as client:
        addresses = [each async for each in addresses_of(client, address, session.state)]
        if action == "retry":
            await _note_canceled(client, address, session.filters())
        if session.dry_run:
            total = await _count(client, addresses, action, options)
            output.result(
                {"total": total}, f"{_tasks(total)} would be {participle}", as_json=session.json
            )
            return
        must_ask = sys.stdin.isatty() and sys.stdout.isatty() and not session.yes
        if must_ask and (total := await _count(client, addresses, action, options)):
            click.confirm(f"{action.capitalize()} {_tasks(total)}?", abort=True)
        options["rate"] = session.rate or None
        results = [
            await client.task_bulk(each, action, on_progress=_Progress(each), **options)
            for each in addresses
        ]
    _report(results, participle, as_json=session.json)


async def _count(
    client: Client, addresses: list[str], action: BulkAction, options: dict[str, Any]
) -> int:
    return sum(
        [
            (await client.task_bulk(each, action, dry_run=True, **options)).total
            for each in addresses
        ]
    )


async def _note_canceled(client: Client, address: str | None, filters: dict[str, Any]) -> None:
    if filters.keys() & {"state", "msg_id"}:
        return
    addresses = [each async for each in addresses_of(client, address, ["canceled"])]
    if total := await _count(client, addresses, "retry", filters | {"state": "canceled"}):
        output.note(
            f"skipping {_tasks(total)} in the state canceled; use --state canceled to retry those"
        )


def _tasks(count: int) -> str:
    return "1 task" if count == 1 else f"{count} tasks"


def _report(results: list[BulkResult], participle: str, *, as_json: bool) -> None:
    bulk = Bulk(as_json=as_json)
    for result in results:
        for failure in result.failures:
            bulk.fail(failure.task, from_reply(failure.code, failure.error))
    total, done = sum(each.total for each in results), sum(each.done for each in results)
    fields = {"total": total, "done": done, "not_done": sum(each.failed for each in results)}
    bulk.finish(fields, f"{done} of {_tasks(total)} {participle}")


class _Progress:
    """Prints the progress of a long operation."""

    def __init__(self, address: str) -> None:
        self._address = address.partition("~")[0]
        self._printed_s = time.monotonic()

    def __call__(self, result: BulkResult) -> None:
        if time.monotonic() >= self._printed_s + _PROGRESS_S:
            self._printed_s = time.monotonic()
            output.note(f"{self._address}: {result.done + result.failed} of {result.total}")
