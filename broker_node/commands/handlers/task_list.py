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
from broker_node.mailbox.tasks.task_store import ENDED, Task, TaskState
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_range, pack_u64, task_order_key, unpack_task_order_key
from mq9.clock import stored_ms
from mq9.errors import error
from mq9.limits import QUERY_SCAN_MAX
from mq9.protocol.replies import success
from mq9.protocol.requests import TaskListRequest, bounded, decode, milliseconds_since, task_list_decoder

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


def _list(request: Request, mailbox: Mailbox, body: TaskListRequest, after: bytes) -> Scan:
    partition, limit, states = request.partition, page_limit(body), parse_states(body.state)
    session, prefix = (body.session or "").encode(), (body.id or "").encode()
    clock = partition.clock
    since_ms = stored_ms(clock, milliseconds_since(body.since)) if body.since is not None else 0
    start, stop = mailbox_range(mailbox.id)
    key = start + after[:_POSITION_BYTES_MAX] + b"\0" if after else start
    if body.until is not None:
        key = max(key, task_order_key(mailbox.id, max(0, stored_ms(clock, milliseconds_since(body.until))), b""))
    chunk = _CHUNK_WITH_INPUTS if body.why or body.key else _CHUNK
    found: list[dict[str, Any]] = []
    rows: list[bytes] = []
    for _ in range(QUERY_SCAN_MAX // _CHUNK):
        rows = [] if mailbox.is_removed else mailbox.backend.store.keys(Table.TASK_ORDER, key, stop, chunk)
        reasons = Reasons(partition, mailbox, is_receiver=True) if body.why and rows else None
        for row_key in rows:
            updated_ms, task = unpack_task_order_key(row_key)
            if updated_ms < since_ms:
                rows = []
                break
            head = partition.tasks.store.read_head(mailbox, task) if task.startswith(prefix) else None
            key = row_key + b"\0"
            if head is None or head.state not in states or session not in (b"", head.opening.session):
                continue
            if not body.key or body.key == key_of(partition, mailbox, Task(task, head)):
                found.append(describe(task, head, clock) | (reasons.fields(Task(task, head)) if reasons else {}))
            if len(found) >= limit:
                break
        yield 2 * _CHUNK
        if len(rows) < chunk or len(found) >= limit:
            break
    is_complete = len(rows) < chunk and len(found) < limit
    following = {} if is_complete else {"next": base64.urlsafe_b64encode(key[len(pack_u64(0)) : -1]).decode()}
    request.respond(success(tasks=found, **following))
