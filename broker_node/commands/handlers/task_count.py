"""TASK.COUNT.{address}: count the tasks that match a filter, by state and by error."""

from collections import Counter
from typing import Final

import msgspec

from broker_node.base.scans import Scan
from broker_node.commands.cursors import decode_cursor, encode_cursor
from broker_node.commands.request import Request
from broker_node.mailbox.reports.task_search import CHUNK_ROWS, TaskSearch, check_times, error_group
from broker_node.mailbox.state.task_record import TaskRecord
from mq9.common.config.limits import ERROR_GROUPS_MAX, TASK_SEARCH_CHUNKS
from mq9.protocol.replies import success
from mq9.protocol.requests import Count, TaskCountRequest, decode
from mq9.protocol.task_states import TaskState

_EXAMPLES_MAX: Final = 3  # The different reasons that are kept for one group.
_EXAMPLE_CHARS: Final = 300
_GROUPS_WITH_EXAMPLES: Final = 10  # Only the largest groups have some, so the cursor stays small.


class _Cursor(msgspec.Struct, array_like=True):
    """The position of the search, and the counts up to there."""

    position: bytes = b""
    states: dict[TaskState, Count] = {}
    errors: dict[str, Count] = {}
    paused: Count = 0
    examples: dict[str, list[str]] = {}  # By group.


_decoder: Final = msgspec.json.Decoder(TaskCountRequest)


def handle(request: Request) -> None:
    """Reply: `{error, total, states, errors, paused?, examples?, partial?, next?}`.

    It includes all earlier pages. With `partial`, groups of errors were dropped, and the counts of
    the others are minimums.
    """
    body, mailbox = decode(_decoder, request.payload), request.mailbox()
    cursor = decode_cursor(body.after, _Cursor())
    check_times(body.filter)
    search = TaskSearch(request.partition, mailbox, body.filter, cursor.position)
    # A working task can change and still match, which moves it in the index by time of change. So
    # the search walks all tasks by id, unless a time filter makes that index much shorter.
    has_time_filter = body.filter.since or body.filter.until
    search.is_exhaustive = TaskState.WORKING in search.states and not has_time_filter
    request.partition.run_scan(request, mailbox, _count(request, search, cursor))


def _count(request: Request, search: TaskSearch, cursor: _Cursor) -> Scan:
    states, errors = Counter(cursor.states), Counter(cursor.errors)
    for _ in range(TASK_SEARCH_CHUNKS):
        for task in search.next_tasks(request.mailbox()):
            states[task.record.state] += 1
            cursor.paused += task.record.pause is not None
            if task.record.state is TaskState.FAILED:
                group = error_group(task.record.reason)
                errors[group] += 1
                _add_example(cursor.examples.setdefault(group, []), task.record)
        yield CHUNK_ROWS
        if search.has_ended:
            break
    largest = dict(errors.most_common(ERROR_GROUPS_MAX))
    examples = {
        group: cursor.examples.get(group, []) for group in list(largest)[:_GROUPS_WITH_EXAMPLES]
    }
    more: dict[str, object] = {}
    if cursor.paused:
        more["paused"] = cursor.paused
    if examples:
        more["examples"] = examples
    if sum(largest.values()) < states[TaskState.FAILED]:
        more["partial"] = True
    if not search.has_ended:
        following = _Cursor(search.position, dict(states), largest, cursor.paused, examples)
        more["next"] = encode_cursor(following)
    groups = [{"group": group, "count": count} for group, count in largest.items()]
    request.respond(success(total=states.total(), states=dict(states), errors=groups, **more))


def _add_example(examples: list[str], record: TaskRecord) -> None:
    text = record.reason.strip()[:_EXAMPLE_CHARS]
    if len(examples) < _EXAMPLES_MAX and text not in examples:
        examples.append(text)
