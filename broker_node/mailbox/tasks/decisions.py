"""An operator decides what the call does at which a task has paused.

The broker does not interpret a pause. The worker names the call with an opaque token, and the
broker stores the decision as a journal row with this token as its key. The next replay obeys the
row. The row and the end of the pause are one commit, so no worker gets the task without the row.
"""

from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.inputs import Inputs
from broker_node.mailbox.tasks.ledger import missing_task
from broker_node.mailbox.tasks.overdraft import check_task_capacity
from broker_node.mailbox.tasks.steps import Step, Steps
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.versions import WorkerVersions
from broker_node.mailbox.writing.writer import MessageWriter
from mq9.errors import error
from mq9.protocol.headers import is_sealed
from mq9.protocol.repairs import ACCEPT, DECISIONS, REPAIR, RUN, Decision

_EVENT_REASONS: Final[dict[Decision, str]] = {
    ACCEPT: "an operator has decided that the paused call gets the recorded outcome",
    RUN: "an operator has decided that the paused call runs as a new one",
}
_NOT_DECIDABLE: Final = (
    "this pause cannot be decided: it concerns no single call, or its worker has an earlier "
    "release. Deploy code that matches the journal, and resume the task"
)
_NOT_FOR_SEALED: Final = (
    "a sealed task cannot accept a recorded outcome, because its worker does not trust the broker "
    "with this choice. Run the call, or deploy code that matches the journal"
)


class Decisions:
    """Stores the decisions about the paused tasks of one partition."""

    def __init__(
        self,
        writer: MessageWriter,
        store: TaskStore,
        inputs: Inputs,
        *,
        steps: Steps,
        versions: WorkerVersions,
    ) -> None:
        self._writer = writer
        self._store = store
        self._inputs = inputs
        self._steps = steps
        self._versions = versions

    def possible(self, mailbox: Mailbox, task: Task) -> tuple[Decision, ...]:
        """Return the decisions that the pause of this task permits.

        A decision is not signed, so a malicious broker could forge one. A forged `run` repeats a
        step, which such a broker can already cause by withholding a row. A forged `accept` would
        give a call the outcome of another one, so the workers of sealed tasks ignore it.
        """
        pause = task.record.pause
        if pause is None or not pause.call:
            return ()
        return (RUN,) if self._is_sealed(mailbox, task) else DECISIONS

    def decide(
        self,
        mailbox: Mailbox,
        task_id: bytes,
        decision: Decision,
        *,
        if_generation: int,
        by: str = "",
    ) -> None:
        """Store a decision and resume the task, in an atomic block. Raises before any change.

        Each pause begins with an event, so `if_generation` proves that the pause is the one that
        the operator has seen, and not a later one of the same task.
        """
        self._versions.load_groups(mailbox)
        task = self._store.find(mailbox, task_id)
        if task is None:
            raise missing_task(mailbox, task_id)
        record = task.record
        if record.generation != if_generation:
            raise error("TASK_CHANGED", task=task_id.decode(), generation=record.generation)
        if record.pause is None:
            raise error("INVALID_REQUEST", reason="the task is not paused")
        if decision not in self.possible(mailbox, task):
            reason = _NOT_FOR_SEALED if record.pause.call else _NOT_DECIDABLE
            raise error("INVALID_REQUEST", reason=reason)

        rows = [Step(kind=REPAIR, name=decision, key=record.pause.call)]
        self._steps.check_count(task, rows)
        check_task_capacity(self._writer, mailbox, task, self._steps.size_of(rows))
        record.ensure_log().has_sealed_decision = self._is_sealed(mailbox, task)
        self._steps.append(mailbox, task, rows, link=None)
        self._versions.end_pause(mailbox, task, reason=_EVENT_REASONS[decision], by=by)

    def _is_sealed(self, mailbox: Mailbox, task: Task) -> bool:
        first = self._inputs.find(mailbox, task, may_have_expired=True)
        return first is not None and is_sealed(first.message.header)
