"""Recognizes a task that keeps deferring with an error that will never run again.

Its worker says so in a notice.

A worker stores the notice `kept error` once, and any number of rows can follow. So the record of
the task has the row number of the notice, until a row with the name of its call arrives. In an old
record without this number, the broker searches the last eight rows.

A sample would miss one such task among many delayed ones. So the leader remembers up to 10,000
tasks that have deferred with a warning, and each backlog report checks them. A new leader learns of
a task from its sample, or at the next deferral.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task, TaskRecord
from broker_node.mailbox.tasks.steps import Step, read_steps
from broker_node.mailbox.tasks.task_store import TaskStore
from mq9.errors import StorageError
from mq9.protocol.task_states import TaskState

KEPT_ERROR: Final = "kept_error"
_REMEDIES: Final = (
    "If the task waits for this call, it never ends: correct the function, or cancel the task"
)
_REPLAY_MS_MAX: Final = 10_000  # A longer run does more than replay and defer again.
_LAST_ROWS: Final = 8  # Release 0.9 has not noted where its notice is, so these are searched.
_steps: Final = msgspec.json.Decoder(Step)


def kept_error_advice(mailbox: Mailbox, task: Task) -> str:
    """Return the task's open notice with the remedies, or "" without one. Raises DATA_DAMAGED."""
    log = task.record.log
    if log is None or not log.warnings:
        return ""
    if log.kept_error:
        rows, _ = read_steps(mailbox, task.id, log, log.kept_error - 1, 1)
    else:
        rows, _ = read_steps(mailbox, task.id, log, max(0, log.last - _LAST_ROWS), _LAST_ROWS)
    for step in map(_steps.decode, reversed(rows)):
        if step.reports_kept_error:
            return f"{step.error}. {_REMEDIES}"
        if step.is_of_call:
            break
    return ""


def check_deferred(
    mailboxes: Mailboxes, deferred: set[tuple[int, bytes]]
) -> Iterator[tuple[int, bool]]:
    """For each of `Tasks.deferred`, yield its mailbox's id, and whether it keeps an error.

    The other tasks leave the set.
    """
    for mailbox_id, task_id in tuple(deferred):
        keeps_error = False
        with suppress(StorageError):  # The next request for the corrupt task reports it.
            keeps_error = _keeps_error(mailboxes, mailbox_id, task_id)
        if not keeps_error:
            deferred.discard((mailbox_id, task_id))
        yield mailbox_id, keeps_error


def _keeps_error(mailboxes: Mailboxes, mailbox_id: int, task_id: bytes) -> bool:
    mailbox = mailboxes.by_mailbox_id(mailboxes.durable, mailbox_id)
    if mailbox is None or (record := TaskStore.read_record(mailbox, task_id)) is None:
        return False
    is_deferring = _is_deferring(record, mailboxes.clock.wall_ms())
    return is_deferring and bool(kept_error_advice(mailbox, Task(task_id, record)))


def _is_deferring(record: TaskRecord, now_ms: int) -> bool:
    """A short run between two delays counts too, or each one would interrupt the alert."""
    if not record.attempts or record.wait is not None or record.pause is not None:
        return False
    attempt = record.attempts[-1]
    if record.state is TaskState.WORKING:
        return now_ms - attempt.started_ms < _REPLAY_MS_MAX
    return record.state is TaskState.SUBMITTED and record.failed_attempts <= attempt.failed_before
