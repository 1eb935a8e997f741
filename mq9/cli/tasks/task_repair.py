"""`mq9 task retry`, `cancel`, `resume`, `decide` and `rm`: for named tasks, or by filters.

Without filters, the arguments are task ids, and the command changes one task after the other
(`_change_named`). With filters, the argument is a mailbox, and the broker changes all matching
tasks in one bulk operation for each mailbox (`_change_matching`). On a terminal, a dry run lists
these tasks first, and the command asks for confirmation and changes only them
(`_change_confirmed`).
"""

import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

import click

from mq9.cli.common import arguments, output
from mq9.cli.common.bulk import Bulk
from mq9.cli.common.command import command
from mq9.cli.common.files import File, file_errors, file_payload
from mq9.cli.common.parameters import argument, option
from mq9.cli.mailboxes.mailbox import rate as parse_rate
from mq9.cli.tasks.task_pause import EFFECTS, PAUSED, waiting_text
from mq9.cli.tasks.task_search import SearchSession, addresses_of
from mq9.cli.tasks.task_values import task_of
from mq9.cli.tasks.task_watch import Wait, wait_for_result
from mq9.errors import RequestError, TaskChanged, from_reply
from mq9.protocol.repairs import ACCEPT, DECISIONS, RUN, Decision

if TYPE_CHECKING:
    from mq9 import BulkResult, Client, Task
    from mq9.client.tasks.counted import CountedResult
    from mq9.client.tasks.search import BulkAction

app = click.Group()

_PARTICIPLES: Final = {
    "retry": "retried",
    "cancel": "canceled",
    "resume": "resumed",
    "delete": "deleted",
    ACCEPT: "decided",
    RUN: "decided",
}
_PROGRESS_S: Final = 1.0  # the least time between two lines of progress

Targets = Annotated[
    tuple[str, ...],
    argument(
        "Tasks, as ADDRESS/TASK or ADDRESS/MSG_ID. With filters: one mailbox; default: all mailboxes."
    ),
]


class _DryRunCount(NamedTuple):
    """The result of a dry run in all mailboxes."""

    total: int
    started_ms: int | None  # the start of the first dry run; see `BulkResult`


def _time(text: str) -> float:
    """Parse a time, but reject the unit `M`, which can mean months or minutes.

    Otherwise `rm --until 6M` would delete all tasks that are older than six minutes.
    """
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
    yes: Annotated[bool, option("--yes", "-y", help="Skip the confirmation prompt.")] = False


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
    input_: Annotated[
        str | None,
        option("--input", metavar="PAYLOAD", help="Replace the input; `-` is standard input."),
    ] = None,
    type_: arguments.Type = None,
    file: File = None,
    keep_steps: Annotated[
        bool, option(help="With a new input: reuse all finished steps, with their old results.")
    ] = False,
    wait: Wait = False,
) -> None:
    """Retry failed, rejected or canceled tasks, keeping their id, input and finished steps.

    A task that was compensated repeats all its steps. Filters select canceled tasks only with
    --state canceled or --msg-id.

    --input or --file corrects the input of one task. If the task has recorded steps, say which of
    them stay, with --keep-steps, --from-step or --from-number.
    """
    if from_number and from_step is not None:
        raise click.UsageError("use either --from-step or --from-number")
    options: dict[str, Any] = {"from_step": from_number or from_step}
    if input_ is not None or file is not None:
        if not _names_one_task(session, task_id):
            raise click.UsageError("a new input needs exactly one task id, and no filters")
        options |= {"input": _new_input(input_, type_, file), "keep_steps": keep_steps}
    elif keep_steps or type_:
        raise click.UsageError("--keep-steps and --type need a new input")
    if not session.filters():
        await _change_named(session, task_id, "retry", partial(_retry, options), wait=wait)
    elif wait or from_number:
        raise click.UsageError(
            "--wait and --from-number require task ids, and cannot be used with filters"
        )
    else:
        await _change_matching(session, task_id, "retry", from_step=from_step)


def _names_one_task(session: RepairSession, targets: tuple[str, ...]) -> bool:
    return not session.filters() and len(targets) == 1


def _new_input(payload: str | None, kind: str | None, file: str | None) -> Any:
    if file is not None:
        return file_payload(file, payload, kind)
    return arguments.typed(arguments.read_payload(payload), kind)


async def _retry(options: dict[str, Any], task: Task) -> None:
    try:
        with file_errors():
            await task.retry(**options)
    except TaskChanged as failure:
        failure.add_note("The task is still open; see `mq9 task show`.")
        raise
    except RequestError as failure:
        if "`keep_steps`" in failure.text:
            failure.add_note("Add --keep-steps or --from-step; `mq9 task show` lists the steps.")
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


@command(app, "decide")
async def decide(
    session: RepairSession,
    task_id: Targets = (),
    accept: Annotated[bool, option(help="The call gets the recorded outcome.")] = False,
    run: Annotated[
        bool, option(help="The call runs as a new one, although the recorded call has run.")
    ] = False,
    generation: Annotated[
        int | None,
        option(
            type=click.IntRange(1),
            help="Decide only the pause for which `mq9 task show` has printed this number.",
        ),
    ] = None,
) -> None:
    """Resume paused tasks, and decide what the call does that differs from the journal.

    Without --generation, this prints the current pause, and asks for confirmation at a terminal.
    """
    if accept == run:
        raise click.UsageError("use either --accept or --run")
    if generation and not _names_one_task(session, task_id):
        raise click.UsageError("--generation needs exactly one task id, and no filters")
    decision: Decision = ACCEPT if accept else RUN
    if session.filters():
        await _change_matching(session, task_id, decision)
    else:
        change = partial(_decide, session, decision, generation)
        await _change_named(session, task_id, decision, change)


async def _decide(
    session: RepairSession, decision: Decision, generation: int | None, task: Task
) -> None:
    """Decide the pause with this generation, or else show the current pause and decide that."""
    if generation is None:
        status = await task.status()
        if status.waiting_code != PAUSED:
            raise click.ClickException("the task is not paused")
        output.note(f"{task.id}: {waiting_text(status)}")
        if _must_ask(session):
            click.confirm(f"Decide that {EFFECTS[decision]}?", abort=True)
        generation = status.generation
    try:
        await task.decide(decision, generation=generation)
    except TaskChanged as failure:
        failure.add_note("This is not the pause that you have seen; see `mq9 task show`.")
        raise
    output.note(f"{task.id}: decided that {EFFECTS[decision]}")


def _must_ask(session: RepairSession) -> bool:
    return sys.stdin.isatty() and sys.stdout.isatty() and not session.yes


@command(app, "rm")
async def rm(session: RepairSession, task_id: Targets = ()) -> None:
    """Delete finished tasks with their inputs, steps, files, subtasks, dead letters and
    conversation copies.
    """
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
    """Apply `change` once to each task. With `wait`, print their results instead of their ids."""
    if not ids:
        raise click.UsageError(
            "give task ids, or select tasks with filters such as --state and --tag"
        )
    if session.dry_run or session.rate:
        raise click.UsageError("--dry-run and --rate require filters, such as --state and --tag")
    bulk = Bulk(as_json=session.json, is_single=len(ids) == 1)
    needs_owner = session.agent or action == "delete" or action in DECISIONS
    address = ids[0].partition("/")[0] if needs_owner else None
    async with session.open(address) as client:
        for each in dict.fromkeys(ids):
            with bulk.item(each):
                await change(task_of(client, each))
        if wait:
            for changed in bulk.done:
                with bulk.guard(changed):
                    await wait_for_result(session, task_of(client, str(changed)), None)
    if bulk.failures or not wait:
        bulk.finish({_PARTICIPLES[action]: bulk.done})


async def _change_matching(
    session: RepairSession, targets: tuple[str, ...], action: BulkAction, **options: Any
) -> None:
    """Apply `action` to the tasks that match the filters, in one mailbox or in all."""
    if len(targets) > 1:
        raise click.UsageError("with filters, give at most one mailbox")
    address = targets[0] if targets else None
    participle = _PARTICIPLES[action]
    options |= session.filters()
    async with session.open(address) as client:
        addresses = [each async for each in addresses_of(client, address, session.state)]
        if action == "retry":
            await _note_canceled(client, address, session.filters())
        if session.dry_run:
            _report_dry_run(await _count(client, addresses, action, options), participle, session)
            return
        if _must_ask(session):
            confirmed = await _change_confirmed(client, addresses, action, options, session.rate)
            _note_skipped(confirmed, participle)
            _report(confirmed, participle, as_json=session.json)
            return
        options["rate"] = session.rate or None
        results = await _change_all(client, addresses, action, options)
    _report(results, participle, as_json=session.json)


async def _change_confirmed(
    client: Client,
    addresses: list[str],
    action: BulkAction,
    options: dict[str, Any],
    rate: float | None,
) -> list[CountedResult]:
    """Ask with the number of the matching tasks, and then change these and no others."""
    from mq9.client.tasks import counted  # noqa: PLC0415  # --help does not need it

    lists = {each: await counted.count_tasks(client, each, action, **options) for each in addresses}
    if total := sum(map(len, lists.values())):
        click.confirm(_question(action, total), abort=True)
    results: dict[str, CountedResult] = {}
    for address, tasks in lists.items():
        progress = _Progress(address)
        changes = counted.change_counted(client, address, action, tasks, rate or None, **options)
        async for result in changes:
            results[address] = result
            progress.show(result)
    return list(results.values())


def _note_skipped(results: list[CountedResult], participle: str) -> None:
    if skipped := sum(each.skipped for each in results):
        names = ", ".join(sorted({name for each in results for name in each.acted_first}))
        output.note(
            f"{_tasks_text(skipped)} not {participle}: somebody else acted first"
            f"{names and f' ({names})'}, or the task has changed, such as with its parent"
        )


async def _change_all(
    client: Client, addresses: list[str], action: BulkAction, options: dict[str, Any]
) -> list[BulkResult]:
    """Start the operations of all mailboxes, and then finish one after the other.

    Otherwise a later mailbox would include the tasks that arrive or fail during an earlier one.
    """
    from mq9.client.tasks.search import bulk_progress  # noqa: PLC0415  # --help does not need it

    operations = {each: bulk_progress(client, each, action, **options) for each in addresses}
    results = {address: await anext(operation) for address, operation in operations.items()}
    for address, operation in operations.items():
        progress = _Progress(address)
        async for result in operation:
            results[address] = result
            progress.show(result)
    return list(results.values())


async def _count(
    client: Client, addresses: list[str], action: BulkAction, options: dict[str, Any]
) -> _DryRunCount:
    results = [await client.task_bulk(each, action, dry_run=True, **options) for each in addresses]
    started_ms = results[0].started_ms if results else None
    return _DryRunCount(sum(each.total for each in results), started_ms)


def _question(action: BulkAction, total: int) -> str:
    if action in EFFECTS:
        return f"Decide for {_tasks_text(total)} that {EFFECTS[action]}?"
    return f"{action.capitalize()} {_tasks_text(total)}?"


def _report_dry_run(counted: _DryRunCount, participle: str, session: RepairSession) -> None:
    fields = {"total": counted.total}
    if counted.started_ms and session.until is None:
        fields["until"] = counted.started_ms
        output.note(f"add --until {counted.started_ms} to leave later pauses alone")
    text = f"{_tasks_text(counted.total)} would be {participle}"
    output.result(fields, text, as_json=session.json)


async def _note_canceled(client: Client, address: str | None, filters: dict[str, Any]) -> None:
    """Say how many canceled tasks a retry skips, because only --state or --msg-id selects them."""
    if filters.keys() & {"state", "msg_id"}:
        return
    addresses = [each async for each in addresses_of(client, address, ["canceled"])]
    counted = await _count(client, addresses, "retry", filters | {"state": "canceled"})
    if counted.total:
        output.note(
            f"skipping {_tasks_text(counted.total)} in the state canceled; "
            "use --state canceled to retry those"
        )


def _tasks_text(count: int) -> str:
    return "1 task" if count == 1 else f"{count} tasks"


def _report(
    results: Sequence[BulkResult | CountedResult], participle: str, *, as_json: bool
) -> None:
    bulk = Bulk(as_json=as_json)
    for result in results:
        for failure in result.failures:
            bulk.fail(failure.task, from_reply(failure.code, failure.error))
    total = sum(each.total for each in results)
    done = sum(each.done for each in results)
    fields = {"total": total, "done": done, "not_done": sum(each.failed for each in results)}
    bulk.finish(fields, f"{done} of {_tasks_text(total)} {participle}")


class _Progress:
    """Prints the progress of a long operation."""

    def __init__(self, address: str) -> None:
        self._address = address.partition("~")[0]  # without the owner token
        self._printed_s = time.monotonic()

    def show(self, result: BulkResult | CountedResult) -> None:
        if time.monotonic() >= self._printed_s + _PROGRESS_S:
            self._printed_s = time.monotonic()
            output.note(f"{self._address}: {result.done + result.failed} of {result.total}")
