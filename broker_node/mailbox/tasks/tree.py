"""What a task knows about its descendants: one NODE row for each.

subtasks.py keeps the rows up to date. This module reads them, and shows them to clients.
"""

import re
from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.approvals import AnswerRecord
from broker_node.mailbox.state.questions import Ask
from broker_node.mailbox.state.task_record import OWN_NODE, Task, TaskRecord
from broker_node.mailbox.state.wait_terms import PAUSED
from broker_node.mailbox.tasks.redaction import has_raised_reason, is_raised_by_words, redacted
from broker_node.mailbox.tasks.task_store import TaskStore, latest_row
from broker_node.policy.checks import Action, Check
from broker_node.storage.interface import Table
from broker_node.storage.layout import TaskRow, task_key
from broker_node.storage.records import verified_payload
from mq9.common.base.clock import Clock
from mq9.common.config.limits import SUBTASKS_MAX, TREE_PAGE_BYTES, TREE_TIMES_KEPT
from mq9.protocol.repairs import Compensation
from mq9.protocol.task_states import ASKING, ENDED, TaskState
from mq9.protocol.usage import Usage

_SEALED_START: Final = re.compile(rb'\A\s*\{\s*"\$sealed"\s*:')


class Node(msgspec.Struct, array_like=True):
    """A task as its ancestors see it. Stored as a msgpack array: append fields with defaults."""

    id: int  # Names the task in the tree. Unlike the id of the task, it is no permission.
    parent: int
    key: str
    address: bytes
    task: bytes
    created_ms: int
    updated_ms: int
    state: TaskState = TaskState.SUBMITTED
    generation: int = 0
    attempt: int = 0
    agent: str = ""
    reason: str = ""
    question: bytes = b""  # JSON; empty if the task has none that the ancestor may see.
    ask: Ask | None = None
    times: list[tuple[TaskState, int]] = []  # The ancestor adds this field and the next two.
    position: int = 0  # How many nodes the ancestor had when this one was added.
    # The `TaskRecord.rerun_id` that the parent had when it last submitted the task.
    parent_rerun_id: int = 0
    wait: str = ""  # The code of the task's wait; empty if it has none.
    usage: Usage | None = None  # The model usage of the task's own steps.
    question_id: int = 0  # See `TaskRecord.question_id`.
    first_address: bytes = b""  # Where the parent has submitted the task, if it has moved since.
    # For a descendant of a subtask in another cluster: the address and the id of that subtask.
    # Such a node has no `task`, and gets no notes from here.
    via: tuple[bytes, bytes] | None = None
    reported_ms: int = 0  # When another cluster has sent this state, by its own clock.
    answered: AnswerRecord | None = None  # Who has given the latest answer to the task.
    is_reason_raised: bool | None = None  # See `TaskEvent.is_raised`.
    cleanup: Compensation | None = None  # None if the task has not said it, as in release 0.11.
    # The start and the end of its latest attempts. The end is 0 while a worker has the task.
    runs: tuple[tuple[int, int], ...] = ()
    worked_ms: int | None = None  # The sum of all ended attempts; None in release 0.11.

    @property
    def redacted_reason(self) -> str:
        """The reason for somebody who may not read the mailbox of the task."""
        is_raised = self.is_reason_raised
        if is_raised is None:  # Release 0.11 has not said it.
            is_after_attempts = self.state is TaskState.FAILED and self.attempt > 1
            may_be_of_attempt = is_after_attempts or self.state is TaskState.SUBMITTED
            is_raised = may_be_of_attempt or is_raised_by_words(self.reason)
        return redacted(self.reason, is_raised=is_raised)

    @property
    def asked_at(self) -> int:
        """The generation that names the question of the task."""
        return self.question_id or self.generation

    def is_older_than(self, other: Node) -> bool:
        """Whether this report of another cluster must not replace the known one.

        An earlier state in a later report comes from a restored cluster, and counts. It does not
        undo the end of a task, on which the parent may have acted.
        """
        if self.reported_ms > other.reported_ms and other.state not in ENDED:
            return False
        return (self.updated_ms, self.generation) < (other.updated_ms, other.generation)

    def passes(self, check: Check | None) -> bool:
        """Whether a line of the content policy accepts the reason and the question."""
        if check is None:
            return True
        findings = list(check.find_in_text(self.reason.encode(), "the reason"))
        for value in filter(None, (self.question, self.ask.content if self.ask else b"")):
            findings += check.find_in_value(value, "the question")
        return all(each.action is Action.TAG for each in findings)

    def with_permitted_refusal(self, check: Check | None) -> Node:
        """Return the node without a refusal in which this line finds anything."""
        if check is None or self.ask is None or not self.ask.refusal:
            return self
        if not check.find_in_text(self.ask.refusal.encode(), "the refusal"):
            return self
        return msgspec.structs.replace(self, ask=self.ask.without_refusal())

    def without_texts(self) -> Node:
        return msgspec.structs.replace(
            self, reason="", question=b"", ask=None, question_id=0, answered=None
        )

    def add_time(self, state: TaskState, time_ms: int) -> None:
        """Keep the time of an event that changes the state."""
        if not self.times or self.times[-1][0] is not state:
            self.times = [*self.times, (state, time_ms)][-TREE_TIMES_KEPT:]


_nodes: Final = msgspec.msgpack.Decoder(Node)


def node_id(parent: bytes, address: bytes, key: str) -> int:
    """Return the node id of a child, which is the same in each run of its parent."""
    digest = blake2b(msgspec.msgpack.encode((parent, address, key)), digest_size=8).digest()
    return int.from_bytes(digest) >> 1 | 1  # An id has 63 bits, and is never OWN_NODE.


def node_name(node: int) -> str:
    """Return a node id as clients get it."""
    return "" if node == OWN_NODE else f"{node:016x}"


def node_of(mailbox: Mailbox, task: bytes, record: TaskRecord, event: bytes) -> Node:
    """Return the node for the current state of a task. `event` is the JSON of its last event."""
    opening = record.opening
    question = (event or b"null") if record.state in ASKING else b""
    wait = record.wait.code if record.wait is not None and record.is_waiting else ""
    return Node(
        id=opening.node,
        parent=opening.parent_node,
        key=opening.key,
        address=mailbox.address,
        task=task,
        created_ms=record.created_ms,
        updated_ms=record.updated_ms,
        state=record.state,
        generation=record.generation,
        attempt=record.attempt,
        agent=mailbox.definition.agent,
        reason=record.reason,
        question=question,
        ask=record.ask,
        wait=wait if record.pause is None else PAUSED,
        question_id=record.question_id,
        answered=record.last_answer,
        is_reason_raised=has_raised_reason(record),
        usage=record.log.usage if record.log is not None else None,
        runs=tuple(
            (each.started_ms, 0 if each.outcome is None else each.ended_ms)
            for each in record.attempts
        ),
        worked_ms=record.earlier_work_ms + sum(each.worked_ms for each in record.attempts),
    )


def latest_node(mailbox: Mailbox, task: bytes, node: int) -> Node | None:
    """Return a descendant with its latest changes, also if they are not durable."""
    row = latest_row(mailbox, task, TaskRow.NODE, node)
    return _nodes.decode(row) if row else None


def read_nodes(mailbox: Mailbox, task: bytes, after: int, limit: int) -> list[Node]:
    """Return the next durable descendants, in the order of their ids."""
    start = task_key(mailbox.id, task, TaskRow.NODE, after + 1)
    stop = task_key(mailbox.id, task, TaskRow.NODE + 1)
    rows = mailbox.backend.store.scan(Table.TASK, start, stop, limit, TREE_PAGE_BYTES)
    return [_nodes.decode(verified_payload(key, row)) for key, row in rows]


def latest_descendants(mailbox: Mailbox, task: Task) -> list[Node]:
    """Return all descendants with their latest changes, also if these are not durable."""
    if task.record.family is None or not task.record.family.descendants:
        return []
    start = task_key(mailbox.id, task.id, TaskRow.NODE, 1)
    stop = task_key(mailbox.id, task.id, TaskRow.NODE + 1)
    keys = set(mailbox.backend.store.keys(Table.TASK, start, stop, SUBTASKS_MAX))
    keys.update(
        key for table, key in mailbox.staged.rows if table is Table.TASK and start <= key < stop
    )
    nodes = (latest_node(mailbox, task.id, int.from_bytes(key[-8:])) for key in sorted(keys))
    return [node for node in nodes if node is not None]


def own_node(mailbox: Mailbox, task: bytes, record: TaskRecord) -> Node:
    """Return the root of the tree of a durable record, with its open question."""
    node = msgspec.structs.replace(node_of(mailbox, task, record, b""), id=OWN_NODE)
    if record.state in ASKING or record.question_id:
        asked_at = (
            record.generation if record.keyed_question is None else record.keyed_question.last
        )
        if (event := TaskStore.read_event(mailbox, task, asked_at)) is not None:
            node.question, node.ask = event.event or b"null", event.ask
    return node


def read_node(mailbox: Mailbox, task: bytes, record: TaskRecord, node: int) -> Node | None:
    """Return the node of the task itself, or of a durable descendant."""
    if node == OWN_NODE:
        return own_node(mailbox, task, record)
    return read_descendant(mailbox, task, node)


def read_descendant(mailbox: Mailbox, task: bytes, node: int) -> Node | None:
    """Return one durable node, if it exists."""
    return next((each for each in read_nodes(mailbox, task, node - 1, 1) if each.id == node), None)


def open_questions(record: TaskRecord) -> dict[int, int]:
    """Return the numbers of the open questions of a tree by node, the oldest first."""
    if record.family is None:
        # Only an earlier release has stored a question without a `Family`.
        return {OWN_NODE: 1} if record.state in ASKING else {}
    return {} if record.has_ended else record.family.asked


def place_fields(node: Node) -> dict[str, object]:
    """Return the fields for clients that a node and its question have in common."""
    agent = {"agent": node.agent} if node.agent else {}
    return {
        "node": node_name(node.id),
        "mail_address": node.address.decode("utf-8", "replace"),
        **agent,
        "state": node.state,
    }


def _is_sealed(question: bytes) -> bool:
    return _SEALED_START.match(question) is not None


def _can_be_asked_again(record: TaskRecord) -> bool:
    """Whether the task's own question can stay open across runs, or has done so."""
    question = record.keyed_question
    return question is not None and (record.wait is not None or record.generation != question.first)


def question_id(node: Node, root: TaskRecord | None) -> str:
    """Return `NODE.GENERATION`. The root omits its node, unless its question can be asked again.

    Clients send an answer with the node to TASK.ANSWER, and leave the decision to the broker.
    Without the node, a client of release 0.6 gives up by itself if the generation of the task has
    changed. So it could never answer a question that has outlasted a run, as after a reminder.
    A sealed answer cannot use TASK.ANSWER, and earlier clients hide a sealed question with a node.
    """
    outlasts_run = root is not None and _can_be_asked_again(root)
    is_short = node.id == OWN_NODE and (not outlasts_run or _is_sealed(node.question))
    return f".{node.asked_at}" if is_short else f"{node.id:016x}.{node.asked_at}"


def question_fields(node: Node, clock: Clock, root: TaskRecord | None = None) -> dict[str, object]:
    """Return the open question of a node, as clients get it. OWN_NODE needs its record, `root`."""
    form = node.ask.fields(clock) if node.ask is not None else {}
    place = place_fields(node) | {
        "state": node.state if node.state in ASKING else TaskState.INPUT_REQUIRED
    }
    return {
        "id": question_id(node, root),
        **place,
        "question": msgspec.Raw(node.question),
        **form,
    }
