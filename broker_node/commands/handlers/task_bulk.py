"""TASK.BULK.{address}: retry, cancel, resume, decide or delete the tasks that match a filter.

An operation consists of many requests, and its whole state travels in the cursor. The first
requests only count the matches, and each later one changes a batch. So the client has the start
time before anything changes. A task that the operation has changed is not selected again
(`_is_selected`), and therefore a repeated request finds only what is left of its batch.

With `key_limit`, retries must enter the mailbox in the order of submission, which no index has. A
walk through all matches then collects the oldest ones in a queue in the cursor. When these are
done, the next walk begins.

A person who confirms a number means the tasks that were counted, and no time can describe these:
an open task keeps changing, and its reason to wait changes without a trace. So a dry run can list
its tasks, and a request with `tasks` changes only those, in the given order (`_change_seen`).
"""

import hashlib
from collections.abc import Generator
from itertools import islice
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from broker_node.access.control import Need
from broker_node.base.scans import Scan
from broker_node.commands.actors import actor_of
from broker_node.commands.content import screen_reason
from broker_node.commands.cursors import decode_cursor, encode_cursor
from broker_node.commands.handlers.task_delete import delete
from broker_node.commands.handlers.task_retry import retry
from broker_node.commands.request import Permission, Request
from broker_node.mailbox.audit_log import name_of
from broker_node.mailbox.reports.task_search import CHUNK_ROWS, TaskSearch, check_times
from broker_node.mailbox.state.task_record import Task
from mq9.common.base.clock import Clock, shown_ms
from mq9.common.config.limits import (
    BULK_BATCH_TASKS,
    BULK_FAILURES_SHOWN,
    BULK_QUEUE_TASKS,
    TASK_SEARCH_CHUNKS,
)
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.protocol.reason import short_reason
from mq9.protocol.repairs import ACCEPT, DECISIONS, RUN
from mq9.protocol.replies import success
from mq9.protocol.requests import Count, SeenTask, TaskBulkRequest, decode
from mq9.protocol.task_states import ENDED, ENDED_WITHOUT_RESULT, TaskState

_ROWS_PER_CHANGE: Final = 40  # The work that one changed task counts in the queue of scans.
_BATCHES_PER_S: Final = 10  # An operation with a rate limit spreads it over this many batches.
# The queue has one entry for this many bytes of the payload limit. It thus takes about a quarter
# of a request.
_PAYLOAD_BYTES_PER_ENTRY: Final = 256
_DELETED: Final = "deleted"  # In `skipped`, it stands for the state of a task that is gone.
_CHANGE_ID_BYTES: Final = 16

# A scan that returns whether another request must follow.
_Phase = Generator[int | NotLoaded, None, bool]


class _Action(NamedTuple):
    """The permission that an action needs, and the tasks to which it applies."""

    permission: Permission
    states: frozenset[TaskState]
    can_recur: bool  # A task can match the filter again after the action.


_ACTIONS: Final = {
    "retry": _Action(Permission.SEND, ENDED_WITHOUT_RESULT, can_recur=True),
    "cancel": _Action(Permission.SEND, frozenset(TaskState) - ENDED, can_recur=False),
    "resume": _Action(Permission.SEND, frozenset({TaskState.WORKING}), can_recur=True),
    # A task whose pause does not permit the decision is reported as a failure.
    ACCEPT: _Action(Permission.MANAGE, frozenset({TaskState.WORKING}), can_recur=True),
    RUN: _Action(Permission.MANAGE, frozenset({TaskState.WORKING}), can_recur=True),
    # An open task is selected too, so that it is reported as a failure.
    "delete": _Action(Permission.MANAGE, frozenset(TaskState), can_recur=False),
}


class _Entry(NamedTuple):
    """A task with its place in the order of submission. Entries compare in this order."""

    created_ms: Count
    msg_id: Count
    task: Annotated[bytes, msgspec.Meta(max_length=64)]


class _Queue(msgspec.Struct, array_like=True):
    """The next tasks of an operation that keeps the order of submission."""

    entries: list[_Entry] = []  # The oldest task comes first.
    last: _Entry = _Entry(0, 0, b"")  # The previous queue ended with this task.
    is_filled: bool = False  # The walk that fills the queue has ended.
    has_overflowed: bool = False  # Some matches did not fit, so another walk must follow.


class _Cursor(msgspec.Struct, array_like=True):
    """The state of an operation, which the client returns in its next request."""

    started_ms: Count
    position: bytes = b""
    is_counted: bool = False
    total: Count = 0
    done: Count = 0
    failed: Count = 0
    failures: list[dict[str, str]] = []
    queue: _Queue | None = None  # It is None if the order does not matter.
    skipped: dict[str, Count] = {}  # By their present state, the `tasks` that had changed.
    acted_first: list[str] = []  # The users who had changed them.

    @property
    def handled(self) -> int:
        """How many of the request's `tasks` have an outcome."""
        return self.done + self.failed + sum(self.skipped.values())


class _RawBody(msgspec.Struct):
    """The filters as the client has written them, including those that are null."""

    filter: dict[str, Any] = {}


_decoder: Final = msgspec.json.Decoder(TaskBulkRequest)
_raw_decoder: Final = msgspec.json.Decoder(_RawBody)


def handle(request: Request) -> None:
    """Reply: `{error, total, done, failed, failures, pause_ms, next?}`, and `_extra_fields`."""
    body, mailbox = decode(_decoder, request.payload), request.mailbox()
    _check_body(body, decode(_raw_decoder, request.payload).filter)
    need = Need(_ACTIONS[body.action].permission, mailbox.address, bool(request.owner_hash))
    if (refusal := request.refusal([need])) is not None:
        raise error("FORBIDDEN", reason=refusal.reason)
    if request.event is not None:
        request.event.detail = f"{body.action}, dry run" if body.dry_run else body.action
    body.reason = screen_reason(request, mailbox, short_reason(body.reason or ""))
    request.partition.run_scan(request, mailbox, _Batch(request, body).run())


def _check_body(body: TaskBulkRequest, raw_filters: dict[str, Any]) -> None:
    """Reject empty filters, because an unset variable in a script must not select more tasks."""
    if not raw_filters and body.tasks is None:
        raise error("INVALID_REQUEST", reason="a bulk operation needs at least one filter")
    for name, value in raw_filters.items():
        values = value if isinstance(value, list) else [value]
        has_blank = any(not str(each).strip() for each in values)
        if value is None or not values or has_blank:
            raise error("INVALID_REQUEST", reason=f"the filter {name} is empty")
    check_times(body.filter)
    if body.from_step is not None and body.action != "retry":
        raise error("INVALID_REQUEST", reason="from_step needs the action retry")
    if body.with_tasks and not body.dry_run:
        raise error("INVALID_REQUEST", reason="with_tasks needs dry_run")
    if body.tasks is None:
        return
    if body.dry_run:
        raise error("INVALID_REQUEST", reason="a dry run takes no tasks")
    if len({each.task for each in body.tasks}) < len(body.tasks):
        raise error("INVALID_REQUEST", reason="tasks names a task twice")


def _states_of(body: TaskBulkRequest) -> frozenset[TaskState]:
    """Return the states of the tasks to which the action applies."""
    states, wanted = _ACTIONS[body.action].states, body.filter
    # Somebody has stopped a canceled task on purpose, so a retry must name its state or its id.
    is_explicit = wanted.state or wanted.id or wanted.msg_id or body.tasks
    if body.action == "retry" and not is_explicit:
        return states - {TaskState.CANCELED}
    return states


def _entry_of(task: Task) -> _Entry:
    _, msg_id = task.record.first_message or (0, 0)
    return _Entry(task.record.created_ms, msg_id, task.id)


def _listed(task: Task, clock: Clock) -> dict[str, object]:
    """Return the fields of a `SeenTask`, and what orders the tasks of one millisecond."""
    return {
        "task": task.id.decode(),
        "generation": task.record.generation,
        "retries": task.record.retries,
        "created_ms": shown_ms(clock, task.record.created_ms),
        "input_id": _entry_of(task).msg_id,
    }


class _Batch:
    """The part of an operation that one request does."""

    def __init__(self, request: Request, body: TaskBulkRequest) -> None:
        self._request, self._body = request, body
        self._tasks = request.partition.tasks
        self._action = _ACTIONS[body.action]
        is_ordered = body.action == "retry" and request.mailbox().definition.key_limit
        first = _Cursor(request.partition.clock.wall_ms(), queue=_Queue() if is_ordered else None)
        self._cursor = decode_cursor(body.after, first)
        self._search = TaskSearch(
            request.partition, request.mailbox(), body.filter, self._cursor.position
        )
        self._search.states &= _states_of(body)
        self._search.is_exhaustive = True
        # The beginning of an id selects no task by surprise if the client sees each one.
        self._search.needs_whole_id = not body.with_tasks and body.tasks is None
        self._counted: list[dict[str, object]] = []  # The `tasks` of the reply.
        self._commit_results: list[Mq9Error | None] = []

    def run(self) -> Scan:
        """Do the next phase of the operation, and reply once its changes are durable."""
        cursor, body = self._cursor, self._body
        done_before = cursor.done
        if body.tasks is not None:
            has_more = yield from self._change_seen(body.tasks)
        elif body.dry_run or not cursor.is_counted:
            has_more = yield from self._count()
        elif cursor.queue is not None:
            has_more = yield from self._change_oldest(cursor.queue)
        else:
            has_more = yield from self._change_next()
        more = self._extra_fields()
        if has_more:
            more["next"] = encode_cursor(cursor)
        reply = success(
            total=cursor.total,
            done=cursor.done,
            failed=cursor.failed,
            failures=cursor.failures,
            pause_ms=round(1000 * (cursor.done - done_before) / body.rate) if body.rate else 0,
            **more,
        )
        if cursor.done > done_before and not any(self._commit_results):
            self._request.record(reply)
        else:
            self._request.end_execution()
        self._request.mailbox().backend.commit.then(self._on_durable, reply)

    def _extra_fields(self) -> dict[str, object]:
        """Return the fields that only some operations have in their replies."""
        cursor, body = self._cursor, self._body
        fields: dict[str, object] = {}
        if body.action in DECISIONS:
            # As the filter `until`, it limits a later operation to the pauses that this one saw.
            fields["started_ms"] = shown_ms(self._request.partition.clock, cursor.started_ms)
        if body.with_tasks:
            fields["tasks"] = self._counted
        if body.tasks is not None:
            fields |= {"skipped": cursor.skipped, "acted_first": cursor.acted_first}
        return fields

    def _on_durable(self, failure: Mq9Error | None, reply: bytes) -> None:
        first_failure = next(filter(None, self._commit_results), failure)
        self._request.finish(first_failure, reply)

    def _is_selected(self, task: Task) -> bool:
        """Return whether the action applies to a task that matches the filter."""
        record, action = task.record, self._body.action
        # A task that can match again, such as a retried one that fails again, must not be changed
        # twice. So the time of its last change counts, and otherwise that of its creation.
        task_time_ms = record.updated_ms if self._action.can_recur else record.created_ms
        if task_time_ms > self._cursor.started_ms:
            return False
        if action == "resume" or action in DECISIONS:
            return record.pause is not None
        if action == "cancel":
            # A second operation must not stop the compensation that the first one has caused.
            return not record.cleanup_of
        if action == "retry":
            return not record.moved_to
        # A task that has ended after the start did not match a filter for its outcome then.
        wanted = self._body.filter
        is_by_outcome = wanted.state or wanted.error or wanted.error_group
        has_ended_since = record.state in ENDED and record.updated_ms > self._cursor.started_ms
        return not (is_by_outcome and has_ended_since)

    def _select(self, limit: int | None) -> Generator[int, None, list[Task]]:
        """Continue the walk, and return its next tasks. At its end, rewind the cursor."""
        found: list[Task] = []
        for _ in range(TASK_SEARCH_CHUNKS):
            tasks = filter(self._is_selected, self._search.next_tasks(self._request.mailbox()))
            missing = None if limit is None else limit - len(found)
            found += islice(tasks, missing)
            yield CHUNK_ROWS
            if self._search.has_ended or len(found) == limit:
                break
        self._cursor.position = b"" if self._search.has_ended else self._search.position
        return found

    def _count(self) -> _Phase:
        """Add the next matches to the total."""
        cursor = self._cursor
        if self._body.with_tasks:
            found = yield from self._select(self._page_size())
            self._counted = [_listed(task, self._request.partition.clock) for task in found]
        else:
            found = yield from self._select(None)
        cursor.total += len(found)
        cursor.is_counted = self._search.has_ended
        if not cursor.is_counted:
            return True
        return cursor.total > 0 and not self._body.dry_run

    def _change_next(self) -> _Phase:
        """Change the next batch in the order of the walk."""
        batch = yield from self._select(self._batch_size())
        yield from self._change_all([_entry_of(task) for task in batch])
        return not self._search.has_ended

    def _change_oldest(self, queue: _Queue) -> _Phase:
        """Change the next batch in the order of submission, once the queue is filled."""
        if not queue.is_filled:
            yield from self._fill(queue)
        if not queue.is_filled:
            return True
        size = self._batch_size()
        batch, queue.entries = queue.entries[:size], queue.entries[size:]
        yield from self._change_all(batch)
        if queue.entries:
            return True
        if batch and queue.has_overflowed:
            self._cursor.queue = _Queue(last=batch[-1])
            return True
        return False

    def _fill(self, queue: _Queue) -> Scan:
        """Continue the walk, and keep its oldest tasks that follow the previous queue."""
        capacity = self._page_size()
        selected = yield from self._select(None)
        remaining = [entry for entry in map(_entry_of, selected) if entry > queue.last]
        entries = sorted(queue.entries + remaining)
        queue.entries = entries[:capacity]
        queue.is_filled = self._search.has_ended
        queue.has_overflowed |= len(entries) > capacity

    def _page_size(self) -> int:
        """Return how many tasks a cursor or a reply names at most."""
        fitting = self._request.broker.settings.max_payload // _PAYLOAD_BYTES_PER_ENTRY + 1
        return min(fitting, BULK_QUEUE_TASKS)

    def _batch_size(self) -> int:
        rate = self._body.rate
        if not rate:
            return BULK_BATCH_TASKS
        return min(max(int(rate / _BATCHES_PER_S), 1), BULK_BATCH_TASKS)

    def _change_all(self, batch: list[_Entry]) -> Scan:
        """Apply the action to each task, and count the successes and failures."""
        for _, _, task_id in batch:
            yield _ROWS_PER_CHANGE
            mailbox = self._request.mailbox()
            # The task may have changed since the search.
            task = self._tasks.store.find(mailbox, task_id)
            if task is None or not self._is_selected(task):
                continue
            if self._search.matches(mailbox, task):
                yield from self._try_change(task)

    def _change_seen(self, tasks: list[SeenTask]) -> _Phase:
        """Give the next batch of the request's tasks an outcome: done, failed or skipped."""
        cursor = self._cursor
        cursor.total = len(tasks)
        for seen in tasks[cursor.handled : cursor.handled + self._batch_size()]:
            yield _ROWS_PER_CHANGE
            mailbox, change_id = self._request.mailbox(), self._change_id(seen)
            if change_id and self._request.partition.writer.ids.find(mailbox, change_id):
                cursor.done += 1
                continue
            task = self._tasks.store.find(mailbox, seen.task.encode())
            if task is None or self._is_gone(task, seen):
                self._skip(_DELETED)
            elif not self._is_as_seen(task, seen):
                self._skip(task.record.state)
                self._note_actor(task, seen)
            elif (yield from self._try_change(task)) and change_id:
                self._remember(change_id)
        return cursor.handled < cursor.total

    def _is_gone(self, task: Task, seen: SeenTask) -> bool:
        """Return whether the task is being deleted, or has only the id of the one that was seen."""
        created_ms = shown_ms(self._request.partition.clock, task.record.created_ms)
        return task.record.erase_after is not None or created_ms != seen.created_ms

    def _is_as_seen(self, task: Task, seen: SeenTask) -> bool:
        """Return whether the action still means what it meant when the client saw the task."""
        record, action = task.record, self._body.action
        # An open task has new events all the time, so its cancellation refers to a whole run.
        # The other actions refer to one failure, result or pause.
        if record.retries != seen.retries:
            return False
        if action != "cancel" and record.generation != seen.generation:
            return False
        needs_pause = action == "resume" or action in DECISIONS
        if needs_pause and record.pause is None:
            return False
        return self._search.matches(self._request.mailbox(), task)

    def _change_id(self, seen: SeenTask) -> bytes:
        """Return the idempotency id of one change, or empty if the request has no id.

        A batch can take several commits. Without these ids, its repetition after a failover would
        take its own changes for those of another client.
        """
        request_id = self._request.request_id()
        if not request_id:
            return b""
        change = msgspec.msgpack.encode((request_id, self._body.action, seen))
        return self._request.owned_id(hashlib.sha256(change).digest()[:_CHANGE_ID_BYTES])

    def _remember(self, change_id: bytes) -> None:
        """Add the id to the open commit, which has the change."""
        partition = self._request.partition
        expires_ms = partition.clock.wall_ms() + partition.writer.dedup_window_ms
        partition.writer.ids.stage(self._request.mailbox(), change_id, 0, expires_ms)

    def _skip(self, state: str) -> None:
        skipped = self._cursor.skipped
        skipped[state] = skipped.get(state, 0) + 1

    def _note_actor(self, task: Task, seen: SeenTask) -> None:
        """Name the user who has changed a skipped task, if its events do.

        A retry or a decision is the first event after the one that was seen, and a cancellation
        is the last one.
        """
        names, latest = self._cursor.acted_first, task.record.generation
        if latest <= seen.generation:
            return
        for generation in (seen.generation + 1, latest):
            event = self._tasks.store.read_event(self._request.mailbox(), task.id, generation)
            name = "" if event is None else event.by
            if name and name not in names and len(names) < BULK_FAILURES_SHOWN:
                names.append(name)

    def _try_change(self, task: Task) -> Generator[int | NotLoaded, None, bool]:
        """Apply the action, count the success or the failure, and return whether it succeeded."""
        cursor, entry = self._cursor, _entry_of(task)
        try:
            yield from self._change(task)
        except NotLoaded:
            raise  # The broker repeats the request when the data is loaded.
        except Mq9Error as failure:
            cursor.failed += 1
            if len(cursor.failures) < BULK_FAILURES_SHOWN:
                cursor.failures.append(
                    {"task": task.id.decode(), "code": failure.code, "error": failure.text}
                )
            return False
        cursor.done += 1
        self._audit(task.id, entry.msg_id)
        return True

    def _audit(self, task_id: bytes, msg_id: int) -> None:
        """Add an event for a changed task. That of the request can be in an earlier commit."""
        audit = self._request.partition.audit
        if audit is None:
            return
        mailbox, event = self._request.mailbox(), self._request.new_event()
        event.target, event.size, event.detail = name_of(mailbox), 0, self._body.action
        event.set_task(task_id)
        event.set_ids((msg_id,))
        audit.add_for(mailbox, event)

    def _change(self, task: Task) -> Scan:
        request, body, done = self._request, self._body, self._commit_results.append
        actor = actor_of(request)
        if body.action == "retry":
            yield from retry(request, task.id, body.from_step, done)
        elif body.action == "delete":
            yield from delete(request, task.id, done)
        elif body.action == "cancel":
            self._tasks.cancel(request.mailbox(), task.id, body.reason or "", done, by=actor)
        else:
            mailbox = request.mailbox()
            with mailbox.backend.commit.atomic():
                if body.action == "resume":
                    self._tasks.versions.resume(mailbox, task.id, by=actor)
                else:
                    self._tasks.decisions.decide(
                        mailbox,
                        task.id,
                        body.action,
                        if_generation=task.record.generation,
                        by=actor,
                    )
                mailbox.after_ack_commit(done)
