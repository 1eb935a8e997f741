"""The record of a task with all its transitions, and the store for its rows.

    table       key                           value
    TASK        mailbox, task, RECORD         TaskRecord
                mailbox, task, RESULT         JSON, or a pack of it (packs.py)
                mailbox, task, SNAPSHOT       JSON, or a reference to the object with this JSON
                mailbox, task, OUTPUT         live output (output.py), or a pack of it
                mailbox, task, EVENT, n       the TaskEvent with the generation n
                mailbox, task, INPUT          a copy of the first message (inputs.py)
                mailbox, task, HELD_INPUT     the input, until its review (reviews.py)
                mailbox, task, TRACEBACK, n   the traceback of an attempt (attempt_log.py)
                mailbox, task, NODE, n        the state of a descendant (tree.py)
                mailbox, task, ANSWER, n      who has given an answer (answer_log.py)
                mailbox, task, DESCENDANT_ANSWER, n   the same for a descendant
    STEP        see step_log.py               steps and signals
                see question_index.py         the task has an open question
    TASK_ORDER  mailbox, latest event, task   the state
    EXPIRY      time, mailbox, task           when the broker must next act on the task

Only this module assigns the fields of a `TaskRecord`. A change of a task has three parts, all in
one atomic block of the commit: `TaskStore.find` returns the task, methods of its record change it
in memory, and `TaskStore.stage` writes it, with an event if callers should see the change.

A task has two views. `find` returns the *latest* one, which includes changes whose commit has not
returned, so that each change builds on the one before. Replies to clients use the *durable* one
(`durable_record`), so that they never show a state that a crash could undo.

A task that has changed recently stays in memory, because its next request comes soon. It is in
`Mailbox.staged.tasks` while it has uncommitted changes, and then moves to the store's cache. The
cache thus holds only durable records (apart from `mark_read`), and serves both views. After a
failed commit, the task is in neither, and is read from the store again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

import msgspec

from broker_node.base.callbacks import Done, ignore_result
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.continued import delete_continued, put_continued
from broker_node.mailbox.staged_rows import read_row, stage_rows
from broker_node.mailbox.state.task_record import Rank, StepLog, Task, TaskEvent, TaskRecord
from broker_node.mailbox.tasks.ledger import evicted, missing_task
from broker_node.mailbox.tasks.packs import is_pack, unpack
from broker_node.mailbox.tasks.question_index import (
    NewQuestions,
    add_asking_task,
    latest_new_questions,
    position_of,
    put_new_questions,
    remove_asking_task,
)
from broker_node.mailbox.tasks.step_log import drop_log
from broker_node.mailbox.tasks.task_rights import forget_stops
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    ExpiryKind,
    TaskRow,
    delay_id_key,
    pack_u64,
    task_key,
    task_order_key,
    task_range,
)
from broker_node.storage.object_rows import ObjectLink, ObjectRow, link_key
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.bounds import internal_bound
from mq9.common.config.features import ANSWER_RECORDS, EVICTED_TASKS
from mq9.common.config.limits import (
    SUBTASK_CHECK_S,
    SUBTASKS_MAX,
    TASK_ANSWERS_MAX,
    TASK_EVENTS_MAX,
    TASK_KEEP_S_DEFAULT,
)
from mq9.errors import Mq9Error
from mq9.protocol.task_states import ASKING, ENDED, TaskState

_ROWS_BYTES: Final = 256  # The estimated size of a record with its EXPIRY and TASK_ORDER rows.
# The size of the cache of tasks on a single server.
_RECENT_MAX: Final = internal_bound("mailbox.task_store.recent", 4096)
# The size of this cache in a cluster, for each slot.
_RECENT_IN_SLOT_MAX: Final = internal_bound("mailbox.task_store.recent_in_slot", 128)
# So many staged bytes may wait for the commit of another request.
_LAZY_BYTES_MAX: Final = 32 * 1024
# Each access to a member of an enum takes as long as a call, so the hot path uses constants.
_TASK: Final = Table.TASK
_ORDER: Final = Table.TASK_ORDER
_RECORD: Final = TaskRow.RECORD
_EVENT: Final = TaskRow.EVENT
_RESULT: Final = TaskRow.RESULT
_TASK_EXPIRY: Final = ExpiryKind.TASK
_SUBMITTED: Final = TaskState.SUBMITTED


_records: Final = msgspec.msgpack.Decoder(TaskRecord)
_events: Final = msgspec.msgpack.Decoder(TaskEvent)
_encode: Final = msgspec.msgpack.Encoder().encode


def result_key(mailbox: Mailbox, task: bytes) -> bytes:
    """Return the key of the link to the object of a result."""
    return link_key(mailbox.id, ObjectRow.RESULT, task)


def snapshot_key(mailbox: Mailbox, task: bytes) -> bytes:
    """Return the key of the link to the object of a snapshot."""
    return link_key(mailbox.id, ObjectRow.SNAPSHOT, task)


def _file_key(mailbox: Mailbox, task: bytes, kind: int, position: int) -> bytes:
    return link_key(mailbox.id, kind, b"%b %d" % (task, position))


def task_ids(mailbox: Mailbox, *, after: bytes, limit: int, prefix: bytes = b"") -> list[bytes]:
    """Return the next ids of durable tasks, in ascending order."""
    found: list[bytes] = []
    first = pack_u64(mailbox.id) + prefix
    start = max(first, task_range(mailbox.id, after)[1])
    stop = first + b"\xff"
    # A task has many rows. So read one key, and then jump past all rows of its task.
    while len(found) < limit and start < stop:
        keys = mailbox.backend.store.keys(_TASK, start, stop, 1)
        if not keys:
            break
        task_id = keys[0][8:].partition(b"\0")[0]  # The key begins with the mailbox id.
        found.append(task_id)
        start = task_range(mailbox.id, task_id)[1]
    return found


def latest_row(mailbox: Mailbox, task: bytes, kind: TaskRow, number: int) -> bytes:
    """Return the latest value from `put_row`, durable or not; empty if there is none."""
    key = task_key(mailbox.id, task, kind, number)
    row = read_row(mailbox, _TASK, key)
    return b"" if row is None else verified_payload(key, row)


def put_row(mailbox: Mailbox, task: Task, kind: TaskRow, number: int, value: bytes) -> None:
    """Replace a row of a task, or delete it if the value is empty.

    The caller has an atomic block, and then stages the task.
    """
    key = task_key(mailbox.id, task.id, kind, number)
    row = with_checksum(key, value) if value else None
    size = len(row or b"") - len(read_row(mailbox, _TASK, key) or b"")
    task.record.extra_size += size
    mailbox.resize(size)
    stage_rows(mailbox, {(_TASK, key): row})


def _next_due_ms(record: TaskRecord) -> int:
    """Return the earliest time at which an open task needs the broker, or 0 if there is none."""
    times = [
        record.deadline_ms,
        record.start_by_ms,
        record.check_ms,
        record.opening.parent_deadline_ms,
    ]
    if record.ask is not None:
        times.append(record.ask.deadline_ms)
    if record.wait is not None:
        times += (record.wait.ends_ms, record.wait.probe_ms)
    return min(filter(None, times), default=0)


def keep_ms(mailbox: Mailbox) -> int:
    """Return how long the tasks of a mailbox stay after their end."""
    return (mailbox.definition.task_keep_s or TASK_KEEP_S_DEFAULT) * 1000


class TaskListener(Protocol):
    """The listener to which the store reports changes. `Tasks` implements it."""

    def on_event(self, mailbox: Mailbox, task: Task, event: TaskEvent, result: bytes) -> None:
        """A task that ends or has a session is being staged with an event and its new result."""

    def on_member(self, mailbox: Mailbox, task: Task, previous: TaskState | None) -> None:
        """A task of a task group has a new state or a new question."""

    def on_related(self, mailbox: Mailbox, task: Task, event: TaskEvent) -> None:
        """A staged task with relatives has a new state or a new question."""

    def on_rank(self, mailbox: Mailbox, task: Task) -> None:
        """A task that has ended or has an entry is being staged, and a ledger may exist."""

    def on_deleted(self, mailbox: Mailbox, task: Task) -> None:
        """The deletion of a task is staged."""

    def on_committed(self, mailbox: Mailbox, task_id: bytes) -> None:
        """The change of a task for which requests wait is durable."""


class TaskStore:
    """Reads the tasks of one partition, and stages their changes.

    Where a method says that the caller stages the task, both calls belong in one atomic block.
    """

    def __init__(self, mailboxes: Mailboxes, events: TaskListener) -> None:
        self._clock = mailboxes.clock
        self._owner = mailboxes.owner
        self._flows = mailboxes.flows
        self._outputs = mailboxes.outputs
        self._objects = mailboxes.large_objects
        self._stops = mailboxes.stops
        self._events = events
        # The cache, by mailbox id and task id. Each record in it equals the durable one.
        self._recent: dict[tuple[int, bytes], Task] = {}
        self._recent_max = (
            _RECENT_MAX
            if mailboxes.durable.shard is None
            else _RECENT_IN_SLOT_MAX * mailboxes.durable.width
        )

    # --- Reading ----------------------------------------------------------------------------------

    def find(self, mailbox: Mailbox, task: bytes) -> Task | None:
        """Return the task with its latest changes, also if they are not durable."""
        found = mailbox.staged.tasks.get(task) or self._recent.get((mailbox.id, task))
        if found is not None:
            return None if found.is_deleted else found
        record = self.read_record(mailbox, task)
        return None if record is None else Task(task, record)

    def durable_record(self, mailbox: Mailbox, task: bytes) -> TaskRecord | None:
        """Return the durable record, if possible from the cache.

        A cached record is shared, so the next change of the task also changes the returned object.
        """
        found = self._recent.get((mailbox.id, task))
        return self.read_record(mailbox, task) if found is None else found.record

    def get_durable(self, mailbox: Mailbox, task: bytes) -> TaskRecord:
        """Return the durable record. Raises TASK_NOT_FOUND or TASK_EVICTED."""
        record = None if mailbox.is_removed else self.durable_record(mailbox, task)
        if record is None:
            raise missing_task(mailbox, task)
        return record

    def get_log(self, mailbox: Mailbox, task: bytes) -> StepLog:
        """Return the durable step log. Raises TASK_EVICTED also if only the steps are gone."""
        log = self.get_durable(mailbox, task).log or StepLog(0)
        if log.is_trimmed:
            raise evicted(task, "steps and signals")
        return log

    def has_durable_events(self, mailbox: Mailbox, task: Task) -> bool:
        """Whether the store has all events of the task, and all its packs so far."""
        stored = self.read_record(mailbox, task.id) if task.staged else task.record
        return (
            stored is not None
            and stored.generation == task.record.generation
            and stored.pack_after == task.record.pack_after
        )

    def has_open_cleanup(self, mailbox: Mailbox, task: Task) -> bool:
        """Whether the task has a clean-up task that has not ended."""
        cleanup = self.find(mailbox, task.record.cleanup) if task.record.cleanup else None
        return cleanup is not None and not cleanup.record.has_ended

    @staticmethod
    def read_record(mailbox: Mailbox, task: bytes) -> TaskRecord | None:
        """Read the durable record from the store, bypassing the cache."""
        key = task_key(mailbox.id, task, _RECORD)
        row = mailbox.backend.store.get(_TASK, key)
        return None if row is None else _records.decode(verified_payload(key, row))

    @staticmethod
    def read_json(mailbox: Mailbox, task: bytes, kind: TaskRow) -> msgspec.Raw | None:
        """Return the durable result, snapshot or output of a task, unpacked."""
        key = task_key(mailbox.id, task, kind)
        row = mailbox.backend.store.get(_TASK, key)
        if row is None:
            return None
        value = verified_payload(key, row)
        if is_pack(value):
            dictionary = b"" if kind is _RESULT else TaskStore.dictionary(mailbox, task)
            value = unpack(value, dictionary)
        return msgspec.Raw(value)

    @staticmethod
    def dictionary(mailbox: Mailbox, task: bytes) -> bytes:
        """Return the result of a completed task, which is the dictionary for its other packs.

        Raises an error if a commit has just deleted the task.
        """
        result = TaskStore.read_json(mailbox, task, TaskRow.RESULT)
        if result is None and TaskStore.read_record(mailbox, task) is None:
            raise missing_task(mailbox, task)
        return bytes(result or b"")

    @staticmethod
    def read_events(
        mailbox: Mailbox, task: bytes, after: int, until: int, limit: int, budget: int
    ) -> list[tuple[int, TaskEvent]]:
        """Return the durable events after `after` and up to `until`, with their generations."""
        start = task_key(mailbox.id, task, _EVENT, after + 1)
        stop = task_key(mailbox.id, task, _EVENT, until + 1)
        rows = mailbox.backend.store.scan(_TASK, start, stop, limit, budget)
        return [
            (int.from_bytes(key[-8:], "big"), _events.decode(verified_payload(key, row)))
            for key, row in rows
        ]

    @staticmethod
    def read_event(mailbox: Mailbox, task: bytes, generation: int) -> TaskEvent | None:
        """Return one event, if it is durable and still kept."""
        row = latest_row(mailbox, task, _EVENT, generation)
        return _events.decode(row) if row else None

    def files(self, mailbox: Mailbox, task: Task, kind: int) -> tuple[ObjectLink, ...]:
        """Return the links of one kind that `set_files` has stored."""
        keys = [
            _file_key(mailbox, task.id, kind, position)
            for position in range((task.record.files or {}).get(kind, 0))
        ]
        return tuple(filter(None, [self._objects.link(mailbox, key) for key in keys]))

    # --- Changing ---------------------------------------------------------------------------------

    def change(self, mailbox: Mailbox, task: Task, event: TaskEvent | None) -> None:
        """Stage the record of a task, which the caller has changed. `event` sets the new state.

        Several changes that belong together need an atomic block.
        """
        # An event can also change a session, a task group and a delayed message.
        with mailbox.backend.commit.atomic():
            self.stage(mailbox, task, event)

    def stage(
        self,
        mailbox: Mailbox,
        task: Task,
        event: TaskEvent | None,
        result: bytes = b"",
        snapshot: bytes = b"",
    ) -> None:
        """Stage the record of a task, perhaps with an event, a new result or a new snapshot.

        The caller has an atomic block. Listeners that change the record run before it is encoded.
        Relatives are told afterwards, because their replies can arrive at once, and change the
        task again (subtasks.py).
        """
        self._recent.pop((mailbox.id, task.id), None)
        if mailbox.is_removed:
            return
        record = task.record
        size_before = record.size
        previous = record.state if record.updated_ms else None
        if event is not None:
            self._put_event(mailbox, task, event, result, previous)
        if result:
            record.size += self._put_json(mailbox, task, _RESULT, result) - record.result_size
            record.result_size = len(result)

        if record.state in ENDED:
            self._release_work(mailbox, task, has_event=event is not None)
            if mailbox.hints.has_ledger is not False:
                self._events.on_rank(mailbox, task)
            self._schedule(mailbox, task)
        else:
            if snapshot:
                self._put_snapshot(mailbox, task, snapshot)
            if record.entry is not None:
                self._events.on_rank(mailbox, task)  # A task that runs again leaves the ledger.
            # Most open tasks have no time at all, and need no EXPIRY row.
            has_time = any((record.deadline_ms, record.start_by_ms, record.check_ms, record.due_ms))
            if has_time or record.ask or record.wait:
                self._schedule(mailbox, task)

        if record.family is not None or record.is_in_question_index:
            self.index_questions(mailbox, task)
        key = task.record_key = task.record_key or task_key(mailbox.id, task.id, _RECORD)
        mailbox.backend.commit.batch.put(_TASK, key, with_checksum(key, _encode(record)))
        mailbox.resize(record.size - size_before)
        self._await_commit(mailbox, task)
        if event is not None and (record.family or record.opening.ancestors):
            self._tell_relatives(mailbox, task, event, previous)

    def index_questions(self, mailbox: Mailbox, task: Task) -> None:
        """Bring the rows of question_index.py up to date. The record must be staged afterwards."""
        record = task.record
        is_asking = record.has_open_question and self._owner.feature_level >= ANSWER_RECORDS
        if not (is_asking or record.is_in_question_index):
            return
        position = position_of(task.id, record.created_ms)
        if not is_asking:
            remove_asking_task(mailbox, position)
        elif not record.is_in_question_index:
            add_asking_task(mailbox, position, task.id)
        record.is_in_question_index = is_asking

        if is_asking and record.latest_question > record.indexed_question:
            earlier = latest_new_questions(mailbox, position)
            after = record.indexed_question if earlier is None else earlier.after
            new = NewQuestions(task.id, after, self._clock.wall_ms())
            put_new_questions(mailbox, position, new)
            record.indexed_question = record.latest_question

    def _tell_relatives(
        self, mailbox: Mailbox, task: Task, event: TaskEvent, previous: TaskState | None
    ) -> None:
        """Report an event that changes the state, or that may replace or answer a question."""
        had_question = previous in ASKING or task.record.keyed_question is not None
        if event.state is not previous or had_question:
            self._events.on_related(mailbox, task, event)

    def mark_read(self, mailbox: Mailbox, task_id: bytes) -> None:
        """Record that a caller gets the result, which can then be evicted sooner.

        Without a ledger, this is not worth a commit of its own. The record then waits in the batch
        for the commit of another request, so a crash can make the result unread again.
        """
        task = self.find(mailbox, task_id)
        if task is None:
            return
        record = task.record
        if record.read_ms or self._owner.feature_level < EVICTED_TASKS:
            return
        record.read_ms = self._clock.wall_ms()
        if record.entry is not None:
            self.change(mailbox, task, None)
            return

        commit = mailbox.backend.commit
        key = task.record_key or task_key(mailbox.id, task.id, _RECORD)
        commit.batch.put(_TASK, key, with_checksum(key, _encode(record)))
        if not task.staged:
            self._remember(mailbox, task)
        if commit.batch.bytes_staged > _LAZY_BYTES_MAX:
            commit.then(ignore_result)

    def evict_output(self, mailbox: Mailbox, task: Task) -> None:
        """Remove the stored output. The caller then stages or deletes the task."""
        record = task.record
        self._put_json(mailbox, task, TaskRow.OUTPUT, b"")
        mailbox.resize(-record.output_size)
        record.size -= record.output_size
        record.output_size, record.has_lost_output = 0, True

    def _release_work(self, mailbox: Mailbox, task: Task, *, has_event: bool) -> None:
        """Drop what only a later attempt of an ended task would need, and store its output."""
        record = task.record
        if record.kept_id:
            self._objects.keep(mailbox, record.kept_id, is_kept=False)
            record.kept_id = 0
        if has_event:
            self._put_output(mailbox, task)
        if (record.snapshot_size or record.has_snapshot_object) and not record.needs_snapshot:
            self._remove_snapshot(mailbox, task)

    def _remove_snapshot(self, mailbox: Mailbox, task: Task) -> None:
        if task.record.has_snapshot_object:
            self.set_snapshot_object(mailbox, task, None)
        self._put_snapshot(mailbox, task, b"")

    def drop_stale_snapshot(self, mailbox: Mailbox, task: Task) -> None:
        """Drop the snapshot of a task that runs again, unless it replaces freed steps.

        The task may start from a step before its snapshot. The caller then stages the task.
        """
        if not task.record.needs_snapshot:
            mailbox.resize(-task.record.snapshot_size)
            self._remove_snapshot(mailbox, task)

    def _put_snapshot(self, mailbox: Mailbox, task: Task, snapshot: bytes) -> None:
        record = task.record
        record.size += (
            self._put_json(mailbox, task, TaskRow.SNAPSHOT, snapshot) - record.snapshot_size
        )
        record.snapshot_size = len(snapshot)

    def save_output(self, mailbox: Mailbox, task: Task) -> None:
        """Store the live output of a task that begins to wait, so that it can leave the memory.

        The caller then stages the task.
        """
        size_before = task.record.size
        self._put_output(mailbox, task)
        mailbox.resize(task.record.size - size_before)

    def _put_output(self, mailbox: Mailbox, task: Task) -> None:
        record = task.record
        if output := self._outputs.end(mailbox, task.id, record.attempt):
            record.size += (
                self._put_json(mailbox, task, TaskRow.OUTPUT, output) - record.output_size
            )
            record.output_size = len(output)

    @staticmethod
    def put_first(mailbox: Mailbox, task: Task) -> None:
        """Let the next message of a task go before new tasks.

        The caller then stages the task as submitted.
        """
        record = task.record
        if record.group is not None:
            record.continued = record.messages[0]
            put_continued(
                mailbox, *record.continued, record.group, is_holder=record.held_key is not None
            )

    def set_files(
        self, mailbox: Mailbox, task: Task, kind: int, links: Sequence[ObjectLink]
    ) -> None:
        """Replace the links of a kind by new ones from `hold`. The caller then stages the task."""
        counts = task.record.files or {}
        for position in range(len(links), counts.pop(kind, 0)):
            self._objects.release(mailbox, _file_key(mailbox, task.id, kind, position))
        for position, link in enumerate(links):
            self._objects.attach(mailbox, _file_key(mailbox, task.id, kind, position), link)
            counts[kind] = position + 1
        task.record.files = counts or None

    def clear_outcome(self, mailbox: Mailbox, task: Task) -> None:
        """Remove what the end of a task has stored. The caller then stages the task."""
        record = task.record
        size = record.result_size + record.output_size
        record.result_size = record.output_size = 0
        record.size -= size
        mailbox.resize(-size)
        self._put_json(mailbox, task, TaskRow.RESULT, b"")
        self._put_json(mailbox, task, TaskRow.OUTPUT, b"")
        put_row(mailbox, task, TaskRow.INPUT, 0, b"")
        self._outputs.drop(mailbox, task.id)
        self._objects.release(mailbox, result_key(mailbox, task.id))
        record.object_bytes = None
        self.set_files(mailbox, task, ObjectRow.RESULT_FILE, ())
        self.set_files(mailbox, task, ObjectRow.INPUT, ())

    def set_result_object(self, mailbox: Mailbox, task: Task, link: ObjectLink | None) -> None:
        """Replace or remove the object of the result. The caller then stages the task."""
        if link is not None:
            self._objects.attach(mailbox, result_key(mailbox, task.id), link)
            task.record.object_bytes = link.size
        elif task.record.object_bytes is not None:
            self._objects.release(mailbox, result_key(mailbox, task.id))
            task.record.object_bytes = None

    def set_snapshot_object(self, mailbox: Mailbox, task: Task, link: ObjectLink | None) -> None:
        """Replace or remove the object of the snapshot. The caller then stages the task."""
        if link is None:
            self._objects.release(mailbox, snapshot_key(mailbox, task.id))
        else:
            self._objects.attach(mailbox, snapshot_key(mailbox, task.id), link)
        task.record.has_snapshot_object = link is not None

    def _await_commit(self, mailbox: Mailbox, task: Task) -> None:
        """Keep the task among the staged ones until the commit of this change returns."""
        mailbox.staged.tasks[task.id] = task
        task.staged += 1
        mailbox.staged_acks += 1
        mailbox.backend.commit.then(self._on_committed, mailbox, task)

    def _put_event(
        self,
        mailbox: Mailbox,
        task: Task,
        event: TaskEvent,
        result: bytes,
        previous: TaskState | None,
    ) -> None:
        """Apply an event to the record, stage its rows, and tell the listeners."""
        record, batch, state = task.record, mailbox.backend.commit.batch, event.state
        now_ms = self._clock.wall_ms()

        # The key of the TASK_ORDER row contains the time, so the row moves when the time changes.
        is_later = now_ms > record.updated_ms
        if previous is None:
            record.size = _ROWS_BYTES
        elif is_later:
            old_key = task.order_key or task_order_key(mailbox.id, record.updated_ms, task.id)
            batch.delete(_ORDER, old_key)
        if is_later:
            record.updated_ms = now_ms
        if is_later or not task.order_key:
            task.order_key = task_order_key(mailbox.id, record.updated_ms, task.id)

        if record.continued is not None and state is not _SUBMITTED:
            # The task no longer waits for a worker, so it gives up its place before new tasks.
            delete_continued(mailbox, *record.continued)
            record.continued = None
        record.apply_event(event, previous, now_ms)

        key = task_key(mailbox.id, task.id, _EVENT, record.generation)
        row = with_checksum(key, _encode(event))
        record.size += len(row)
        batch.put(_TASK, key, row)
        batch.put(_ORDER, task.order_key, with_checksum(task.order_key, state.encode()))
        if record.generation > TASK_EVENTS_MAX:
            self._delete_oldest_event(mailbox, task)

        opening = record.opening
        is_member = (record.task_group or opening.group_address) and not record.moved_to
        if is_member and (state is not previous or state in ASKING):
            self._events.on_member(mailbox, task, previous)
        self._flows.add(mailbox, record, begins=previous is None or previous in ENDED)
        if state in ENDED or opening.session:
            self._events.on_event(mailbox, task, event, result)

    @staticmethod
    def _delete_oldest_event(mailbox: Mailbox, task: Task) -> None:
        key = task_key(mailbox.id, task.id, _EVENT, task.record.generation - TASK_EVENTS_MAX)
        row = mailbox.backend.store.get(_TASK, key)
        if row is not None:
            task.record.size -= len(row)
            mailbox.backend.commit.batch.delete(_TASK, key)

    @staticmethod
    def _put_json(mailbox: Mailbox, task: Task, kind: TaskRow, value: bytes) -> int:
        """Replace the result, the snapshot or the output. Returns the new size."""
        key, batch = task_key(mailbox.id, task.id, kind), mailbox.backend.commit.batch
        if value:
            batch.put(_TASK, key, with_checksum(key, value))
        else:
            batch.delete(_TASK, key)
        return len(value)

    def _schedule(self, mailbox: Mailbox, task: Task) -> None:
        """Move the EXPIRY row to the next time at which the task needs the broker.

        Unfinished background work comes first, in the order in which `Tasks.on_due` does it.
        """
        record = task.record
        if record.erase_after is not None:
            due_ms = record.check_ms or self._clock.wall_ms() + 1
        elif record.cancel_after is not None:
            due_ms = record.check_ms
        elif record.pack_after is not None:
            due_ms = self._clock.wall_ms() + 1
        elif record.state not in ENDED:
            due_ms = _next_due_ms(record)
        else:
            if not record.task_group:
                due_ms = max(record.updated_ms + keep_ms(mailbox), record.check_ms)
            else:
                # The task group deletes its tasks. Only a reference has checks of its own.
                due_ms = record.check_ms if record.moved_to else 0
            if record.entry is not None and record.entry.rank is Rank.NEEDED:
                # The time of such an entry says when to check whether the task is still needed.
                due_ms = min(filter(None, (due_ms, record.entry.time_ms)), default=0)

        if due_ms == record.due_ms:
            return
        target = pack_u64(mailbox.id) + task.id
        if record.due_ms:
            mailbox.backend.delete_expiry(record.due_ms, _TASK_EXPIRY, target)
        if due_ms:
            mailbox.backend.put_expiry(due_ms, _TASK_EXPIRY, target)
        record.due_ms = due_ms

    def _on_committed(self, failure: Mq9Error | None, mailbox: Mailbox, task: Task) -> None:
        """Move a task whose last change is committed to the cache, and wake its watchers."""
        mailbox.staged_acks -= 1
        task.staged -= 1
        if not task.staged and mailbox.staged.tasks.get(task.id) is task:
            del mailbox.staged.tasks[task.id]
            if failure is None and not task.is_deleted:
                # This is `_remember`, inlined to save a call for each change of a task.
                if len(self._recent) >= self._recent_max:
                    self._recent.clear()
                self._recent[mailbox.id, task.id] = task
        if task.id in mailbox.waiters.task_watches:
            self._events.on_committed(mailbox, task.id)

    def _remember(self, mailbox: Mailbox, task: Task) -> None:
        """Cache a durable task. A full cache starts empty again, so it needs no order of use."""
        if len(self._recent) >= self._recent_max:
            self._recent.clear()
        self._recent[mailbox.id, task.id] = task

    def delete(self, mailbox: Mailbox, task: Task, done: Done) -> int:
        """Delete all rows of a task that has no staged events, and return their number.

        A task with an open clean-up stays, because the clean-up reads its steps. It expires later
        and on its own, since its task group may be the one that is being deleted.
        """
        with mailbox.backend.commit.atomic():
            if not self.has_open_cleanup(mailbox, task):
                return self._delete(mailbox, task, done)
            task.record.leave_task_group()
            task.record.plan_check(self._clock.wall_ms() + SUBTASK_CHECK_S * 1000)
            self.stage(mailbox, task, None)
            mailbox.backend.commit.then(done)
            return 1

    def _delete(self, mailbox: Mailbox, task: Task, done: Done) -> int:
        self._recent.pop((mailbox.id, task.id), None)
        record, batch = task.record, mailbox.backend.commit.batch
        start, stop = task_range(mailbox.id, task.id)
        rows_max = 2 * TASK_EVENTS_MAX + SUBTASKS_MAX + 2 * TASK_ANSWERS_MAX
        keys = mailbox.backend.store.keys(_TASK, start, stop, rows_max)
        if task.staged:  # A descendant has just reported, and its row is not in the store yet.
            staged_keys = [
                key for table, key in mailbox.staged.rows if table is _TASK and start <= key < stop
            ]
            keys = [*keys, *staged_keys]
        for key in keys:
            batch.delete(_TASK, key)
        batch.delete(_ORDER, task_order_key(mailbox.id, record.updated_ms, task.id))
        if record.due_ms:
            mailbox.backend.delete_expiry(
                record.due_ms, _TASK_EXPIRY, pack_u64(mailbox.id) + task.id
            )

        self._outputs.drop(mailbox, task.id)
        if record.log is not None:
            drop_log(mailbox, record.log, self._clock.wall_ms())
        if record.opening.author is not None:
            forget_stops(self._stops, mailbox, record.opening.author)
        if record.is_in_question_index:
            remove_asking_task(mailbox, position_of(task.id, record.created_ms))
        if record.delay_id:
            batch.delete(Table.DELAY_ID, delay_id_key(mailbox.id, record.delay_id))
        mailbox.resize(-record.size - record.extra_size)

        for kind in list(record.files or ()):
            self.set_files(mailbox, task, kind, ())
        if record.object_bytes is not None:
            self._objects.release(mailbox, result_key(mailbox, task.id))
        if record.has_snapshot_object:
            self.set_snapshot_object(mailbox, task, None)

        # Until the commit, this marker hides the rows that the store still has.
        self._await_commit(mailbox, Task(task.id, record, is_deleted=True))
        self._events.on_deleted(mailbox, task)
        mailbox.backend.commit.then(done)
        return len(keys)
