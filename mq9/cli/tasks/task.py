"""`mq9 task`: submits and lists tasks and task groups, and answers their questions.

The other verbs have modules of their own:

    task_show.py    show
    task_watch.py   watch, and the option --wait
    task_stream.py  stream
    task_search.py  count, and the filters that select tasks
    task_repair.py  retry, cancel, resume, decide and rm
    task_compensation.py  compensate and waive
    task_replay.py  replay

`task_values.py`, `task_steps.py` and `task_pause.py` make the texts that they share.
"""

import math
import sys
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import output
from mq9.cli.common.arguments import Type, duration, read_payload, read_value
from mq9.cli.common.bulk import Bulk
from mq9.cli.common.capability import (
    AgentTags,
    IsCapability,
    MinConfidence,
    Owner,
    RoutingOptions,
    Verified,
    WaitForOffline,
)
from mq9.cli.common.command import MailboxSession, Session, command
from mq9.cli.common.files import File, file_errors, file_payload
from mq9.cli.common.mailbox_search import AddressOrAll
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.cli.common.pipeline import WINDOW, pipelined
from mq9.cli.messages.delayed import NewDelay, NewTime, new_time, print_due
from mq9.cli.messages.send import (
    AttemptTimeout,
    ContextBytes,
    Debounce,
    FairKey,
    MaxDeliver,
    Priority,
    RetryDelay,
    SealFor,
    SessionAddress,
    work_options,
)
from mq9.cli.tasks import (
    task_compensation,
    task_repair,
    task_replay,
    task_search,
    task_show,
    task_stream,
    task_watch,
)
from mq9.cli.tasks.input_lines import read_inputs
from mq9.cli.tasks.late_answers import late_text
from mq9.cli.tasks.task_pause import PAUSED, waiting_text
from mq9.cli.tasks.task_search import SearchSession, addresses_of
from mq9.cli.tasks.task_show import questions_in
from mq9.cli.tasks.task_values import (
    Answer,
    AnswerType,
    TaskId,
    answer_value,
    as_builtins,
    as_text,
    one_line,
    printable,
    signal_value,
    task_of,
)
from mq9.cli.tasks.task_watch import Save, Wait, wait_for_result
from mq9.common.config.bounds import internal_bound
from mq9.errors import NotFound, TaskChanged
from mq9.protocol.address import public_address
from mq9.protocol.task_states import ASKING

if TYPE_CHECKING:
    from mq9.client.client import Client
    from mq9.client.data.wire import SendOptions
    from mq9.client.tasks.task import Task, TaskStatus

app = Verbs(help="Submit tasks, see why they wait or fail, and answer them.")
app.add_command(task_show.app.commands["show"])
app.add_command(task_stream.app.commands["stream"])
app.add_command(task_watch.app.commands["watch"])
app.add_command(task_replay.app.commands["replay"])
app.add_command(task_search.app.commands["count"])
app.commands.update(task_repair.app.commands)
app.commands.update(task_compensation.app.commands)
groups = Verbs("group", help="Follow, answer or cancel a task group from `mq9 task submit-many`.")
app.add_command(groups)

INPUT_CHARS = 40  # of the input of a task in a row of `ls`
# With one of these filters, `ls` also lists finished tasks.
_SEARCH_FILTERS: Final = frozenset({"msg_id", "tags", "error", "error_group", "warnings"})
PAGE: Final = internal_bound("cli.task.page", 1000)  # tasks in one reply

GroupId = Annotated[str, argument("The id from `mq9 task submit-many`: ADDRESS/GROUP.")]
Tags = Annotated[tuple[str, ...], option("--tag", "-t", help="Searchable tag; can be repeated.")]
Delay = Annotated[float, option(type=duration, help="Start the task after this delay.")]
OnBehalfOf = Annotated[
    str, option(metavar="NAME", help="The person for whom you answer. It is stored as your claim.")
]
UseExisting = Annotated[
    bool, option(help="Return the task with --msg-id even if it has another input.")
]
InheritPriority = Annotated[bool, option(help="Its subtasks, and theirs, get this priority too.")]
Deadline = Annotated[
    float,
    option(type=duration, help="Fail the task if it is unfinished this long after it is due."),
]


_StartSignal = Annotated[
    str | None,
    option(
        "--signal",
        metavar="NAME[=VALUE]",
        help="Also send this signal, to the task with --msg-id if it exists.",
    ),
]


@command(app, "submit")
async def submit(
    session: Session,
    address: Annotated[str, argument("Name or address of the agent.")],
    payload: Annotated[
        str | None, argument("Input of the task; standard input if it is missing or `-`.")
    ] = None,
    type_: Type = None,
    session_: SessionAddress = None,
    context_bytes: ContextBytes = None,
    seal_for: SealFor = None,
    msg_id: Annotated[
        str | None, option(help="Idempotency key: the same key and input return the same task.")
    ] = None,
    use_existing: UseExisting = False,
    tag: Tags = (),
    signal_: _StartSignal = None,
    priority: Priority = "normal",
    inherit_priority: InheritPriority = False,
    delay: Delay = 0,
    debounce: Debounce = None,
    ttl: Deadline = 0,
    fair_key: FairKey = None,
    attempt_timeout: AttemptTimeout = 0,
    max_deliver: MaxDeliver = None,
    retry_delay: RetryDelay = (),
    file: File = None,
    wait: Wait = False,
    save: Save = None,
    capability: IsCapability = False,
    agent_tag: AgentTags = (),
    owner: Owner = None,
    verified: Verified = False,
    min_confidence: MinConfidence = None,
    wait_for_offline: WaitForOffline = False,
) -> None:
    """Submit a task, and print its id or its result."""
    choice = RoutingOptions(
        tags=agent_tag,
        owner=owner,
        verified=verified,
        min_confidence=min_confidence,
        wait_for_offline=wait_for_offline,
    )
    address = choice.recipient(address, is_capability=capability)
    value = read_value(payload, type_) if file is None else file_payload(file, payload, type_)
    options = work_options(fair_key, attempt_timeout, max_deliver, retry_delay)
    options |= {
        "priority": priority,
        "inherit_priority": inherit_priority or None,
        "delay_s": delay,
        "debounce": debounce,
        "ttl_s": ttl,
        "msg_id": msg_id,
        "use_existing": use_existing,
        "seal_for": seal_for,
        "session": session_,
        "context": context_bytes,
        "tags": tag,
    }
    async with session.client() as client:
        task = await _submit(client, address, value, signal_, options)
        if wait or save is not None:
            await wait_for_result(session, task, save)
        else:
            output.result({"id": task.id}, task.id, as_json=session.json)


async def _submit(
    client: Client, address: str, value: object, signal_: str | None, options: SendOptions
) -> Task:
    """Submit a task, together with the signal `NAME[=VALUE]` if there is one."""
    with file_errors():
        if signal_ is None:
            return await client.submit(address, value, **options)
        name, has_value, text = signal_.partition("=")
        sent = signal_value(text.encode(), None) if has_value else True
        return await client.signal_or_submit(address, value, signal=name, value=sent, **options)


@command(app, "submit-many")
async def submit_many(
    session: Session,
    address: Annotated[str, argument("Name or address of the agent.")],
    file: Annotated[
        str, argument("Text file with one input per line; standard input if it is missing or `-`.")
    ] = "-",
    type_: Type = None,
    seal_for: SealFor = None,
    msg_id: Annotated[
        str | None, option(help="Idempotency key: a repeat sends only the group's missing tasks.")
    ] = None,
    use_existing: Annotated[
        bool, option(help="Return the group with --msg-id even if it has other inputs.")
    ] = False,
    tag: Tags = (),
    priority: Priority = "normal",
    inherit_priority: InheritPriority = False,
    delay: Delay = 0,
    ttl: Deadline = 0,
    fair_key: FairKey = None,
    attempt_timeout: AttemptTimeout = 0,
    max_deliver: MaxDeliver = None,
    retry_delay: RetryDelay = (),
    capability: IsCapability = False,
    agent_tag: AgentTags = (),
    owner: Owner = None,
    verified: Verified = False,
    min_confidence: MinConfidence = None,
    wait_for_offline: WaitForOffline = False,
) -> None:
    """Submit one task per line, and print the task group's id."""
    choice = RoutingOptions(
        tags=agent_tag,
        owner=owner,
        verified=verified,
        min_confidence=min_confidence,
        wait_for_offline=wait_for_offline,
    )
    address = choice.recipient(address, is_capability=capability)
    values = read_inputs(file, type_)
    options = work_options(fair_key, attempt_timeout, max_deliver, retry_delay)
    options |= {
        "priority": priority,
        "inherit_priority": inherit_priority or None,
        "delay_s": delay,
        "ttl_s": ttl,
        "msg_id": msg_id,
        "use_existing": use_existing,
        "seal_for": seal_for,
        "tags": tag,
    }
    async with session.client() as client:
        group = await client.submit_many(address, values, **options)
    output.result({"id": group.id, "count": len(values)}, group.id, as_json=session.json)


@command(app, "ls")
async def ls(
    session: SearchSession,
    address: AddressOrAll = None,
    all_: Annotated[bool, option("--all", "-a", help="Include finished tasks.")] = False,
    limit: Annotated[
        int | None, option("--limit", "-n", type=click.IntRange(1), help="Maximum number of tasks.")
    ] = None,
    id_: Annotated[
        str | None,
        option("--id", help="Only tasks whose id begins with this text, or with this msg_id."),
    ] = None,
    to: Annotated[
        str, option(metavar="AGENT", help="Only agents whose name or address contains this text.")
    ] = "",
) -> None:
    """List the tasks of a mailbox or of all mailboxes, most recently changed first.

    Without --all or --state, only a search by id, tag, error or warnings lists finished tasks.
    """
    if address and to:
        raise click.UsageError("use either ADDRESS or --to")
    filters = session.filters()
    is_search = bool(id_) or not _SEARCH_FILTERS.isdisjoint(filters)
    lists_only_open = not (session.state or all_ or is_search)
    states = ["open"] if lists_only_open else list(session.state)
    filters["state"] = states or None
    # One more task shows whether the limit hides any.
    wanted = math.inf if limit is None else limit + 1
    tasks: list[TaskStatus] = []
    async with session.open(address) as client:
        async for each in addresses_of(client, address, states, to):
            tasks += await _tasks_of(client, each, wanted, id=id_, **filters)
            # ADDRESS/TASK is searched in both meanings, because a msg_id can have a slash too.
            if id_:
                short_id = id_.removeprefix(f"{public_address(client.channel.destination(each))}/")
                if short_id != id_:
                    tasks += await _tasks_of(client, each, wanted, id=short_id, **filters)
            if limit is not None:  # This bounds the memory.
                tasks = sorted(tasks, key=lambda task: -task.updated_ms)[: limit + 1]
        tasks.sort(key=lambda task: -task.updated_ms)
        is_cut = len(tasks) >= wanted
        if is_cut:
            output.note(f"there are more than {limit} tasks; see --limit, and `mq9 task count`")
            del tasks[limit:]
        questions = {
            task.id: await _question(client, task)
            for task in tasks
            if task.waiting_code == "answer" or task.state in ASKING
        }
    _print_tasks(tasks, questions, as_json=session.json, is_cut=is_cut)


def _print_tasks(
    tasks: list[TaskStatus], questions: dict[str, str], *, as_json: bool, is_cut: bool
) -> None:
    if as_json:
        listed = [{**as_builtins(task), "question": questions.get(task.id, "")} for task in tasks]
        output.json_line({"tasks": listed, **output.partial(is_cut)})
        return
    columns = ("TASK", "STATE", "ATTEMPT", "AGE", "LAST CHANGE", "QUESTION OR REASON")
    rows = [_task_row(task, questions.get(task.id, "")) for task in tasks]
    if sys.stdout.isatty() or any(task.msg_id or task.tags for task in tasks):
        rows = [
            (*row, task.msg_id or "-", task.input_preview[:INPUT_CHARS])
            for row, task in zip(rows, tasks, strict=True)
        ]
        output.table((*columns, "MSG ID", "INPUT"), rows)
    else:
        output.table(columns, rows)
    if any(task.waiting_code == PAUSED for task in tasks):
        output.note("`mq9 task show TASK` prints the commands that repair a paused task")


def _task_row(task: TaskStatus, question: str) -> tuple[object, ...]:
    return (
        task.id,
        task.state,
        task.failed_attempts + 1 if task.attempt else 0,
        _age(task.created_ms),
        _age(task.updated_ms),
        question or _reason_text(task),
    )


def _reason_text(task: TaskStatus) -> str:
    """Say what a task does, why it waits, or why it has ended."""
    if task.running:
        reason = f"runs {', '.join(task.running)}"
    elif task.due_ms:
        reason = f"due {output.time_text(task.due_ms / 1000)}"
    else:
        reason = waiting_text(task) or task.reason
    if task.compensation:
        compensation = task_compensation.compensation_text(task.compensation)
        reason = "; ".join(filter(None, (compensation, reason)))
    if task.warnings:
        reason = "; ".join(filter(None, (reason, f"replay warnings: {task.warnings}")))
    return reason


async def _tasks_of(client: Client, address: str, limit: float, **filters: Any) -> list[TaskStatus]:
    """Return the latest tasks of a mailbox. `filters` are fields of TASK.LIST."""
    tasks: list[TaskStatus] = []
    after: str | None = None
    while len(tasks) < limit:
        page = await client.task_list(
            address, limit=int(min(limit - len(tasks), PAGE)), after=after, **filters
        )
        tasks += page.tasks
        after = page.next
        if not after:
            break
    return tasks


async def _question(client: Client, task: TaskStatus) -> str:
    """Return the question of a waiting task, or else the first question of a subtask."""
    if task.state in ASKING:
        events = client.task(task.id).events(after=task.generation - 1, follow=False)
        return "".join([one_line(event.value) async for event in events if event.state in ASKING])
    questions = questions_in(await client.task(task.id).tree())
    if not questions:
        return ""
    first = questions[0]
    return f"{first.agent or 'a subtask'} asks: {one_line(first.value)}"


@command(app, "answer")
async def answer(
    session: Session,
    task_id: TaskId,
    payload: Answer = None,
    type_: AnswerType = None,
    question: Annotated[
        str | None,
        option(
            metavar="ID",
            help="The question, as `mq9 task show` names it. Needed for one of several, and for an "
            "approval after the first question.",
        ),
    ] = None,
    on_behalf_of: OnBehalfOf = "",
) -> None:
    """Answer the question of a task, or of one of its subtasks."""
    words = read_payload(payload)
    async with session.client() as client:
        task = task_of(client, task_id)
        found = [each for each in questions_in(await task.tree()) if question in (None, each.id)]
        if len(found) > 1:
            raise click.UsageError(
                "several questions are open; select one with --question, see `mq9 task show`"
            )
        asked = found[0] if found else None
        value = answer_value(words, type_, asked)
        # The id in `asked` proves nothing: a repeated command would find the next question.
        is_accepted = await task.answer(value, question=question, on_behalf_of=on_behalf_of)
        if not is_accepted:
            question_id = asked.id if asked else question
            raise click.ClickException(await late_text(task, question_id))
    output.result({"answered": task_id}, None, as_json=session.json)


@command(app, "signal")
async def signal(
    session: Session,
    task_id: TaskId,
    name: Annotated[str, argument("Signal name.")],
    value: Annotated[str, argument("Its value; standard input if it is `-`.")] = "true",
    type_: Annotated[
        str | None,
        option(
            "--type",
            type=click.Choice(("json", "text")),
            help="Default: text; but true, false, objects and lists are JSON.",
        ),
    ] = None,
    msg_id: Annotated[
        str | None, option(help="Idempotency key: signals with the same key count once.")
    ] = None,
) -> None:
    """Send a signal to a task. It is buffered until the task waits for it."""
    sent = signal_value(read_payload(value), type_)
    async with session.client() as client:
        if not await task_of(client, task_id).signal(name, sent, msg_id=msg_id):
            raise click.ClickException("the task has ended")
    output.result({"signaled": task_id}, None, as_json=session.json)


async def _answer_own(task: Task, words: bytes, kind: str | None, on_behalf_of: str) -> bool:
    """Answer the question that has been read through `task`."""
    # Without --type, the form of the question says what the words mean.
    tree = await task.tree() if kind is None else ()
    question = tree[0].question if tree else None
    return await task.answer(answer_value(words, kind, question), on_behalf_of=on_behalf_of)


@command(app, "answer-all")
async def answer_all(
    session: MailboxSession,
    question: Annotated[str, argument("Part of the question, ignoring case.")],
    payload: Answer = None,
    mailbox: Annotated[
        str | None,
        option(metavar="ADDRESS", help="Default: all mailboxes, for operators and tenants."),
    ] = None,
    type_: AnswerType = None,
    on_behalf_of: OnBehalfOf = "",
) -> None:
    """Give the same answer to all waiting tasks whose question contains a text, and print their
    ids.
    """
    words = read_payload(payload)
    answered: list[str] = []
    bulk = Bulk(as_json=session.json)
    async with session.open(mailbox) as client:
        # The set is fixed before the first answer, because an answer can cause new questions.
        asking = [
            status
            async for address in addresses_of(client, mailbox, sorted(ASKING))
            for status in await _tasks_of(client, address, math.inf, state=sorted(ASKING))
        ]
        for status in asking:
            task = client.task(status.id)  # It answers only the question that it has read.
            with bulk.guard(status.id):
                if not await _has_asked(task, status.generation, question):
                    continue
                if not await _answer_own(task, words, type_, on_behalf_of):
                    continue
                answered.append(status.id)
                if not session.json:
                    output.line(status.id)
    if not (answered or bulk.failures):
        raise click.ClickException(
            "no task waits with such a question; `mq9 task ls` shows the questions"
        )
    bulk.finish({"answered": answered})


async def _has_asked(task: Task, generation: int, text: str) -> bool:
    """Whether the question of this generation contains the text. `task` then answers only this one.

    Later events do not matter, because a question stays open while other branches of its task run.
    """
    event = await anext(task.events(after=generation - 1, follow=False), None)
    if event is None or event.generation != generation:
        return False
    return text.casefold() in one_line(event.value).casefold()


@command(app, "move")
async def move(
    session: Session, task_id: TaskId, delay: NewDelay = None, at: NewTime = None
) -> None:
    """Reschedule a delayed task, and print the new time."""
    at_s = new_time(delay, at)
    async with session.client() as client:
        try:
            due_ms = await task_of(client, task_id).move(delay_s=delay, at=at_s)
        except TaskChanged as failure:
            failure.add_note("The task is not delayed, or it is due already.")
            raise
    print_due(due_ms, as_json=session.json)


@command(groups, "status")
async def group_status(session: Session, group_id: GroupId) -> None:
    """Count a group's tasks by state."""
    async with session.client() as client:
        status = await client.task_group(group_id).status()
    if session.json:
        output.json_line(as_builtins(status))
        return
    output.fields(
        {
            "tasks": status.count,
            "sent": status.sent,
            **dict(sorted(status.states.items())),
            "ended": "yes" if status.ended else "no",
            "group canceled": "yes" if status.canceled else "no",
        }
    )


@command(groups, "wait")
async def group_wait(session: Session, group_id: GroupId) -> None:
    """Print each task of a group as it finishes: its index from 0, its state, and its result or the
    reason. Fails at the end unless all tasks are completed.
    """
    from mq9.client.requests.agent_addresses import open_with_key  # noqa: PLC0415  # for --help

    async with session.client() as client:
        group = client.task_group(group_id)
        await open_with_key(client, group.id.partition("/")[0])  # Only a reader gets whole errors.
        await pipelined(group.as_completed(), partial(_print_end, as_json=session.json), WINDOW)
        status = await group.status()
    not_completed = status.count - status.states.get("completed", 0)
    if not_completed:
        raise click.ClickException(f"{not_completed} of {status.count} tasks are not completed")


async def _print_end(task: Task, *, as_json: bool) -> None:
    """Print the line of `group wait` for a finished task."""
    try:
        # `task.status()` would not mark the result as read.
        status = task.reader.status(await task.reader.get(limit=0))
        state = status.state
        result = printable(await task.result()) if status.result_object else status.result
        reason = status.reason
    except NotFound as failure:
        state = "evicted" if failure.code == "TASK_EVICTED" else "deleted"
        result = None
        reason = ""
    outcome = as_text(result) if state == "completed" else reason
    text = " ".join(outcome.replace("\t", " ").splitlines())
    fields = {
        "index": task.index,
        "id": task.id,
        "state": state,
        "result": as_builtins(result),
        "reason": reason,
    }
    output.result(fields, f"{task.index}\t{state}\t{text}", as_json=as_json)
    sys.stdout.flush()


@command(groups, "questions")
async def group_questions(
    session: Session,
    group_id: GroupId,
    follow: Annotated[
        bool, option("--follow", "-f", help="Also print new questions, until the group has ended.")
    ] = False,
) -> None:
    """Print the questions of a group's tasks and their subtasks, each with its index and
    task id.
    """
    async with session.client() as client:
        async for task in client.task_group(group_id).questions(follow=follow):
            fields = {"index": task.index, "id": task.id, "question": as_builtins(task.question)}
            # This is the id for `mq9 task answer --question`.
            fields["question_id"] = task.asked.id if task.asked else None
            output.result(
                fields, f"{task.index}\t{task.id}\t{one_line(task.question)}", as_json=session.json
            )
            sys.stdout.flush()


@command(groups, "answer")
async def group_answer(
    session: Session,
    group_id: GroupId,
    question: Annotated[str, argument("Part of the question, ignoring case.")],
    payload: Answer = None,
    type_: AnswerType = None,
    on_behalf_of: OnBehalfOf = "",
) -> None:
    """Give the same answer to all questions in a group that contain a text, and print the ids of
    their tasks.
    """
    words = read_payload(payload)
    answered: list[str] = []
    bulk = Bulk(as_json=session.json)

    async def answer_one(task: Task) -> None:
        with bulk.guard(task.id):
            # The form of each question says what the words mean.
            if await task.answer(answer_value(words, type_, task.asked), on_behalf_of=on_behalf_of):
                answered.append(task.id)
                if not session.json:
                    output.line(task.id)

    async def matching(tasks: AsyncIterator[Task]) -> AsyncIterator[Task]:
        # The set is fixed before the first answer, because an answer can cause new questions.
        asking = [task async for task in tasks]
        for task in asking:
            if question.casefold() in one_line(task.question).casefold():
                yield task

    async with session.client() as client:
        asking = client.task_group(group_id).questions(follow=False)
        await pipelined(matching(asking), answer_one, WINDOW)
    if not (answered or bulk.failures):
        raise click.ClickException(
            "no task waits with such a question; `mq9 task group questions` shows the questions"
        )
    bulk.finish({"answered": answered})


@command(groups, "cancel")
async def group_cancel(
    session: Session,
    group_id: GroupId,
    reason: Annotated[str, option(help="Reason shown to the caller.")] = "",
) -> None:
    """Cancel a group's unfinished tasks."""
    async with session.client() as client:
        await client.task_group(group_id).cancel(reason)
    output.result({"canceled": group_id}, None, as_json=session.json)


def _age(time_ms: int) -> str:
    return output.duration_text(max(0.0, time.time() - time_ms / 1000))
