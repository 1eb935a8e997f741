"""Reads the rows of tasks, and stages their changes.

A change is first *staged*: it is put into a batch of rows, and becomes *durable* when the commit of
that batch returns. More requests for the same task can arrive in between. They must build on the
staged change, but no client may see it, because a crash would undo it.

So a task has two views. `find` returns the *latest* one, with its staged changes, and every change
starts from it. `durable_record` returns the *durable* one, and every reply shows that. A change has
three parts: `find` returns the task, a transition of its `TaskRecord` changes it in memory
(state/task_record.py), and `stage` writes it, with an event if callers should see the change. The
caller wraps them in an *atomic block*, whose rows all go into one commit. So the record, its event
and its indexes are stored together or not at all.

The next request for a task usually comes soon, so a changed task stays in memory, in one of two
places. While it has staged changes, it is in `Mailbox.staged.tasks`, which replies ignore. When
its last commit succeeds, it moves to a cache that serves both views. This is safe because `stage`
takes the task out of the cache before any reply can be sent: a cached record equals the stored one
(`mark_read` explains the one exception). After a failed commit, the task is in neither place, and
is read from the store again.

The store decides nothing about the life of a task. It reports changes to its `TaskListener`
(tasks.py), whose reactions join the same commit.

    table       key                           value
    TASK        mailbox, task, RECORD         TaskRecord
                mailbox, task, RESULT         JSON, or a pack of it (packs.py)
                mailbox, task, SNAPSHOT       JSON, or a reference to the object with this JSON
                mailbox, task, OUTPUT         live output (shared/output.py), or a pack of it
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
"""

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
# `mark_read` requests a commit of its own only if the batch has more bytes than this.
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
    """Return up to `limit` ids of durable tasks that follow `after`, in ascending order."""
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
    """Return a row that `put_row` has written, durable or not; empty if there is none."""
    key = task_key(mailbox.id, task, kind, number)
    row = read_row(mailbox, _TASK, key)
    return b"" if row is None else verified_payload(key, row)


def put_row(mailbox: Mailbox, task: Task, kind: TaskRow, number: int, value: bytes) -> None:
    """Replace a further row of a task, or delete it if the value is empty.

    Features keep here what is too large for the record, such as a traceback. The row counts toward
    the size of the mailbox, and is deleted with the task. The caller has an atomic block, and then
    stages the task.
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
    """Gets the changes that concern more than the rows of one task. `Tasks` implements it.

    All calls except `on_committed` come in the atomic block of the change, so whatever the listener
    stages is committed with it.
    """

    def on_event(self, mailbox: Mailbox, task: Task, event: TaskEvent, result: bytes) -> None:
        """A task has an event that ends it, or that its session must get a copy of.

        The record is not encoded yet, so the listener may still change it.
        """

    def on_member(self, mailbox: Mailbox, task: Task, previous: TaskState | None) -> None:
        """A task of a task group has a new state or a new question."""

    def on_related(self, mailbox: Mailbox, task: Task, event: TaskEvent) -> None:
        """A clean-up task, or one with ancestors, children or questions, has news of its state.

        The record is already staged. A listener that changes it must stage it again.
        """

    def on_rank(self, mailbox: Mailbox, task: Task) -> None:
        """A task has ended or runs again, which can change its place in the order of eviction.

        Only a mailbox that has needed space keeps this order, in its ledger (ledger.py).
        """

    def on_deleted(self, mailbox: Mailbox, task: Task) -> None:
        """The deletion of a task is staged."""

    def on_committed(self, mailbox: Mailbox, task_id: bytes) -> None:
        """The commit of a change has returned, and requests wait for news of this task."""


class TaskStore:
    """Reads the tasks of one partition, and stages their changes.

    Where a method says that the caller stages the task, both calls belong in one atomic block.
    """

    def __init__(self, mailboxes: Mailboxes, listener: TaskListener) -> None:
        self._clock = mailboxes.clock
        self._flows = mailboxes.flows
        self._outputs = mailboxes.outputs
        self._objects = mailboxes.large_objects
        self._stops = mailboxes.stops
        self._listener = listener
        # The cache, by mailbox id and task id. Each record in it equals the durable one.
        self._recent: dict[tuple[int, bytes], Task] = {}
        self._recent_max = (
            _RECENT_MAX
            if mailboxes.durable.shard is None
            else _RECENT_IN_SLOT_MAX * mailboxes.durable.width
        )

    # --- Reading ----------------------------------------------------------------------------------

    def find(self, mailbox: Mailbox, task: bytes) -> Task | None:
        """Return the task with its staged changes, or None if it does not exist.

        Start each change from this view. The result may be shared with the cache, so whoever
        changes it must stage it before the event loop continues.
        """
        found = mailbox.staged.tasks.get(task) or self._recent.get((mailbox.id, task))
        if found is not None:
            return None if found.is_deleted else found
        record = self.read_record(mailbox, task)
        return None if record is None else Task(task, record)

    def durable_record(self, mailbox: Mailbox, task: bytes) -> TaskRecord | None:
        """Return the record as it is stored, which a reply may show; None if there is none.

        Use the result at once. It may come from the cache, and the next change of the task then
        changes this object too.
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
        """Return the durable counters of the steps and signals of a task.

        A full mailbox evicts the steps of a completed task before the task itself. This raises
        TASK_EVICTED in both cases, so that a reader never takes missing steps for an empty list.
        """
        log = self.get_durable(mailbox, task).log or StepLog(0)
        if log.is_trimmed:
            raise evicted(task, "steps and signals")
        return log

    def has_durable_events(self, mailbox: Mailbox, task: Task) -> bool:
        """Whether every event and every pack of the task is durable.

        Code that scans the rows of a task sees only durable ones, so it must wait until then.
        """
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
        """Return the compression dictionary for the steps and the output of a completed task.

        This is the result of the task (packs.py). If a commit has just deleted the task, this
        raises TASK_NOT_FOUND or TASK_EVICTED, because nothing could be unpacked without it.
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
        """Return the event with this generation, durable or not; None if it is too old.

        A task keeps only its latest TASK_EVENTS_MAX events.
        """
        row = latest_row(mailbox, task, _EVENT, generation)
        return _events.decode(row) if row else None

    def files(self, mailbox: Mailbox, task: Task, kind: int) -> tuple[ObjectLink, ...]:
        """Return the links to the files of one kind, such as those of the input."""
        keys = [
            _file_key(mailbox, task.id, kind, position)
            for position in range((task.record.files or {}).get(kind, 0))
        ]
        return tuple(filter(None, [self._objects.link(mailbox, key) for key in keys]))

    # --- Changing ---------------------------------------------------------------------------------

    def change(self, mailbox: Mailbox, task: Task, event: TaskEvent | None) -> None:
        """Like `stage`, in an atomic block of its own.

        Use this if the task is all that the caller changes. Several changes that belong together
        need one block around all of them.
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
        """Add the rows of a changed task to the next commit. The caller has an atomic block.

        The caller has changed `task.record` in memory. `event` sets the new state; with None, the
        task keeps its state and generation. A `result` replaces the stored one, and so does the
        `snapshot` of an open task. The EXPIRY row and the indexes follow from the record, so no
        caller can forget them. The mailbox grows by the rows that this call writes.

        The order of the four steps matters: the first two still change the record, which the third
        encodes. They are one function because each task passes here several times.
        """
        self._recent.pop((mailbox.id, task.id), None)  # The cache is only for durable records.
        if mailbox.is_removed:
            return
        record = task.record
        size_before = record.size
        previous_state = record.state if record.updated_ms else None  # None: the task is new.

        # 1. Write the event and the result.
        if event is not None:
            self._put_event(mailbox, task, event, result, previous_state)
        if result:
            record.size += self._put_json(mailbox, task, _RESULT, result) - record.result_size
            record.result_size = len(result)

        # 2. Update what depends on the new state: the snapshot, the ledger (the order in which a
        # full mailbox evicts ended tasks), the EXPIRY row, and the index of open questions.
        if record.state in ENDED:
            self._free_after_end(mailbox, task, has_event=event is not None)
            may_have_ledger = mailbox.hints.has_ledger is not False  # None: not read yet.
            if may_have_ledger:
                self._listener.on_rank(mailbox, task)
            self._update_expiry_row(mailbox, task)
        else:
            if snapshot:
                self._put_snapshot(mailbox, task, snapshot)
            is_in_ledger = record.entry is not None
            if is_in_ledger:  # The task had ended and runs again, so it must not be evicted.
                self._listener.on_rank(mailbox, task)
            # Most open tasks neither need an EXPIRY row nor have one (`due_ms`), and skip the call.
            # This covers each time of `_next_due_ms`: a task with a parent always has `check_ms`.
            has_time = any((record.deadline_ms, record.start_by_ms, record.check_ms, record.due_ms))
            if has_time or record.ask or record.wait:
                self._update_expiry_row(mailbox, task)
        # A task gets its `family` with its first question or child.
        if record.family is not None or record.is_in_question_index:
            self.index_questions(mailbox, task)

        # 3. Write the record.
        key = task.record_key = task.record_key or task_key(mailbox.id, task.id, _RECORD)
        mailbox.backend.commit.batch.put(_TASK, key, with_checksum(key, _encode(record)))
        mailbox.resize(record.size - size_before)
        self._keep_until_committed(mailbox, task)

        # 4. Tell ancestors and children. This comes last, because their replies can arrive at once,
        # and stage this task again (subtasks.py).
        if event is not None and (record.family or record.opening.ancestors or record.cleanup_of):
            self._tell_relatives(mailbox, task, event, previous_state)

    def index_questions(self, mailbox: Mailbox, task: Task) -> None:
        """List the task in question_index.py while it or a descendant waits for an answer.

        A question that the index has not seen is also marked as new, so that a webhook can announce
        it. The caller then stages the task.
        """
        record = task.record
        is_asking = record.has_open_question
        if not (is_asking or record.is_in_question_index):
            return
        position = position_of(task.id, record.created_ms)
        if not is_asking:
            remove_asking_task(mailbox, position)
        elif not record.is_in_question_index:
            add_asking_task(mailbox, position, task.id)
        record.is_in_question_index = is_asking

        has_new_question = is_asking and record.latest_question > record.indexed_question
        if has_new_question:
            earlier = latest_new_questions(mailbox, position)
            after = record.indexed_question if earlier is None else earlier.after
            new = NewQuestions(task.id, after, self._clock.wall_ms())
            put_new_questions(mailbox, position, new)
            record.indexed_question = record.latest_question

    def _tell_relatives(
        self, mailbox: Mailbox, task: Task, event: TaskEvent, previous: TaskState | None
    ) -> None:
        """Report an event to the task's tree, unless it changes neither state nor question."""
        had_question = previous in ASKING or task.record.keyed_question is not None
        if event.state is not previous or had_question:
            self._listener.on_related(mailbox, task, event)

    def mark_read(self, mailbox: Mailbox, task_id: bytes) -> None:
        """Record that a caller gets the result, so that a full mailbox can evict the task sooner.

        Nearly every result is read, and a commit for each would slow all tasks down. So unless the
        task is already in the order of eviction, its record waits in the batch for the commit of
        another request, and the cache is ahead of the store in this one field. That is safe: after
        a crash, the result counts as unread, and only stays longer.
        """
        task = self.find(mailbox, task_id)
        if task is None:
            return
        record = task.record
        was_read = record.read_ms != 0
        if was_read:
            return
        record.read_ms = self._clock.wall_ms()
        is_in_ledger = record.entry is not None
        if is_in_ledger:
            self.change(mailbox, task, None)
            return

        commit = mailbox.backend.commit
        key = task.record_key or task_key(mailbox.id, task.id, _RECORD)
        commit.batch.put(_TASK, key, with_checksum(key, _encode(record)))
        if not task.staged:
            self._remember(mailbox, task)
        if commit.batch.bytes_staged > _LAZY_BYTES_MAX:
            commit.then(ignore_result)

    def note_delivered(self, task: Task) -> None:
        """Like `mark_read`, for a result that no caller has to ask for. It costs no write.

        The caller then stages the task.
        """
        task.record.read_ms = task.record.read_ms or self._clock.wall_ms()

    def evict_output(self, mailbox: Mailbox, task: Task) -> None:
        """Remove the stored live output to free space. The caller stages or deletes the task."""
        record = task.record
        self._put_json(mailbox, task, TaskRow.OUTPUT, b"")
        mailbox.resize(-record.output_size)
        record.size -= record.output_size
        record.output_size, record.has_lost_output = 0, True

    def _free_after_end(self, mailbox: Mailbox, task: Task, *, has_event: bool) -> None:
        """Free what an ended task no longer needs, and store its live output.

        The snapshot stays if a retry or a clean-up would have to start from it.
        """
        record = task.record
        if record.kept_id:
            self._objects.keep(mailbox, record.kept_id, is_kept=False)
            record.kept_id = 0
        if has_event:
            self._put_output(mailbox, task)
        has_snapshot = record.snapshot_size or record.has_snapshot_object
        if has_snapshot and not record.needs_snapshot:
            self._remove_snapshot(mailbox, task)

    def _remove_snapshot(self, mailbox: Mailbox, task: Task) -> None:
        if task.record.has_snapshot_object:
            self.set_snapshot_object(mailbox, task, None)
        self._put_snapshot(mailbox, task, b"")

    def drop_stale_snapshot(self, mailbox: Mailbox, task: Task) -> None:
        """Drop the snapshot of a task that is retried. The caller then stages the task.

        The retry may start from a step before the snapshot. But if the snapshot has replaced
        earlier steps, it is their only record, and stays.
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
        """Stage the live output of the latest attempt, which so far is only in memory."""
        record = task.record
        if output := self._outputs.end(mailbox, task.id, record.attempt):
            record.size += (
                self._put_json(mailbox, task, TaskRow.OUTPUT, output) - record.output_size
            )
            record.output_size = len(output)

    @staticmethod
    def put_first(mailbox: Mailbox, task: Task) -> None:
        """Let the next message of a task go before new tasks (reading/continued.py).

        A task that continues after a wait or an answer should not queue behind the whole backlog
        again. The caller then stages the task as submitted.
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
        """Replace the links to the files of one kind. The caller then stages the task.

        `kind` is an `ObjectRow`, and the links come from `LargeObjects.hold`. The record has only
        their number, from which the keys of their rows follow.
        """
        counts = task.record.files or {}
        for position in range(len(links), counts.pop(kind, 0)):
            self._objects.release(mailbox, _file_key(mailbox, task.id, kind, position))
        for position, link in enumerate(links):
            self._objects.attach(mailbox, _file_key(mailbox, task.id, kind, position), link)
            counts[kind] = position + 1
        task.record.files = counts or None

    def clear_outcome(self, mailbox: Mailbox, task: Task) -> None:
        """Remove the result, the output and the copy of the input of a task that runs again.

        The caller then stages the task.
        """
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

    def _keep_until_committed(self, mailbox: Mailbox, task: Task) -> None:
        """Let `find` return this version of the task until the commit of the change returns."""
        mailbox.staged.tasks[task.id] = task
        task.staged += 1
        mailbox.staged_acks += 1  # This keeps the mailbox in memory until then.
        mailbox.backend.commit.then(self._on_committed, mailbox, task)

    def _put_event(
        self,
        mailbox: Mailbox,
        task: Task,
        event: TaskEvent,
        result: bytes,
        previous: TaskState | None,
    ) -> None:
        """Apply an event to the record, stage its rows, and tell the listener.

        `previous` is the state before the event, or None for a new task.
        """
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
        # The end of a task that moves to another agent is no end for its group (references.py).
        is_member = (record.task_group or opening.group_address) and not record.moved_to
        if is_member and (state is not previous or state in ASKING):
            self._listener.on_member(mailbox, task, previous)
        self._flows.add(mailbox, record, begins=previous is None or previous in ENDED)
        if state in ENDED or opening.session:
            self._listener.on_event(mailbox, task, event, result)

    @staticmethod
    def _delete_oldest_event(mailbox: Mailbox, task: Task) -> None:
        key = task_key(mailbox.id, task.id, _EVENT, task.record.generation - TASK_EVENTS_MAX)
        row = mailbox.backend.store.get(_TASK, key)
        if row is not None:
            task.record.size -= len(row)
            mailbox.backend.commit.batch.delete(_TASK, key)

    @staticmethod
    def _put_json(mailbox: Mailbox, task: Task, kind: TaskRow, value: bytes) -> int:
        """Replace the result, the snapshot or the output, and return its size. Empty deletes it."""
        key, batch = task_key(mailbox.id, task.id, kind), mailbox.backend.commit.batch
        if value:
            batch.put(_TASK, key, with_checksum(key, value))
        else:
            batch.delete(_TASK, key)
        return len(value)

    def _update_expiry_row(self, mailbox: Mailbox, task: Task) -> None:
        """Move the EXPIRY row to the next time at which the task needs the broker.

        A task has no timer in memory. The reclaimer finds this one row when it is due, also after a
        restart, and calls `Tasks.on_due`. Unfinished background work comes first here, in the order
        in which that method does it.
        """
        record = task.record
        if record.erase_after is not None:  # It is being erased (erasure.py).
            due_ms = record.check_ms or self._clock.wall_ms() + 1
        elif record.cancel_after is not None:  # Its children are being canceled (subtasks.py).
            due_ms = record.check_ms
        elif record.pack_after is not None:  # Its rows are being compressed (packer.py).
            due_ms = self._clock.wall_ms() + 1
        elif record.state not in ENDED:
            due_ms = _next_due_ms(record)
        else:
            if not record.task_group:  # The usual case: it is deleted `task_keep` after its end.
                due_ms = max(record.updated_ms + keep_ms(mailbox), record.check_ms)
            else:
                # A task group deletes its members. Only one that has moved has checks of its own.
                due_ms = record.check_ms if record.moved_to else 0
            if record.entry is not None and record.entry.rank is Rank.NEEDED:
                # A full mailbox has spared the task, for example for its parent. The time of the
                # entry says when to check whether it is still needed.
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
        """A commit has returned: cache the task if no change is left, and wake its watchers."""
        mailbox.staged_acks -= 1
        task.staged -= 1
        # A deletion or a failed commit may have replaced this object among the staged tasks.
        is_last_change = not task.staged and mailbox.staged.tasks.get(task.id) is task
        if is_last_change:
            del mailbox.staged.tasks[task.id]
            if failure is None and not task.is_deleted:
                # This is `_remember`, inlined to save a call for each change of a task.
                if len(self._recent) >= self._recent_max:
                    self._recent.clear()
                self._recent[mailbox.id, task.id] = task
        if task.id in mailbox.waiters.task_watches:
            self._listener.on_committed(mailbox, task.id)

    def _remember(self, mailbox: Mailbox, task: Task) -> None:
        """Cache a durable task. A full cache is emptied, which saves tracking the order of use."""
        if len(self._recent) >= self._recent_max:
            self._recent.clear()
        self._recent[mailbox.id, task.id] = task

    def delete(self, mailbox: Mailbox, task: Task, done: Done) -> int:
        """Delete all rows of a task, and return their number as the reclaimer's work.

        The task must have no staged events, because only the store is searched for event rows.

        A task whose clean-up task is open stays, because the clean-up reads its steps. It leaves
        its task group, which may be the one that is being deleted, and expires later on its own.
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
        self._keep_until_committed(mailbox, Task(task.id, record, is_deleted=True))
        self._listener.on_deleted(mailbox, task)
        mailbox.backend.commit.then(done)
        return len(keys)
