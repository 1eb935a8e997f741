"""Task groups: many tasks of one mailbox that a caller awaits or cancels as a whole.

A caller, the *coordinator*, declares how many tasks it will send, sends each *member* with its
index, and then waits for their ends. It would wait for ever if the group missed an end, or if a
result expired before the slowest member has finished. A task group is not a consumer group.

So a group lives in the mailbox of its members. Its counters change in the same commit as the member
that causes the change, and are therefore exact after any crash. Members do not expire on their own:
the group deletes them when it expires, which it does only while none of them is open. Only a full
mailbox can evict one earlier (eviction.py).

Readers page through the ends and the open questions of a group by their numbers, so these numbers
only grow. If an ended member is retried, its END row stays, and becomes *void*: the MEMBER row says
before which number its ends no longer count, and readers skip them.

A group can be too large to cancel or delete in one commit. So a cancellation first marks the record
of the group, and the *reclaimer*, the background job that handles due EXPIRY rows, then works
through the members one page at a time. The record has the `position` of the next page, so the work
continues after a restart. No member starts in the meantime, because a FETCH checks the mark before
it gives one to a worker (`stop_if_canceled`). A deletion works in the same way, and its mark hides
the group from clients.

    TASK_GROUP  mailbox, group, RECORD                GroupRecord
                mailbox, group, MEMBER, index         Member
                mailbox, group, END, n                End: the n-th one, from 0
                mailbox, group, QUESTION, n           Question: the n-th one, while it is open
                mailbox, group, SUBTASK_QUESTION, n   the same for a descendant of a member
                mailbox, digest, NAME                 the group with this idempotency id
    EXPIRY      when the group expires, or the next page is due

docs/design/tasks.md#task-groups has the alternatives.
"""

from collections.abc import Callable, Iterator
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from broker_node.base.callbacks import Done, ignore_result
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.staged_rows import Rows, is_staged, read_row, stage_rows
from broker_node.mailbox.state.task_record import Task, TaskEvent
from broker_node.mailbox.tasks.input_checks import reuse_error
from broker_node.mailbox.tasks.notes import Cancel
from broker_node.mailbox.tasks.task_store import TaskStore, keep_ms
from broker_node.mailbox.unused import count_unused
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, TaskGroupRow, pack_u64, task_key
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import RECLAIM_PER_TICK, TASK_DEDUP_WINDOW_S
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.address import new_secret
from mq9.protocol.input_digest import are_different
from mq9.protocol.options import is_task_id
from mq9.protocol.task_states import ASKING, ENDED, TaskState

_RECORD_BYTES: Final = 512  # The estimated size of the rows of an empty group.
_MEMBER_BYTES: Final = 160  # The estimated size of the MEMBER and END rows of a task.
_END_BYTES: Final = 80  # The estimated size of a further END row.
_ROWS_PER_TASK: Final = 4  # The work for one member, as the reclaimer counts it.
# The members in one page. Changing this many delays other requests for some milliseconds.
_PAGE_TASKS: Final = internal_bound("reply.task_group_step", 100)
_PAGE_ROWS: Final = _PAGE_TASKS * _ROWS_PER_TASK  # The work after which a page of a deletion ends.
_WINDOW_MS: Final = TASK_DEDUP_WINDOW_S * 1000


class Batch(NamedTuple):
    """What a coordinator declares about the tasks that it will send."""

    size: int
    input_digests: bytes = b""
    uses_existing: bool = False  # A group with the same idempotency id may have other inputs.


class GroupRecord(msgspec.Struct, array_like=True):
    """The state of a task group. Stored as a msgpack array: append fields with defaults."""

    count: int  # The number of tasks that the coordinator has declared.
    name: bytes  # The digest in the key of the NAME row; empty if there is none.
    states: dict[TaskState, int] = {}  # The number of tasks in each state that has any.
    sent: int = 0  # The number of members so far.
    ends: int = 0  # The number of members that have ended, and were not retried since.
    is_canceled: bool = False
    reason: str = ""  # The reason of the cancellation.
    is_expired: bool = False  # Clients do not find the group, and its rows are being deleted.
    position: int = 0  # The index at which the next page of a cancellation or deletion begins.
    due_ms: int = 0  # The time in the EXPIRY row; 0 if there is none.
    questions: int = 0  # The number of the latest question.
    # Members from this index on may lack their QUESTION row: see `list_older_questions`.
    listed: int = 0
    # The account that has created the group. While the group is empty, it counts in unused.py.
    account: str | None = None
    # How many of the latest questions are those of descendants. They do not end the long poll of a
    # caller that wants only the questions of members (commands/handlers/taskgroup_get.py).
    of_subtasks: int = 0
    reruns: int = 0  # The number of ends that are void, because their tasks have run again.
    changed_ms: int = 0  # The expiry counts from this time; 0 in a record of release 0.6.
    # The number of evicted tasks. Their rows here only serve deduplication, and count toward no
    # limit.
    evicted: int = 0
    input_digests: bytes = b""  # Of all inputs, from the coordinator; empty if it has sent none.

    @property
    def keeps_name(self) -> bool:
        """Whether the idempotency id outlasts the members, until a day after the last change.

        Only an id that a program has chosen comes with a digest, and can come again that late.
        """
        return bool(self.name and self.input_digests)

    @property
    def end_rows(self) -> int:
        """The number of END rows, including void ones. The next end gets this number."""
        return self.ends + self.reruns

    @property
    def has_ended(self) -> bool:
        """Whether no member is open, and no further one can be sent."""
        return self.ends == self.sent and (self.is_canceled or self.sent == self.count)


class Member(msgspec.Struct, array_like=True, frozen=True):
    """A task of a group. Stored as a msgpack array: append fields with defaults."""

    task: bytes
    msg_id: int  # The first message, as in the row of an idempotency id.
    void_before: int = 0  # The ends of the task before this position are void.


class End(msgspec.Struct, array_like=True, frozen=True):
    """How a task of a group has ended. Stored as a msgpack array: append fields with defaults."""

    index: int
    task: bytes
    state: TaskState


class Question(msgspec.Struct, array_like=True, frozen=True):
    """An open question in a task group. Stored as a msgpack array: append fields with defaults."""

    index: int
    task: bytes
    generation: int  # The event with the question; 0 if a descendant asks.
    node: int = 0  # The node of this descendant.


_records: Final = msgspec.msgpack.Decoder(GroupRecord)
_members: Final = msgspec.msgpack.Decoder(Member)
_ends: Final = msgspec.msgpack.Decoder(End)
_questions: Final = msgspec.msgpack.Decoder(Question)
_encode: Final = msgspec.msgpack.Encoder().encode


def watch_key(group: bytes) -> bytes:
    """Return the name under which requests wait for a group, in place of a task id.

    Requests for groups and for tasks wait in one table (task_watches.py). The names cannot collide,
    because a task id is part of a subject, and so has no space.
    """
    return b" " + group


class TaskGroups:
    """Reads and changes the task groups of one partition."""

    def __init__(
        self,
        writer: MessageWriter,
        tasks: TaskStore,
        transfers: Transfers,
        notify: Callable[[Mailbox, bytes], None],
    ) -> None:
        """`notify` wakes the requests that wait for a group, and gets its `watch_key`.

        It is called after the commit of *news*: a question, the end of a member, a cancellation or
        a deletion.
        """
        self._writer = writer
        self._clock = writer.mailboxes.clock
        self._tasks = tasks
        self._transfers = transfers
        self._notify = notify

    # --- Reading ----------------------------------------------------------------------------------

    def find(self, mailbox: Mailbox, group: bytes) -> GroupRecord | None:
        """Return the group with its staged changes, or None if it is missing or has expired."""
        record = _read_record(mailbox, group) if is_task_id(group) else None
        return None if record is None or record.is_expired else record

    def get(self, mailbox: Mailbox, group: bytes) -> GroupRecord:
        """Return the group like `find`, but raise TASK_NOT_FOUND if there is none."""
        record = self.find(mailbox, group)
        if record is None:
            raise error("TASK_NOT_FOUND", task="group " + group.decode("utf-8", "replace"))
        return record

    @staticmethod
    def is_durable(mailbox: Mailbox, group: bytes) -> bool:
        """Whether the group has no staged change, so that a reply may show its record.

        Each new end, question or count also stages the record, so one key is enough to check. Only
        the removal of a descendant's closed question does not, and it adds nothing to a reply.
        """
        return not is_staged(
            mailbox, Table.TASK_GROUP, task_key(mailbox.id, group, TaskGroupRow.RECORD)
        )

    @staticmethod
    def read_ends(mailbox: Mailbox, group: bytes, after: int, until: int) -> list[End]:
        """Return the durable ends at the positions from `after` to `until` - 1."""
        start = task_key(mailbox.id, group, TaskGroupRow.END, after)
        stop = task_key(mailbox.id, group, TaskGroupRow.END, until)
        if until <= after:
            return []
        rows = mailbox.backend.store.scan(Table.TASK_GROUP, start, stop, until - after)
        return [_ends.decode(verified_payload(key, row)) for key, row in rows]

    @staticmethod
    def is_void(mailbox: Mailbox, group: bytes, end: End, position: int) -> bool:
        """Whether the member was retried after this end, so that a reader must skip the end.

        `position` is the number of the END row. Only a durable retry counts.
        """
        key = task_key(mailbox.id, group, TaskGroupRow.MEMBER, end.index)
        row = mailbox.backend.store.get(Table.TASK_GROUP, key)
        return (
            row is not None and position < _members.decode(verified_payload(key, row)).void_before
        )

    @staticmethod
    def read_questions(
        mailbox: Mailbox, group: bytes, kind: TaskGroupRow, numbers: range, limit: int
    ) -> list[tuple[int, Question]]:
        """Return the durable open questions of one kind, with their numbers."""
        start = task_key(mailbox.id, group, kind, numbers.start)
        stop = task_key(mailbox.id, group, kind, numbers.stop)
        if not limit or not numbers:
            return []
        rows = mailbox.backend.store.scan(Table.TASK_GROUP, start, stop, limit)
        return [
            (int.from_bytes(key[-8:]), _questions.decode(verified_payload(key, row)))
            for key, row in rows
        ]

    def find_member(self, mailbox: Mailbox, group: bytes, index: int) -> Member | None:
        """Return the member with this index, or None if it was not sent yet.

        A SEND asks first, because the index is its idempotency key. Raises an error if the group is
        canceled, or has no such index.
        """
        record = self.get(mailbox, group)
        if record.is_canceled:
            raise error("TASK_ENDED", task="group", state=TaskState.CANCELED)
        if index >= record.count:
            raise error(
                "INVALID_HEADER",
                name="mq9-task-group",
                reason=f"the indexes of this group are 0 to {record.count - 1}",
            )
        key = task_key(mailbox.id, group, TaskGroupRow.MEMBER, index)
        row = read_row(mailbox, Table.TASK_GROUP, key)
        return None if row is None else _members.decode(verified_payload(key, row))

    def _record_of(self, mailbox: Mailbox, task: Task) -> GroupRecord | None:
        """Return the group of a member. If the group is gone, the task leaves it and continues.

        A corrupt record counts as gone, unless another broker has it intact and will take over.
        """
        try:
            record = self.find(mailbox, task.record.task_group)
        except StorageError as failure:
            self._writer.mailboxes.report_corruption(mailbox, failure)
            if self._writer.mailboxes.events.has_intact_replica():
                raise
            record = None
        if record is None:
            task.record.leave_task_group()
        return record

    # --- Requests ---------------------------------------------------------------------------------

    def create(
        self, mailbox: Mailbox, request_id: bytes, batch: Batch, account: str
    ) -> tuple[bytes, bool]:
        """Stage a new group. Return its id, and whether it has existed before.

        A coordinator that has lost the reply repeats its request. With the same `request_id`, it
        gets the same group. Raises MSG_ID_REUSED if that group has other inputs.
        """
        count = batch.size
        name = blake2b(request_id, digest_size=16).hexdigest().encode() if request_id else b""
        name_key = task_key(mailbox.id, name, TaskGroupRow.NAME)
        row = read_row(mailbox, Table.TASK_GROUP, name_key) if name else None
        if row is not None:
            group = verified_payload(name_key, row)
            _check_repetition(group, _read_record(mailbox, group), batch)
            return group, True

        self._writer.check_capacity(mailbox, _RECORD_BYTES)
        self._writer.retention.check_share(mailbox, account, _RECORD_BYTES)
        group = new_secret()
        record = GroupRecord(
            count, name, listed=count, account=account, input_digests=batch.input_digests
        )
        rows: Rows = {(Table.TASK_GROUP, name_key): with_checksum(name_key, group)} if name else {}
        with mailbox.backend.commit.atomic():
            mailbox.resize(_RECORD_BYTES)
            _count_if_empty(mailbox, record, 1)
            self._stage(mailbox, group, record, rows)
        return group, False

    def remove_idle(
        self, mailbox: Mailbox, group: bytes, account: str | None, *, with_tasks: bool
    ) -> bool:
        """Begin to delete a group without members, and return whether it qualifies.

        MAILBOX.PURGE calls this, in an atomic block. `with_tasks` also accepts a group whose
        members have all ended. With an `account`, only a group of this account qualifies.
        """
        record = self.find(mailbox, group) if self.is_durable(mailbox, group) else None
        if record is None:
            return False
        is_of_other_account = account not in (None, record.account)
        removable_tasks = record.ends if with_tasks else 0
        if is_of_other_account or record.sent > removable_tasks:
            return False
        record.input_digests = b""  # A purge frees the idempotency id, and its space.
        # Delete the EXPIRY row, which the reclaimer does for a group that expires.
        self._put(mailbox, group, record, {}, due_ms=0)
        self._delete_next(mailbox, group, record, self._clock.wall_ms())
        return True

    def add(self, mailbox: Mailbox, group: bytes, index: int, member: Member) -> None:
        """Stage the MEMBER row of a new task, in the atomic block of its first event.

        That event then counts the task: see `on_state`.
        """
        key = task_key(mailbox.id, group, TaskGroupRow.MEMBER, index)
        mailbox.resize(_MEMBER_BYTES)
        stage_rows(mailbox, {(Table.TASK_GROUP, key): with_checksum(key, _encode(member))})

    def cancel(self, mailbox: Mailbox, group: bytes, reason: str, done: Done) -> None:
        """Mark a group as canceled, and call `done` when that is durable.

        The first page of members is canceled in the same commit, and the others in `on_due`.
        """
        record = self.get(mailbox, group)
        with mailbox.backend.commit.atomic():
            if not (record.is_canceled or record.has_ended):
                record.is_canceled, record.reason = True, reason
                self._stage(mailbox, group, record, {})
                mailbox.backend.commit.then(self._on_news, mailbox, group)
                for _, member in self._next_members(mailbox, group, 0, _PAGE_TASKS):
                    self._cancel_member(mailbox, member, reason)
            mailbox.backend.commit.then(done)

    # --- Questions --------------------------------------------------------------------------------

    def _question_rows(self, mailbox: Mailbox, record: GroupRecord, task: Task) -> Rows:
        """Return the row changes that make the group's list match a member's new state.

        The earlier question of the member leaves the list, and a new one gets the next number. The
        end of the member also closes the questions of its descendants.
        """
        rows: Rows = {}
        group = task.record.task_group
        if task.record.question:
            rows[_numbered_row(mailbox, group, TaskGroupRow.QUESTION, task.record.question)] = None
            task.record.unlist_question()

        member = task.record.member_state
        if member.state in ASKING:
            record.questions += 1
            record.of_subtasks = 0
            task.record.list_question(record.questions)
            key = task_key(mailbox.id, group, TaskGroupRow.QUESTION, record.questions)
            question = Question(task.record.index, task.id, member.generation)
            rows[Table.TASK_GROUP, key] = with_checksum(key, _encode(question))

        family = task.record.family
        if family is not None and task.record.has_ended:
            for number in family.listed.values():
                rows[_subtask_question_row(mailbox, task, number)] = None
            family.listed = {}
        return rows

    def on_subtask_question(
        self, mailbox: Mailbox, task: Task, node: int, *, is_open: bool
    ) -> None:
        """Update the group's list when a descendant of a member asks, or stops asking.

        `node` names the descendant (tree.py). Its earlier question leaves the list, and with
        `is_open` a new one gets the next number. The caller then stages the member.
        """
        family, group = task.record.family, task.record.task_group
        assert family is not None
        if node in family.listed:
            closed = _subtask_question_row(mailbox, task, family.listed.pop(node))
            stage_rows(mailbox, {closed: None})
        has_new_question = is_open and not task.record.has_ended
        if not has_new_question:
            return
        record = self._record_of(mailbox, task)
        if record is None:
            return

        record.questions += 1
        record.of_subtasks += 1
        family.listed[node] = record.questions
        table, key = _subtask_question_row(mailbox, task, record.questions)
        row = with_checksum(key, _encode(Question(task.record.index, task.id, 0, node)))
        self._put(mailbox, group, record, {(table, key): row}, record.due_ms)
        mailbox.backend.commit.then(self._on_news, mailbox, group)

    def list_older_questions(self, mailbox: Mailbox, group: bytes) -> None:
        """Add the missing QUESTION rows for the next page of members.

        An earlier release wrote no such rows, so each request for the questions of its groups adds
        some. Each page uses up a question number, even if it has no question: the reader then sees
        progress, and asks again.
        """
        record = self.get(mailbox, group)
        is_all_listed = record.listed >= record.count
        is_nobody_asking = ASKING.isdisjoint(record.states)
        if is_all_listed or is_nobody_asking:
            return
        members = list(self._next_members(mailbox, group, record.listed, _PAGE_TASKS))
        tasks = filter(None, [self._task_of(mailbox, member) for _, member in members])
        unlisted = [
            task for task in tasks if task.record.state in ASKING and not task.record.question
        ]
        record.listed = _next_index(record, members)
        record.questions += 1
        record.of_subtasks = 0
        rows: Rows = {}
        with mailbox.backend.commit.atomic():
            for task in unlisted:
                rows |= self._question_rows(mailbox, record, task)
                self._tasks.stage(mailbox, task, None)
            self._put(mailbox, group, record, rows, record.due_ms)
            mailbox.backend.commit.then(self._on_news, mailbox, group)

    # --- Events of tasks --------------------------------------------------------------------------

    def on_state(self, mailbox: Mailbox, task: Task, previous: TaskState | None) -> None:
        """Count the new state or question of a member, in the atomic block of its event.

        `previous` is the state that the group has counted so far, or None for a new member.
        """
        record, group = self._record_of(mailbox, task), task.record.task_group
        state = task.record.member_state.state
        if record is None:
            return
        # Move the member from the count of its previous state to that of the new one.
        if previous is None:
            _count_if_empty(mailbox, record, -1)
            record.sent += 1
        elif record.states[previous] > 1:
            record.states[previous] -= 1
        else:
            del record.states[previous]
        record.states[state] = record.states.get(state, 0) + 1

        rows = self._question_rows(mailbox, record, task)
        is_retried = previous in ENDED
        if is_retried:
            rows |= self._void_end(mailbox, record, task)
        if state in ENDED:
            key = task_key(mailbox.id, group, TaskGroupRow.END, record.end_rows)
            rows[Table.TASK_GROUP, key] = with_checksum(
                key, _encode(End(task.record.index, task.id, state))
            )
            record.ends += 1
        self._stage(mailbox, group, record, rows)
        is_news = state in ENDED or task.record.question
        if is_news:
            mailbox.backend.commit.then(self._on_news, mailbox, group)

    def check_rerun(self, mailbox: Mailbox, task: Task) -> Member:
        """Return the MEMBER row of a task that is about to be retried, or raise why it may not.

        The errors do not name the group, because its id is a secret.
        """
        record = self.find(mailbox, task.record.task_group)
        if record is None or record.is_canceled:
            raise error(
                "INVALID_REQUEST",
                reason=f"its task group {'has expired' if record is None else 'is canceled'}",
            )
        member = self.find_member(mailbox, task.record.task_group, task.record.index)
        if member is None:
            raise error("DATA_DAMAGED", reason="the task is missing in its task group")
        return member

    def _void_end(self, mailbox: Mailbox, record: GroupRecord, task: Task) -> Rows:
        """Count a retried member as open again, and return its new MEMBER row.

        Its END row stays, because removing it would shift the positions that readers hold.
        """
        member = msgspec.structs.replace(
            self.check_rerun(mailbox, task), void_before=record.end_rows
        )
        record.ends -= 1
        record.reruns += 1
        mailbox.resize(_END_BYTES)
        key = task_key(mailbox.id, task.record.task_group, TaskGroupRow.MEMBER, task.record.index)
        return {(Table.TASK_GROUP, key): with_checksum(key, _encode(member))}

    def on_evicted(self, mailbox: Mailbox, task: Task) -> None:
        """Count a member that was deleted early because its mailbox needs space.

        Its MEMBER row stays, so that a repeated SEND does not run the task again. The caller has an
        atomic block.
        """
        if (record := self._record_of(mailbox, task)) is not None:
            record.evicted += 1
            mailbox.resize(-_MEMBER_BYTES)
            self._reschedule(mailbox, task, record)

    def reschedule(self, mailbox: Mailbox, task: Task) -> None:
        """Move the expiry of a member's group after the mailbox's `task_keep` has changed.

        The caller has an atomic block, and passes the most recently changed member first. Release
        0.6 did not store when a group last changed, so its record takes the time of that member.
        """
        if (record := self.find(mailbox, task.record.task_group)) is not None:
            record.changed_ms = record.changed_ms or task.record.updated_ms
            self._reschedule(mailbox, task, record)

    def _reschedule(self, mailbox: Mailbox, task: Task, record: GroupRecord) -> None:
        awaits_expiry = record.changed_ms and record.ends == record.sent
        due_ms = _expiry_ms(mailbox, record) if awaits_expiry else record.due_ms
        self._put(mailbox, task.record.task_group, record, {}, due_ms)

    def stop_if_canceled(self, mailbox: Mailbox, task: Task) -> None:
        """Cancel a member that a worker is about to get, if its group is canceled.

        The reclaimer may not have reached the page of this member yet.
        """
        record = None if task.record.has_ended else self._record_of(mailbox, task)
        if record is not None and record.is_canceled:
            self._tasks.change(mailbox, task, TaskEvent(TaskState.CANCELED, reason=record.reason))

    def _on_news(self, _: Mq9Error | None, mailbox: Mailbox, group: bytes) -> None:
        self._notify(mailbox, watch_key(group))

    # --- Cancellation and deletion in the background ----------------------------------------------

    def on_due(self, mailbox: Mailbox, group: bytes) -> int:
        """Cancel or delete the next page of members, because the EXPIRY row of the group is due.

        The reclaimer calls this, and deletes that row. The result is the work done, in rows. If
        more pages follow, it is at least RECLAIM_PER_TICK, so that the reclaimer continues right
        after the commit.
        """
        record, now_ms = _read_record(mailbox, group), self._clock.wall_ms()
        if record is None or not 0 < record.due_ms <= now_ms:
            return 1
        with mailbox.backend.commit.atomic():
            has_open_tasks = record.ends < record.sent
            if has_open_tasks:  # Such a group has an EXPIRY row only while it is being canceled.
                return self._cancel_next(mailbox, group, record, now_ms)
            # `task_keep` can have grown since the EXPIRY row was written.
            may_stay = not record.is_expired and record.changed_ms  # 0 in a record of release 0.6
            if may_stay and _expiry_ms(mailbox, record) > now_ms:
                self._put(mailbox, group, record, {}, _expiry_ms(mailbox, record))
                return 1
            return self._delete_next(mailbox, group, record, now_ms)

    def _cancel_next(self, mailbox: Mailbox, group: bytes, record: GroupRecord, now_ms: int) -> int:
        """Cancel the next page of members, and return the work in rows.

        Scanning the store finds all members: none can join after the mark, and the mark is durable,
        because the EXPIRY row that came with it is.
        """
        members = list(self._next_members(mailbox, group, record.position, _PAGE_TASKS))
        record.position = _next_index(record, members)
        # Open tasks without further members mean that a row is corrupt. The group expires when
        # these tasks have ended in another way.
        if not members:
            self._put(mailbox, group, record, {}, 0)
            return 1
        self._put(mailbox, group, record, {}, now_ms + 1)
        for _, member in members:
            self._cancel_member(mailbox, member, record.reason)
        return RECLAIM_PER_TICK if len(members) == _PAGE_TASKS else len(members) * _ROWS_PER_TASK

    def _cancel_member(self, mailbox: Mailbox, member: Member | None, reason: str) -> None:
        """Cancel an open member. If it has moved to another agent, send the order there."""
        task = self._task_of(mailbox, member)
        if task is None or task.record.member_state.state in ENDED:
            return
        if task.record.moved_to:
            note = Cancel(task.id, reason)
            self._transfers.send_note(mailbox.backend, mailbox.address, task.record.moved_to, note)
        else:
            self._tasks.change(mailbox, task, TaskEvent(TaskState.CANCELED, reason=reason))

    def _delete_next(self, mailbox: Mailbox, group: bytes, record: GroupRecord, now_ms: int) -> int:
        """Delete the next page of a group without open members, and return the work as `on_due`.

        One commit would take too long for a large group. So each call continues where the stored
        record says, and plans the next call with an EXPIRY row that is due at once:

            1. hide the group from clients, in the first call
            2. delete the extra END rows that retries have caused
            3. delete the members, each with its task and one END row
            4. delete the record, once it need not keep the idempotency id

        Clients no longer find the group, so it does not matter whose END row goes. It is always
        the one with the highest number, so that `end_rows` counts those that remain.
        """
        rows: Rows = {}
        if not record.is_expired:
            _hide(mailbox, record, rows)

        work = _delete_extra_ends(mailbox, group, record, rows)
        has_more_extra_ends = record.reruns > 0
        if has_more_extra_ends:
            self._put(mailbox, group, record, rows, now_ms + 1)
            return RECLAIM_PER_TICK

        for index, member in self._next_members(mailbox, group, record.position, _PAGE_TASKS):
            if (task := self._task_of(mailbox, member)) is not None:
                work += self._tasks.delete(mailbox, task, ignore_result)
            _delete_member_rows(mailbox, group, record, index, rows)
            work += _ROWS_PER_TASK
            if work >= _PAGE_ROWS:
                self._put(mailbox, group, record, rows, now_ms + 1)
                mailbox.backend.commit.then(self._on_news, mailbox, group)
                return RECLAIM_PER_TICK + _ROWS_PER_TASK

        # A full page of members would have reached _PAGE_ROWS, so these were the last ones.
        if record.keeps_name and now_ms < record.changed_ms + _WINDOW_MS:
            self._put(mailbox, group, record, rows, record.changed_ms + _WINDOW_MS)
        else:
            _delete_record(mailbox, group, record, rows)
        mailbox.backend.commit.then(self._on_news, mailbox, group)
        return work + _ROWS_PER_TASK

    def _next_members(
        self, mailbox: Mailbox, group: bytes, index: int, limit: int
    ) -> Iterator[tuple[int, Member | None]]:
        """Yield the durable members from this index on, with None for a corrupt row."""
        start = task_key(mailbox.id, group, TaskGroupRow.MEMBER, index)
        stop = task_key(mailbox.id, group, TaskGroupRow.END)
        for key, row in mailbox.backend.store.scan(Table.TASK_GROUP, start, stop, limit):
            try:
                member = _members.decode(verified_payload(key, row))
            except StorageError as failure:
                self._writer.mailboxes.report_corruption(mailbox, failure)
                member = None
            yield int.from_bytes(key[-8:]), member

    def _task_of(self, mailbox: Mailbox, member: Member | None) -> Task | None:
        """Return the task of a member, or None if it is deleted or corrupt.

        After a member was deleted, a worker can create a new task with its id. That task has no
        group, and must not be canceled or deleted with this one.
        """
        try:
            task = self._tasks.find(mailbox, member.task) if member is not None else None
        except StorageError as failure:
            self._writer.mailboxes.report_corruption(mailbox, failure)
            return None
        return task if task is not None and task.record.task_group else None

    # --- Rows -------------------------------------------------------------------------------------

    def _stage(self, mailbox: Mailbox, group: bytes, record: GroupRecord, rows: Rows) -> None:
        """Stage a change of a group, and plan what follows.

        A group without open members expires, counted from now. A canceled one gets its next page.
        Any other one has no EXPIRY row, so it stays for as long as a member is open.
        """
        record.changed_ms = now_ms = self._clock.wall_ms()
        has_open_tasks = record.ends < record.sent
        if not has_open_tasks:
            due_ms = _expiry_ms(mailbox, record)
        elif record.is_canceled:
            due_ms = record.due_ms or now_ms + 1
        else:
            due_ms = 0
        self._put(mailbox, group, record, rows, due_ms)

    @staticmethod
    def _put(mailbox: Mailbox, group: bytes, record: GroupRecord, rows: Rows, due_ms: int) -> None:
        """Stage the record with these rows, and move the EXPIRY row to `due_ms`; 0 deletes it."""
        backend, target = mailbox.backend, pack_u64(mailbox.id) + group
        if record.due_ms not in (0, due_ms):
            backend.delete_expiry(record.due_ms, ExpiryKind.TASK_GROUP, target)
        if due_ms not in (0, record.due_ms):
            backend.put_expiry(due_ms, ExpiryKind.TASK_GROUP, target)
        record.due_ms = due_ms
        key = task_key(mailbox.id, group, TaskGroupRow.RECORD)
        rows[Table.TASK_GROUP, key] = with_checksum(key, _encode(record))
        stage_rows(mailbox, rows)


def _check_repetition(group: bytes, record: GroupRecord | None, batch: Batch) -> None:
    """Raise an error unless a request with the idempotency id of this group may get it."""
    if record is None or record.is_expired:
        reason = (
            "the task group with this mq9-msg-id has run and expired, but keeps the id for a day "
            "after its end; use a new msg_id to run it again"
        )
        raise error("INVALID_REQUEST", reason=reason)
    if not batch.uses_existing and are_different(record.input_digests, batch.input_digests):
        raise reuse_error("group", group)
    if record.count != batch.size:
        reason = (
            f"the task group with this mq9-msg-id has {record.count} tasks, and not {batch.size}"
        )
        raise error("INVALID_REQUEST", reason=reason)


def _hide(mailbox: Mailbox, record: GroupRecord, rows: Rows) -> None:
    """Mark a group as expired, and free an id that it does not keep. None deletes a row."""
    _count_if_empty(mailbox, record, -1)
    record.is_expired = True
    record.position = 0  # A cancellation may have advanced it.
    if record.name and not record.keeps_name:
        rows[Table.TASK_GROUP, task_key(mailbox.id, record.name, TaskGroupRow.NAME)] = None


def _delete_record(mailbox: Mailbox, group: bytes, record: GroupRecord, rows: Rows) -> None:
    """Stage these rows, and delete what is left of a group without members."""
    mailbox.resize(-_RECORD_BYTES)
    rows[Table.TASK_GROUP, task_key(mailbox.id, group, TaskGroupRow.RECORD)] = None
    if record.keeps_name:
        rows[Table.TASK_GROUP, task_key(mailbox.id, record.name, TaskGroupRow.NAME)] = None
    stage_rows(mailbox, rows)


def _delete_extra_ends(mailbox: Mailbox, group: bytes, record: GroupRecord, rows: Rows) -> int:
    """Delete one END row for each retry of a member, up to a page. Return their number."""
    count = min(record.reruns, _PAGE_ROWS)
    for _ in range(count):
        record.reruns -= 1
        rows[_numbered_row(mailbox, group, TaskGroupRow.END, record.end_rows)] = None
        mailbox.resize(-_END_BYTES)
    return count


def _delete_member_rows(
    mailbox: Mailbox, group: bytes, record: GroupRecord, index: int, rows: Rows
) -> None:
    """Delete the MEMBER row with this index and the last END row, and count the member as gone."""
    record.position = index + 1
    record.sent -= 1
    record.ends -= 1
    rows[_numbered_row(mailbox, group, TaskGroupRow.MEMBER, index)] = None
    rows[_numbered_row(mailbox, group, TaskGroupRow.END, record.end_rows)] = None
    # Each eviction has already subtracted the bytes of one member. All members count the same.
    if record.evicted:
        record.evicted -= 1
    else:
        mailbox.resize(-_MEMBER_BYTES)


def _expiry_ms(mailbox: Mailbox, record: GroupRecord) -> int:
    """Return when a group without open members is deleted."""
    if not record.has_ended:  # The coordinator may return, and send the rest.
        return record.changed_ms + max(keep_ms(mailbox), _WINDOW_MS)
    is_all_evicted = 0 < record.evicted == record.sent  # Then its rows only serve deduplication.
    return record.changed_ms + (_WINDOW_MS if is_all_evicted else keep_ms(mailbox))


def _next_index(record: GroupRecord, page: list[tuple[int, Member | None]]) -> int:
    """Return the index after a page of members. A page that is not full is the last one."""
    return page[-1][0] + 1 if len(page) == _PAGE_TASKS else record.count


def _numbered_row(
    mailbox: Mailbox, group: bytes, kind: TaskGroupRow, number: int
) -> tuple[Table, bytes]:
    return Table.TASK_GROUP, task_key(mailbox.id, group, kind, number)


def _subtask_question_row(mailbox: Mailbox, task: Task, number: int) -> tuple[Table, bytes]:
    return _numbered_row(mailbox, task.record.task_group, TaskGroupRow.SUBTASK_QUESTION, number)


def _count_if_empty(mailbox: Mailbox, record: GroupRecord, sign: int) -> None:
    """Add (1) or remove (-1) a group without members in its account's unused space.

    Empty groups take space but never finish, so each account gets only a share for them
    (unused.py).
    """
    if not record.sent:
        count_unused(mailbox, record.account, sign * _RECORD_BYTES, task_groups=sign)


def _read_record(mailbox: Mailbox, group: bytes) -> GroupRecord | None:
    key = task_key(mailbox.id, group, TaskGroupRow.RECORD)
    row = read_row(mailbox, Table.TASK_GROUP, key)
    return None if row is None else _records.decode(verified_payload(key, row))
