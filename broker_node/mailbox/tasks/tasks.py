"""The life cycle of tasks: turns deliveries, requests and deadlines into changes of a task.

A *task* is work with a state that its caller can follow. The work itself is ordinary messages of a
mailbox: first the *input*, later perhaps answers. Consumer groups lease and acknowledge them like
any others (reading/). So the progress of a task is stored twice, in its record and in the
deliveries of its messages. If a crash let the two differ, a task could be `working` without a
worker, or run again after it has completed.

The rule is that both change in one commit. The reading and writing code reports what happens to a
message of a task, and this module stages the new state in the same atomic block (task_store.py):

    cause                                    new state, and what else changes in the same commit
    SEND opens the task                      submitted
    FETCH returns the first message          working; the delivery is stored
    the lease ends, or the worker NACKs      submitted
    ACK                                      completed, or submitted if another message waits
    TASK.UPDATE with an end or a question    this state; the message is acknowledged
    TASK.UPDATE with `wait`                  working, without a worker; the message is
                                             acknowledged (waits.py)
    the wait is over                         submitted; a new message continues the task, before
                                             its other messages
    TASK.UPDATE with `pause`                 working, without a worker; the message waits for
                                             another version (versions.py)
    the message becomes a dead letter        failed
    a task with a clean-up ends without      a second task is submitted (cleanups.py)
    a result

At most one worker has a task at a time. It belongs to the consumer group of the worker that first
fetches it (ownership.py), and `lease` gives that group only its *current* message, the oldest
unprocessed one. The update of a worker must have the fencing token of that lease, so a worker whose
lease has passed to another one changes nothing. Any other update must name the *generation* of the
task, the number of its latest event, and fails if the task has had another event since.

A task can end while it still has messages. Its group then acknowledges them without a worker: at
once those that it has reached, even if a worker has one, and the others when it reaches them. A
delayed task has no message until it is due (writing/delay_queue.py).

Each optional feature, such as waits, subtasks or routing, has its own file. `Tasks` creates these
components, and passes the events on. A *plain* task, which uses none, passes through `open_new`,
`lease`, then `stage_update` or, after an ACK, `on_processed`, and at its end `on_event`. These test
the field of a feature before they call its code, which spares most tasks the calls.
state/task_record.py has the fields, with their transitions and invariants, and docs/design/tasks.md
the reasons for the design. commands/handlers/task_get.py builds the reply with a task's status.

Further terms in this file:

    group       a consumer group; only `Tasks.groups` and `task_group` mean task groups
    tier        the priority of a message; with the id, it locates the message in its mailbox
    opening     what the first message has said about its task, such as the id and the ancestors
    approvers   the users who may answer a question, if the question names any
    reclaimer   the background job that handles due EXPIRY rows (operations/reclaimer.py)
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from broker_node.access.rules.principal import NO_ACTOR, Author
from broker_node.base.callbacks import Done, ignore_result
from broker_node.mailbox.audit_log import AuditEvent, name_of
from broker_node.mailbox.files import HOLD_ENDS
from broker_node.mailbox.model import (
    UNTIL_ACKED,
    DeadLetterReceipt,
    Mailbox,
    StorageBackend,
    TaskOpening,
    Transfer,
)
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reading.release import Release
from broker_node.mailbox.routing.pins import Pins
from broker_node.mailbox.shared.survey import Scout
from broker_node.mailbox.state.approvals import AnswerRecord, claim_in, record_of
from broker_node.mailbox.state.delivery import (
    ACKED,
    CLAIMED,
    DELAYED,
    Delivery,
    Lease,
    StoredDelivery,
)
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.state.task_options import inherit, options_in
from broker_node.mailbox.state.task_record import OWN_NODE, Task, TaskEvent, TaskRecord
from broker_node.mailbox.tasks.answer_log import put_answer
from broker_node.mailbox.tasks.attempt_log import put_traceback
from broker_node.mailbox.tasks.backfill import LabelBackfill
from broker_node.mailbox.tasks.cleanups import Cleanups
from broker_node.mailbox.tasks.copies import begin_sweep
from broker_node.mailbox.tasks.decisions import Decisions
from broker_node.mailbox.tasks.erasure import STEP_ROWS, Erasure
from broker_node.mailbox.tasks.events import SessionCopies
from broker_node.mailbox.tasks.input_checks import digests_of
from broker_node.mailbox.tasks.inputs import Inputs
from broker_node.mailbox.tasks.key_holds import (
    advance_waiting_message,
    hold_place,
    note_backoffs,
    release_place,
)
from broker_node.mailbox.tasks.keyed_questions import KeyedQuestions
from broker_node.mailbox.tasks.labels import (
    add_labels,
    add_tags,
    id_in_header,
    is_chosen,
    remove_labels,
)
from broker_node.mailbox.tasks.ledger import missing_task
from broker_node.mailbox.tasks.leftovers import remove_if_expired
from broker_node.mailbox.tasks.moves import Moves
from broker_node.mailbox.tasks.notes import (
    Cancel,
    Dismiss,
    DropCopies,
    DropLetter,
    Erase,
    LetterDeleted,
    LetterStored,
    Lost,
    MemberMoved,
    MovedSignal,
    Note,
    Probe,
    Report,
    decode_note,
)
from broker_node.mailbox.tasks.overdraft import check_outcome_capacity, check_task_capacity
from broker_node.mailbox.tasks.ownership import WORK, Ownership, Use
from broker_node.mailbox.tasks.packer import Packer
from broker_node.mailbox.tasks.ranking import Ranking
from broker_node.mailbox.tasks.redaction import is_reported_as_raised
from broker_node.mailbox.tasks.references import References
from broker_node.mailbox.tasks.rerouting import Rerouting
from broker_node.mailbox.tasks.reruns import Reruns
from broker_node.mailbox.tasks.reviews import HELD_REASON, NO_ORIGINAL, Reviews
from broker_node.mailbox.tasks.roles import Roles
from broker_node.mailbox.tasks.signals import Signals, free_signals
from broker_node.mailbox.tasks.step_log import free_steps
from broker_node.mailbox.tasks.steps import Step, Steps
from broker_node.mailbox.tasks.subtasks import Subtasks
from broker_node.mailbox.tasks.task_groups import Member, TaskGroups
from broker_node.mailbox.tasks.task_store import TaskStore, keep_ms
from broker_node.mailbox.tasks.task_watches import TaskWatches
from broker_node.mailbox.tasks.tree import Node
from broker_node.mailbox.tasks.turn_queue import TurnQueues
from broker_node.mailbox.tasks.unseen_answers import check_own_answer
from broker_node.mailbox.tasks.update_terms import TaskUpdate
from broker_node.mailbox.tasks.versions import WorkerVersions, terms_of
from broker_node.mailbox.tasks.waits import Waits, as_continued, is_continuation
from broker_node.mailbox.writing.admission import BROKER, NewMessage, Offer, admit
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.mailbox.writing.writer import DELAYED_ID, MessageWriter
from broker_node.storage.object_rows import ObjectLink, ObjectRow
from mq9.common.base.clock import shown_ms
from mq9.common.config.limits import RECLAIM_PER_TICK, SUBTASK_CHECK_S, TASK_MESSAGES_MAX
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.headers import is_sealed, task_in, with_lines, with_task, without_task
from mq9.protocol.message import Fetched, StoredMessage
from mq9.protocol.options import SendOptions
from mq9.protocol.returned import is_for_group
from mq9.protocol.task_states import ASKING, ENDED, ENDED_WITHOUT_RESULT, TaskState

# Each access to a member of an enum takes as long as a call, so the hot path uses constants.
_SUBMITTED: Final = TaskState.SUBMITTED
_WORKING: Final = TaskState.WORKING
_REJECTED: Final = TaskState.REJECTED
_DEFERRED_MAX: Final = 10_000  # `note_deferred` remembers at most this many tasks.
_ANY_GENERATION: Final = -1  # The request has no condition on the generation.
_CHANGE_ROWS: Final = 4  # The work of one change of a task, as the reclaimer counts it.
_SCHEDULED: Final = b"\r\nmq9-scheduled:"  # Only a schedule can write this header.
_DEFAULT_HEADER: Final = b"NATS/1.0\r\nmq9-type: json\r\nmq9-default: true\r\n\r\n"


class Tasks:
    """The entrance to the tasks of one partition, and the owner of their components."""

    def __init__(
        self, writer: MessageWriter, transfers: Transfers, pins: Pins, scout: Scout
    ) -> None:
        # Each component gets only earlier ones. The store and `subtasks` call back through `self`.
        self.store = TaskStore(writer.mailboxes, self)
        self.ranking = Ranking(writer.mailboxes, self.store)
        self.roles = Roles(writer.mailboxes, self.store)
        self._ownership = Ownership(writer.mailboxes, self.roles)
        self.watches = TaskWatches(writer.mailboxes, self.store)
        self.groups = TaskGroups(writer, self.store, transfers, self.watches.on_changed)
        self.subtasks = Subtasks(
            writer.mailboxes, self.store, transfers, self.groups, self._on_node
        )
        self.inputs = Inputs(writer, self.store)
        self.cleanups = Cleanups(writer, self.store, self.inputs, self.subtasks)
        self._steps = Steps(writer, self.inputs)
        self._packer = Packer(writer.mailboxes, self.store)
        self._waits = Waits(writer, self.store, self.inputs, self.subtasks)
        self._questions = KeyedQuestions(writer.fetcher, self.store)
        self.signals = Signals(self.store, self._waits)
        self.turns = TurnQueues(self.store, self.signals, writer.mailboxes.clock)
        self.reruns = Reruns(writer, self.store, transfers)
        self.versions = WorkerVersions(writer.fetcher, self.store)
        self.decisions = Decisions(
            writer, self.store, self.inputs, steps=self._steps, versions=self.versions
        )
        self.sessions = SessionCopies(writer.mailboxes, transfers)
        self.reviews = Reviews(writer, self.store, transfers, self.sessions)
        self._references = References(writer, self.store, transfers, self.groups, self.subtasks)
        moves = Moves(writer, self.store, transfers, pins, self._references)
        self.rerouting = Rerouting(writer, self.store, moves, scout)
        self._writer = writer
        self._fetcher = writer.fetcher
        self._clock = writer.mailboxes.clock
        self._objects = writer.mailboxes.large_objects
        self._transfers = transfers
        self.delays = transfers.delay_queue
        self.backfill = LabelBackfill(writer.mailboxes, self.store, self.inputs, self.delays)
        self.erasure = Erasure(writer, self.store, transfers)
        # The mailbox and id of deferred tasks with warnings. reports/kept_errors.py removes them.
        self.deferred: set[tuple[int, bytes]] = set()

    def get(self, mailbox: Mailbox, task_id: bytes) -> Task:
        """Return the task with its latest changes. Raises TASK_NOT_FOUND or TASK_EVICTED."""
        task = self.store.find(mailbox, task_id)
        if task is None:
            raise missing_task(mailbox, task_id)
        return task

    def get_open(self, mailbox: Mailbox, task_id: bytes) -> Task:
        """Return the task like `get`, but raise TASK_ENDED if it has ended."""
        task = self.store.find(mailbox, task_id)
        if task is None:
            raise missing_task(mailbox, task_id)
        if task.record.state in ENDED:
            raise _ended(task)
        return task

    # --- Changes that the store reports (`TaskListener`) ------------------------------------------

    def on_committed(self, mailbox: Mailbox, task_id: bytes) -> None:
        """Wake the requests that wait for a change of the task."""
        self.watches.on_changed(mailbox, task_id)

    def on_related(self, mailbox: Mailbox, task: Task, event: TaskEvent) -> None:
        """Tell the ancestors and children of a task about its event, or the task it undoes."""
        self.subtasks.on_state(mailbox, task, event)
        if task.record.cleanup_of:
            self.cleanups.on_state(mailbox, task)

    def on_rank(self, mailbox: Mailbox, task: Task) -> None:
        """Update the place of a task in the order of eviction."""
        self.ranking.update(mailbox, task)

    def on_deleted(self, mailbox: Mailbox, task: Task) -> None:
        """Remove a deleted task from the indexes, and tell the tasks that refer to it."""
        record = task.record
        if record.entry is not None:
            self.ranking.remove(mailbox, task)
        if record.labels is not None:
            remove_labels(mailbox, task, record.labels, self._clock.wall_ms())
        is_erased = record.erase_after is not None
        # The parent must not count on a result that is gone.
        if record.has_parent and (is_erased or record.state is TaskState.COMPLETED):
            self.subtasks.on_deleted(mailbox, task)
        if record.cleanup_of:
            self.cleanups.on_state(mailbox, task)
        self._references.on_deleted(mailbox, task)
        remove_if_expired(self._writer, mailbox, task)

    def _on_node(self, mailbox: Mailbox, task: Task, node: Node) -> None:
        """A descendant has a new state, which may end the wait of the task."""
        self._waits.on_node(mailbox, task, node)

    def on_member(self, mailbox: Mailbox, task: Task, previous: TaskState | None) -> None:
        """Tell the task group about the new state of a member.

        A member that has moved to another agent is no longer in the mailbox of its group, and sends
        it a note.
        """
        if task.record.task_group:
            self.groups.on_state(mailbox, task, previous)
        else:
            self._references.tell_group(mailbox, task)

    def on_event(self, mailbox: Mailbox, task: Task, event: TaskEvent, result: bytes) -> None:
        """Free what a task holds when it ends, and copy each event to its session.

        A *session* is a mailbox that gets a copy of each message of a conversation. The end of a
        task there also lets the next turn of the conversation begin.
        """
        record, state = task.record, event.state
        if state in ENDED:
            group = mailbox.groups.get(record.group or "")
            if group is not None:
                self._withdraw(mailbox, group, task)
            if record.log is not None:  # It may have waited, and still have the placeholder.
                self._waits.remove_continuation(mailbox, record.log)
            if record.held_key is not None:  # It still counts toward `key_limit` (key_holds.py).
                release_place(mailbox, task)
            if state in ENDED_WITHOUT_RESULT:
                self._keep_input(mailbox, task)
                self.cleanups.on_unfinished(mailbox, task)
            if record.first:  # Retention has kept this message for the open task.
                self._writer.retention.on_released(mailbox)
            if record.delayed_ms or record.quarantine:
                self._remove_pending_input(mailbox, task)
            if self._writer.mailboxes.quotas.crowded:  # Some account is short of space.
                self._writer.mailboxes.events.pressure.on_finished(mailbox)

        if record.opening.session:
            self._tell_session(mailbox, task, event, result)

    def _tell_session(self, mailbox: Mailbox, task: Task, event: TaskEvent, result: bytes) -> None:
        """Copy an event to the session of its task. That can deliver the result."""
        is_whole = self.sessions.copy_event(mailbox, task, event, result)
        if event.state in ENDED:
            self.turns.on_ended(mailbox, task)
        if event.state is TaskState.COMPLETED:
            self._packer.on_completed(task)
            if is_whole:
                self.store.note_delivered(task)

    def _remove_pending_input(self, mailbox: Mailbox, task: Task) -> None:
        """Remove the input of a task that ends while that input is delayed or under review."""
        if task.record.quarantine:
            self.reviews.end(mailbox, task)
        else:
            self._remove_delayed(mailbox, task)

    def _keep_input(self, mailbox: Mailbox, task: Task) -> None:
        """Copy the input of a task that has ended without a result, so that it can be retried.

        Only an input that may leave the mailbox soon is copied: as a dead letter, by its time to
        live, or because it is acknowledged. Other inputs stay until their mailbox needs the space.
        Copying these too would let a cancellation make the mailbox fuller.
        """
        record = task.record
        may_leave = (
            record.state is TaskState.FAILED
            or record.deadline_ms
            or mailbox.definition.retention == UNTIL_ACKED
        )
        needs_copy = may_leave and not record.moved_to  # A moved task has taken its input along.
        if needs_copy:
            self.inputs.keep(mailbox, task)

    def _withdraw(self, mailbox: Mailbox, group: Group, task: Task) -> None:
        """Acknowledge the messages of an ended task, so that no worker gets or keeps them.

        This covers those that the group has reached: the current one, unless it is on its way to a
        v1 subscriber (CLAIMED), and the DELAYED ones that wait behind it. A later message that is
        READY stays, because a FETCH may be examining it; `lease` then skips it.
        """
        for _, msg_id in task.record.messages:
            delivery = group.separate_by_id().get(msg_id)
            if delivery is None:
                continue
            is_current = msg_id == task.current
            if delivery.state == DELAYED or (is_current and delivery.state != CLAIMED):
                self._fetcher.leases.withdraw(mailbox, group, delivery, _ended(task))
        self._fetcher.wake(mailbox)

    def on_loaded(self, mailbox: Mailbox) -> None:
        """Withdraw the messages of tasks that ended while their groups were not in memory.

        `on_event` reaches only loaded groups, so this catches up when the groups are loaded.
        """
        for group in mailbox.groups.values():
            for task_id in [stored.task for stored in group.stored.values() if stored.task]:
                task = self.store.find(mailbox, task_id)
                if task is not None and task.record.has_ended:
                    self._withdraw(mailbox, group, task)

    # --- Messages of callers ----------------------------------------------------------------------

    def check_message(
        self, mailbox: Mailbox, task_id: bytes, message: NewMessage, sender: Author | None
    ) -> Task:
        """Return the open task to which a client sends a further message, or raise why it may not.

        Every answer of a client passes here, whichever command has brought it. So this is the one
        place that checks who may answer a question, and with what.
        """
        task = self.get_open(mailbox, task_id)
        record, if_generation = task.record, message.options.if_generation

        # A task can wait for an answer in one branch while others run: a *keyed question*. Their
        # events advance the generation, so the answer is exempt from the comparison below.
        question = record.keyed_question
        if question is not None and question.is_open_for(if_generation):
            if question.ask is not None:
                question.ask.check(sender, message.header, message.payload)
            check_own_answer(mailbox, task, message, question.ask)
            return task

        if if_generation not in (_ANY_GENERATION, record.generation):
            raise error("TASK_CHANGED", task=task_id.decode(), generation=record.generation)
        if record.delayed_ms:
            raise error(
                "INVALID_REQUEST", reason="the task is delayed, and accepts messages when it is due"
            )
        if record.quarantine:
            raise error("INVALID_REQUEST", reason=HELD_REASON)
        # An answer passes a full queue, or the messages of others could lock an approver out.
        is_queue_full = len(record.messages) >= TASK_MESSAGES_MAX
        if is_queue_full and not record.is_answer(if_generation):
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{TASK_MESSAGES_MAX} messages of the task that no worker has processed",
            )
        if record.ask is not None:
            record.ask.check(sender, message.header, message.payload)
        if record.is_answer(if_generation):
            check_own_answer(mailbox, task, message, record.ask)
        return task

    def sender_record(self, header: bytes, sender: Author | None) -> AnswerRecord:
        """Return who has sent a message to an open task, in case the message is an answer."""
        return record_of(sender, claim_in(header), shown_ms(self._clock, self._clock.wall_ms()))

    def open(
        self, mailbox: Mailbox, opening: TaskOpening, options: SendOptions, msg_id: int
    ) -> int:
        """Open a task with a staged message, and return its generation.

        The message comes from a caller, or from a mailbox that passes the task on. A task can
        bring several messages along, so it may exist already. For a delayed message, `msg_id` is
        the negated delay id.
        """
        task = self.store.find(mailbox, opening.task)
        if task is None:
            task = self._new(mailbox, opening, options, msg_id)
        return self._begin(mailbox, task, options.tier, msg_id)

    def add_files(self, mailbox: Mailbox, task_id: bytes, links: tuple[ObjectLink, ...]) -> None:
        """Give a task the files of its input, in the atomic block that opens it.

        The caller has got the links from `LargeObjects.hold`.
        """
        task = self.get(mailbox, task_id)
        self.store.set_files(mailbox, task, ObjectRow.FILE, links)
        self.store.stage(mailbox, task, None)

    def open_new(
        self, mailbox: Mailbox, opening: TaskOpening, options: SendOptions, msg_id: int
    ) -> None:
        """Open a plain task, in an atomic block: the shortcut of `open` for most SENDs.

        The id must be new, and the message has no delay, deadline or alternatives. This saves the
        search for the id in the store, and several calls.
        """
        tier = options.tier
        record = TaskRecord(
            _SUBMITTED, self._clock.wall_ms(), 0, opening, messages=[(tier, msg_id)]
        )
        task = Task(opening.task, record)
        if options.tags or is_chosen(options.idempotency_id):
            self._add_labels(mailbox, task, options, msg_id)
        self.store.stage(mailbox, task, TaskEvent(_SUBMITTED, tier=tier, msg_id=msg_id))

    def open_member(
        self,
        mailbox: Mailbox,
        opening: TaskOpening,
        options: SendOptions,
        msg_id: int,
        refusal: str,
    ) -> int:
        """Open a task of a task group, and return its generation.

        `refusal` is the reason if the content policy has refused the message. The task is then
        opened without a message and rejected at once, because its group would otherwise wait for it
        for ever.
        """
        task = self._new(mailbox, opening, options, msg_id)
        self._join_group(mailbox, task, options, msg_id)
        if not refusal:
            return self._begin(mailbox, task, options.tier, msg_id)
        self.store.change(mailbox, task, TaskEvent(TaskState.REJECTED, reason=refusal))
        return task.record.generation

    def open_held(
        self, mailbox: Mailbox, opening: TaskOpening, message: NewMessage, letter: Transfer
    ) -> int:
        """Open a task whose input a guard has held back for a review, and return its generation.

        The task has no message until a reviewer releases the input (reviews.py).
        """
        options = message.options
        task = self._new(mailbox, opening, SendOptions(ttl_ms=options.ttl_ms), DELAYED_ID)
        if options.task_group:
            self._join_group(mailbox, task, options, DELAYED_ID)
        self.reviews.begin(mailbox, task, message, letter)
        return task.record.generation

    def _join_group(self, mailbox: Mailbox, task: Task, options: SendOptions, msg_id: int) -> None:
        task.record.join_task_group(options.task_group, options.task_index)
        self.groups.add(mailbox, options.task_group, options.task_index, Member(task.id, msg_id))

    def _new(
        self, mailbox: Mailbox, opening: TaskOpening, options: SendOptions, msg_id: int
    ) -> Task:
        """Return a task in memory that has no message and no event yet."""
        record = TaskRecord(_SUBMITTED, self._clock.wall_ms(), opening.generation, opening)
        is_delayed = msg_id < DELAYED_ID
        if is_delayed:
            delay_id = -msg_id
            record.delay_until(delay_id, self.delays.find(mailbox, delay_id).due_ms)
        elif opening.alternatives:
            record.plan_start_check(record.created_ms + opening.start_within_ms)
        if options.ttl_ms:
            record.set_deadline(options.ttl_ms)
        task = Task(opening.task, record)
        self._add_labels(mailbox, task, options, msg_id)
        return task

    def _add_labels(self, mailbox: Mailbox, task: Task, options: SendOptions, msg_id: int) -> None:
        """Index a new task by its msg_id and its tags."""
        add_labels(
            mailbox,
            task,
            idempotency_id=options.idempotency_id,
            tags=options.tags,
            first_id=msg_id,
            input_digests=options.input_digests,
        )

    def _begin(self, mailbox: Mailbox, task: Task, tier: int, msg_id: int) -> int:
        """Stage the event for a message that opens a task, and return its generation."""
        is_in_mailbox = msg_id > 0  # A delayed message gets its id when it is due.
        if is_in_mailbox:
            return self.add_message(mailbox, task, tier, msg_id)
        self.store.change(mailbox, task, TaskEvent(_SUBMITTED))
        return task.record.generation

    def add_message(
        self,
        mailbox: Mailbox,
        task: Task,
        tier: int,
        msg_id: int,
        *,
        if_generation: int = _ANY_GENERATION,
        sender: AnswerRecord | None = None,
    ) -> int:
        """Queue a staged message for a task, and return the generation of its event.

        The message may answer an open question, and `sender` is then recorded as who has answered.
        """
        record = task.record
        if record.state in ENDED:
            return record.generation
        is_answer = record.is_answer(if_generation)
        if is_answer and sender is not None:
            put_answer(mailbox, task, replace(sender, generation=record.generation + 1))
        if is_answer and (audit := self._writer.mailboxes.audit) is not None:
            audit.note_answer()
        record.add_message(tier, msg_id, if_generation)
        ends_asking = is_answer and record.state in ASKING
        if ends_asking:
            self.store.put_first(mailbox, task)
        state = _WORKING if record.state is _WORKING else _SUBMITTED
        self.store.change(mailbox, task, TaskEvent(state, tier=tier, msg_id=msg_id))
        return record.generation

    # --- Other mailboxes --------------------------------------------------------------------------

    def on_transfer(self, mailbox: Mailbox, transfer: Transfer, msg_id: int) -> None:
        """Handle a staged message that a task has caused in another mailbox.

        A *transfer* (writing/transfers.py) brings the input of a subtask, a task that moves here
        from another agent, or a dead letter whose task must learn where it is.
        """
        opening = transfer.opening
        if opening is None:  # A dead letter.
            assert transfer.receipt is not None
            self.reruns.confirm_letter(mailbox, transfer.receipt, transfer.tier, msg_id)
            return

        reference = None
        if opening.moved_from:  # If the task has been here before, it has left a reference.
            reference = self._references.take_back(mailbox, opening.task)
        elif opening.ancestors:  # A subtask.
            child = self.store.find(mailbox, opening.task)
            if child is not None:
                self._on_resubmitted(mailbox, child, transfer, opening, msg_id)
                return

        given_id = id_in_header(opening, transfer.header)
        level = self._writer.mailboxes.owner.feature_level
        options = SendOptions(
            transfer.tier,
            ttl_ms=transfer.ttl_ms,
            tags=transfer.tags,
            idempotency_id=given_id,
            input_digests=digests_of(given_id, transfer.header, transfer.payload, level),
        )
        self.open(mailbox, opening, options, msg_id)
        if reference is not None:
            self._references.resume(mailbox, self.get(mailbox, opening.task), reference)
        if transfer.files:
            self.add_files(mailbox, opening.task, transfer.files)

    def _on_resubmitted(
        self, mailbox: Mailbox, child: Task, transfer: Transfer, opening: TaskOpening, msg_id: int
    ) -> None:
        """Handle the input of a subtask that already exists.

        A parent that is retried submits its children again. A child that has ended without a result
        starts again with this input. Any other child stays as it is.
        """
        has_no_result = child.record.state in ENDED_WITHOUT_RESULT and not child.record.moved_to
        if has_no_result:
            child.record.adopt_opening(opening)
            self.reruns.begin(mailbox, child, (transfer.tier, msg_id), transfer.ttl_ms)
            self.add_files(mailbox, opening.task, transfer.files)
            return

        # The child need not start again, so its group only acknowledges the message.
        for link in transfer.files:
            self._objects.send_hold(mailbox.backend, mailbox.slot, link, HOLD_ENDS)
        child.record.note_spare_input()
        self.store.stage(mailbox, child, None)

    def on_note(self, backend: StorageBackend, address: bytes, data: bytes) -> None:
        """Pass a note to the component that handles it, in an atomic block.

        A *note* (notes.py) is what a task tells a task in another mailbox, such as its new state.
        """
        note = decode_note(data)
        mailbox = self._writer.mailboxes.lookup(address)
        if mailbox is not None and mailbox.backend is not backend:
            mailbox = None
        # The sender of a Report or a Probe must also learn that the mailbox is gone.
        if isinstance(note, Report):
            self.subtasks.on_report(backend, address, mailbox, note)
        elif isinstance(note, Probe):
            self.subtasks.on_probe(backend, address, mailbox, note)
        elif mailbox is not None:
            self._on_note_in(mailbox, note)

    def _on_note_in(self, mailbox: Mailbox, note: Note) -> None:
        """Handle a note that has no effect unless its mailbox exists."""
        if isinstance(note, Lost):
            prober = self._references if note.node == OWN_NODE else self.subtasks
            prober.on_lost(mailbox, note)
        elif isinstance(note, MemberMoved):
            self._references.on_member_moved(mailbox, note)
        elif isinstance(note, MovedSignal):
            self.signals.on_moved(mailbox, note.task, note.signal)
        elif isinstance(note, LetterStored):
            owner = self.reviews if note.original_id == NO_ORIGINAL else self.reruns
            owner.on_letter_stored(mailbox, note)
        elif isinstance(note, LetterDeleted):
            self.reviews.on_letter_deleted(mailbox, note)
        elif isinstance(note, Erase):
            self.erasure.on_note(mailbox, note)
        elif isinstance(note, DropCopies):
            begin_sweep(mailbox, note, self._clock.wall_ms())
        elif isinstance(note, DropLetter):
            self.reruns.drop_letter(None, mailbox, note)
        elif isinstance(note, Cancel | Dismiss) and not self._references.pass_on(mailbox, note):
            self.subtasks.on_order(mailbox, note)

    def for_letter(
        self, mailbox: Mailbox, group: Group, item: Fetched
    ) -> tuple[DeadLetterReceipt | None, tuple[ObjectLink, ...]]:
        """Return what the dead letter of a message needs from its task: a receipt, and files.

        The *receipt* travels with the letter, so that the task learns where its letter is, and a
        retry can delete it. Only the consumer group that owns the task gets one. For other groups,
        the message is an ordinary one.
        """
        task_id = task_in(item.message.header)
        if not task_id:
            return None, ()
        task = self.store.find(mailbox, task_id)
        if task is None:
            return None, ()
        receipt = None
        if task.record.group == group.name:
            receipt = DeadLetterReceipt(mailbox.address, task.id, item.msg_id)
        return receipt, self.store.files(mailbox, task, ObjectRow.FILE)

    def has_stored_work(self, mailbox: Mailbox, task_id: bytes) -> bool:
        """Whether the task has steps or subtasks, which a new task with its input would repeat."""
        task = self.store.find(mailbox, task_id) if task_id else None
        return task is not None and _has_stored_work(task.record)

    # --- Deliveries -------------------------------------------------------------------------------

    def lease(
        self,
        mailbox: Mailbox,
        group: Group,
        delivery: Delivery,
        message: StoredMessage,
        lease: Lease,
    ) -> StoredMessage | None:
        """Add the message of a task to a lease, and return what the worker gets.

        A FETCH calls this for each such message that it reaches. None means that this worker does
        not get the message. It is then acknowledged if the task does not need it, delayed if an
        earlier message or another group comes first, or reserved for a worker of another version.
        """
        task = self.store.find(mailbox, task_in(message.header))
        if task is None:
            _skip(mailbox, group, delivery)
            return None
        record, msg_id = task.record, delivery.msg_id
        if group.reserved:  # `_prepare_run` reserves it again if this worker may not have it.
            group.reserved.discard((msg_id,))
        if record.task_group or record.cleanup or record.dismissal:
            self._stop_if_unwanted(mailbox, task)

        use = self._ownership.use_of(
            mailbox, record, group=group, delivery=delivery, message=message, lease=lease
        )
        if use is not WORK:
            if use is Use.READ:
                return _lease_for_reader(mailbox, task, group, delivery, message, lease)
            self._pass_over(mailbox, task, group, delivery, use)
            return None

        is_obsolete = record.state in ENDED or (delivery.tier, msg_id) not in record.messages
        if is_obsolete:
            _skip(mailbox, group, delivery)
            return None
        if task.current != msg_id:
            group.delay([delivery])  # `_end_message` ends the delay when the message is current.
            self._fetcher.leases.shorten_pause(mailbox, group, task.current)
            return None

        has_history = (
            record.log is not None or record.processed or record.cleanup or record.not_before_ms
        )
        # `declines` has the tasks that a worker could not decrypt, so that others try them first.
        if has_history or group.declines:
            for_run = self._prepare_run(
                mailbox, task, message, group=group, delivery=delivery, lease=lease
            )
            if for_run is None:
                return None
            message = for_run
        if _SCHEDULED in message.header:  # No caller waits for the result.
            self.store.note_delivered(task)
        self._begin_attempt(mailbox, task, group, delivery, lease)
        return _for_worker(task, delivery, message)

    def _pass_over(
        self, mailbox: Mailbox, task: Task, group: Group, delivery: Delivery, use: Use
    ) -> None:
        """Keep the message of a task from a client, for a while or for good."""
        if use is Use.SKIP:
            _skip(mailbox, group, delivery)
            return
        self._fetcher.leases.delay(mailbox, group, [delivery], self._ownership.wait_s(task.record))
        if use is Use.LEAVE and task.current == delivery.msg_id:  # A reader may always be first.
            group.reserve(delivery, terms_of(task.record)._replace(needs_release=True))

    def _prepare_run(
        self,
        mailbox: Mailbox,
        task: Task,
        message: StoredMessage,
        *,
        group: Group,
        delivery: Delivery,
        lease: Lease,
    ) -> StoredMessage | None:
        """Return the message with which a task runs that is not new, or None as `lease` does.

        A task with stored steps needs a worker that can replay them. After a wait, its message is
        only a placeholder, and the worker gets the input instead.
        """
        record = task.record
        if record.cleanup or record.not_before_ms:
            pause_ms = self.cleanups.pause_ms(mailbox, task)
            if pause_ms:
                self._fetcher.leases.delay(mailbox, group, [delivery], pause_ms / 1000)
                return None

        if self.versions.reserve_declined(
            mailbox, record, group=group, delivery=delivery, lease=lease
        ):
            return None

        if record.log is not None:
            is_reserved = self.versions.reserve_for_others(
                mailbox, record, group=group, delivery=delivery, lease=lease
            )
            if is_reserved:
                return None
            if is_continuation(task, message):
                task_input = self._waits.input_of(mailbox, task)
                if task_input is None:  # The input is gone, and the task has failed.
                    _skip(mailbox, group, delivery)
                return task_input

        if record.processed:  # This is a later message, such as an answer.
            return self.inputs.with_task_trace(mailbox, task, delivery.msg_id, message)
        return message

    def _stop_if_unwanted(self, mailbox: Mailbox, task: Task) -> None:
        """End a task that a worker is about to get, if nobody wants it any more.

        Its task group or an ancestor may have been canceled, or the clean-up after its earlier end
        may have failed. The background work for these may not have reached the task yet.
        """
        record = task.record
        if record.task_group:
            self.groups.stop_if_canceled(mailbox, task)
        if record.cleanup:
            self.cleanups.stop_if_failed(mailbox, task)
        if record.dismissal and not record.has_ended:
            self.store.change(mailbox, task, TaskEvent(TaskState.CANCELED, reason=record.dismissal))

    def _begin_attempt(
        self, mailbox: Mailbox, task: Task, group: Group, delivery: Delivery, lease: Lease
    ) -> None:
        """Give the task to a worker: store the lease and the event `working` in one commit.

        The FETCH replies only after this commit, so no crash can forget an attempt.
        """
        record = task.record
        with mailbox.backend.commit.atomic():
            group.lease(lease, delivery)
            stored = group.stored.setdefault(delivery.msg_id, StoredDelivery(delivery.tier, 0))
            stored.task = task.id
            self._fetcher.leases.store(mailbox, group, delivery, fence=lease.fence)

            was_paused = record.pause is not None
            record.begin_attempt(group.name, lease)
            if record.held_key is not None:
                release_place(mailbox, task)
            self.store.stage(mailbox, task, TaskEvent(_WORKING))
            if was_paused:
                self.subtasks.report_work(mailbox, task)

    def has_unprocessed_message(self, mailbox: Mailbox, task_id: bytes, msg_id: int) -> bool:
        """Whether the task is open, and has yet to process this message."""
        task = self.store.find(mailbox, task_id)
        return (
            task is not None
            and not task.record.has_ended
            and any(each == msg_id for _, each in task.record.messages)
        )

    def is_needed(self, mailbox: Mailbox, task_id: bytes, msg_id: int) -> bool:
        """Whether an open task has yet to process this message, or has it as its input.

        Retention asks before it removes a message. The input is needed to the end, because it
        becomes the dead letter if the task fails.
        """
        task = self.store.find(mailbox, task_id)
        if task is None or task.record.has_ended:
            return False
        record = task.record
        if record.first is not None and record.first[1] == msg_id:
            return True
        return any(queued_id == msg_id for _, queued_id in record.messages)

    def on_returned(
        self,
        mailbox: Mailbox,
        group: Group,
        deliveries: Iterable[Delivery],
        release: Release | None = None,
    ) -> None:
        """Make the tasks of these messages `submitted` again, because no worker has them.

        With a `release`, the attempt has not failed: the worker has handed the task back, or put it
        off. Without one, the event gets the reason of the latest failure of the delivery, and the
        attempt counts as failed if there is such a reason.
        """
        for task, delivery in self._tasks_of(mailbox, group, deliveries):
            record = task.record
            is_running = record.state is _WORKING and record.pause is None
            if not is_running:
                continue
            is_postponed = release is not None and delivery.state == DELAYED
            if is_postponed and record.attempts:
                record.attempts[-1].end_with_wait(self._clock.wall_ms(), record.generation + 1)
            # A worker *declines* a task that it cannot decrypt (reading/declines.py).
            decline = (group.declines or {}).get(delivery.msg_id)
            if decline is not None and decline.is_rejected and record.attempts:
                record.attempts[-1].reject(self._clock.wall_ms(), record.generation + 1)
            failures = group.stored[task.current].attempts
            if release is not None:
                text = release.reason
                is_raised = is_reported_as_raised(text, record, stated=release.is_raised)
                self.note_deferred(mailbox, task)
            else:
                text = failures[-1][1] if failures else ""  # The reason of the latest failure.
                is_raised = True
                if text:
                    record.count_failed_attempt()
            event = TaskEvent(_SUBMITTED, reason=text, is_raised=is_raised)
            self.store.change(mailbox, task, event)

    def note_deferred(self, mailbox: Mailbox, task: Task) -> None:
        """Remember a task that was put off and has replay warnings, for a metric.

        Such a task may replay the same stored error for ever. reports/kept_errors.py checks that.
        """
        if task.record.warnings and len(self.deferred) < _DEFERRED_MAX:
            self.deferred.add((mailbox.id, task.id))

    def on_resumed(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """Continue an attempt whose lease has expired, because its worker has reported again.

        The group permits this only if no other worker has got the message in the meantime.
        """
        for task, _ in self._tasks_of(mailbox, group, (delivery,)):
            task.record.resume_attempt()
            self.store.change(mailbox, task, TaskEvent(_WORKING))

    def on_processed(
        self, mailbox: Mailbox, group: Group, deliveries: Iterable[Delivery], failure: str = ""
    ) -> None:
        """Advance the tasks whose messages the group is about to acknowledge.

        A worker has processed the messages or, with a `failure`, they have become dead letters.
        """
        for task, _ in self._tasks_of(mailbox, group, deliveries):
            self._questions.close(mailbox, task, group)
            is_last = bool(failure) or len(task.record.messages) == 1
            self._end_message(mailbox, task, group, is_last=is_last)
            if failure:
                state = TaskState.FAILED
            elif task.record.messages:
                state = _SUBMITTED
            else:
                state = TaskState.COMPLETED
            event = TaskEvent(state, reason=failure, is_raised=bool(failure))
            self.store.change(mailbox, task, event)

    def input_for(self, mailbox: Mailbox, item: Fetched) -> Fetched:
        """Return the message that becomes the dead letter when `item` has failed.

        For a task, this is its input, even if a later answer has failed. An operator sends a dead
        letter back to start the work again, and an answer could not do that.
        """
        task_id = task_in(item.message.header)
        task = self.store.find(mailbox, task_id) if task_id else None
        if task is None or not task.record.processed or task.current != item.msg_id:
            return item
        return self.inputs.find(mailbox, task) or item

    def find_failure(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> Mq9Error | None:
        """Return TASK_ENDED if the message belongs to a task that has ended, otherwise None."""
        stored = group.stored.get(delivery.msg_id)
        if stored is None or not stored.task:
            return None
        task = self.store.find(mailbox, stored.task)
        return _ended(task) if task is not None and task.record.has_ended else None

    def _tasks_of(
        self, mailbox: Mailbox, group: Group, deliveries: Iterable[Delivery]
    ) -> Iterable[tuple[Task, Delivery]]:
        """Yield the group's open tasks whose current message is one of these, with the delivery."""
        for delivery in deliveries:
            stored = group.stored.get(delivery.msg_id)
            if stored is None or not stored.task:
                continue
            task = self.store.find(mailbox, stored.task)
            is_own = task is not None and task.record.group == group.name  # It may have passed on.
            if task and is_own and not task.record.has_ended and task.current == delivery.msg_id:
                yield task, delivery

    def _end_message(self, mailbox: Mailbox, task: Task, group: Group, *, is_last: bool) -> None:
        """Finish the current message of a task, and let the group deliver the next one.

        `is_last` says that the task is about to end. Otherwise the task remembers the options of
        its input, which later messages inherit even if a client deletes the input.
        """
        record = task.record
        if not is_last and record.options is None:
            first = self.inputs.find(mailbox, task)
            if first is not None:
                options = options_in(first.message.header)
                record.outlive_first_message((first.tier, first.msg_id), options)
        # A later run may begin again with the input, and then needs its object.
        may_have_object = not record.processed and mailbox.hints.has_links is not False
        if may_have_object and self._objects.keep(mailbox, task.current, is_kept=True):
            record.keep_input_object(task.current)
        if record.log is not None:
            record.log.refused = ()
            self._waits.remove_continuation(mailbox, record.log)
        record.finish_message()

        if not record.messages:
            return
        following = group.separate_by_id().get(task.current)
        if following is not None and following.state == DELAYED:
            group.end_delay([following])
            self._fetcher.wake(mailbox)

    # --- Requests of workers and callers ----------------------------------------------------------

    def update(self, mailbox: Mailbox, task_id: bytes, update: TaskUpdate, done: Done) -> None:
        """Apply a TASK.UPDATE. An outdated request raises an error before any change."""
        with mailbox.backend.commit.atomic():
            self.stage_update(mailbox, task_id, update, done)

    def stage_update(
        self, mailbox: Mailbox, task_id: bytes, update: TaskUpdate, done: Done
    ) -> None:
        """Apply a TASK.UPDATE in the caller's atomic block, and call `done` when it is durable.

        A worker proves with the fencing token of its lease that it still has the task. Any other
        client proves with `if_generation` that it has seen the latest event. The generation 0
        creates a task that has no message.
        """
        is_new = update.if_generation == 0 and self.store.find(mailbox, task_id) is None
        if is_new:
            opening = TaskOpening(task_id)
            task = Task(task_id, TaskRecord(_SUBMITTED, self._clock.wall_ms(), 0, opening))
        else:
            task = self.get_open(mailbox, task_id)
        self._check_update(mailbox, task, update, is_new=is_new)

        if update.fence:
            task, state = self._update_delivery(mailbox, task, update)
        elif update.if_generation != task.record.generation:
            raise error("TASK_CHANGED", task=task_id.decode(), generation=task.record.generation)
        else:
            state = update.state or task.record.state
            if update.is_event:
                task.record.close_keyed_question()
        self._stage_attachments(mailbox, task, update)

        record = task.record
        event = None
        if not record.generation or update.is_event:  # Each task begins with an event.
            event = TaskEvent(state, reason=update.reason, event=update.event, ask=update.ask)
            event.is_raised = is_reported_as_raised(update.reason, record, stated=update.is_raised)
        elif not update.changes_rows:
            done(None)  # The request has only renewed the lease.
            return
        if event is not None and update.session_tags is not None:
            self.sessions.approve_next(task, update.session_tags)
        self.store.stage(mailbox, task, event, update.result, update.snapshot)

        self._wait_or_report(mailbox, task, update)
        # A task that still counts toward `key_limit` could block its own next message, which has
        # the same fair key. So that message goes first (key_holds.py).
        if record.held_key is not None and task.current and record.continued is None:
            advance_waiting_message(mailbox, task)
            self.store.stage(mailbox, task, None)
        mailbox.backend.commit.then(done)

    def _wait_or_report(self, mailbox: Mailbox, task: Task, update: TaskUpdate) -> None:
        """Begin the wait that an update asks for, or tell the ancestors of a pause or of usage.

        A wait reports to the ancestors itself.
        """
        has_usage = update.steps and any(step.usage for step in update.steps)
        if update.wait is not None:
            self._waits.begin(mailbox, task, update.wait, update.signals_after)
        elif update.pause is not None or has_usage:
            self.subtasks.report_work(mailbox, task)

    def _stage_attachments(self, mailbox: Mailbox, task: Task, update: TaskUpdate) -> None:
        """Stage the rows that an update brings: steps, objects, traceback and tags.

        They come before the task itself, because they change its record.
        """
        record = task.record
        has_value = update.result or update.snapshot
        if update.steps:
            # A request has one object. It belongs to the result or the snapshot, if there is one.
            link = None if has_value else update.link
            self._steps.append(mailbox, task, update.steps, link=link)
            if record.running:
                record.announce_steps(_still_running(record.running, update.steps))
        if update.running is not None:
            record.announce_steps(update.running)
        if update.free is not None:
            log, now_ms = record.ensure_log(), self._clock.wall_ms()
            free_steps(mailbox, log, update.free.steps, now_ms)
            free_signals(mailbox, log, update.free.signals, now_ms + self._writer.dedup_window_ms)
            self.subtasks.free(mailbox, task, update.free.children)
        if has_value:
            brings_objects = update.link is not None or update.files
            had_objects = (
                record.files or record.has_snapshot_object or record.object_bytes is not None
            )
            if brings_objects or had_objects:
                self._attach_objects(mailbox, task, update)
        if update.traceback:
            put_traceback(mailbox, task, update.traceback)
        if update.tags:
            add_tags(mailbox, task, update.tags)

    def _check_update(
        self, mailbox: Mailbox, task: Task, update: TaskUpdate, *, is_new: bool
    ) -> None:
        """Raise an error if the update does not fit, or is not allowed in this state.

        A staged change cannot be taken back, so these checks come before the first one.
        """
        size = len(update.event) + len(update.result)
        if update.snapshot:  # It replaces the previous snapshot, so only its growth counts.
            size += max(len(update.snapshot) - task.record.snapshot_size, 0)
        if update.steps:
            self._steps.check_count(task, update.steps)
            size += self._steps.size_of(update.steps)

        # A full mailbox refuses new tasks, but it must not lose the result of finished work.
        ends_task = not is_new and update.state in ENDED
        if is_new:
            self._writer.check_capacity(mailbox, size)
        elif ends_task:
            check_outcome_capacity(self._writer, mailbox, size)
        elif task.record.quarantine:
            raise error("INVALID_REQUEST", reason=HELD_REASON)
        elif size:
            check_task_capacity(self._writer, mailbox, task, size)

        if update.wait is not None:
            self._waits.check(mailbox, task)
        if not (update.fence or ends_task):
            _check_update_from_outside(task.record, update)
        # While the request waited, its object may have got another owner.
        if update.link is not None:
            self._objects.find_upload(mailbox, update.link.digest, update.link.parts)

    def _attach_objects(self, mailbox: Mailbox, task: Task, update: TaskUpdate) -> None:
        """Replace the objects of the snapshot and of the result, and the files of the result."""
        result_files = update.files if update.result else ()
        held = [self._objects.hold(mailbox, link) for link in result_files]
        snapshot_link = None if update.result else update.link
        if update.snapshot and (task.record.has_snapshot_object or snapshot_link is not None):
            self.store.set_snapshot_object(mailbox, task, snapshot_link)
        if not update.result:
            return
        self.store.set_result_object(mailbox, task, update.link)
        if update.files or task.record.files:
            self.store.set_files(mailbox, task, ObjectRow.RESULT_FILE, held)

    def _update_delivery(
        self, mailbox: Mailbox, task: Task, update: TaskUpdate
    ) -> tuple[Task, TaskState]:
        """Apply the update of a worker to its message, and return the task and its new state.

        A pause returns the message to the group, further work renews the lease, and anything else
        acknowledges the message.
        """
        state = update.state or _WORKING
        group, delivery, lease = self._delivery_of(mailbox, task, update.fence)
        # If an expired lease has just continued, that has staged a newer version of the task.
        task = mailbox.staged.tasks.get(task.id, task)
        record = task.record
        if update.steps and mailbox.definition.key_limit:
            note_backoffs(task, update.steps)

        if update.pause is not None:
            self.versions.pause(mailbox, record, update.pause, group=group, delivery=delivery)
            return task, state
        keeps_working = state is _WORKING and update.wait is None
        if keeps_working:
            if delivery.count > 1 and _is_progress(record, update):
                delivery.count = 1  # Earlier failures no longer lead to a dead letter.
                self._fetcher.leases.store_leased(mailbox, group, delivery)
            self._fetcher.leases.renew(mailbox, group, lease, update.owner, update.lease_ms)
            return task, state

        # The run ends here: with the end of the task, a question or a wait.
        if update.question_key or record.keyed_question is not None:
            state = self._questions.update(mailbox, task, group, update)
        if state not in ENDED:
            hold_place(mailbox, task, update.wait)  # It may go on counting toward `key_limit`.
        GroupStore.stage_changes(mailbox, group, group.ack([delivery]))
        self._fetcher.on_capacity(mailbox, group)
        if state is _REJECTED and self.rerouting.passes_rejection_on(record):
            # Another agent may take the task, so it stays open.
            record.reject_here(self._clock.wall_ms())
            return task, _SUBMITTED
        self._end_message(mailbox, task, group, is_last=state in ENDED)
        return task, state

    def add_traceback(
        self, mailbox: Mailbox, name: str, fence: int, msg_id: int, text: str
    ) -> None:
        """Store the traceback of a worker of the group `name` that is about to return a message.

        This does nothing unless the worker holds the message of a task with this fencing token.
        """
        group = self._fetcher.groups.find(mailbox, name)
        if group is None or msg_id not in group.stored:
            return
        lost_id = self._fetcher.leases.first_lost_id(mailbox, group, fence, (msg_id,))
        if lost_id:
            return
        for task, _ in self._tasks_of(mailbox, group, [group.separate_by_id()[msg_id]]):
            with mailbox.backend.commit.atomic():
                put_traceback(mailbox, task, text)
                self.store.stage(mailbox, task, None)

    def check_fence(self, mailbox: Mailbox, task_id: bytes, fence: int) -> None:
        """Raise DELIVERY_LOST unless the worker with this fencing token has the task."""
        self._delivery_of(mailbox, self.get_open(mailbox, task_id), fence)

    def _delivery_of(
        self, mailbox: Mailbox, task: Task, fence: int
    ) -> tuple[Group, Delivery, Lease]:
        """Return where the worker with this token holds the task. Raises DELIVERY_LOST.

        If its lease has expired and no other worker has got the task, the worker gets it back. That
        stages the task (`on_resumed`), so the caller must then read it again.
        """
        name, msg_id = task.record.group, task.current
        # Without a current message, as during a wait, the task has no worker.
        group = self._fetcher.groups.find(mailbox, name) if name is not None and msg_id else None
        if group is not None:
            lost_id = self._fetcher.leases.first_lost_id(mailbox, group, fence, (msg_id,))
            if not lost_id:
                delivery = group.separate_by_id()[msg_id]
                if delivery.lease is not None:
                    return group, delivery, delivery.lease
        raise error("DELIVERY_LOST", msg_id=msg_id)

    def cancel(
        self, mailbox: Mailbox, task_id: bytes, reason: str, done: Done, *, by: str = ""
    ) -> None:
        """Cancel a task for the user `by`, and call `done` when that is durable.

        A client may repeat the request after a lost reply, so a canceled task is no error.
        """
        task = self.store.find(mailbox, task_id)
        is_repeated = task is not None and task.record.state is TaskState.CANCELED
        if not is_repeated:
            task = self.get_open(mailbox, task_id)
            self.store.change(mailbox, task, TaskEvent(TaskState.CANCELED, reason=reason, by=by))
        mailbox.backend.commit.then(done)

    # --- Delayed tasks ----------------------------------------------------------------------------

    def postpone(self, mailbox: Mailbox, task_id: bytes, due_ms: int, done: Done) -> None:
        """Change the due time of a delayed task, also to an earlier one."""
        task = self.get_open(mailbox, task_id)
        record = task.record
        if not record.delayed_ms:
            raise error("TASK_CHANGED", task=task_id.decode(), generation=record.generation)
        with mailbox.backend.commit.atomic():
            self.delays.move(mailbox, record.delay_id, due_ms, ignore_result)
            record.postpone(due_ms)
            self.store.change(mailbox, task, None)
            mailbox.backend.commit.then(done)

    def cancel_delayed(self, mailbox: Mailbox, task_id: bytes, done: Done) -> None:
        """Cancel a task, but only before it is due. Raises MESSAGE_NOT_FOUND."""
        task = self.store.find(mailbox, task_id)
        if task is None:
            raise error("MESSAGE_NOT_FOUND")
        record = task.record
        was_due = bool(record.messages or record.processed)
        has_other_end = record.has_ended and record.state is not TaskState.CANCELED
        if was_due or has_other_end:
            raise error("MESSAGE_NOT_FOUND")
        self.cancel(mailbox, task_id, "", done)

    def _remove_delayed(self, mailbox: Mailbox, task: Task) -> None:
        """Remove the delayed message of a task that ends before it is due.

        If its row is corrupt, the task ends all the same. That is safe, because `lease` skips the
        message of an ended task.
        """
        task.record.cancel_delay()
        try:
            self.delays.cancel(mailbox, task.record.delay_id, ignore_result)
        except StorageError as failure:
            self._writer.mailboxes.report_corruption(mailbox, failure)

    def on_promoted(self, mailbox: Mailbox, task_id: bytes, tier: int, msg_id: int) -> None:
        """Give a delayed task its message, which has become due and is staged."""
        task, now_ms = self.store.find(mailbox, task_id), self._clock.wall_ms()
        if task is None or not task.record.delayed_ms:
            return
        task.record.end_delay(now_ms)
        self.add_message(mailbox, task, tier, msg_id)

    # --- Time -------------------------------------------------------------------------------------

    def on_due(self, mailbox: Mailbox, task_id: bytes) -> int:
        """Do the most urgent timed work of a task, and return it in rows, the reclaimer's unit.

        A task has one EXPIRY row, for the earliest of its times. The reclaimer calls this when that
        row is due, and deletes the row. So each branch stages the task, which writes the row for
        the next time, or deletes it.
        """
        task = self.store.find(mailbox, task_id)
        now_ms = self._clock.wall_ms()
        if task is None or not _is_due(task.record.due_ms, now_ms):
            return 1
        record = task.record
        record.on_expiry_row_deleted()
        # Work in pages continues first: an erasure, canceling the children, compressing the rows.
        if record.erase_after is not None:
            has_more = self.erasure.step(mailbox, task)
            return RECLAIM_PER_TICK if has_more else STEP_ROWS
        if record.cancel_after is not None:
            return self.subtasks.cancel_next(mailbox, task)
        if record.pack_after is not None:
            return self._packer.pack_next(mailbox, task)
        if record.has_ended and not record.has_parent:
            return self._expire(mailbox, task, now_ms)

        is_start_due = _is_due(record.start_by_ms, now_ms)
        record.defer_checks(now_ms)
        own_rows = _CHANGE_ROWS
        if record.has_ended:  # An ended subtask stays for as long as its parent needs it.
            self.subtasks.check_parent(mailbox, task)
        elif record.dismissal or _is_due(record.opening.parent_deadline_ms, now_ms):
            reason = record.dismissal or "the deadline of its parent has passed"
            self.store.change(mailbox, task, TaskEvent(TaskState.CANCELED, reason=reason))
        elif _is_due(record.deadline_ms, now_ms):
            self._fail(mailbox, task, "the deadline has passed")
        elif self._waits.is_due(task):
            with mailbox.backend.commit.atomic():
                own_rows = self._waits.on_due(mailbox, task)
        elif record.ask is not None and _is_due(record.ask.deadline_ms, now_ms):
            self._answer_by_default(mailbox, task, record.ask.default)
        elif is_start_due:
            self.rerouting.check(mailbox, task)
        else:
            self.subtasks.check_parent(mailbox, task)
        # Each ancestor may get a report, which is one more change.
        return own_rows + _CHANGE_ROWS * len(record.opening.ancestors)

    def _fail(self, mailbox: Mailbox, task: Task, reason: str) -> None:
        self.store.change(mailbox, task, TaskEvent(TaskState.FAILED, reason=reason))

    def _expire(self, mailbox: Mailbox, task: Task, now_ms: int) -> int:
        """Delete an ended task if its time is over, and otherwise plan its next time.

        The EXPIRY row can be early: `task_keep` may have grown since, or the row was for a check of
        the ledger. A member of a task group is deleted by its group.
        """
        is_over = task.record.updated_ms + keep_ms(mailbox) <= now_ms
        # A record in another mailbox may still need a task that has moved (references.py).
        may_be_linked = task.record.is_routed and (is_over or task.record.followed is not None)
        if may_be_linked:
            with mailbox.backend.commit.atomic():
                if self._references.keep_if_linked(mailbox, task):
                    return 2 * _CHANGE_ROWS
        if is_over and task.record.cleanup_of and self.cleanups.may_run_again(mailbox, task):
            task.record.plan_check(now_ms + SUBTASK_CHECK_S * 1000)
        elif is_over and not task.record.task_group:
            return self.store.delete(mailbox, task, ignore_result)
        self.store.change(mailbox, task, None)
        return _CHANGE_ROWS

    def _answer_by_default(self, mailbox: Mailbox, task: Task, default: bytes) -> None:
        """Answer an overdue question with its default, or fail the task if it has none.

        A full mailbox accepts this answer too, because the question has reserved its space.
        """
        if not default:
            self._fail(mailbox, task, "nobody has answered the question in time")
            return
        options, header = inherit(
            self.inputs.options_of(mailbox, task), SendOptions(), _DEFAULT_HEADER
        )
        sender = replace(self.sender_record(b"", None), is_default=True)
        if task.record.is_answer(_ANY_GENERATION):
            header = sender.in_header(header)
        answer = Offer(
            BROKER,
            mailbox,
            mailbox.address,
            with_task(header, task.id),
            b"",
            default,
            options=options,
        )
        with mailbox.backend.commit.atomic():
            self._writer.accept(mailbox, admit(self._writer.mailboxes, answer))
            self.add_message(mailbox, task, options.tier, mailbox.last_id, sender=sender)
            self._audit_answer(mailbox, task, mailbox.last_id, "default")

    def _audit_answer(self, mailbox: Mailbox, task: Task, msg_id: int, detail: str) -> None:
        """Add the audit event for a message that becomes an answer without a request."""
        if (audit := self._writer.mailboxes.audit) is not None:
            event = AuditEvent(NO_ACTOR, "TASK.ANSWER", name_of(mailbox), detail=detail)
            event.set_task(task.id)
            event.set_ids((msg_id,))
            audit.add_for(mailbox, event)


def _lease_for_reader(
    mailbox: Mailbox,
    task: Task,
    group: Group,
    delivery: Delivery,
    message: StoredMessage,
    lease: Lease,
) -> StoredMessage | None:
    """Lease the message of a task as an ordinary one, to a group that does not own the task.

    Such a group only observes the mailbox. It skips the messages that the broker has added for the
    owner: the placeholders after waits, clean-up tasks, and the repeated input of a retry.
    """
    is_for_owner = is_continuation(task, message) or task.record.cleanup_of
    if is_for_owner or not is_for_group(message.header, group.name):
        _skip(mailbox, group, delivery)
        return None
    group.lease(lease, delivery)
    return message._replace(header=without_task(message.header))


def _check_update_from_outside(record: TaskRecord, update: TaskUpdate) -> None:
    """Raise INVALID_REQUEST if a client that is not its worker may not change an open task so."""
    if record.is_waiting and update.state not in (None, _WORKING):
        raise error(
            "INVALID_REQUEST",
            reason="the task waits, so it can only end, or keep the state working",
        )
    if not record.attempt:
        return
    if update.is_event and record.needs_approver:
        # The event would replace the question by one that anybody may answer.
        raise error("INVALID_REQUEST", reason="the task waits for an approver, and can only end")
    leaves_question = update.state in (_SUBMITTED, _WORKING) and record.holds_messages
    if leaves_question and record.messages:
        # The worker would take an earlier message for the answer.
        raise error("INVALID_REQUEST", reason="the task waits for an answer: answer or end it")


def _has_stored_work(record: TaskRecord) -> bool:
    """Whether the task has steps, a snapshot in their place, or subtasks."""
    has_steps = record.log is not None and bool(record.log.count or record.log.saved_at)
    has_subtasks = record.family is not None and bool(record.family.descendants)
    return has_steps or has_subtasks


def _is_restarted(record: TaskRecord, msg_id: int) -> bool:
    """Whether the latest attempt starts from nothing, after a retry or a rejection."""
    is_input = record.rerun_id == msg_id or not record.processed
    follows_end = len(record.attempts) > 1 and record.attempts[-2].outcome in ENDED
    return is_input and follows_end and not _has_stored_work(record)


def _for_worker(task: Task, delivery: Delivery, message: StoredMessage) -> StoredMessage:
    """Add the task id and the number of the attempt to the message that a worker gets."""
    record = task.record
    if record.rerun_id == delivery.msg_id and record.needs_snapshot:
        message = as_continued(message)  # The retry starts from the snapshot, not from the input.
    elif (
        record.attempt > 1 and is_sealed(message.header) and _is_restarted(record, delivery.msg_id)
    ):
        # The worker must know that this encrypted task has no earlier work to protect. Otherwise,
        # if it does not know the sender, it would wait for that sender's key for ever.
        message = message._replace(header=with_lines(message.header, b"mq9-restarted: true\r\n"))
    if record.early_messages and (answered := record.early_answer(delivery.msg_id)) is not None:
        message = message._replace(header=answered.in_header(message.header))
    # Unpacking and rebuilding the tuple is faster than `_replace`.
    create_ms, expires_ms, header, key, tags, reply, payload = message
    return StoredMessage(
        create_ms, expires_ms, with_task(header, task.id, record.attempt), key, tags, reply, payload
    )


def _is_due(time_ms: int, now_ms: int) -> bool:
    """Whether a time of a task has come. The time 0 means never."""
    return 0 < time_ms <= now_ms


def _is_progress(record: TaskRecord, update: TaskUpdate) -> bool:
    """Whether the update stores finished work, which resets the count of deliveries.

    A long task may crash many times, and must not become a dead letter while it advances. But a
    worker that announces no journal format can store the same steps in each attempt. Its steps do
    not count, or it would retry for ever.
    """
    has_journal = bool(record.attempts and record.attempts[-1].journal)
    return has_journal and any(step.is_progress for step in update.steps or ())


def _still_running(names: tuple[str, ...], stored: list[Step]) -> tuple[str, ...]:
    """Return the announced steps without those that have now been stored. Names can repeat."""
    ended = Counter(step.name for step in stored if step.kind in ("step", "failure"))
    return tuple((Counter(names) - ended).elements())


def _skip(mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
    """Acknowledge a message that no worker of this group needs."""
    if delivery.state != ACKED:  # `Tasks._withdraw` may just have acknowledged it.
        GroupStore.stage_changes(mailbox, group, group.ack([delivery]))


def _ended(task: Task) -> Mq9Error:
    return error("TASK_ENDED", task=task.id.decode(), state=task.record.state)
