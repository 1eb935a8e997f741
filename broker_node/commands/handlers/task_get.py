"""TASK.GET.{address}.{task}: the state of a task, its result and its events. It can wait for the next event."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from broker_node.commands.request import Request, id_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.scans import Scan
from broker_node.mailbox.task_store import TaskHead, TaskState
from broker_node.mailbox.task_watches import TaskWatch
from broker_node.mailbox.tasks import event_fields
from broker_node.partition import Partition
from mq9.clock import Clock, shown_ms
from mq9.errors import Mq9Error, error
from mq9.limits import FETCH_BYTES_MAX, FETCH_WAIT_MS_MAX, TASK_EVENTS_MAX
from mq9.protocol.replies import TEXT, message_reply, success
from mq9.protocol.requests import TaskGetRequest, bounded, decode, parse_fence, task_get_decoder
from mq9.storage.layout import TaskRow

_EVENTS_DEFAULT: Final = 100
_GENERATION_MAX: Final = 1 << 62


def handle(request: Request) -> None:
    """Reply: `{error, task, state, generation, attempt, created_ms, updated_ms, events, ...}`."""
    body = decode(task_get_decoder, request.payload)
    partition = request.partition
    task = id_in(request.argument)
    mailbox = request.mailbox()
    wait_ms = bounded("max_wait_ms", body.max_wait_ms, 0, 0, FETCH_WAIT_MS_MAX)
    after = bounded("after", body.after, 0, 0, _GENERATION_MAX)

    def on_news(failure: Mq9Error | None) -> None:
        if failure is not None:
            request.fail(failure)
        else:
            partition.mailboxes.scans.run(
                request.client.id, _reply(request, mailbox, task, body, after), request.fail, watch.account
            )

    watch = TaskWatch(mailbox, task, after, request.client.id, on_news, request.account.name)
    wait = partial(partition.tasks.watches.wait, watch, wait_ms)
    if task in mailbox.tasks:  # an earlier request of this client may have caused the change that is not durable yet
        partition.run_after_commit(mailbox, wait, request.fail)
    else:
        wait()


def _reply(request: Request, mailbox: Mailbox, task: bytes, body: TaskGetRequest, after: int) -> Scan:
    store = request.partition.tasks.store
    head = None if mailbox.is_removed else store.read_head(mailbox, task)
    if head is None:
        raise error("TASK_NOT_FOUND", task=task.decode("utf-8", "replace"))
    if head.state is TaskState.WORKING:
        request.partition.groups.find(mailbox, head.group or "")  # after a restart, this lets the lease of the worker end
    fields = describe(task, head, request.partition.clock)
    limit = bounded("limit", body.limit, _EVENTS_DEFAULT, 0, TASK_EVENTS_MAX)
    found = store.read_events(mailbox, task, after, head.generation, limit, FETCH_BYTES_MAX // 2) if limit else []
    budget = FETCH_BYTES_MAX // 2
    events = []
    for generation, event in found:
        each = event_fields(generation, event, request.partition.clock)
        if event.msg_id:
            budget -= _add_message(request.partition, mailbox, event.tier, event.msg_id, each)
            yield 1
        events.append(each)
        if budget <= 0:
            break  # the client gets the rest with `after`
    yield len(found)
    result = store.read_json(mailbox, task, TaskRow.RESULT)
    snapshot = None
    if body.fence:
        request.partition.tasks.check_fence(mailbox, task, parse_fence(body.fence))
        snapshot = store.read_json(mailbox, task, TaskRow.SNAPSHOT)
    optional = {"result": result, "snapshot": snapshot}
    request.respond(success(**fields, events=events, **{name: value for name, value in optional.items() if value is not None}))


def _add_message(partition: Partition, mailbox: Mailbox, tier: int, msg_id: int, fields: dict[str, object]) -> int:
    """Add the message that caused an event, if it still exists. Returns its size."""
    message = partition.reader.read(mailbox, tier, msg_id, partition.clock.wall_ms())
    if message is None:
        return 0
    reply = message_reply(tier, msg_id, message, 0, TEXT)
    fields["message"] = {"payload": reply.payload, "payload_encoding": reply.payload_encoding, "headers": reply.headers}
    return len(message.payload)


def describe(task: bytes, head: TaskHead, clock: Clock) -> dict[str, Any]:
    """The state of a task as fields of a reply."""
    fields: dict[str, Any] = {
        "task": task.decode(),
        "state": head.state,
        "generation": head.generation,
        "attempt": head.attempt,
        "created_ms": shown_ms(clock, head.created_ms),
        "updated_ms": shown_ms(clock, head.updated_ms),
    }
    optional = {
        "reason": head.reason,
        "session": head.opening.session.decode("utf-8", "replace"),
        "deadline_ms": shown_ms(clock, head.deadline_ms),
        "due_ms": shown_ms(clock, head.delayed_ms),
        "moved_to": head.moved_to.decode("utf-8", "replace"),
        "result_object": head.object_bytes is not None,
    }
    return fields | {name: value for name, value in optional.items() if value}
