"""The record of a task, with all its transitions. No IO.

Many features change a task: retries, waits, questions, subtasks, routing. If each assigned the
fields itself, nobody could tell which combinations occur. So a feature calls a *transition*, a
method of `TaskRecord` that leads from one valid combination to another, and then stages the task in
tasks/task_store.py. Only that module also assigns fields: those that describe the rows it writes.
"""

import secrets
from enum import IntEnum
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.mailbox.model import TaskOpening
from broker_node.mailbox.state.approvals import AnswerRecord
from broker_node.mailbox.state.delivery import Lease
from broker_node.mailbox.state.questions import Ask, KeyedQuestion
from broker_node.mailbox.state.task_options import TaskOptions
from broker_node.mailbox.state.wait_terms import Pause, Wait
from broker_node.storage.layout import TaskRow, without_owner
from broker_node.storage.object_rows import ObjectRow
from mq9.common.config.limits import START_WITHIN_S_DEFAULT, SUBTASK_CHECK_S, TASK_ATTEMPTS_KEPT
from mq9.protocol.repairs import Compensation
from mq9.protocol.task_states import ASKING, ENDED, TaskState
from mq9.protocol.usage import Usage

OWN_NODE: Final = 0  # The node id of a task in its own tree.
_CLEANUPS_KEPT: Final = 100
# Each access to a member of an enum takes as long as a call, so the hot path uses constants.
_SUBMITTED: Final = TaskState.SUBMITTED
_WORKING: Final = TaskState.WORKING


class TaskEvent(msgspec.Struct, array_like=True, gc=False):
    """What happened to a task. Stored as a msgpack array: append fields with defaults."""

    state: TaskState
    time_ms: int = 0  # Set by `TaskRecord.apply_event`.
    reason: str = ""
    event: bytes = b""  # JSON that the worker has sent.
    tier: int = 0  # With `msg_id`, the message that has caused the event.
    msg_id: int = 0  # 0 if no message has.
    ask: Ask | None = None
    # The reason has the text of an exception (redaction.py). None in the rows of release 0.11.
    is_raised: bool | None = None
    by: str = ""  # The user whose request has caused the event, unless that is its worker.


class Attempt(msgspec.Struct, array_like=True, gc=False):
    """The work of one worker on a task. Stored as a msgpack array: append fields with defaults."""

    number: int
    worker: str
    started_ms: int = 0
    ended_ms: int = 0
    outcome: TaskState | None = None  # None while it runs; WORKING if it ended with a wait.
    generation: int = 0  # The generation of the event that has ended it.
    failed_before: int = 0  # `TaskRecord.failed_attempts` at the start of the attempt.
    version: str = ""  # With `journal`, the `WorkerVersion` of the worker.
    journal: int = 0
    fence: int = 0  # With `lease_ms`, the fencing token and the length of its lease.
    lease_ms: int = 0
    is_paused: bool = False

    @property
    def worked_ms(self) -> int:
        """How long the worker has had the task; 0 while it still has it."""
        return 0 if self.outcome is None else max(self.ended_ms - self.started_ms, 0)

    def end_with_wait(self, now_ms: int, generation: int = 0) -> None:
        """End the attempt without a failure. `generation` names the event with the reason."""
        self.ended_ms, self.outcome, self.generation = now_ms, _WORKING, generation

    def reject(self, now_ms: int, generation: int) -> None:
        """End the attempt of a worker that could not open the task, which stays open."""
        self.ended_ms, self.outcome, self.generation = now_ms, TaskState.REJECTED, generation

    def on_event(self, event: TaskEvent, generation: int) -> None:
        """Start or end the latest attempt of a task, according to a new event.

        An attempt that has ended with a wait stays as it is. Any other one runs (again) with the
        state `working`, because the worker of an expired lease can get its message back.
        """
        if event.state is _WORKING and self.outcome is not _WORKING:
            self.started_ms = self.started_ms or event.time_ms
            self.outcome = None
        elif self.outcome is None:
            self.ended_ms = event.time_ms
            self.outcome = event.state
            self.generation = generation


class Letter(msgspec.Struct, array_like=True, frozen=True):
    """Where the dead letter of a task is.

    Stored as a msgpack array: append fields with defaults.
    """

    address: bytes
    tier: int
    msg_id: int


class Waiver(msgspec.Struct, array_like=True, frozen=True):
    """Who has let a task start over without its clean-up.

    Stored as a msgpack array: append fields with defaults.
    """

    time_ms: int
    by: str


class MemberState(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A task as its task group sees it. Stored as a msgpack array: append fields with defaults."""

    state: TaskState
    generation: int


class Labels(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The values by which a task is indexed (labels.py).

    Stored as a msgpack array: append fields with defaults.
    """

    idempotency_id: bytes = b""  # The caller's msg_id, prefixed with its owner.
    tags: bytes = b""  # Joined with commas.
    freed_by: bytes = b""  # The parent whose snapshot has replaced the node of this task.

    @property
    def msg_id(self) -> bytes:
        """The id as the caller has written it."""
        return without_owner(self.idempotency_id)

    @property
    def tag_list(self) -> list[bytes]:
        return self.tags.split(b",") if self.tags else []


class Family(msgspec.Struct, array_like=True):
    """The counters of a task that has children or questions.

    Stored as a msgpack array: append fields with defaults.
    """

    descendants: int = 0
    open_children: int = 0
    # The number of the latest question in the tree. 1 stands for one from an earlier release.
    questions: int = 1
    asked: dict[int, int] = {}  # The numbers of the open questions by node, the oldest first.
    # By node, the numbers that the open questions of descendants have in the task group.
    listed: dict[int, int] = {}
    usage: Usage | None = None  # The sum over all descendants.
    has_crowded_child: bool = False  # The mailbox of a finished child needs space.
    freed: int = 0  # How many descendants a snapshot has replaced.
    freed_in: frozenset[bytes] = frozenset()  # The mailboxes of the freed children.
    # By node, the generations of the descendants whose clean-ups are waived for this task.
    waived: dict[int, int] = {}

    def set_question(self, node: int, *, is_open: bool) -> None:
        """Close the earlier question of a node, and number a new one if `is_open`."""
        self.asked.pop(node, None)
        if is_open:
            self.asked[node] = self.questions = self.questions + 1


class StepLog(msgspec.Struct, array_like=True):
    """The counters of a task that has steps or signals, or has waited.

    Stored as a msgpack array: append fields with defaults.
    """

    id: int = msgspec.field(default_factory=lambda: secrets.randbits(63))
    last: int = 0  # The highest number that a step has had.
    # The first and last number of each run of steps that are neither dropped nor freed.
    ranges: list[tuple[int, int]] = []
    round: int = 0  # The number of retries that have discarded work.
    retried_at: int = 0  # `last` at the latest retry.
    cleanup: int = 0  # The number of the first step of the kind `cleanup`; 0 if there is none.
    overdraft_bytes: int = 0  # Only release 0.6 uses this field.
    signals: int = 0  # The number of the latest signal.
    # The tier and id of the placeholder message from waits.py, until it is processed.
    continuation: tuple[int, int] | None = None
    # The model usage of all steps, also of those that a retry has dropped.
    usage: Usage | None = None
    # The estimated size of the steps and signals with their objects; 0 in a log of release 0.6.
    size_bytes: int = 0
    has_checkpoint: bool = False
    is_trimmed: bool = False  # `trim_log` has removed rows.
    trimmed_signals: int = 0
    journal: int = 0  # The format of the steps, which a worker must know.
    # The worker versions that have paused the task at its current message.
    refused: tuple[str, ...] = ()
    # `last` at the latest snapshot that has freed rows; 0 if the steps are complete.
    saved_at: int = 0
    freed_signals: int = 0
    warnings: int = 0  # The number of rows of the kind `warning`, including dropped and freed ones.
    has_sealed_decision: bool = False  # The task is sealed, and has had a row of the kind `repair`.
    has_corrected_input: bool = False  # The steps can contain an answer for another input.
    corrected_at: int = 0  # `last` at the latest corrected input; 0 if that has kept no step.
    kept_error: int = 0  # The number of the open notice of a kept error; 0 if there is none.
    kept_call: str = ""  # The name of its call; empty if the notice does not have it.

    @property
    def has_rows(self) -> bool:
        """Whether the task has steps or signals."""
        return bool(self.ranges) or self.signals > self.trimmed_signals

    @property
    def count(self) -> int:
        """The number of steps."""
        return sum([last - first + 1 for first, last in self.ranges])

    def add(self) -> int:
        """Count a new step, and return its number."""
        is_adjacent = bool(self.ranges) and self.ranges[-1][1] == self.last
        self.last += 1
        first = self.ranges.pop()[0] if is_adjacent else self.last
        self.ranges.append((first, self.last))
        return self.last


class Rank(IntEnum):
    """What a finished task loses next. The numbers are on disk: append, never renumber."""

    STEPS = 0  # The task has completed, and has steps, signals or live output.
    READ = 1  # Its result is delivered, or has no caller.
    UNREAD = 2  # It stays. Also a task that can be retried, and the latest turn of a conversation.
    # The task stays for its parent, clean-up or conversation, or as the way to its next agent.
    NEEDED = 3
    TOMBSTONE = 4  # The task is evicted.


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """A task in the ledger. Stored as a msgpack array: append fields with defaults."""

    rank: Rank
    time_ms: int  # The order within the rank. For NEEDED, the next check; 0 means never.
    size_bytes: int


class TaskRecord(msgspec.Struct, array_like=True, gc=False):
    """The current state of a task, with all its transitions.

    Stored as a msgpack array: append fields with defaults. The order of the fields is therefore
    that of their history, while the methods are grouped by topic.

    A task is in one of these phases. tasks/tasks.py lists what leads from one to another.

        phase       state          marked by                    current message
        delayed     submitted      `delayed_ms`                 none yet
        held        submitted      `quarantine`                 none yet (reviews.py)
        queued      submitted                                   waits for a worker
        running     working                                     leased, if the task has messages
        suspended   working        `wait`                       none, even if `messages` has some
        paused      working        `pause`                      reserved for another version
        asking      in ASKING      perhaps `ask` and `wait`     none; the next new one answers
        ended       in ENDED                                    acknowledged
        reference   rejected       `moved_to`                   at the next agent (references.py)

    Invariants:

    - `state`, `reason` and `generation` change only in `apply_event`, so each change of them has
      an EVENT row. `generation` grows by one with each event, also across retries and moves.
    - `updated_ms` is 0 until the first event, and never decreases.
    - `wait` and `pause` belong to the state in which they began: another state clears both.
    - `messages` is a queue, and a consumer group gets only its first entry. So at most one worker
      has the task, and it gets the messages in order.
      Only an answer goes before earlier messages, which never answer a question.
    - `continued` has a row (continued.py). The next event other than `submitted` deletes both.
    - `attempts` ends with the attempt whose number is `attempt`, unless it is empty.
    - An ended task becomes open again only through `begin_rerun`.
    - `size` and `extra_size` are what the task has added to the size of its mailbox, without its
      steps and objects. Its deletion subtracts them.
    - `due_ms` is the time of the only EXPIRY row. `TaskStore.stage` derives it from the other
      times, so a transition plans work by setting one of these, and `Tasks.on_due` does the work.

    A transition changes only the memory. Its caller stages the task in the same atomic block.
    For a time, an id or an address, 0 or an empty value means "none".

    The comment of each field begins with its *owner*: the file in tasks/ that decides what the
    field means, and that a change of its rules belongs in. Others may read the field, and a
    transition for an event or a retry may reset it.
    """

    state: TaskState  # task_store.py: the state in the latest event.
    created_ms: int  # tasks.py: when the task was opened.
    generation: int  # task_store.py: the number of the latest event.
    opening: TaskOpening  # tasks.py: what the first message has said about the task.
    deadline_ms: int = 0  # tasks.py: the task fails if it is still open at this time.
    updated_ms: int = 0  # task_store.py: the time of the latest event.
    start_by_ms: int = 0  # rerouting.py: when it checks whether another agent gets the task.
    attempt: int = 0  # tasks.py: how often a worker has fetched a message of the task.
    reason: str = ""  # task_store.py: the reason in the latest event.
    group: str | None = None  # tasks.py: the consumer group that has fetched the task.
    messages: list[tuple[int, int]] = []  # tasks.py: the tier and id of each unprocessed message.
    processed: int = 0  # tasks.py: how many messages a worker has processed.
    # rerouting.py: the agent here has rejected the task, and another one may get it.
    is_rejected: bool = False
    # task_store.py: the bytes of the record, the events, the result, the snapshot and the output.
    size: int = 0
    result_size: int = 0  # task_store.py: the bytes of the result, before it is packed.
    snapshot_size: int = 0  # task_store.py: the bytes of the snapshot.
    due_ms: int = 0  # task_store.py: the time in the EXPIRY row.
    moved_to: bytes = b""  # references.py: the mailbox in which the task continues.
    task_group: bytes = b""  # task_groups.py: the id of the task group.
    index: int = 0  # task_groups.py: the position in the task group.
    delay_id: int = 0  # tasks.py: the id of the first message in the delay queue.
    delayed_ms: int = 0  # tasks.py: when this message is due; 0 once it has left the delay queue.
    # task_store.py: the size of the object to which the result refers; None if the result is no
    # reference.
    object_bytes: int | None = None
    kept_id: int = 0  # tasks.py: the first message, if its object must stay until the task ends.
    # tasks.py: the tier and id of the first message, if the task has continued after it.
    first: tuple[int, int] | None = None
    # tasks.py: the options of this message, which a client can delete. They are set with `first`,
    # except by an earlier release.
    options: TaskOptions | None = None
    has_snapshot_object: bool = False  # task_store.py: the snapshot is a reference to an object.
    question: int = 0  # task_groups.py: the number that the open question has in the task group.
    input: tuple[int, int] | None = None  # tasks.py: the first message, once it is processed.
    attempts: tuple[Attempt, ...] = ()  # tasks.py: the latest attempts, the oldest first.
    # task_store.py: the number of links of each kind: see `TaskStore.set_files`.
    files: dict[int, int] | None = None
    ask: Ask | None = None  # task_store.py: the form of the open question, from its event.
    letter: Letter | None = None  # reruns.py: the place of the dead letter.
    rerun_id: int = 0  # reruns.py: the message with which the task has last started again.
    family: Family | None = None  # subtasks.py: only with children or questions.
    # subtasks.py: the children after this node must still be canceled.
    cancel_after: int | None = None
    # subtasks.py: the next background step: a check of the parent, or a cancellation of children.
    # references.py, erasure.py and packer.py plan their steps here too. An ended task does not
    # expire before this time.
    check_ms: int = 0
    dismissal: str = ""  # subtasks.py: why an ancestor wants the task to be canceled.
    is_released: bool = False  # subtasks.py: the parent does not need the task any more.
    output_size: int = 0  # task_store.py: the bytes of the stored live output.
    extra_size: int = 0  # task_store.py: the bytes of the labels, and of the rows from `put_row`.
    log: StepLog | None = None  # step_log.py: only with steps, signals or waits.
    wait: Wait | None = None  # waits.py: what the task waits for.
    # task_store.py: the message that goes before new tasks.
    continued: tuple[int, int] | None = None
    cleanup: bytes = b""  # cleanups.py: the id of the clean-up task of this task.
    cleanup_of: bytes = b""  # cleanups.py: the id of the task that this one cleans up.
    not_before_ms: int = 0  # cleanups.py: no worker gets this clean-up task earlier.
    # overdraft.py: what the task has stored since the shared overdraft was used up.
    overdraft_bytes: int = 0
    read_ms: int = 0  # task_store.py: when the result was delivered, or known to have no caller.
    entry: Entry | None = None  # ranking.py: the entry in the ledger of the mailbox.
    has_lost_output: bool = False  # task_store.py: the output was evicted.
    # tasks.py: the first attempt or the round began after release 0.6:
    # docs/design/replay.md#recovery.
    has_new_keys: bool = False
    # tasks.py: the attempts that were retried. `attempt` also counts the runs after a wait or a
    # hand-over.
    failed_attempts: int = 0
    pause: Pause | None = None  # versions.py: why a worker could not replay the task.
    # keyed_questions.py: a question that stays open across runs.
    keyed_question: KeyedQuestion | None = None
    labels: Labels | None = None  # labels.py: the values by which the task is indexed.
    # tasks.py: the steps that the worker of the latest attempt has announced, and not yet stored.
    running: tuple[str, ...] = ()
    backoff_ms: int = 0  # key_holds.py: when the latest pause between two tries of a step ends.
    # key_holds.py: the consumer group and the digest of the fair key whose place the task keeps.
    held_key: tuple[str, bytes] | None = None
    # erasure.py: the task is being deleted; its descendants after this node do not know that yet.
    erase_after: int | None = None
    # cleanups.py: the clean-up tasks from before its retries.
    earlier_cleanups: tuple[bytes, ...] = ()
    # tasks.py: the parent has sent the input again, and no event names that message.
    has_spare_input: bool = False
    pack_after: int | None = None  # packer.py: the steps after this number must still be packed.
    # rerouting.py: since when the agent of a queued, routed task is unavailable.
    absent_since_ms: int = 0
    # rerouting.py: this agent has been absent for so long that the task may move.
    is_agent_gone: bool = False
    # references.py: for a reference in a task group, the state at the next agent.
    followed: MemberState | None = None
    quarantine: bytes = b""  # reviews.py: the mailbox in which the input waits for a review.
    answers: int = 0  # answer_log.py: the number of the latest ANSWER row.
    # tasks.py: by their ids, the senders of queued messages. Only release 0.11 sets this field and
    # the next, because it lets such a message answer a later question.
    early_messages: dict[int, AnswerRecord] | None = None
    early_answer_id: int = 0  # tasks.py: the latest of these messages that has become an answer.
    last_answer: AnswerRecord | None = None  # answer_log.py: the ancestors get it with each report.
    descendant_answers: int = 0  # answer_log.py: the number of the latest DESCENDANT_ANSWER row.
    is_in_question_index: bool = False  # task_store.py: see question_index.py.
    # task_store.py: the number of the latest question that this index has seen.
    indexed_question: int = 0
    is_reason_raised: bool | None = None  # redaction.py: `is_raised` of the latest event.
    had_unmarked_event: bool = False  # redaction.py: see `has_unmarked_events`.

    @property
    def has_unmarked_events(self) -> bool:
        """Whether release 0.11 or an earlier one has stored an event of this task."""
        return self.had_unmarked_event or (self.generation > 0 and self.is_reason_raised is None)

    # cleanups.py: COMPLETED or WAIVED. It outlasts the clean-up task, which can be deleted first.
    settled_cleanup: Compensation = Compensation.NONE
    waivers: tuple[Waiver, ...] = ()  # cleanups.py: the latest ones, also from before its retries.
    retries: int = 0  # reruns.py: how often the task has started again after an end.
    earlier_work_ms: int = 0  # tasks.py: `worked_ms` of the attempts that `attempts` has lost.

    # --- Transitions: events ----------------------------------------------------------------------

    def apply_event(self, event: TaskEvent, previous: TaskState | None, now_ms: int) -> None:
        """Enter the state of an event, and end what belongs to the previous state.

        Only `TaskStore` calls this, after it has set `updated_ms` to the time of the event.
        `previous` is None for the first event.
        """
        state = self.state = event.state
        self.reason = event.reason
        self.had_unmarked_event = self.has_unmarked_events
        self.is_reason_raised = event.is_raised = event.is_raised is True
        self.generation += 1
        event.time_ms = self.updated_ms
        if state is not previous:
            self.wait = self.pause = None
        attempts = self.attempts
        if attempts and attempts[-1].number == self.attempt:
            attempts[-1].on_event(event, self.generation)
        if state in ASKING or self.family is not None:
            self._update_question(event)
        opening = self.opening
        if opening.choice is not None and self.is_routed:
            self._update_routing(now_ms)
        if opening.ancestors:
            # An open subtask checks regularly whether its parent still exists.
            if state in ENDED:
                self.check_ms = 0
            elif not self.check_ms:
                self.check_ms = now_ms + SUBTASK_CHECK_S * 1000

    def _update_question(self, event: TaskEvent) -> None:
        """Close the task's own question, and open a new one if the event asks."""
        family = self.ensure_family()
        if event.state in ENDED:
            self.keyed_question = None
        keeps_earlier_question = self.question_id not in (0, self.generation)
        if not keeps_earlier_question:
            family.set_question(OWN_NODE, is_open=event.state in ASKING)
        self.ask = event.ask

    def _update_routing(self, now_ms: int) -> None:
        """Plan a check (rerouting.py) whenever a routed task begins to wait for a worker."""
        if self.state is not _SUBMITTED:
            self.absent_since_ms = 0
            self.is_agent_gone = False
        elif not (self.delayed_ms or self.quarantine):
            check_ms = now_ms + self.start_within_ms
            self.start_by_ms = min(self.start_by_ms or check_ms, check_ms)

    # --- Transitions: opening and delays ----------------------------------------------------------

    def delay_until(self, delay_id: int, due_ms: int) -> None:
        """Let a new task wait for its first message, which is in the delay queue."""
        self.delay_id = delay_id
        self.delayed_ms = due_ms

    def set_deadline(self, ttl_ms: int) -> None:
        """Give a new task a deadline, which counts from the time at which it can start."""
        self.deadline_ms = (self.delayed_ms or self.created_ms) + ttl_ms

    def postpone(self, due_ms: int) -> None:
        """Change the due time of a delayed task. Its deadline moves by the same amount."""
        if self.deadline_ms:
            self.deadline_ms += due_ms - self.delayed_ms
        self.delayed_ms = due_ms

    def end_delay(self, now_ms: int) -> None:
        """Let a delayed task start. The time of its first agent begins only now."""
        self.delayed_ms = 0
        opening = self.opening
        self.start_by_ms = now_ms + opening.start_within_ms if opening.alternatives else 0

    def cancel_delay(self) -> None:
        """Forget the due time of a task that has ended before it."""
        self.delayed_ms = 0

    def begin_review(self, quarantine: bytes) -> None:
        """Let a new task wait for a reviewer. No other agent gets it in this time."""
        self.quarantine = quarantine
        self.start_by_ms = 0

    def end_review(self) -> None:
        """Forget the quarantine and the letter of a task that is released, or has ended."""
        self.quarantine = b""
        self.letter = None

    # --- Transitions: messages --------------------------------------------------------------------

    def add_message(self, tier: int, msg_id: int, if_generation: int) -> None:
        """Queue a message of a caller, which may answer a question.

        If the task asks, any message is the answer. While other branches of the task run, only a
        message whose `if_generation` names the keyed question is.
        """
        position = len(self.messages)
        if self.is_answer(if_generation):
            position = 0 if self.state in ASKING else 1  # A task that runs keeps its message.
        self.messages = [*self.messages[:position], (tier, msg_id), *self.messages[position:]]
        question = self.keyed_question
        if self.state in ASKING:
            self.keyed_question = None
        elif question is not None and question.is_open_for(if_generation):
            question.answer_id = msg_id

    def count_answer(self, answered: AnswerRecord) -> int:
        """Return the number for the row of this record."""
        if answered.node:
            self.descendant_answers += 1
            return self.descendant_answers
        self.last_answer = answered
        self.answers += 1
        return self.answers

    def discard_message(self, msg_id: int) -> None:
        """Remove a message that no worker may get from the queue."""
        self.messages = [place for place in self.messages if place[1] != msg_id]

    def finish_message(self) -> None:
        """Count the current message as processed, so that the next one becomes current."""
        messages = self.messages
        if not self.processed:
            self.input = messages[0]
        self.messages = messages[1:]
        self.processed += 1
        if self.early_messages and not self.messages:
            self.early_messages = None

    def outlive_first_message(self, place: tuple[int, int], options: TaskOptions) -> None:
        """Remember the first message and its options, which later messages inherit."""
        self.first = place
        self.options = options

    def keep_input_object(self, msg_id: int) -> None:
        """Record that the object of this message is kept. The end of the task releases it."""
        self.kept_id = msg_id

    def note_spare_input(self) -> None:
        """Record that the mailbox has a second copy of the input, which an erasure must find."""
        self.has_spare_input = True

    # --- Transitions: attempts --------------------------------------------------------------------

    def begin_attempt(self, group: str, lease: Lease) -> None:
        """Give the current message to a worker. The caller stages the event `working`."""
        self.group = group
        if not self.attempt:
            self.has_new_keys = True
        self.attempt += 1
        release = lease.release
        attempt = Attempt(
            self.attempt,
            lease.worker,
            failed_before=self.failed_attempts,
            version=release.version,
            journal=release.journal,
            fence=lease.fence,
            lease_ms=lease.length_ms,
        )
        if self.attempts:
            if len(self.attempts) >= TASK_ATTEMPTS_KEPT:
                self.earlier_work_ms += self.attempts[0].worked_ms
            self.attempts = (*self.attempts[1 - TASK_ATTEMPTS_KEPT :], attempt)
        else:
            self.attempts = (attempt,)
        # The checks of a routed task continue: they notice a worker that dies with its broker.
        if self.start_by_ms and not self.is_routed:
            self.start_by_ms = 0
        self.running = ()
        self.pause = None

    def leave_consumer_group(self) -> None:
        """Let another consumer group continue the task, because its own was removed."""
        self.group = None

    def count_failed_attempt(self) -> None:
        """Count an attempt that has failed, and will be retried."""
        self.failed_attempts += 1

    def resume_attempt(self) -> None:
        """Take back the failure of an attempt whose expired lease continues."""
        self.failed_attempts = self.attempts[-1].failed_before if self.attempts else 0

    def announce_steps(self, names: tuple[str, ...]) -> None:
        """Replace the names of the steps that the worker is running."""
        self.running = names

    def extend_backoff(self, until_ms: int) -> None:
        """Record that a failed step is not tried again before this time."""
        self.backoff_ms = max(self.backoff_ms, until_ms)

    # --- Transitions: waits, pauses and questions -------------------------------------------------

    def suspend(self, wait: Wait) -> None:
        """Let the task wait without a worker. A question has already ended the attempt."""
        if self.state not in ASKING and self.attempts:
            self.attempts[-1].end_with_wait(wait.began_ms)
        self.wait = wait

    def continue_with(self, tier: int, msg_id: int) -> None:
        """Put the placeholder that ends a wait first. The event `submitted` then clears `wait`."""
        place = self.ensure_log().continuation = (tier, msg_id)
        self.messages = [place, *self.messages]

    def begin_pause(self, pause: Pause, now_ms: int) -> None:
        """End the attempt with a pause. The next event must have the reason of the pause."""
        attempt = self.attempts[-1]
        self.pause = pause
        attempt.is_paused = True
        attempt.end_with_wait(now_ms, self.generation + 1)

    def open_keyed_question(self, key: str, ask: Ask | None) -> None:
        """Open a question that can outlast runs. The next event asks it, and is its id."""
        asked_at = self.generation + 1
        self.keyed_question = KeyedQuestion(key=key, first=asked_at, last=asked_at, ask=ask)

    def close_keyed_question(self) -> None:
        """Forget the keyed question, so that no further message answers it."""
        self.keyed_question = None

    def hold_key(self, group: str, digest: bytes) -> None:
        """Record that the task keeps its place of `key_limit` until its next run."""
        self.held_key = (group, digest)

    def release_key(self) -> tuple[str, bytes]:
        """Give up the place from `hold_key`, and return its consumer group and digest."""
        held_key = self.held_key
        assert held_key is not None
        self.held_key = None
        return held_key

    # --- Transitions: routing ---------------------------------------------------------------------

    def plan_start_check(self, time_ms: int) -> None:
        """Set when rerouting.py next looks for another agent; 0 means never."""
        self.start_by_ms = time_ms

    def reject_here(self, now_ms: int) -> None:
        """Keep a rejected task open, and let an immediate check give it to the next agent."""
        self.is_rejected = True
        self.start_by_ms = now_ms

    def record_absence(self, since_ms: int, *, gone_ms: int, is_gone: bool) -> None:
        """Record since when the agent is absent; 0 means that it is available.

        An agent that is gone stays so until it is available. Until it is gone, the next check
        comes no later than `gone_ms`.
        """
        self.absent_since_ms = since_ms
        if not since_ms:
            self.is_agent_gone = False
        elif is_gone:
            self.is_agent_gone = True
        elif not self.is_agent_gone:
            self.start_by_ms = min(self.start_by_ms, gone_ms)

    def drop_alternatives(self) -> None:
        """Give up the named alternatives. Only a routed task is checked again."""
        self.opening = replace(self.opening, alternatives=())
        if not self.is_routed:
            self.start_by_ms = 0

    def become_reference(self, address: bytes, now_ms: int) -> None:
        """Point to the next mailbox of the task. The caller stages the event `rejected`.

        Neither the ancestors nor the task group may see this event. So the reference has no
        ancestors, and its group counts the state in `followed`.
        """
        self.moved_to = address
        self.check_ms = 0
        if self.opening.ancestors:
            self.opening = replace(self.opening, ancestors=())
        if self.task_group:
            self.followed = MemberState(self.state, self.generation)
            self.check_ms = now_ms + 1000 * SUBTASK_CHECK_S

    def follow(self, member: MemberState) -> None:
        """Record the state that the task of this reference has at its next agent."""
        self.followed = member

    def stop_following(self) -> None:
        """End the role of a reference in its task group, because the task has returned."""
        self.followed = None

    # --- Transitions: task groups and subtasks ----------------------------------------------------

    def join_task_group(self, task_group: bytes, index: int) -> None:
        """Take a place in a task group, which then decides when the task expires."""
        self.task_group = task_group
        self.index = index

    def leave_task_group(self) -> None:
        """Continue without the task group, and expire like any other task."""
        self.task_group = b""

    def list_question(self, number: int) -> None:
        """Record the number that the open question has in the task group."""
        self.question = number

    def unlist_question(self) -> None:
        """Record that the task group has no row for a question of the task."""
        self.question = 0

    def ensure_family(self) -> Family:
        """Return `family`, which is created if the task has none."""
        if self.family is None:
            self.family = Family()
        return self.family

    def dismiss(self, reason: str, now_ms: int) -> None:
        """Plan an immediate check, which cancels an open task if there is a reason."""
        self.dismissal = reason
        self.check_ms = now_ms + 1

    def release(self) -> None:
        """Record that no other record needs this task, so that it can expire or be evicted."""
        self.is_released = True

    def adopt_opening(self, opening: TaskOpening) -> None:
        """Take the opening with which the parent submits the task again. The routing stays."""
        self.opening = replace(opening, choice=self.opening.choice)

    # --- Transitions: retries and clean-ups -------------------------------------------------------

    def begin_rerun(self, tier: int, msg_id: int, deadline_ms: int) -> None:
        """Make this message the input of an ended task. The caller stages the event `submitted`.

        The steps, the children and the history of attempts stay.
        """
        self.rerun_id = msg_id
        self.retries += 1
        self.messages = [(tier, msg_id)]
        self.processed = 0
        self.first = self.options = self.input = None
        self.deadline_ms = deadline_ms
        self.failed_attempts = self.attempts[-1].failed_before + 1 if self.attempts else 0

        # What the end of the task has caused or planned is void.
        self.letter = None
        self.cancel_after = None
        self.start_by_ms = self.check_ms = 0
        self.is_rejected = False
        self.dismissal = ""

        if self.log is not None:
            self.log.retried_at = self.log.last
            self.log.refused = ()
        if self.is_released:  # A released task has no parent any more.
            self.opening = replace(self.opening, ancestors=())

    def use_new_keys(self) -> None:
        """Record that the current round has begun after release 0.6: see `has_new_keys`."""
        self.has_new_keys = True

    def record_dead_letter(self, letter: Letter) -> None:
        """Remember where the dead letter is, so that a retry or an erasure can delete it."""
        self.letter = letter

    def record_cleanup(self, cleanup_id: bytes) -> None:
        """Remember the clean-up task that the end of this task has opened."""
        self.cleanup = cleanup_id
        self.settled_cleanup = Compensation.NONE

    def settle_cleanup(self, outcome: Compensation) -> None:
        """Record that the clean-up has completed, or is waived."""
        self.settled_cleanup = outcome

    def add_waiver(self, waiver: Waiver, descendants: dict[int, int]) -> None:
        """Record who has waived, and the nodes and generations of the descendants concerned."""
        self.waivers = (*self.waivers[1 - _CLEANUPS_KEPT :], waiver)
        if descendants:
            self.ensure_family().waived |= descendants

    def retire_cleanup(self) -> None:
        """Detach the clean-up task of a task that runs again.

        Its id stays for an erasure, because the clean-up task has a copy of the input.
        """
        self.settled_cleanup = Compensation.NONE
        if self.cleanup:
            self.earlier_cleanups = (*self.earlier_cleanups[1 - _CLEANUPS_KEPT :], self.cleanup)
            self.cleanup = b""

    def withhold_until(self, time_ms: int) -> None:
        """Keep a clean-up task from workers until this time; 0 lets them have it at once."""
        self.not_before_ms = time_ms

    # --- Transitions: background work -------------------------------------------------------------

    def plan_check(self, time_ms: int) -> None:
        """Set the time of the next background step; 0 means never."""
        self.check_ms = time_ms

    def on_expiry_row_deleted(self) -> None:
        """Record that the reclaimer has taken the EXPIRY row. Staging then writes a new one."""
        self.due_ms = 0

    def defer_checks(self, now_ms: int) -> None:
        """Move overdue checks into the future.

        Otherwise, the new EXPIRY row could get the key of the one that is being deleted.
        """
        if self.check_ms:
            self.check_ms = max(self.check_ms, now_ms + 1)
        if self.start_by_ms:
            self.start_by_ms = max(self.start_by_ms, now_ms + 1)

    def plan_cancellation(self, after_node: int | None, time_ms: int) -> None:
        """Plan to cancel the children after this node; None means that all are canceled."""
        self.cancel_after = after_node
        self.check_ms = time_ms

    def begin_erasure(self) -> None:
        """Mark the task as being erased. An erasure that has begun keeps its position."""
        self.erase_after = self.erase_after or 0

    def advance_erasure(self, node: int) -> None:
        """Record that the descendants up to this node know of the erasure."""
        self.erase_after = node

    def plan_packing(self, after_step: int) -> None:
        """Plan to pack the steps after this number; 0 includes the result and the output."""
        self.pack_after = after_step

    def end_packing(self) -> None:
        """Leave the remaining rows as they are, so that the task can expire."""
        self.pack_after = None

    # --- Transitions: space and indexes -----------------------------------------------------------

    def count_packed(self, kind: TaskRow, saved_bytes: int) -> None:
        """Subtract the bytes that the pack of the result or of the output saves."""
        self.size -= saved_bytes
        if kind is TaskRow.OUTPUT:
            self.output_size -= saved_bytes

    def charge_overdraft(self, size: int) -> None:
        """Count bytes against the task's own allowance (overdraft.py)."""
        self.overdraft_bytes += size

    def reset_overdraft(self) -> None:
        """Restore the task's own allowance, because the shared overdraft has capacity again."""
        self.overdraft_bytes = 0

    def relabel(self, labels: Labels, added_bytes: int) -> None:
        """Replace the labels. The caller adds the same bytes to the size of the mailbox."""
        self.labels = labels
        self.extra_size += added_bytes

    def skip_announcements(self) -> None:
        """Let no question that is open now count as new."""
        self.indexed_question = self.latest_question

    def rerank(self, entry: Entry | None) -> None:
        """Replace the entry in the ledger. An open task has none."""
        self.entry = entry

    def ensure_log(self) -> StepLog:
        """Return `log`, which is created if the task has none."""
        if self.log is None:
            self.log = StepLog()
        return self.log

    # --- Queries ----------------------------------------------------------------------------------

    def is_continued_by(self, tier: int, msg_id: int) -> bool:
        """Whether this message is the placeholder that has ended the latest wait."""
        return self.log is not None and self.log.continuation == (tier, msg_id)

    @property
    def first_message(self) -> tuple[int, int] | None:
        """The tier and id of the input. None while delayed, and in some rows of older releases."""
        if self.processed:
            return self.first or self.input
        return self.messages[0] if self.messages else None

    @property
    def question_id(self) -> int:
        """The id of the keyed question if it still needs an answer, and otherwise 0."""
        question = self.keyed_question
        if question is None or question.answer_id:
            return 0
        return question.first

    def is_answer(self, if_generation: int) -> bool:
        """Whether a message with this mq9-if-generation would answer an open question now."""
        if self.state in ASKING:
            return self.holds_messages or not self.messages
        return self.keyed_question is not None and self.keyed_question.is_open_for(if_generation)

    def early_answer(self, msg_id: int) -> AnswerRecord | None:
        """Return the record of this message, if it answers a question that it has preceded."""
        if self.early_messages is None or msg_id != self.early_answer_id:
            return None
        return self.early_messages.get(msg_id)

    @property
    def has_open_question(self) -> bool:
        """Whether the task or one of its descendants waits for an answer."""
        if self.family is None:
            return self.state in ASKING
        return bool(self.family.asked) and self.state not in ENDED

    @property
    def latest_question(self) -> int:
        """The number of the latest question in the tree."""
        return 1 if self.family is None else self.family.questions

    @property
    def holds_messages(self) -> bool:
        """Whether the task asks, so that its queued messages wait behind the future answer.

        An input that no worker has processed waits only for approvers.
        """
        if self.processed:
            return self.state in ASKING
        return self.ask is not None and bool(self.ask.approvers)

    @property
    def needs_approver(self) -> bool:
        """Whether the task has an open question that names who may answer it."""
        ask = self.ask
        if ask is None and self.keyed_question is not None and self.question_id:
            ask = self.keyed_question.ask
        return ask is not None and bool(ask.approvers)

    @property
    def needs_snapshot(self) -> bool:
        """Whether a retry or a clean-up starts from the snapshot, as earlier steps are freed."""
        return (
            self.log is not None and self.log.saved_at > 0 and self.state is not TaskState.COMPLETED
        )

    @property
    def is_waiting(self) -> bool:
        """Whether the task is suspended: it waits without a worker, and does not ask."""
        return self.wait is not None and self.state is _WORKING

    @property
    def usage(self) -> Usage | None:
        """The model usage of the task and all its descendants."""
        own = self.log.usage if self.log is not None else None
        of_descendants = self.family.usage if self.family is not None else None
        if own and of_descendants:
            return own + of_descendants
        return own or of_descendants

    @property
    def warnings(self) -> int:
        """The number of replay warnings that the task has stored."""
        return 0 if self.log is None else self.log.warnings

    @property
    def is_routed(self) -> bool:
        """Whether the broker has chosen the agent, and can choose another one."""
        return self.opening.choice is not None and self.opening.choice.request is not None

    @property
    def start_within_ms(self) -> int:
        """How long a routed task waits until its first check."""
        return self.opening.start_within_ms or 1000 * START_WITHIN_S_DEFAULT

    @property
    def has_recorded_work(self) -> bool:
        """Whether another agent would repeat steps, subtasks, questions or a snapshot."""
        has_steps = self.log is not None and (self.log.count or self.log.saved_at)
        has_subtasks = self.family is not None and self.family.descendants
        return bool(has_steps or has_subtasks or self.processed or self.snapshot_size)

    @property
    def member_state(self) -> MemberState:
        """The state that the task group counts for this task or reference."""
        return self.followed or MemberState(self.state, self.generation)

    @property
    def has_parent(self) -> bool:
        """Whether the task is a subtask whose result and output a parent may still read."""
        return bool(self.opening.ancestors) and not self.is_released

    @property
    def can_trim(self) -> bool:
        """Whether the task has steps, signals, or live output that no parent reads."""
        if self.log is not None and self.log.has_rows:
            return True
        return self.output_size > 0 and not self.has_parent

    @property
    def is_trimmed(self) -> bool:
        """Whether steps, signals or live output were evicted."""
        return self.has_lost_output or (self.log is not None and self.log.is_trimmed)

    @property
    def has_result_files(self) -> bool:
        return self.files is not None and ObjectRow.RESULT_FILE in self.files

    @property
    def has_ended(self) -> bool:
        return self.state in ENDED


class Task(msgspec.Struct, eq=False, gc=False):
    """A task in memory, with its latest changes."""

    id: bytes
    record: TaskRecord
    staged: int = 0  # The number of changes whose commit has not returned.
    is_deleted: bool = False
    # The keys of the RECORD and TASK_ORDER rows, cached by the first change.
    record_key: bytes = b""
    order_key: bytes = b""

    @property
    def current(self) -> int:
        """The id of the message that a worker processes or gets next, or 0 if there is none."""
        record = self.record
        if not record.messages:
            return 0
        if record.wait is not None and record.is_waiting:
            return 0  # The messages of a suspended task wait behind its future continuation.
        if (record.processed or record.ask is not None) and record.holds_messages:
            return 0  # A worker would take the first one for the answer.
        return record.messages[0][1]
