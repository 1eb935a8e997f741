"""`mq9 task show`: why a task has failed or waits.

The output has up to five sections: a summary with the open questions, the attempts, the tree of
subtasks, the timeline of events and steps, and the commands that repair the task.
"""

import time
from collections.abc import Iterator, Sequence
from heapq import merge
from operator import itemgetter
from typing import TYPE_CHECKING, Annotated, Any, Final

import click
import msgspec

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import option
from mq9.cli.tasks.task_compensation import compensation_text, remedy_lines
from mq9.cli.tasks.task_pause import repair_lines
from mq9.cli.tasks.task_steps import (
    ARRIVAL,
    StepLines,
    StepReader,
    answered_text,
    place_of_event,
    place_of_step,
    signal_fields,
    span_text,
    usage_text,
)
from mq9.cli.tasks.task_values import (
    TaskId,
    as_builtins,
    as_text,
    event_text,
    one_line,
    task_of,
    use_owner_token,
    with_codes,
)
from mq9.protocol.routing import Routing
from mq9.protocol.schema_fields import SchemaField, fields_in, list_at, resolved
from mq9.protocol.task_states import ENDED

if TYPE_CHECKING:
    from mq9 import Question, Step, TaskEvent, TaskNode, TaskStatus

app = click.Group()

# Without --all, a long timeline with steps shows only its first and its last lines.
FIRST_LINES: Final = 20
LAST_LINES: Final = 60
LAST_ANSWERS: Final = 20  # Without --all, earlier answers are not shown.
_LARGE_RESULT: Final = "(large: `mq9 task watch --save PATH` stores it)"
# The fields that the output takes from the reply to TASK.GET.
_DETAILS: Final = (
    "agent",
    "key",
    "parent",
    "dead_letter",
    "attempts",
    "cleanup",
    "cleanup_of",
    "waivers",
    "trimmed",
    "routing",
    "answers",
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
    """Describe a task: its input and result, why it waits, its attempts with their tracebacks, its
    subtasks, steps and events.
    """
    async with session.client() as client:
        task = task_of(client, task_id)
        address = task.reader.address
        await task.reader.get(limit=0, why=True)  # A wrong id fails before any search.
        if agent or not client.needs_credentials:
            await use_owner_token(client, address)
        status = await task.status()
        tree = await task.tree()
        # These lines need the id as the user has written it.
        repairs = repair_lines(status) + remedy_lines(status, tree)
        reply = await task.reader.get(limit=0, details=True)
        is_named_by_msg_id = reply.get("task", "") not in status.id
        if is_named_by_msg_id:
            status = msgspec.structs.replace(
                status, id=f"{address.partition('~')[0]}/{reply['task']}"
            )
        details = _details(reply, status)
        details["input"] = await task.input()
        events = [event async for event in task.events(follow=False)]
        step_reader = StepReader(client, task, reply)
        steps = await step_reader.read()
    if session.json:
        details |= output.partial(step_reader.is_partial)
        details["steps"] = [each for each in steps if each.kind != ARRIVAL]
        details["signals"] = [signal_fields(each) for each in steps if each.kind == ARRIVAL]
        output.json_line(
            as_builtins({**as_builtins(status), **details, "tree": tree, "events": events})
        )
        return
    questions = {f"question {each.id}": question_text(each) for each in questions_in(tree)}
    answers = {
        f"answer {number}": answer_text(each)
        for number, each in enumerate(details.get("answers", ()), 1)
    }
    shown_answers = answers if all_ else dict(list(answers.items())[-LAST_ANSWERS:])
    output.fields(_summary(status, details) | shown_answers | questions)
    _print_attempts(details.get("attempts", ()))
    if len(tree) > 1:
        output.line("")
        output.table(("AGENT", "STATE", "TIME", "TASK", "REASON"), _tree_rows(tree, tree[0], 0))
    output.line("")
    _print_timeline(events, steps, details.get("answers", ()), is_complete=all_)
    if repairs:
        output.line("")
    for line in repairs:
        output.line(line)


def _details(reply: dict[str, Any], status: TaskStatus) -> dict[str, Any]:
    """Return the details in a reply to TASK.GET. The client has no methods for most of them."""
    details: dict[str, Any] = {name: reply[name] for name in _DETAILS if name in reply}
    # The pause comes from the same reply as the generation, with which a decision names it.
    pause = status.pause
    if pause is not None:
        details.update(expected=pause.expected, actual=pause.actual, version=pause.version)
    return details


def _print_timeline(
    events: Sequence[TaskEvent],
    steps: Sequence[Step],
    answers: Sequence[dict[str, Any]],
    *,
    is_complete: bool,
) -> None:
    texts = StepLines(is_complete=is_complete)
    # Without steps, only the event says what a person has answered, and to which question.
    authors = {each["generation"]: _author_text(each) for each in answers if "node" not in each}
    of_events = [
        (place_of_event(each), event_text(each, authors.get(each.generation, "")))
        for each in events
    ]
    of_steps = [(place_of_step(each), texts.line(each)) for each in steps]
    lines = [line for _, line in merge(of_events, of_steps, key=itemgetter(0))]
    hidden = len(lines) - FIRST_LINES - LAST_LINES
    hides_lines = bool(steps) and not is_complete and hidden > 1
    if hides_lines:
        lines[FIRST_LINES:-LAST_LINES] = [f"... {hidden} more lines"]
    for line in lines:
        output.line(line)
    if hides_lines or texts.has_shortened:
        output.note("--all prints all steps with their complete results")


def questions_in(tree: Sequence[TaskNode]) -> list[Question]:
    """Return the open questions. That of the task itself is the first one."""
    return [node.question for node in tree if node.question is not None]


def question_text(question: Question) -> str:
    """Format a question with its possible answers, its deadline, its approvers and a refusal."""
    text = with_codes(one_line(question.value))
    fields = "; ".join(_field_text(each, question.schema) for each in fields_in(question.schema))
    answers = " | ".join(map(one_line, question.choices)) or fields
    # A schema without fields of its own, such as that of a list or a union, is shown as it is.
    answers = answers or one_line(question.schema or question.type)
    if answers:
        text += f" [{answers}]"
    if question.deadline_ms:
        text += f" until {output.time_text(question.deadline_ms / 1000)}"
    if question.approvers:
        text += f" (only for {one_line(', '.join(question.approvers))})"
    if question.refusal:
        text += f" (the last answer was refused: {one_line(question.refusal)})"
    return text


def answer_text(record: dict[str, Any]) -> str:
    """Format an item of `answers` in the reply to TASK.GET."""
    text = f"{output.time_text(record['time_ms'] / 1000)} {_author_text(record)}"
    if "node" in record:
        text += f", to the subtask {one_line(record.get('agent') or record['node'])}"
    return text


def _author_text(record: dict[str, Any]) -> str:
    from mq9 import Answered  # noqa: PLC0415  # --help does not need it

    text = answered_text(msgspec.convert(record, Answered))
    if "token_of" in record:
        text += f", with a task token of {one_line(record['token_of'])}"
    return text


def _field_text(field: SchemaField, root: object) -> str:
    """Format a field of an answer, such as `verdict: ok | wrong = ok`."""
    values = []
    for member in list_at(field.schema, "anyOf") or [field.schema]:
        schema = resolved(member, root)
        values += list_at(schema, "enum") or [schema.get("const", schema.get("type", "any"))]
    text = f"{one_line(field.name)}: {' | '.join(map(one_line, values))}"
    if "default" in field.schema:
        return text + " = " + (one_line(field.schema["default"]) or '""')
    return text if field.is_required else f"{text} (optional)"


def _summary(status: TaskStatus, details: dict[str, Any]) -> dict[str, object]:
    """Return the lines of the first section, by their titles."""
    return {
        "task": status.id,
        "state": status.state,
        "reason": status.reason or "-",
        "result": _LARGE_RESULT if status.result_object else as_text(status.result),
        "attempt": status.failed_attempts + 1 if status.attempt else 0,
        "created": output.time_text(status.created_ms / 1000),
        "deadline": output.time_text(status.deadline_ms / 1000),
        "session": status.session or "-",
        **_optional_lines(status, details),
    }


def _optional_lines(status: TaskStatus, details: dict[str, Any]) -> dict[str, object]:
    """Return the lines of the summary that appear only if they have a value."""
    address = status.id.rpartition("/")[0]
    parent = details.get("parent")
    routing = msgspec.convert(details.get("routing"), Routing | None)
    lines = {
        "due": output.time_text(status.due_ms / 1000) if status.due_ms else None,
        "waiting": status.waiting,
        "msg id": status.msg_id,
        "tags": ", ".join(status.tags),
        "running": ", ".join(status.running),
        "expected call": details.get("expected"),
        "actual call": details.get("actual"),
        "worker version": details.get("version"),
        "replay warnings": status.warnings,
        "unread signals": _unread_signals(details),
        "input": None if details["input"] is None else as_text(details["input"]),
        "agent": details.get("agent"),
        "routed": str(routing) if routing else None,
        "passed over": ", ".join(map(str, routing.candidates[1:])) if routing else None,
        "fair key": details.get("key"),
        "parent": f"{parent['mail_address']}/{parent['task']}" if parent else None,
        "models": usage_text(status.usage) if status.usage else None,
        "dead letter": details.get("dead_letter", {}).get("mail_address"),
        "compensation": compensation_text(status.compensation).removeprefix("the compensation "),
        "waived": "; ".join(map(_waiver_text, details.get("waivers", ()))),
        "clean-up": f"{address}/{details['cleanup']}" if "cleanup" in details else None,
        "clean-up of": f"{address}/{details['cleanup_of']}" if "cleanup_of" in details else None,
    }
    return {title: value for title, value in lines.items() if value}


def _waiver_text(waiver: dict[str, Any]) -> str:
    by = one_line(waiver["by"]) or "an anonymous client"
    return f"{output.time_text(waiver['time_ms'] / 1000)} by {by}"


def _print_attempts(attempts: Sequence[dict[str, Any]]) -> None:
    """Print each run of a task. A run that follows no new failure resumes the same attempt."""
    if attempts:
        output.line("")
    last_number = 0
    last_traceback = ""
    for each in attempts:
        number = each.get("failed_attempts", 0) + 1
        title = "resumed" if number == last_number else f"attempt {number}"
        last_number = number
        worked = _span(each["started_ms"], each.get("ended_ms"))
        texts = (title, each.get("worker"), worked, each.get("outcome"), each.get("reason"))
        output.line("  ".join(one_line(text) for text in texts if text), is_bold=True)
        # Most attempts fail in the same way, so a repeated traceback is left out.
        if "traceback" in each and each["traceback"] != last_traceback:
            last_traceback = each["traceback"]
            for line in last_traceback.splitlines():
                output.line(f"    {line}")


def _tree_rows(tree: Sequence[TaskNode], node: TaskNode, depth: int) -> Iterator[tuple[str, ...]]:
    """Yield the row of `node`, and then the indented rows of its descendants."""
    has_ended = node.state in ENDED
    name = "  " * depth + (node.agent or node.mail_address)
    span = _span(node.created_ms, node.updated_ms if has_ended else None)
    # The reason of an open task is no problem, because it may only say that the task waits.
    reason = output.Problem(node.reason) if has_ended else node.reason
    yield name, node.state, span, node.id or "-", reason
    for child in tree:
        if child.parent == node.node:
            yield from _tree_rows(tree, child, depth + 1)


def _span(start_ms: int, end_ms: int | None) -> str:
    """Format the time from the start to the end, or to the present if there is no end."""
    return span_text((end_ms or time.time() * 1000) - start_ms)


def _unread_signals(details: dict[str, Any]) -> str:
    names = ", ".join(each["name"] for each in details.get("unread_signals", ()))
    return f"{names}, and more" if details.get("more_unread_signals") else names
