"""`mq9 task show`: why a task has failed or waits."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from heapq import merge
from operator import itemgetter
from typing import TYPE_CHECKING, Annotated, Any, Final

import click
import msgspec

from mq9.cli import output
from mq9.cli.command import Session, command, own_mailbox
from mq9.cli.parameters import option
from mq9.cli.task_pause import repair_lines
from mq9.cli.task_steps import (
    ARRIVAL,
    StepLines,
    StepReader,
    place_of_event,
    place_of_step,
    signal_fields,
    span_text,
    usage_text,
)
from mq9.cli.task_values import TaskId, as_builtins, as_text, event_text, one_line, task_of
from mq9.errors import Mq9Error
from mq9.protocol.routing import Routing
from mq9.protocol.task_states import ENDED

if TYPE_CHECKING:
    from mq9 import Question, Step, Task, TaskEvent, TaskNode, TaskStatus

app = click.Group()

FIRST_LINES: Final = 20  # of a timeline with many steps
LAST_LINES: Final = 60
_DETAILS: Final = (
    "agent",
    "key",
    "parent",
    "dead_letter",
    "attempts",
    "cleanup",
    "cleanup_of",
    "trimmed",
    "routing",
    "unread_signals",
    "more_unread_signals",
)


@command(app, "show")
async def show(
    session: Session,
    task_id: TaskId,
    agent: Annotated[
        bool,
        option(
            help="With access control: use your agent key instead of a grant to see tracebacks and step results."
        ),
    ] = False,
    all_: Annotated[
        bool, option("--all", "-a", help="Print all steps, with their complete results.")
    ] = False,
) -> None:
    """Describe a task: its input and result, why it waits, its attempts with their tracebacks, its subtasks, steps and events."""
    async with session.client() as client:
        task = task_of(client, task_id)
        address = task.reader.address
        await task.reader.get(limit=0)  # reports a wrong id before the search for a mailbox
        if (agent or not client.needs_credentials) and (own := await own_mailbox(client, address)):
            client.own_mailboxes[own.mail_address.partition("~")[0]] = own.mail_address
        status = await task.status()
        repairs = repair_lines(status)
        # the client has no methods for most details
        reply = await task.reader.get(limit=0, details=True)
        if reply.get("task", "") not in status.id:  # the user has given a msg_id
            status = msgspec.structs.replace(
                status, id=f"{address.partition('~')[0]}/{reply['task']}"
            )
        details: dict[str, Any] = {name: reply[name] for name in _DETAILS if name in reply}
        # From the same reply as the generation, with which a decision names this pause.
        if (pause := status.pause) is not None:
            details.update(expected=pause.expected, actual=pause.actual, version=pause.version)
        details["input"], tree = await task.input(), await tree_of(task)
        events = [event async for event in task.events(follow=False)]
        steps = await StepReader(client, task, reply).read()
    if session.json:
        details["steps"] = [each for each in steps if each.kind != ARRIVAL]
        details["signals"] = [signal_fields(each) for each in steps if each.kind == ARRIVAL]
        output.json_line(
            as_builtins({**as_builtins(status), **details, "tree": tree, "events": events})
        )
        return
    output.fields(
        _summary(status, details)
        | {f"question {each.id}": question_text(each) for each in questions_in(tree)}
    )
    _print_attempts(details.get("attempts", ()))
    if len(tree) > 1:
        output.line("")
        output.table(("AGENT", "STATE", "TIME", "TASK", "REASON"), _tree_rows(tree, tree[0], 0))
    output.line("")
    _print_timeline(events, steps, is_complete=all_)
    if repairs:
        output.line("")
    for line in repairs:
        output.line(line)


def _print_timeline(
    events: Sequence[TaskEvent], steps: Sequence[Step], *, is_complete: bool
) -> None:
    texts = StepLines(is_complete=is_complete)
    of_events = [(place_of_event(each), event_text(each)) for each in events]
    of_steps = [(place_of_step(each), texts.line(each)) for each in steps]
    lines = [line for _, line in merge(of_events, of_steps, key=itemgetter(0))]
    hidden = 0 if is_complete or not steps else len(lines) - FIRST_LINES - LAST_LINES
    if hidden > 1:
        lines[FIRST_LINES:-LAST_LINES] = [f"... {hidden} more lines"]
    for line in lines:
        output.line(line)
    if hidden > 1 or texts.has_shortened:
        output.note("--all prints all steps with their complete results")


async def tree_of(task: Task) -> Sequence[TaskNode]:
    """The task and its descendants; empty if the broker has an earlier release."""
    try:
        return await task.tree()
    except Mq9Error as failure:
        if failure.code == "UNKNOWN_COMMAND":
            return ()
        raise


def questions_in(tree: Sequence[TaskNode]) -> list[Question]:
    """The open questions. That of the task itself is the first one."""
    return [node.question for node in tree if node.question is not None]


def question_text(question: Question) -> str:
    """Format a question with its possible answers and its deadline."""
    wanted = " | ".join(map(one_line, question.choices)) or question.type
    until = (
        f" until {output.time_text(question.deadline_ms / 1000)}" if question.deadline_ms else ""
    )
    return one_line(question.value) + (f" [{wanted}]" if wanted else "") + until


def _summary(status: TaskStatus, details: dict[str, Any]) -> dict[str, object]:
    parent, address = details.get("parent"), status.id.rpartition("/")[0]
    routing = msgspec.convert(details.get("routing"), Routing | None)
    optional = {
        "due": status.due_ms and output.time_text(status.due_ms / 1000),
        "waiting": status.waiting,
        "msg id": status.msg_id,
        "tags": ", ".join(status.tags),
        "running": ", ".join(status.running),
        "expected call": details.get("expected"),
        "actual call": details.get("actual"),
        "worker version": details.get("version"),
        "replay warnings": status.warnings,
        "unread signals": _unread_signals(details),
        "input": details["input"] is not None and as_text(details["input"]),
        "agent": details.get("agent"),
        "routed": routing and str(routing),
        "passed over": routing and ", ".join(map(str, routing.candidates[1:])),
        "fair key": details.get("key"),
        "parent": parent and f"{parent['mail_address']}/{parent['task']}",
        "models": status.usage and usage_text(status.usage),
        "dead letter": details.get("dead_letter", {}).get("mail_address"),
        "clean-up": "cleanup" in details and f"{address}/{details['cleanup']}",
        "clean-up of": "cleanup_of" in details and f"{address}/{details['cleanup_of']}",
    }
    return {
        "task": status.id,
        "state": status.state,
        "reason": status.reason or "-",
        "result": "(large: `mq9 task watch --save PATH` stores it)"
        if status.result_object
        else as_text(status.result),
        "attempt": status.attempt and status.failed_attempts + 1,
        "created": output.time_text(status.created_ms / 1000),
        "deadline": output.time_text(status.deadline_ms / 1000),
        "session": status.session or "-",
        **{name: value for name, value in optional.items() if value},
    }


def _print_attempts(attempts: Sequence[dict[str, Any]]) -> None:
    if attempts:
        output.line("")
    printed = ""  # most attempts fail in the same way
    number = 0
    for each in attempts:
        previous, number = number, each.get("failed_attempts", 0) + 1
        title = "resumed" if number == previous else f"attempt {number}"
        worked = _span(each["started_ms"], each.get("ended_ms"))
        texts = (title, each.get("worker"), worked, each.get("outcome"), each.get("reason"))
        output.line("  ".join(one_line(text) for text in texts if text), is_bold=True)
        if each.get("traceback", printed) != printed:
            printed = each["traceback"]
            for line in printed.splitlines():
                output.line(f"    {line}")


def _tree_rows(tree: Sequence[TaskNode], node: TaskNode, depth: int) -> Iterator[tuple[str, ...]]:
    span = _span(node.created_ms, node.updated_ms if node.state in ENDED else None)
    # an open task can also just wait
    reason = output.Problem(node.reason) if node.state in ENDED else node.reason
    yield "  " * depth + (node.agent or node.mail_address), node.state, span, node.id or "-", reason
    for child in tree:
        if child.parent == node.node:
            yield from _tree_rows(tree, child, depth + 1)


def _span(start_ms: int, end_ms: int | None) -> str:
    return span_text((end_ms or time.time() * 1000) - start_ms)


def _unread_signals(details: dict[str, Any]) -> str:
    names = ", ".join(each["name"] for each in details.get("unread_signals", ()))
    return f"{names}, and more" if details.get("more_unread_signals") else names
