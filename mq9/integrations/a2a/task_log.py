"""Reads the tasks of a mailbox as A2A tasks: one task, its live events, and pages of tasks."""

import asyncio
import heapq
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, NamedTuple

from a2a.server.events import Event
from a2a.types import ListTasksRequest, ListTasksResponse, Task
from a2a.utils.constants import DEFAULT_LIST_TASKS_PAGE_SIZE
from a2a.utils.errors import InvalidParamsError
from a2a.utils.task import (
    ListTasksCursor,
    apply_history_length,
    decode_list_tasks_cursor,
    encode_list_tasks_cursor,
    validate_history_length,
    validate_page_size,
)

from mq9.client.requests.commands import CommandClient
from mq9.client.tasks.task import ENDED
from mq9.common.config.bounds import internal_bound
from mq9.integrations.a2a.records import (
    SHORTENED,
    a2a_state,
    as_events,
    caller_accepts_text,
    decode,
    question_event,
    read_events,
    read_task,
    state_name,
    subtask_question,
)

WAIT_S: Final = 30.0  # one TASK.GET waits this long
EVENTS_MAX: Final = internal_bound("a2a.task_log.events", 100)  # in one reply
_TASKS_MAX: Final = internal_bound("a2a.task_log.tasks", 1000)  # in one reply


class Position(NamedTuple):
    """What the reader of a task knows."""

    after: int  # the latest generation
    question: str = ""  # the id of the question of a subtask that is the status of the task
    questions_mark: str = ""  # for TASK.GET

    @classmethod
    def at(cls, reply: dict[str, Any]) -> Position:
        """Return the position of a reader that has seen this reply of TASK.GET."""
        question = subtask_question(reply)
        return cls(
            reply["generation"], question["id"] if question else "", reply.get("questions_mark", "")
        )


class NewEvents(NamedTuple):
    """The next events of a task."""

    position: Position  # after them
    # with their generations; the question of a subtask has that of the latest event
    events: list[tuple[int, Event]]
    has_ended: bool  # no more will come


async def next_events(
    client: CommandClient, mail_address: str, task_id: str, known: Position, wait_s: float
) -> NewEvents:
    """The events after a position.

    Waits up to `wait_s` if neither the task nor the questions of its subtasks have changed.
    """
    wait_ms = max(0, math.ceil(wait_s * 1000))
    request = {
        "after": known.after,
        "limit": EVENTS_MAX,
        "max_wait_ms": wait_ms,
        "questions_mark": known.questions_mark,
        "redact": True,
    }
    reply = await client.command(
        "TASK.GET", mail_address, task_id, fields=request, wait_s=wait_ms / 1000
    )
    with_text = await _needs_text(client, mail_address, task_id, reply)
    after, events = _new_events(task_id, known.after, reply, with_text=with_text)
    if after < reply["generation"]:  # a question must follow all events
        return NewEvents(Position(after), events, has_ended=False)
    position = Position.at(reply)._replace(after=after)
    status_is_outdated = bool(position.question) if events else position.question != known.question
    if status_is_outdated and a2a_state(reply) == "working":
        events.append((after, question_event(task_id, reply)))
    return NewEvents(position, events, reply["state"] in ENDED)


async def follow(
    client: CommandClient,
    mail_address: str,
    task_id: str,
    position: Position,
    *,
    quiet_s: float = WAIT_S,
) -> AsyncIterator[tuple[int, Event | None]]:
    """The events of a task with their generations, until it has ended.

    An event is None if the agent reports nothing: for the first time after `quiet_s`, and then
    after each WAIT_S.
    """
    now_s = asyncio.get_running_loop().time
    quiet_until_s = now_s() + quiet_s
    while True:
        position, events, has_ended = await next_events(
            client, mail_address, task_id, position, quiet_until_s - now_s()
        )
        for change in events:
            yield change
        if has_ended:
            return
        if events or now_s() >= quiet_until_s:
            quiet_until_s = now_s() + WAIT_S
            if not events:
                yield position.after, None


async def _needs_text(
    client: CommandClient, mail_address: str, task_id: str, reply: dict[str, Any]
) -> bool:
    """Return whether a reply of TASK.GET has a structured result for a caller that accepts text."""
    result = reply.get("result")
    if result is None or isinstance(result, str) or decode(result, task_id) is not None:
        return False
    beginning = await client.command("TASK.GET", mail_address, task_id, fields={"limit": 1})
    return caller_accepts_text(beginning)


def _new_events(
    task_id: str, after: int, reply: dict[str, Any], *, with_text: bool
) -> tuple[int, list[tuple[int, Event]]]:
    """The latest generation that the client knows now, and the events with their generations."""
    found: list[tuple[int, Event]] = []
    for each in reply["events"]:
        # the broker keeps the latest 1000 events
        if each["generation"] > after + 1 or each.get("event") == SHORTENED:
            latest = reply["generation"]
            task = read_task(task_id, reply, with_text=with_text)
            return latest, [*found, *((latest, event) for event in as_events(task))]
        after = each["generation"]
        found += [
            (after, event) for event in read_events(task_id, each, reply, with_text=with_text)
        ]
    return after, found


async def list_tasks(
    client: CommandClient,
    mail_address: str,
    request: ListTasksRequest,
    is_match: Callable[[dict[str, Any]], bool],
    read: Callable[[str], Awaitable[Task | None]],
) -> ListTasksResponse:
    """Return a page of the tasks for which `is_match` is true, the latest change first.

    `read` returns a complete task.
    """
    validate_history_length(request)
    if request.HasField("page_size"):
        validate_page_size(request.page_size)
    size = request.page_size or DEFAULT_LIST_TASKS_PAGE_SIZE
    cursor = None
    if request.page_token:
        cursor = decode_list_tasks_cursor(request.page_token)
        if cursor is None:
            raise InvalidParamsError("the page token is not valid")
    # The total needs all pages. One task beyond the page size shows that another page follows.
    total = 0
    found: list[ListTasksCursor] = []
    async for page in _scan(client, mail_address, request, is_match):
        total += len(page)
        found += [each for each in page if cursor is None or each.sort_key() < cursor.sort_key()]
        found = heapq.nlargest(size + 1, found, key=ListTasksCursor.sort_key)
    tasks = await asyncio.gather(*(read(each.task_id) for each in found[:size]))
    response = ListTasksResponse(page_size=size, total_size=total)
    for task in filter(None, tasks):
        if not request.include_artifacts:
            task.ClearField("artifacts")
        response.tasks.append(apply_history_length(task, request))
    if len(found) > size:
        response.next_page_token = encode_list_tasks_cursor(found[size - 1])
    return response


async def all_task_ids(client: CommandClient, mail_address: str) -> list[str]:
    """Return the ids of all tasks, the latest change first.

    A task that changes between two pages moves to the front, so the front is read again.
    """
    request = ListTasksRequest()
    updated_ms: dict[str, int] = {}
    while True:
        known = len(updated_ms)
        pages = [page async for page in _scan(client, mail_address, request, lambda _: True)]
        # Our cursors have milliseconds in this field.
        updated_ms |= {each.task_id: each.timestamp_ns or 0 for page in pages for each in page}
        if len(pages) == 1 or len(updated_ms) == known:
            return sorted(updated_ms, key=updated_ms.__getitem__, reverse=True)
        request.status_timestamp_after.FromMilliseconds(max(updated_ms.values()))


async def _scan(
    client: CommandClient,
    mail_address: str,
    request: ListTasksRequest,
    is_match: Callable[[dict[str, Any]], bool],
) -> AsyncIterator[list[ListTasksCursor]]:
    """Yield the positions of all matching tasks, page by page."""
    fields: dict[str, Any] = {"limit": _TASKS_MAX}
    state = state_name(request.status) if request.status else ""
    if state:
        fields |= {"state": state} if state in ENDED else {"state": "open", "why": True}
    if request.HasField("status_timestamp_after"):
        fields["since"] = request.status_timestamp_after.ToMilliseconds()
    while True:
        reply = await client.command("TASK.LIST", mail_address, fields=fields)
        tasks = [
            each for each in reply["tasks"] if is_match(each) and state in ("", _listed_state(each))
        ]
        yield [ListTasksCursor(each["updated_ms"], each["task"]) for each in tasks]
        if "next" not in reply:
            return
        fields["after"] = reply["next"]


def _listed_state(fields: dict[str, Any]) -> str:
    """The state that `read_task` gives to a task of a list, which has no questions."""
    state, has_question = a2a_state(fields), fields.get("waiting", {}).get("code") == "answer"
    return "input-required" if state == "working" and has_question else state
