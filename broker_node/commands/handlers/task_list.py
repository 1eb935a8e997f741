"""TASK.LIST.{address}: the tasks of a mailbox, the latest change first."""

from __future__ import annotations

import base64
import binascii
from typing import Any, Final

from broker_node.base.scans import Scan
from broker_node.commands.handlers.task_get import describe
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.waiting import Reasons, key_of
from broker_node.mailbox.tasks.task_store import Task
from broker_node.partitions.partition import Partition
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_range, pack_u64, task_order_key, unpack_task_order_key
from mq9.clock import Clock, stored_ms
from mq9.errors import error
from mq9.limits import QUERY_SCAN_MAX
from mq9.protocol.replies import success
from mq9.protocol.requests import TaskListRequest, bounded, decode, milliseconds_since, task_list_decoder
from mq9.protocol.task_states import ENDED, TaskState

_PAGE_DEFAULT: Final = 100
_PAGE_MAX: Final = 1000
_CHUNK: Final = 128
_CHUNK_WITH_INPUTS: Final = 16  # the fair key of a task is in its first message
_POSITION_BYTES_MAX: Final = 400  # the client sends it, and the store rejects very long keys
_OPEN: Final = "open"


def handle(request: Request) -> None:
    """Reply: `{error, tasks, next?}`; pass `next` as `after` to get the next page."""
    body = decode(task_list_decoder, request.payload)
    mailbox = request.mailbox()
    try:
        after = base64.urlsafe_b64decode(body.after) if body.after else b""
    except (binascii.Error, ValueError):
        raise error("INVALID_REQUEST", reason="after is not a `next` of this command") from None
    request.partition.run_scan(request, mailbox, _list(request, mailbox, body, after))


def parse_states(state: list[str] | str | None) -> frozenset[str]:
    """The states that a request names; all if it names none. Raises INVALID_REQUEST."""
    names = [state] if isinstance(state, str) else state or list(TaskState)
    states = frozenset(names)
    if _OPEN in states:
        states = states - {_OPEN} | (frozenset(TaskState) - ENDED)
    if not states <= frozenset(TaskState):
        raise error("INVALID_REQUEST", reason=f"state must be {_OPEN}, {', '.join(TaskState)}")
    return states


def page_limit(body: TaskListRequest) -> int:
    """The most tasks in one reply."""
    return bounded("limit", body.limit, _PAGE_DEFAULT, 1, _PAGE_MAX)


class _Filter:
    """The conditions of a request."""

    def __init__(self, partition: Partition, mailbox: Mailbox, body: TaskListRequest) -> None:
        self._partition = partition
        self._mailbox = mailbox
        self._states = parse_states(body.state)
        self._session = (body.session or "").encode()
        self._id_prefix = (body.id or "").encode()
        self._fair_key = body.key
        self.since_ms = 0 if body.since is None else stored_ms(partition.clock, milliseconds_since(body.since))

    def find(self, task_id: bytes) -> Task | None:
        """The task, if it matches. The conditions that need fewer rows come first."""
        if not task_id.startswith(self._id_prefix):
            return None
        head = self._partition.tasks.store.read_head(self._mailbox, task_id)
        if head is None or head.state not in self._states:
            return None
        if self._session and self._session != head.opening.session:
            return None
        task = Task(task_id, head)
        if self._fair_key and self._fair_key != key_of(self._partition, self._mailbox, task):
            return None
        return task


def _first_key(clock: Clock, mailbox: Mailbox, body: TaskListRequest, after: bytes) -> bytes:
    """Where the scan begins. The latest change has the lowest key, so `until` skips rows."""
    key = mailbox_range(mailbox.id)[0]
    if after:
        key += after[:_POSITION_BYTES_MAX] + b"\0"
    if body.until is None:
        return key
    until_ms = max(0, stored_ms(clock, milliseconds_since(body.until)))
    return max(key, task_order_key(mailbox.id, until_ms, b""))


def _list(request: Request, mailbox: Mailbox, body: TaskListRequest, after: bytes) -> Scan:
    partition, limit = request.partition, page_limit(body)
    wanted = _Filter(partition, mailbox, body)
    key = _first_key(partition.clock, mailbox, body, after)
    stop = mailbox_range(mailbox.id)[1]
    chunk = _CHUNK_WITH_INPUTS if body.why or body.key else _CHUNK
    found: list[dict[str, Any]] = []
    has_more = True
    for _ in range(QUERY_SCAN_MAX // _CHUNK):
        rows = [] if mailbox.is_removed else mailbox.backend.store.keys(Table.TASK_ORDER, key, stop, chunk)
        has_more = len(rows) == chunk
        reasons = Reasons(partition, mailbox, is_receiver=True) if body.why and rows else None
        for row_key in rows:
            updated_ms, task_id = unpack_task_order_key(row_key)
            if updated_ms < wanted.since_ms:
                has_more = False  # all further tasks are older
                break
            key = row_key + b"\0"
            if (task := wanted.find(task_id)) is not None:
                found.append(_entry(task, partition.clock, reasons))
            if len(found) >= limit:
                break
        yield 2 * _CHUNK
        if not has_more or len(found) >= limit:
            break
    request.respond(_reply(found, key if has_more or len(found) >= limit else b""))


def _entry(task: Task, clock: Clock, reasons: Reasons | None) -> dict[str, Any]:
    entry = describe(task.id, task.head, clock)
    return entry if reasons is None else entry | reasons.fields(task)


def _reply(tasks: list[dict[str, Any]], next_key: bytes) -> bytes:
    """`next_key` is empty after the last page. The client gets it without the id of the mailbox and the final 0."""
    if not next_key:
        return success(tasks=tasks)
    position = next_key[len(pack_u64(0)) : -1]
    return success(tasks=tasks, next=base64.urlsafe_b64encode(position).decode())
