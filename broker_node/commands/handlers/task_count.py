"""TASK.COUNT.{address}: how many tasks match a filter, by state and by error."""

from __future__ import annotations

from collections import Counter
from typing import Final

import msgspec

from broker_node.base.scans import Scan
from broker_node.commands.cursors import decode_cursor, encode_cursor
from broker_node.commands.request import Request
from broker_node.mailbox.reports.task_search import CHUNK_ROWS, TaskSearch, check_times, error_group
from mq9.limits import ERROR_GROUPS_MAX, TASK_SEARCH_CHUNKS
from mq9.protocol.replies import success
from mq9.protocol.requests import Count, TaskCountRequest, decode
from mq9.protocol.task_states import TaskState


class _Cursor(msgspec.Struct, array_like=True):
    """The sums so far."""

    position: bytes = b""
    states: dict[TaskState, Count] = {}
    errors: dict[str, Count] = {}


_decoder: Final = msgspec.json.Decoder(TaskCountRequest)


def handle(request: Request) -> None:
    """Reply: `{error, total, states, errors, next?}`. The sums include those of the earlier replies."""
    body, mailbox = decode(_decoder, request.payload), request.mailbox()
    cursor = decode_cursor(body.after, _Cursor())
    check_times(body.filter)
    search = TaskSearch(request.partition, mailbox, body.filter, cursor.position)
    # A working task can change and still match. With a time filter, the walk by time of change is much shorter.
    search.is_exhaustive = TaskState.WORKING in search.states and not (
        body.filter.since or body.filter.until
    )
    request.partition.run_scan(request, mailbox, _count(request, search, cursor))


def _count(request: Request, search: TaskSearch, cursor: _Cursor) -> Scan:
    states, errors = Counter(cursor.states), Counter(cursor.errors)
    for _ in range(TASK_SEARCH_CHUNKS):
        for task in search.next_tasks(request.mailbox()):
            states[task.head.state] += 1
            if task.head.state is TaskState.FAILED:
                errors[error_group(task.head.reason)] += 1
        yield CHUNK_ROWS
        if search.has_ended:
            break
    largest = dict(errors.most_common(ERROR_GROUPS_MAX))
    more = (
        {}
        if search.has_ended
        else {"next": encode_cursor(_Cursor(search.position, dict(states), largest))}
    )
    groups = [{"group": group, "count": count} for group, count in largest.items()]
    request.respond(success(total=states.total(), states=dict(states), errors=groups, **more))
