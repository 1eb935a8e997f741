"""TASKGROUP.GET.{address}.{group}: read the state of a task group, its ends and its questions.

A group numbers the *ends* of its tasks, and their questions, in two lists. `after` and
`questions_after` are the client's positions in them, and the request can wait for a new entry.

The list of ends only grows, so that positions stay valid. If a task runs again, its earlier end
is void, and is left out of the reply (docs/design/tasks.md#task-groups).
"""

from functools import partial
from typing import Final, NamedTuple

import msgspec

from broker_node.base.scans import Scan
from broker_node.commands.request import Request, id_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import OWN_NODE
from broker_node.mailbox.state.task_watch import TaskWatch
from broker_node.mailbox.tasks.task_groups import GroupRecord, Question, watch_key
from broker_node.mailbox.tasks.tree import question_fields, read_descendant
from broker_node.storage.layout import TaskGroupRow
from mq9.common.config.limits import (
    FETCH_WAIT_MS_MAX,
    TASK_GROUP_PAGE_MAX,
    TASK_GROUP_TASKS_MAX,
    TREE_PAGE_BYTES,
)
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success
from mq9.protocol.requests import bounded, decode

_PAGE_DEFAULT: Final = 100
_POSITION_MAX: Final = 1 << 62


class TaskGroupGetRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASKGROUP.GET."""

    after: int | None = None
    limit: int | None = None
    max_wait_ms: int | None = None
    questions_after: int | None = None
    subtasks: bool | None = None


class _Page(NamedTuple):
    """The part of the two lists that a request reads."""

    after: int
    limit: int
    questions_after: int | None  # With None, the reply has the first questions, if there are any.
    has_subtasks: bool  # The reply includes the questions of descendants.

    def unread_ends(self, record: GroupRecord) -> int:
        """Return how many ends follow `after`."""
        # A reader that wants only questions passes the greatest size of a group. It must get no
        # ends, although tasks that run again can make the list longer than that.
        wants_only_questions = (
            self.questions_after is not None and self.after == TASK_GROUP_TASKS_MAX
        )
        return 0 if wants_only_questions else max(record.end_rows - self.after, 0)


_requests: Final = msgspec.json.Decoder(TaskGroupGetRequest)


def handle(request: Request) -> None:
    """Reply: `{error, count, sent, states, ended, canceled, tasks, next}`.

    With questions, it also has `questions` and `next_question`.
    """
    body = decode(_requests, request.payload)
    partition, groups = request.partition, request.partition.tasks.groups
    group, mailbox = id_in(request.argument), request.mailbox()
    wait_ms = bounded("max_wait_ms", body.max_wait_ms, 0, 0, FETCH_WAIT_MS_MAX)
    after = bounded("after", body.after, 0, 0, _POSITION_MAX)
    questions_after = None
    if body.questions_after is not None:
        questions_after = bounded("questions_after", body.questions_after, 0, 0, _POSITION_MAX)
    limit = bounded("limit", body.limit, _PAGE_DEFAULT, 0, TASK_GROUP_PAGE_MAX)
    page = _Page(after, limit, questions_after, bool(body.subtasks))
    if questions_after is not None:
        groups.list_older_questions(mailbox, group)

    def has_news() -> bool:
        record = groups.find(mailbox, group)
        if record is None or record.has_ended or page.unread_ends(record):
            return True
        latest = record.questions if page.has_subtasks else record.questions - record.of_subtasks
        return page.questions_after is not None and latest > page.questions_after

    on_news = partial(_on_news, request, mailbox, group, page)
    watch = TaskWatch(mailbox, watch_key(group), after, request, on_news, has_news)
    partition.tasks.watches.wait(watch, wait_ms)


def _on_news(
    request: Request, mailbox: Mailbox, group: bytes, page: _Page, failure: Mq9Error | None
) -> None:
    """Reply once the state in the reply is durable.

    Otherwise, the next leader could give the same positions to other tasks.
    """
    groups = request.partition.tasks.groups
    if failure is not None:
        request.fail(failure)
        return
    try:
        scan = _reply(request, mailbox, group, groups.get(mailbox, group), page)
    except Mq9Error as raised:
        request.fail(raised)
        return

    def on_durable(problem: Mq9Error | None) -> None:
        if problem is not None:
            request.fail(problem)
        else:
            request.partition.mailboxes.scans.run(
                request.client.id, scan, request.fail, request.account.name
            )

    if groups.is_durable(mailbox, group):
        on_durable(None)
    else:
        mailbox.backend.commit.then(on_durable)


def _reply(
    request: Request, mailbox: Mailbox, group: bytes, record: GroupRecord, page: _Page
) -> Scan:
    request.partition.check_open()
    groups = request.partition.tasks.groups
    until = page.after + min(page.limit, page.unread_ends(record))
    ends = groups.read_ends(mailbox, group, page.after, until)
    if len(ends) < until - page.after:
        # The group has expired, or its mailbox was removed, while the request waited.
        raise error("TASK_NOT_FOUND", task="group " + group.decode())

    has_ended = record.has_ended
    if record.reruns and ends:
        ends = [
            end
            for position, end in enumerate(ends, page.after)
            if not groups.is_void(mailbox, group, end, position)
        ]
        # For an ended group, clients stop at an empty page or at the position `sent`. If more ends
        # follow such a page, it must therefore say that the group has not ended.
        looks_like_last_page = not ends or until >= record.sent
        has_newer_rerun = groups.get(mailbox, group).reruns > record.reruns
        if has_newer_rerun or (looks_like_last_page and until < record.end_rows):
            has_ended = False

    tasks = [{"index": end.index, "task": end.task.decode(), "state": end.state} for end in ends]
    questions = _questions(request, mailbox, group, record, page)
    yield page.limit if questions else until - page.after
    status = {
        "count": record.count,
        "sent": record.sent,
        "states": record.states,
        "ended": has_ended,
    }
    request.respond(
        success(**status, canceled=record.is_canceled, tasks=tasks, next=until, **questions)
    )


def _questions(
    request: Request, mailbox: Mailbox, group: bytes, record: GroupRecord, page: _Page
) -> dict[str, object]:
    """Return the fields of the reply for the tasks that wait for an answer."""
    after = page.questions_after or 0
    read = partial(request.partition.tasks.groups.read_questions, mailbox, group)
    kinds = [TaskGroupRow.QUESTION]
    if page.has_subtasks:
        kinds.append(TaskGroupRow.SUBTASK_QUESTION)
    numbers = range(after + 1, record.questions + 1)
    found = sorted([numbered for kind in kinds for numbered in read(kind, numbers, page.limit)])
    if page.questions_after is None and not found:
        return {}

    questions: list[msgspec.Raw] = []
    size_bytes, last_number = 0, after
    for number, question in found[: page.limit]:
        if size_bytes >= TREE_PAGE_BYTES:
            return {"questions": questions, "next_question": last_number}
        if text := _question(request, mailbox, question):
            questions.append(msgspec.Raw(text))
        size_bytes += len(text)
        last_number = number
    is_last_page = len(found) < page.limit
    next_question = record.questions if is_last_page else last_number
    return {"questions": questions, "next_question": next_question}


def _question(request: Request, mailbox: Mailbox, question: Question) -> bytes:
    """Return one element of `questions` as JSON; empty if a descendant's question has closed."""
    fields = {"index": question.index, "task": question.task.decode()}
    if question.node == OWN_NODE:
        return msgspec.json.encode(fields | {"generation": question.generation})
    node = read_descendant(mailbox, question.task, question.node)
    if node is None or not node.question:
        return b""
    return msgspec.json.encode(
        fields | {"question": question_fields(node, request.partition.clock)}
    )
