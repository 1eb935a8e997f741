"""The latest attempts of a task, with the tracebacks that their workers have sent."""

from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task, TaskRecord
from broker_node.mailbox.state.wait_terms import PAUSED
from broker_node.mailbox.tasks.redaction import redacted_event
from broker_node.mailbox.tasks.task_store import TaskStore, latest_row, put_row
from broker_node.storage.layout import TaskRow
from mq9.common.base.clock import Clock, shown_ms
from mq9.common.config.limits import TASK_ATTEMPTS_KEPT, TRACEBACK_BYTES_MAX
from mq9.protocol.task_states import TaskState

_GAP: Final = "\n...\n"
_OUTCOMES: Final = {TaskState.SUBMITTED: "returned", TaskState.WORKING: "waiting"}
# The number of the attempt, and the text.
_tracebacks: Final = msgspec.msgpack.Decoder(tuple[int, str])


def short_traceback(text: str) -> str:
    """Cut out the middle of a long traceback: languages differ in which end has the cause."""
    data, half = text.encode("utf-8", "replace"), (TRACEBACK_BYTES_MAX - len(_GAP)) // 2
    if len(data) <= TRACEBACK_BYTES_MAX:
        return text
    return data[:half].decode("utf-8", "ignore") + _GAP + data[-half:].decode("utf-8", "ignore")


def put_traceback(mailbox: Mailbox, task: Task, text: str) -> None:
    """Stage the traceback of the current attempt, in an atomic block that then stages the task.

    The rows form a ring, so this replaces the oldest traceback.
    """
    attempt = task.record.attempt
    row = msgspec.msgpack.encode((attempt, text))
    put_row(mailbox, task, TaskRow.TRACEBACK, attempt % TASK_ATTEMPTS_KEPT, row)


def attempts_of(
    mailbox: Mailbox, task: bytes, record: TaskRecord, clock: Clock, *, is_receiver: bool
) -> list[dict[str, object]]:
    """Return the latest attempts as clients get them, without empty fields.

    Only a client that may receive from the mailbox gets workers, tracebacks and whole errors.
    """
    attempts: list[dict[str, object]] = []
    for attempt in record.attempts:
        fields: dict[str, object] = {
            "attempt": attempt.number,
            "started_ms": shown_ms(clock, attempt.started_ms),
            "failed_attempts": attempt.failed_before,
        }
        if attempt.outcome is not None:
            outcome = _OUTCOMES.get(attempt.outcome, attempt.outcome)
            event = TaskStore.read_event(mailbox, task, attempt.generation)
            if event is not None and not is_receiver:
                event = redacted_event(event, record)
            fields["ended_ms"] = shown_ms(clock, attempt.ended_ms)
            fields["outcome"] = PAUSED if attempt.is_paused else outcome
            fields["reason"] = "" if event is None else event.reason
        if is_receiver:
            fields["worker"] = attempt.worker
            fields["version"] = attempt.version
            fields["traceback"] = _read_traceback(mailbox, task, attempt.number)
        attempts.append({name: value for name, value in fields.items() if value})
    return attempts


def _read_traceback(mailbox: Mailbox, task: bytes, attempt: int) -> str:
    """Return the traceback of an attempt, or an empty text. Its row can have an older one."""
    row = latest_row(mailbox, task, TaskRow.TRACEBACK, attempt % TASK_ATTEMPTS_KEPT)
    if not row:
        return ""
    stored_attempt, text = _tracebacks.decode(row)
    return text if stored_attempt == attempt else ""
