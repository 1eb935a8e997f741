"""TASK.GET.{address}.{task}: read the state of a task, its result and its events.

The request can wait for an event after the generation `after`. The reply shows only durable state,
so that no crash undoes what a client has seen. Most fields are optional, and cost nothing unless
the body asks for them. With a fencing token, a worker also gets what it needs for a replay.
"""

from copy import copy
from functools import partial
from typing import Any, Final

import msgspec

from broker_node.access.control import Need
from broker_node.base.scans import Scan
from broker_node.commands.answer_rights import right_to_answer
from broker_node.commands.error_texts import reads_errors, reads_errors_of
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from broker_node.commands.visibility import may_find, visible_routing
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.crowding import has_backlog, has_successor, is_blocked
from broker_node.mailbox.reports.open_questions import oldest_questions, questions_mark
from broker_node.mailbox.reports.unread_signals import unread_signals
from broker_node.mailbox.reports.waiting import WaitExplainer
from broker_node.mailbox.state.task_record import OWN_NODE, Task, TaskEvent, TaskRecord
from broker_node.mailbox.state.task_watch import TaskWatch
from broker_node.mailbox.tasks.answer_log import read_answers
from broker_node.mailbox.tasks.attempt_log import attempts_of
from broker_node.mailbox.tasks.events import event_fields
from broker_node.mailbox.tasks.inputs import kept_input
from broker_node.mailbox.tasks.redaction import has_raised_reason, redacted_event, redacted_record
from broker_node.mailbox.tasks.task_store import TaskStore, keep_ms, snapshot_key
from broker_node.mailbox.tasks.tree import open_questions, own_node
from broker_node.partitions.partition import Partition
from broker_node.storage.layout import TaskRow
from mq9.common.base.clock import Clock, shown_ms
from mq9.common.config.features import SETTLED_CLEANUPS
from mq9.common.config.limits import (
    FETCH_BYTES_MAX,
    FETCH_WAIT_MS_MAX,
    PAYLOAD_BYTES_HARD_MAX,
    SCAN_ROW_BYTES,
    TASK_EVENTS_MAX,
)
from mq9.errors import Mq9Error, error
from mq9.protocol.message import Fetched
from mq9.protocol.replies import TEXT, message_reply, success
from mq9.protocol.requests import TaskGetRequest, bounded, decode, parse_fence, task_get_decoder
from mq9.protocol.task_states import TaskState

_EVENTS_DEFAULT: Final = 100
_GENERATION_MAX: Final = 1 << 62
_AFTER_ALL: Final = 1 << 31  # From this generation on, `after` means the end of the task.


def handle(request: Request) -> None:
    """Reply: `{error, task, state, generation, attempt, created_ms, updated_ms, events, ...}`."""
    body = decode(task_get_decoder, request.payload)
    partition = request.partition
    task = task_in(request)
    mailbox = request.mailbox()
    wait_ms = bounded("max_wait_ms", body.max_wait_ms, 0, 0, FETCH_WAIT_MS_MAX)
    after = bounded("after", body.after, 0, 0, _GENERATION_MAX)
    if mailbox.definition.restore is not None and 0 < after < _AFTER_ALL:
        _check_not_undone(partition, mailbox, task, after)
    watch = TaskWatch(
        mailbox, task, after, request, partial(_on_news, request, mailbox, task, body)
    )
    if body.questions_mark is not None:
        watch.has_news = partial(
            _has_news, partition.tasks.store, mailbox, task, after, body.questions_mark
        )
    partition.run_after_task(
        mailbox, task, partial(partition.tasks.watches.wait, watch, wait_ms), request.fail
    )


def _check_not_undone(partition: Partition, mailbox: Mailbox, task: bytes, after: int) -> None:
    """Raise TASK_CHANGED if the client has seen events that a restore has undone.

    New events get the same numbers again, and the client would skip them.
    """
    found = partition.tasks.store.find(mailbox, task)
    if found is None or found.record.moved_to:
        return
    if after > found.record.generation:
        raise error(
            "TASK_CHANGED", task=task.decode("utf-8", "replace"), generation=found.record.generation
        )


def _has_news(store: TaskStore, mailbox: Mailbox, task: bytes, after: int, mark: str) -> bool:
    """Return whether the task has changed, or a question in its tree has opened or closed."""
    record = store.durable_record(mailbox, task)
    return (
        record is None
        or record.has_ended
        or record.generation > after
        or questions_mark(record) != mark
    )


def _on_news(
    request: Request, mailbox: Mailbox, task: bytes, body: TaskGetRequest, failure: Mq9Error | None
) -> None:
    """Reply after the wait. A reply with events or a large result is built as a scan."""
    if failure is not None:
        request.fail(failure)
        return

    # Shortcut: a caller that waits only for a small result gets it at once, without a scan.
    is_inspection = body.why or body.details or body.answers
    wants_more = is_inspection or body.fence or body.queue or body.questions_mark is not None
    if body.limit == 0 and not wants_more:
        try:
            record = _durable_record(request, mailbox, task)
            if record.result_size <= SCAN_ROW_BYTES:
                if record.reason and not reads_errors_of(request, mailbox, record, body):
                    record = redacted_record(record)
                fields = _described(request, task, record)
                fields["events"] = ()
                _respond(request, mailbox, task, fields, is_read=True)
                return
        except Mq9Error as raised:
            request.fail(raised)
            return

    scan = _reply(request, mailbox, task, body)
    request.partition.mailboxes.scans.run(
        request.client.id, scan, request.fail, request.account.name
    )


def _described(request: Request, task: bytes, record: TaskRecord) -> dict[str, Any]:
    """Return the fields of a task. A worker that passes on its reason needs `raised`."""
    fields = describe_task(task, record, request.partition.clock)
    if record.reason and record.has_ended and has_raised_reason(record):
        fields["raised"] = True
    return fields


def _durable_record(request: Request, mailbox: Mailbox, task: bytes) -> TaskRecord:
    """Return the durable state of a task. Raises an Mq9Error if the task does not exist."""
    record = request.partition.tasks.store.get_durable(mailbox, task)
    if not mailbox.groups_loaded and record.state is TaskState.WORKING:
        # After a restart, the lease of the worker can end only once the groups are loaded. Loading
        # them can change the task, and that change is not durable yet, so the reply uses a copy.
        record = copy(record)
        request.partition.groups.load(mailbox)
    return record


def _reply(request: Request, mailbox: Mailbox, task: bytes, body: TaskGetRequest) -> Scan:
    """Collect all fields that the request asks for, and reply."""
    store = request.partition.tasks.store
    record = _durable_record(request, mailbox, task)
    hides_errors = not reads_errors_of(request, mailbox, record, body)
    if hides_errors:
        record = redacted_record(record)
    fields = _state_fields(request, mailbox, task, record, body)

    limit = bounded("limit", body.limit, _EVENTS_DEFAULT, 0, TASK_EVENTS_MAX)
    after = min(body.after or 0, _GENERATION_MAX)
    # The events get one half of the reply, and their messages the other half.
    found = (
        store.read_events(mailbox, task, after, record.generation, limit, FETCH_BYTES_MAX // 2)
        if limit
        else []
    )
    message_bytes_left = FETCH_BYTES_MAX // 2
    events = fields["events"] = []
    shows_users = body.details and reads_errors(request, mailbox, redact=body.redact)
    for generation, event in found:
        visible = redacted_event(event, record) if hides_errors else event
        shown = event_fields(generation, visible, request.partition.clock)
        if shows_users and event.by:
            shown["by"] = event.by
        if event.msg_id:
            message_bytes_left -= _add_message(request.partition, mailbox, task, event, shown)
            yield 1
        events.append(shown)
        if message_bytes_left <= 0:
            break  # The client gets the rest with `after`.
    nodes_read = record.family.descendants if body.queue and record.family is not None else 0
    rows_read = len(fields.get("questions", ())) + len(fields.get("answers", ()))
    yield len(found) + nodes_read + rows_read

    if _shows_unread_signals(record, body):
        fields |= yield from unread_signals(store, mailbox, task, request.partition.clock)

    if body.fence:
        request.partition.tasks.check_fence(mailbox, task, parse_fence(body.fence))
        fields |= _replay_fields(request.partition, mailbox, task, body)

    # The task can be evicted while this scan waits. Then this raises an error, so that the task
    # does not seem to have no result.
    store.get_durable(mailbox, task)
    is_inspection = body.why or body.details or body.answers
    _respond(request, mailbox, task, fields, is_read=not is_inspection)


def _shows_unread_signals(record: TaskRecord, body: TaskGetRequest) -> bool:
    wants_signals = body.details or (body.why and record.has_ended)
    return bool(wants_signals and record.log is not None and record.log.signals)


def _replay_fields(
    partition: Partition, mailbox: Mailbox, task: bytes, body: TaskGetRequest
) -> dict[str, Any]:
    """Return what the worker of the task needs for a replay."""
    fields = snapshot_fields(partition, mailbox, task, reads_objects=bool(body.objects))
    record = partition.tasks.store.get_durable(mailbox, task)
    fields |= _counts(record)
    if not record.has_new_keys:
        fields["shared_keys"] = True
    elif record.log is not None and record.log.round:
        # The worker needs the round for its keys, and reads it only if the task has steps.
        fields.setdefault("steps", 1)
    return fields


def _state_fields(
    request: Request, mailbox: Mailbox, task: bytes, record: TaskRecord, body: TaskGetRequest
) -> dict[str, Any]:
    """Return the state of the task, with the optional fields that need no scan."""
    fields = _described(request, task, record)
    if body.why or body.details:
        is_receiver = reads_errors(request, mailbox, redact=body.redact)
        fields |= _why(request, mailbox, Task(task, record), is_receiver=is_receiver)
        if body.details:
            fields |= _details(request, mailbox, Task(task, record), is_receiver=is_receiver)
    has_answers = record.answers or record.descendant_answers
    # Clients learn from this field that the broker enforces approvers, so it can be empty.
    if body.answers or (has_answers and (body.why or body.details)):
        fields["answers"] = [each.fields() for each in read_answers(mailbox, task)]
    if body.expiry:
        fields["expires_ms"] = _expires_ms(mailbox, record, request.partition.clock)
    if body.queue and request.is_receiver(mailbox):
        fields |= _queue_fields(request, mailbox, Task(task, record))
    if body.questions_mark is not None:
        questions = oldest_questions(mailbox, task, record, request.partition.clock)
        fields |= {"questions": questions, "questions_mark": questions_mark(record)}
        if len(questions) < len(open_questions(record)):
            fields["more_questions"] = True
    return fields


def _why(request: Request, mailbox: Mailbox, task: Task, *, is_receiver: bool) -> dict[str, Any]:
    """Return the fields that say why the task waits, and why this agent has it."""
    reasons = WaitExplainer(
        request.partition,
        mailbox,
        is_receiver=is_receiver,
        may_find=partial(may_find, request.access),
    )
    fields = reasons.fields(task)
    if (choice := task.record.opening.choice) is not None:
        fields["routing"] = visible_routing(request.access, choice.routing)
    if OWN_NODE in open_questions(task.record):
        fields |= right_to_answer(request, mailbox, own_node(mailbox, task.id, task.record))
    return fields


def _expires_ms(mailbox: Mailbox, record: TaskRecord, clock: Clock) -> int:
    """Return when the task will be removed. An open task is treated as if it ended now."""
    ended_ms = record.updated_ms if record.has_ended else clock.wall_ms()
    kept_until_ms = ended_ms + keep_ms(mailbox)
    if mailbox.definition.expires_ms:
        kept_until_ms = min(kept_until_ms, mailbox.definition.expires_ms)
    return shown_ms(clock, kept_until_ms)


def _counts(record: TaskRecord) -> dict[str, int]:
    """Return the numbers of steps and signals, without those that are 0."""
    if record.log is None:
        return {}
    counts = {"steps": record.log.count, "signals": record.log.signals}
    return {name: count for name, count in counts.items() if count}


def _queue_fields(request: Request, mailbox: Mailbox, task: Task) -> dict[str, bool]:
    """Return the fields that say whether other work is waiting behind the task."""
    backlog = has_backlog(request.partition.fetcher, mailbox, task)
    return {
        "backlog": backlog,
        "blocked": backlog and is_blocked(mailbox, task),
        "successor": has_successor(mailbox, task),
    }


def _details(
    request: Request, mailbox: Mailbox, task: Task, *, is_receiver: bool
) -> dict[str, Any]:
    """Return the fields for somebody who inspects the task, without the empty ones."""
    record = task.record
    first = request.partition.tasks.inputs.find(mailbox, task)
    fields: dict[str, Any] = {
        "agent": mailbox.definition.agent,
        "input": first and _message_fields(first),
        "attempts": attempts_of(
            mailbox, task.id, record, request.partition.clock, is_receiver=is_receiver
        ),
        "children": record.family and record.family.descendants,
        **_counts(record),
    }
    if is_receiver:
        fields.update(cleanup=record.cleanup.decode(), cleanup_of=record.cleanup_of.decode())
        fields["waivers"] = [
            {"time_ms": shown_ms(request.partition.clock, each.time_ms), "by": each.by}
            for each in record.waivers
        ]
    if is_receiver and record.letter is not None:
        fields["dead_letter"] = {
            "mail_address": record.letter.address.decode("utf-8", "replace"),
            "msg_id": record.letter.msg_id,
        }
    # The id of the parent permits reading it, so only a receiver of its mailbox learns it.
    if record.opening.ancestors and request.author is not None:
        address, parent = record.opening.ancestors[-1]
        may_read = request.refusal([Need("receive", address)]) is None
        if may_read and not request.partition.transfers.is_remote(address):
            fields["parent"] = {
                "mail_address": address.decode("utf-8", "replace"),
                "task": parent.decode(),
            }
    fields = {name: value for name, value in fields.items() if value}
    # Clients learn from this field that all brokers know `if_retries`, so it is there even as 0.
    if request.partition.feature_level >= SETTLED_CLEANUPS:
        fields["retries"] = record.retries
    return fields


def _respond(
    request: Request, mailbox: Mailbox, task: bytes, fields: dict[str, Any], *, is_read: bool
) -> None:
    """Reply with these fields and the result of the task.

    `is_read` says that the reply is for the caller, and not for somebody who inspects the task.
    The result then counts as read, which lets a full mailbox evict it earlier.
    """
    if (result := TaskStore.read_json(mailbox, task, TaskRow.RESULT)) is not None:
        fields["result"] = result
    # A caller that looks a task up by its msg_id reads the result only with its next request.
    is_lookup = not request.argument.endswith(task)
    has_read_result = is_read and not is_lookup and fields["state"] is TaskState.COMPLETED
    if has_read_result and _can_store(request.partition, mailbox):
        request.partition.tasks.store.mark_read(mailbox, task)
    respond_after_move(request, mailbox, fields.get("moved_to", ""), success(**fields))


def respond_after_move(request: Request, mailbox: Mailbox, moved_to: str, reply: bytes) -> None:
    """Send the reply. For a moved task, wait until it has arrived where the client follows it."""
    if moved_to:
        request.partition.transfers.when_delivered(
            mailbox, moved_to.encode(), lambda failure: request.finish(failure, reply)
        )
    else:
        request.respond(reply)


def _can_store(partition: Partition, mailbox: Mailbox) -> bool:
    """Return whether a commit can succeed. A failed one would end the leases of the mailbox."""
    mailboxes, backend = partition.mailboxes, mailbox.backend
    has_space = backend.is_writable or mailboxes.capacity.has_storage_overdraft(backend, "", 0)
    return has_space and not (mailboxes.storage_failure or partition.has_moved())


def snapshot_fields(
    partition: Partition, mailbox: Mailbox, task: bytes, *, reads_objects: bool
) -> dict[str, Any]:
    """Return the fields that give a worker the snapshot of its task.

    A large snapshot is an object, and the task stores only a reference. A worker that cannot read
    objects, such as one of an earlier release, gets the content instead.
    """
    objects = partition.mailboxes.large_objects
    snapshot = TaskStore.read_json(mailbox, task, TaskRow.SNAPSHOT)
    record = partition.tasks.store.durable_record(mailbox, task)
    if snapshot is None:
        return {}
    if record is None or not record.has_snapshot_object:
        return {"snapshot": snapshot}
    if reads_objects:
        return {"snapshot": snapshot, "snapshot_object": True}

    link = objects.link(mailbox, snapshot_key(mailbox, task))
    if link is None:
        raise error("UNAVAILABLE", reason="the snapshot is being replaced; retry")
    if link.size > PAYLOAD_BYTES_HARD_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=link.size, limit=PAYLOAD_BYTES_HARD_MAX)
    try:
        content = objects.content(mailbox.backend, link)
        return {"snapshot": msgspec.json.decode(content, type=msgspec.Raw)}
    except msgspec.DecodeError, RecursionError:
        raise error("INVALID_REQUEST", reason="the object of the snapshot is not JSON") from None


def _add_message(
    partition: Partition, mailbox: Mailbox, task: bytes, event: TaskEvent, fields: dict[str, object]
) -> int:
    """Add the message that caused an event to its fields, and return the size of its payload.

    A message that the mailbox no longer has is left out, unless the task has kept it as its input.
    """
    message = partition.reader.read(mailbox, event.tier, event.msg_id, partition.clock.wall_ms())
    item = (
        kept_input(mailbox, task)
        if message is None
        else Fetched(event.tier, event.msg_id, message, 0)
    )
    if item is None or item.msg_id != event.msg_id:
        return 0
    fields["message"] = _message_fields(item)
    return len(item.message.payload)


def _message_fields(item: Fetched) -> dict[str, object]:
    reply = message_reply(item.tier, item.msg_id, item.message, 0, TEXT)
    return {
        "payload": reply.payload,
        "payload_encoding": reply.payload_encoding,
        "headers": reply.headers,
    }


def describe_task(task: bytes, record: TaskRecord, clock: Clock) -> dict[str, Any]:
    """Return the state of a task as the fields of a reply."""
    fields: dict[str, Any] = {
        "task": task.decode(),
        "state": record.state,
        "generation": record.generation,
        "attempt": record.attempt,
        "created_ms": shown_ms(clock, record.created_ms),
        "updated_ms": shown_ms(clock, record.updated_ms),
    }
    if record.reason:
        fields["reason"] = record.reason
    if record.failed_attempts:
        fields["failed_attempts"] = record.failed_attempts
    if record.keyed_question is not None and record.question_id:
        fields["question_id"] = record.question_id
    if record.opening.session:
        fields["session"] = record.opening.session.decode("utf-8", "replace")
    if record.deadline_ms:
        fields["deadline_ms"] = shown_ms(clock, record.deadline_ms)
    if record.delayed_ms:
        fields["due_ms"] = shown_ms(clock, record.delayed_ms)
    if record.moved_to:
        fields["moved_to"] = record.moved_to.decode("utf-8", "replace")
    if usage := record.usage:
        fields["usage"] = usage
    if record.object_bytes is not None:
        fields["result_object"] = True
    if record.has_result_files:
        fields["result_files"] = True
    if record.log is not None or record.has_lost_output:
        fields |= _journal_fields(record)
    has_names = record.labels is not None or record.running
    return _with_names(fields, record) if has_names else fields


def _journal_fields(record: TaskRecord) -> dict[str, Any]:
    """Return the fields for an evicted journal or output, and for replay warnings."""
    fields = {"trimmed": record.is_trimmed, "warnings": record.warnings}
    return {name: value for name, value in fields.items() if value}


def _with_names(fields: dict[str, Any], record: TaskRecord) -> dict[str, Any]:
    """Add the caller's msg_id and tags, and the names of the steps that the worker is running."""
    if (labels := record.labels) is not None:
        if labels.idempotency_id:
            fields["msg_id"] = labels.msg_id.decode("utf-8", "replace")
        if labels.tags:
            fields["tags"] = labels.tags.decode("utf-8", "replace").split(",")
    if record.running and record.attempts and record.attempts[-1].outcome is None:
        fields["running"] = record.running
    return fields
