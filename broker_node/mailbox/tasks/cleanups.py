"""Clean-up tasks, which run the compensation for a task that has ended without a result.

A task with a step of the kind `cleanup` opens its clean-up task in the commit that ends it. The
first message of the new task is a copy of the input, with the header mq9-cleanup. Its worker reads
the steps of the ended task, so these stay until the clean-up task has ended too.

The last worker of the ended task may still be running a step. So the clean-up task is withheld
until that worker reports that it has stopped, or until its lease would have ended.

A clean-up is *settled* once it has completed, or an operator has waived it. Until then, neither its
task nor an ancestor may start over (cleanup_states.py).
"""

from typing import Final

from broker_node.mailbox.model import Mailbox, TaskOpening
from broker_node.mailbox.reading.attempts import OVERDUE
from broker_node.mailbox.state.task_record import StepLog, Task, TaskEvent, TaskRecord, Waiver
from broker_node.mailbox.tasks.cleanup_states import (
    cleanup_state,
    is_waived_for,
    refusal,
    state_of_descendant,
)
from broker_node.mailbox.tasks.inputs import Inputs
from broker_node.mailbox.tasks.labels import add_labels
from broker_node.mailbox.tasks.step_log import drop_steps
from broker_node.mailbox.tasks.subtasks import Subtasks
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.tree import Node, latest_descendants
from broker_node.mailbox.writing.admission import BROKER, Offer, admit
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.object_rows import ObjectRow, message_link_key
from mq9.common.config.features import SETTLED_CLEANUPS
from mq9.common.config.limits import CLEANUP_PAUSE_S
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.address import new_secret
from mq9.protocol.headers import with_lines, with_task
from mq9.protocol.message import Fetched
from mq9.protocol.options import SendOptions
from mq9.protocol.repairs import GIVEN_UP, UNSETTLED, Compensation
from mq9.protocol.task_states import ENDED, TaskState

# After this time, a subtask that runs again checks once more whether its clean-up has ended.
_RERUN_PAUSE_MS: Final = 5000
# One retry asks so many descendants, because each reply changes all their ancestors.
_ASKED_TOGETHER: Final = 64


class Cleanups:
    """Opens the clean-up tasks of one partition, and orders them with retries."""

    def __init__(
        self, writer: MessageWriter, store: TaskStore, inputs: Inputs, subtasks: Subtasks
    ) -> None:
        self._subtasks = subtasks
        self._writer = writer
        self._mailboxes = writer.mailboxes
        self._objects = writer.mailboxes.large_objects
        self._clock = writer.mailboxes.clock
        self._store = store
        self._inputs = inputs

    def on_unfinished(self, mailbox: Mailbox, task: Task) -> None:
        """Open the clean-up of a task that is being staged with an end other than `completed`."""
        record = task.record
        if record.log is None or not record.log.cleanup or record.cleanup or record.cleanup_of:
            return
        try:
            first = self._inputs.find(mailbox, task, may_have_expired=True)
        except StorageError as failure:
            self._mailboxes.report_corruption(mailbox, failure)
            return
        if first is not None:
            record.record_cleanup(self._open(mailbox, task, first))

    def _open(self, mailbox: Mailbox, ended: Task, first: Fetched) -> bytes:
        """Open the clean-up task, and return its id. A full mailbox accepts it too."""
        task_id, now_ms, old = new_secret(), self._clock.wall_ms(), first.message
        header = with_task(with_lines(old.header, b"mq9-cleanup: %b\r\n" % ended.id), task_id)
        options = SendOptions(first.tier, tags=old.tags)
        offer = Offer(
            BROKER, mailbox, mailbox.address, header, old.reply, old.payload, options=options
        )
        self._writer.accept(mailbox, admit(self._mailboxes, offer))
        msg_id = mailbox.last_id
        journal = ended.record.ensure_log().journal
        record = TaskRecord(
            state=TaskState.SUBMITTED,
            created_ms=now_ms,
            generation=0,
            opening=TaskOpening(task_id, author=ended.record.opening.author),
            group=ended.record.group,
            messages=[(first.tier, msg_id)],
            log=StepLog(journal=journal) if journal else None,
            cleanup_of=ended.id,
            not_before_ms=_stopped_by_ms(ended.record, now_ms),
        )
        task = Task(task_id, record)
        if ended.record.labels is not None:
            add_labels(mailbox, task, idempotency_id=b"", tags=old.tags, first_id=msg_id)
        if (link := self._inputs.link_of(mailbox, ended, first)) is not None:
            self._objects.attach(
                mailbox, message_link_key(mailbox.id, msg_id), self._objects.hold(mailbox, link)
            )
        files = [
            self._objects.hold(mailbox, each)
            for each in self._store.files(mailbox, ended, ObjectRow.FILE)
        ]
        self._store.set_files(mailbox, task, ObjectRow.FILE, files)
        self._store.stage(
            mailbox, task, TaskEvent(TaskState.SUBMITTED, tier=first.tier, msg_id=msg_id)
        )
        self._mailboxes.counters.cleanup_tasks += 1
        return task_id

    def hold(self, mailbox: Mailbox, ended: Task, fence: int, *, is_stopping: bool) -> None:
        """Withhold the clean-up while the last worker of a task is stopping, and then release it.

        This needs an atomic block. Reports of earlier workers change nothing.
        """
        cleanup = self._store.find(mailbox, ended.record.cleanup) if ended.record.cleanup else None
        if cleanup is None or cleanup.record.attempt:
            return
        last_attempt = ended.record.attempts[-1]
        if last_attempt.fence != fence:
            return
        until_ms = self._clock.wall_ms() + last_attempt.lease_ms if is_stopping else 0
        cleanup.record.withhold_until(until_ms)
        self._store.stage(mailbox, cleanup, None)

        group = mailbox.groups.get(cleanup.record.group or "")
        if is_stopping or group is None:
            return
        delivery = group.separate_by_id().get(cleanup.current)
        if delivery is not None:
            group.end_delay([delivery])
            self._writer.fetcher.wake(mailbox)

    def check_ended(self, mailbox: Mailbox, task: Task) -> None:
        """Raise UNAVAILABLE while the clean-up of the task needs its steps."""
        if self._store.has_open_cleanup(mailbox, task):
            cleanup_id = task.record.cleanup.decode()
            reason = f"compensation task {cleanup_id} has not ended; wait, or cancel it"
            raise error("UNAVAILABLE", reason=reason)

    def on_state(self, mailbox: Mailbox, cleanup: Task) -> None:
        """Pass the state of a staged or deleted clean-up task on to the task that it undoes."""
        ended = self._store.find(mailbox, cleanup.record.cleanup_of)
        if ended is None or ended.record.cleanup != cleanup.id:
            return
        is_recorded = ended.record.settled_cleanup is Compensation.COMPLETED
        if cleanup.record.state is TaskState.COMPLETED and not is_recorded:
            ended.record.settle_cleanup(Compensation.COMPLETED)
            self._store.stage(mailbox, ended, None)
        self._subtasks.report_cleanup(mailbox, ended)

    def may_run_again(self, mailbox: Mailbox, cleanup: Task) -> bool:
        """Whether an ended clean-up task must not expire, because its task still needs it."""
        ended = self._store.find(mailbox, cleanup.record.cleanup_of)
        if ended is None or ended.record.cleanup != cleanup.id:
            return False
        return cleanup_state(self._store, mailbox, ended.record) in GIVEN_UP

    # --- Retries ----------------------------------------------------------------------------------

    def ask_descendants(self, mailbox: Mailbox, task_id: bytes) -> None:
        """Before a retry, ask the descendants of which a clean-up may be unknown, or gone.

        This needs an atomic block, and can change the task.
        """
        task = self._store.find(mailbox, task_id)
        if task is None or not task.record.has_ended or task.record.cancel_after is not None:
            return
        nodes = latest_descendants(mailbox, task)
        silent = [node for node in nodes if self._is_awaited(task.record, node)]
        self._subtasks.ask(mailbox, task_id, silent[:_ASKED_TOGETHER])

    def _is_awaited(self, ancestor: TaskRecord, node: Node) -> bool:
        """Whether a descendant has yet to report its own end, or that of its clean-up.

        Nobody waits for another cluster, which may be unreachable or have an earlier release.
        """
        if self._mailboxes.owner.feature_level < SETTLED_CLEANUPS or is_waived_for(ancestor, node):
            return False
        if node.state is TaskState.COMPLETED or self._subtasks.is_remote(node):
            return False
        return node.state not in ENDED or node.cleanup in (None, Compensation.OPEN)

    def check_retry(
        self, mailbox: Mailbox, task: Task, *, repeats_steps: bool, repeats_subtasks: bool
    ) -> None:
        """Raise an error if a retry would repeat work that is not undone, or undo later work.

        `repeats_steps`: it drops a step that the clean-up is for. `repeats_subtasks`: it submits
        new subtasks in the place of earlier ones.
        """
        record = task.record
        state = cleanup_state(self._store, mailbox, record)
        if state is Compensation.OPEN or (state in GIVEN_UP and repeats_steps):
            raise refusal(state)
        if repeats_subtasks:
            self._check_descendants(mailbox, task)
        if record.cleanup_of:
            ended = self._store.find(mailbox, record.cleanup_of)
            if ended is not None and ended.record.cleanup != task.id:
                raise error(
                    "INVALID_REQUEST",
                    reason="the task that this compensation should undo has run again",
                )

    def _check_descendants(self, mailbox: Mailbox, task: Task) -> None:
        nodes = latest_descendants(mailbox, task)
        if (failure := _refusal_for_descendants(task.record, nodes)) is not None:
            raise failure
        if any(self._is_awaited(task.record, node) for node in nodes):
            reason = "a subtask has not yet reported its end, which may start a compensation; retry"
            raise error("UNAVAILABLE", reason=reason)

    def waive(self, mailbox: Mailbox, task: Task, by: str) -> None:
        """Let an ended task start over without its clean-up and those of its descendants.

        This needs an atomic block, and raises before any change. Its own open clean-up cannot be
        waived, because it would undo the work of the next run.
        """
        record = task.record
        state = cleanup_state(self._store, mailbox, record)
        if state is Compensation.OPEN:
            reason = "its compensation task has not ended; wait for it, or cancel it first"
            raise error("INVALID_REQUEST", reason=reason)
        descendants = {
            node.id: node.generation
            for node in latest_descendants(mailbox, task)
            if state_of_descendant(record, node) in UNSETTLED or self._is_awaited(record, node)
        }
        if state not in GIVEN_UP and not descendants:
            reason = f"its compensation is {state}" if state else "it has no compensation"
            raise error("INVALID_REQUEST", reason=f"nothing is left to waive: {reason}")

        if state in GIVEN_UP:
            record.settle_cleanup(Compensation.WAIVED)
        record.add_waiver(Waiver(self._clock.wall_ms(), by), descendants)
        self._store.stage(mailbox, task, None)
        self._subtasks.report_cleanup(mailbox, task)

    def stop_if_failed(self, mailbox: Mailbox, task: Task) -> None:
        """Fail a restarted subtask before a worker gets it, if it may not start over."""
        failure = None if task.record.has_ended else self._obstacle(mailbox, task)
        if failure is not None and failure.code == "NOT_COMPENSATED":
            self._store.change(mailbox, task, TaskEvent(TaskState.FAILED, reason=failure.text))

    def _obstacle(self, mailbox: Mailbox, task: Task) -> Mq9Error | None:
        """Return why a restarted subtask with a clean-up may not drop its steps, if so."""
        state = cleanup_state(self._store, mailbox, task.record)
        if state in UNSETTLED:
            return refusal(state)
        return _refusal_for_descendants(task.record, latest_descendants(mailbox, task))

    def pause_ms(self, mailbox: Mailbox, task: Task) -> int:
        """Return how long a task that a worker is about to get must wait, and prepare its run.

        A task waits for its own clean-up, and a clean-up task for the worker before it. A parent
        that runs again starts its subtasks again, whatever their clean-ups do. So the undone steps
        of such a subtask are dropped only here.
        """
        record, now_ms = task.record, self._clock.wall_ms()
        if record.cleanup and self._obstacle(mailbox, task) is not None:
            return _RERUN_PAUSE_MS
        if record.cleanup and record.log is not None:
            with mailbox.backend.commit.atomic():
                drop_steps(mailbox, record.log, 1, now_ms)
                self._store.drop_stale_snapshot(mailbox, task)
                record.use_new_keys()
                record.retire_cleanup()
                self._store.stage(mailbox, task, None)
        return max(record.not_before_ms - now_ms, 0)


def _refusal_for_descendants(ancestor: TaskRecord, nodes: list[Node]) -> Mq9Error | None:
    """Return the error for an unsettled clean-up, first for one that needs an operator."""
    for wanted in (GIVEN_UP, UNSETTLED):
        for node in nodes:
            if (state := state_of_descendant(ancestor, node)) in wanted:
                return refusal(state, node)
    return None


def _stopped_by_ms(record: TaskRecord, now_ms: int) -> int:
    """Return until when a step of the ended task may still run, or 0 if none does.

    A worker with a journal format reports when it has stopped: see `Cleanups.hold`.
    """
    has_worker = _had_worker(record)
    if record.ensure_log().journal and (has_worker or record.reason.startswith(OVERDUE)):
        return now_ms + record.attempts[-1].lease_ms
    return now_ms + CLEANUP_PAUSE_S * 1000 if has_worker else 0


def _had_worker(record: TaskRecord) -> bool:
    """Whether the latest event has taken the task from a worker.

    If the worker had ended the task itself, its message would be gone.
    """
    return (
        bool(record.messages and record.attempts)
        and record.attempts[-1].generation == record.generation
    )
