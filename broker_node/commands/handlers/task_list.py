"""TASK.LIST.{address}: list the tasks of a mailbox, with the latest change first."""

import base64
import binascii
import codecs
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from broker_node.access.control import Need
from broker_node.access.rules.principal import Author
from broker_node.base.scans import Scan
from broker_node.commands.handlers.task_get import describe_task
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.answerable import AnswerableQuestions
from broker_node.mailbox.reports.task_search import CHUNK_ROWS, TaskSearch
from broker_node.mailbox.reports.waiting import WaitExplainer
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.question_index import asking_tasks
from broker_node.mailbox.tasks.redaction import redacted_record
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.partitions.partition import Partition
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import INPUT_PREVIEW_CHARS, TASK_LIST_CHUNKS, TREE_PAGE_BYTES
from mq9.errors import error
from mq9.protocol.headers import is_sealed, object_in
from mq9.protocol.options import is_task_id
from mq9.protocol.replies import success
from mq9.protocol.requests import TaskFilter, TaskListRequest, bounded, decode, task_list_decoder

_PAGE_DEFAULT: Final = 100
_PAGE_MAX: Final = 1000
_ROWS_WITH_REASON: Final = 16  # With `why`, a task counts as this many rows of a scan.
# One request with `answerable` examines so many tasks that have questions.
_ASKING_ROWS_MAX: Final = internal_bound("reply.task_list.asking_rows", 1000)
_UTF8_BYTES_PER_CHAR_MAX: Final = 4


def handle(request: Request) -> None:
    """Reply: `{error, tasks, next?}`; pass `next` as `after` to get the next page."""
    body = decode(task_list_decoder, request.payload)
    mailbox = request.mailbox()
    try:
        after = base64.urlsafe_b64decode(body.after) if body.after else b""
    except binascii.Error, ValueError:
        raise error("INVALID_REQUEST", reason="after is not a `next` of this command") from None
    if body.answerable:
        scan = _list_answerable(request, mailbox, body, _answerable(request, mailbox, body), after)
    else:
        scan = _list(request, mailbox, body, TaskSearch(request.partition, mailbox, body, after))
    request.partition.run_scan(request, mailbox, scan)


def check_answerable(request: Request, body: TaskListRequest) -> Author:
    """Return the user of a request with `answerable`. Raises an Mq9Error if it is not valid."""
    others = [name for name in TaskFilter.__struct_fields__ if name != "id"]
    if any(getattr(body, name) is not None for name in others):
        raise error("INVALID_REQUEST", reason="answerable permits no other filter than id")
    if request.author is None:
        raise error(
            "FORBIDDEN", reason="answerable needs a user, or the key of `mq9 console --key`"
        )
    return request.author


def _answerable(request: Request, mailbox: Mailbox, body: TaskListRequest) -> AnswerableQuestions:
    """Return the client's view of the questions, once their index is complete."""
    user, access = check_answerable(request, body), request.broker.access
    if refusal := request.refusal([Need("send", mailbox.address)]):
        raise error("FORBIDDEN", reason=refusal.reason)
    if not body.id:
        request.partition.tasks.backfill.require(mailbox, of_questions=True)
    known_id = (body.id or "").encode()
    return AnswerableQuestions(access, request.partition.clock, mailbox, user, known_id)


def _list_answerable(
    request: Request,
    mailbox: Mailbox,
    body: TaskListRequest,
    answerable: AnswerableQuestions,
    after: bytes,
) -> Scan:
    """Reply with the tasks whose questions the client may answer, the oldest task first."""
    if body.id:
        rows = [(b"", body.id.encode())] if is_task_id(body.id.encode()) else []
    else:
        rows = asking_tasks(mailbox, after, _ASKING_ROWS_MAX)
    found: list[dict[str, Any]] = []
    following: dict[str, str] = {}
    for count, (position, task) in enumerate(rows, 1):
        record = TaskStore.read_record(mailbox, task)
        if record is not None and (fields := (yield from answerable.fields_of(task, record))):
            if not request.is_receiver(mailbox):
                record = redacted_record(record)
            found.append(describe_task(task, record, request.partition.clock) | fields)
        is_full = len(found) == page_limit(body) or answerable.size_bytes >= TREE_PAGE_BYTES
        if position and (is_full or count == _ASKING_ROWS_MAX):
            following["next"] = base64.urlsafe_b64encode(position).decode()
            break
    request.respond(success(tasks=found, **following))


def page_limit(body: TaskListRequest) -> int:
    """Return the greatest number of tasks in one reply."""
    return bounded("limit", body.limit, _PAGE_DEFAULT, 1, _PAGE_MAX)


def _has_confirmed_filter(body: TaskListRequest) -> bool:
    """Return whether the body has a filter for which clients expect `filtered` in the reply."""
    return any(
        each is not None
        for each in (body.msg_id, body.tags, body.waiting, body.error, body.error_group)
    )


def _list(request: Request, mailbox: Mailbox, body: TaskListRequest, search: TaskSearch) -> Scan:
    partition, limit = request.partition, page_limit(body)
    found: list[dict[str, Any]] = []
    per_step = CHUNK_ROWS // _ROWS_WITH_REASON if body.why else limit
    for _ in range(TASK_LIST_CHUNKS):
        tasks = list(islice(search.next_tasks(mailbox), min(limit - len(found), per_step)))
        reasons = (
            WaitExplainer(partition, mailbox, is_receiver=True) if body.why and tasks else None
        )
        found += [_entry(partition, mailbox, task, reasons) | _worker(body, task) for task in tasks]
        yield CHUNK_ROWS
        if search.has_ended or len(found) == limit:
            break
    fields: dict[str, object] = {"tasks": sorted(found, key=itemgetter("updated_ms"), reverse=True)}
    if not search.has_ended:
        fields["next"] = base64.urlsafe_b64encode(search.position).decode()
    if _has_confirmed_filter(body):
        fields["filtered"] = True
    request.respond(success(**fields))


def _entry(
    partition: Partition, mailbox: Mailbox, task: Task, reasons: WaitExplainer | None
) -> dict[str, Any]:
    entry = describe_task(task.id, task.record, partition.clock)
    if reasons is None:
        return entry
    if task.record.retries:
        entry["retries"] = task.record.retries  # TASK.BULK takes it with its `tasks`.
    if preview := _preview(partition, mailbox, task):
        entry["input_preview"] = preview
    return entry | reasons.fields(task)


def _worker(body: TaskListRequest, task: Task) -> dict[str, str]:
    """Confirm the filter `worker`, which a broker of release 0.11 ignores."""
    return {} if body.worker is None else {"worker": task.record.attempts[-1].worker}


def _preview(partition: Partition, mailbox: Mailbox, task: Task) -> str:
    """Return the beginning of the input as one line; empty unless it is plain text or JSON."""
    first = partition.tasks.inputs.find(mailbox, task)
    if first is None or is_sealed(first.message.header) or object_in(first.message.header):
        return ""
    payload = first.message.payload
    try:
        # Unlike `bytes.decode`, this accepts a last character that the slice has cut.
        text, used_bytes = codecs.utf_8_decode(
            payload[: _UTF8_BYTES_PER_CHAR_MAX * INPUT_PREVIEW_CHARS]
        )
    except UnicodeDecodeError:
        return ""
    line = " ".join(text.split())
    is_complete = used_bytes == len(payload) and len(line) <= INPUT_PREVIEW_CHARS
    return line if is_complete else line[: INPUT_PREVIEW_CHARS - 1] + "…"
