"""Suspends tasks, and continues them when their waits are over.

A task that waits has no current message and no worker: only its record, and its EXPIRY row.
docs/design/replay.md#waits has the reasons.

    cause                                   what changes in the same commit
    TASK.UPDATE with `wait`                 the record gets the wait, which may be over already
    its time comes, or one of its signals   the task continues
    a child that it waits for ends          the task continues, or briefly waits for the others
    it has waited for children for a while  a Probe to some: a removed mailbox sends no note

A task *continues* with a placeholder, a message without content, which is called its
*continuation*. The worker gets the input of the task in its place. The continuation is deleted when
it is processed.

A task that asks can have a wait too. An answer ends that wait without a continuation, and without
this module: `Tasks.add_message` submits the task, and the new state clears the wait.

The pauses between probes grow to an hour.
"""

from typing import Final

from broker_node.mailbox.model import Mailbox, MessageRef
from broker_node.mailbox.state.task_options import inherit
from broker_node.mailbox.state.task_record import StepLog, Task, TaskEvent
from broker_node.mailbox.state.wait_terms import Wait
from broker_node.mailbox.tasks.inputs import Inputs
from broker_node.mailbox.tasks.subtasks import Subtasks
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.tree import Node, latest_node
from broker_node.mailbox.writing.admission import BROKER, Offer, admit
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.records import message_size
from mq9.common.config.limits import (
    CHILD_PAUSE_S,
    CHILD_PAUSE_S_MAX,
    CHILD_PROBE_S_MIN,
    SUBTASK_CHECK_S,
)
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import with_lines, with_task
from mq9.protocol.message import StoredMessage
from mq9.protocol.options import SendOptions
from mq9.protocol.task_states import ASKING, ENDED, TaskState

_LINE: Final = b"mq9-continued: true\r\n"
_HEADER: Final = with_lines(b"", _LINE)
# A continuation inherits the options that decide which worker gets a message, and when.
_OF_QUEUE: Final = (b"priority", b"tags", b"fair-key")
# A few children suffice for each probe, because most children of a task have the same mailbox.
_PROBED_TOGETHER: Final = 8
_NO_INPUT: Final = (
    "the broker does not have the first message of the task, which each later run needs"
)


def is_continuation(task: Task, message: StoredMessage) -> bool:
    """Whether the broker has stored this message to continue the task."""
    return task.record.log is not None and not message.payload and b"\r\n" + _LINE in message.header


def as_continued(first: StoredMessage) -> StoredMessage:
    """Mark the input of a task for a later run.

    Otherwise, the run would take it for the answer to the question in its snapshot.
    """
    return first._replace(header=with_lines(first.header, _LINE))


class Waits:
    """Suspends and continues the tasks of one partition. Changes need an atomic block."""

    def __init__(
        self, writer: MessageWriter, store: TaskStore, inputs: Inputs, subtasks: Subtasks
    ) -> None:
        self._writer = writer
        self._mailboxes = writer.mailboxes
        self._clock = writer.mailboxes.clock
        self._store = store
        self._inputs = inputs
        self._subtasks = subtasks

    def check(self, mailbox: Mailbox, task: Task) -> None:
        """Raise INVALID_REQUEST if the task could not continue after a wait."""
        if (
            task.record.processed
            and self._inputs.find(mailbox, task, may_have_expired=True) is None
        ):
            raise error("INVALID_REQUEST", reason=_NO_INPUT)

    def begin(self, mailbox: Mailbox, task: Task, wait: Wait, signals_after: int) -> None:
        """Suspend a task whose message is acknowledged, and whose new state is staged.

        The wait may be over already: the worker has seen only the signals up to `signals_after`,
        and children can have ended during its run.
        """
        record = task.record
        log = record.ensure_log()
        # A question without a key does not outlast a run. So no child may continue the task: the
        # next run would ask it as a new question.
        if record.state in ASKING and record.keyed_question is None:
            wait.children = []
        if wait.children:
            wait.probe_ms = wait.began_ms + CHILD_PROBE_S_MIN * 1000
        record.suspend(wait)
        self._mailboxes.counters.task_waits += 1
        self._store.save_output(mailbox, task)

        has_signal = bool(wait.signals) and log.signals > signals_after
        is_due = 0 < wait.until_ms <= wait.began_ms
        if is_due or has_signal or any(_has_ended(mailbox, task, node) for node in wait.children):
            self._continue(mailbox, task)
        else:
            self._store.stage(mailbox, task, None)
            self._subtasks.report_work(mailbox, task)

    # --- Causes -----------------------------------------------------------------------------------

    def on_signal(self, mailbox: Mailbox, task: Task, name: str) -> None:
        """Continue a task if it waits for the signal that has just been staged."""
        if task.record.wait is not None and name in task.record.wait.signals:
            self._continue(mailbox, task)

    def on_node(self, mailbox: Mailbox, task: Task, node: Node) -> None:
        """Continue a task when all awaited children have completed, or one ends otherwise.

        After an earlier completion, the other children get a short time, so that one run can take
        several results.

        Each run reads all steps, so continuing once for each of 1,000 children would cost too much.
        But one slow child must not block the work behind its siblings.
        """
        wait = task.record.wait
        if wait is None or node.state not in ENDED or node.id not in wait.children:
            return
        wait.children.remove(node.id)
        if not wait.children or node.state is not TaskState.COMPLETED:
            self._continue(mailbox, task)
            return
        pause_s = min(CHILD_PAUSE_S * len(wait.children), CHILD_PAUSE_S_MAX)
        wait.soon_ms = wait.soon_ms or self._clock.wall_ms() + pause_s * 1000
        self._store.stage(mailbox, task, None)

    def is_due(self, task: Task) -> bool:
        """Whether `on_due` has work. If the deadline of a question was earlier, it comes first."""
        wait, ask = task.record.wait, task.record.ask
        until_ms = self._clock.wall_ms()
        if ask is not None and ask.deadline_ms:
            until_ms = min(until_ms, ask.deadline_ms)
        return wait is not None and (0 < wait.ends_ms <= until_ms or 0 < wait.probe_ms <= until_ms)

    def on_due(self, mailbox: Mailbox, task: Task) -> int:
        """Continue the task, or probe its next children. Returns the work in rows."""
        wait, now_ms = task.record.wait, self._clock.wall_ms()
        assert wait is not None
        if 0 < wait.ends_ms <= now_ms:
            self._continue(mailbox, task)
            return 8
        probed = wait.children[:_PROBED_TOGETHER]
        wait.children = wait.children[_PROBED_TOGETHER:] + probed
        # The next pause is as long as the whole wait so far, so the pauses double.
        wait.probe_ms = now_ms + min(now_ms - wait.began_ms, SUBTASK_CHECK_S * 1000)
        self._store.stage(mailbox, task, None)
        self._subtasks.probe(mailbox, task, probed)
        return 4 * len(probed)

    # --- Continuing -------------------------------------------------------------------------------

    def _continue(self, mailbox: Mailbox, task: Task) -> None:
        """Store a continuation, and submit the task ahead of new ones.

        A full mailbox accepts the message too, because the task has no other way to end.
        """
        record = task.record
        of_queue = {
            name: value
            for name, value in self._inputs.options_of(mailbox, task).items()
            if name in _OF_QUEUE
        }
        options, header = inherit(of_queue, SendOptions(), _HEADER)
        offer = Offer(
            BROKER, mailbox, mailbox.address, with_task(header, task.id), b"", b"", options=options
        )
        self._writer.accept(mailbox, admit(self._mailboxes, offer))
        record.continue_with(options.tier, mailbox.last_id)
        self._store.put_first(mailbox, task)
        self._store.stage(mailbox, task, TaskEvent(TaskState.SUBMITTED))

    def input_of(self, mailbox: Mailbox, task: Task) -> StoredMessage | None:
        """Return what the worker gets for a continuation. If the input is gone, fail the task."""
        first = self._inputs.find(mailbox, task)
        if first is not None:
            return as_continued(first.message)
        is_late = 0 < task.record.deadline_ms <= self._clock.wall_ms()
        reason = "the deadline has passed" if is_late else _NO_INPUT
        self._store.change(mailbox, task, TaskEvent(TaskState.FAILED, reason=reason))
        return None

    def remove_continuation(self, mailbox: Mailbox, log: StepLog) -> None:
        """Delete the continuation of a task, which has no content for other readers."""
        if log.continuation is None:
            return
        tier, msg_id = log.continuation
        log.continuation = None
        message = self._writer.fetcher.reader.read(mailbox, tier, msg_id, 0)
        # A message that is not durable yet is not found. It leaves like other acknowledged
        # messages.
        if message is not None:
            removed = MessageRef(tier, msg_id, message_size(message))
            self._writer.deleter.stage(mailbox, removed)
            mailbox.after_ack_commit(self._on_removed, mailbox, removed)

    def _on_removed(self, failure: Mq9Error | None, mailbox: Mailbox, removed: MessageRef) -> None:
        if failure is None:
            self._writer.deleter.on_deleted(mailbox, removed)


def _has_ended(mailbox: Mailbox, task: Task, node_id: int) -> bool:
    """Whether a child has ended, or has no node any more."""
    node = latest_node(mailbox, task.id, node_id)
    return node is None or node.state in ENDED
