"""The latest attempts of a task, with the tracebacks that their workers have sent."""

from __future__ import annotations

from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.task_store import Task, TaskHead, TaskStore, latest_row, put_row
from broker_node.mailbox.tasks.wait_terms import PAUSED
from broker_node.storage.layout import TaskRow
from mq9.clock import Clock, shown_ms
from mq9.limits import TASK_ATTEMPTS_KEPT, TRACEBACK_BYTES_MAX
from mq9.protocol.task_states import TaskState

_GAP: Final = "\n...\n"
_OUTCOMES: Final = {TaskState.SUBMITTED: "returned", TaskState.WORKING: "waiting"}
_tracebacks: Final = msgspec.msgpack.Decoder(tuple[int, str])  # attempt, text


def short_traceback(text: str) -> str:
    """Keep the beginning and the end: languages differ in which of them has the cause."""
    data, half = text.encode("utf-8", "replace"), (TRACEBACK_BYTES_MAX - len(_GAP)) // 2
    if len(data) <= TRACEBACK_BYTES_MAX:
        return text
    return data[:half].decode("utf-8", "ignore") + _GAP + data[-half:].decode("utf-8", "ignore")


def put_traceback(mailbox: Mailbox, task: Task, text: str) -> None:
    """Stage that of the current attempt, in an atomic block that then stages the task. It replaces the oldest one."""
    attempt = task.head.attempt
    put_row(
        mailbox,
        task,
        TaskRow.TRACEBACK,
        attempt % TASK_ATTEMPTS_KEPT,
        msgspec.msgpack.encode((attempt, text)),
    )


def attempts_of(
    mailbox: Mailbox, task: bytes, head: TaskHead, clock: Clock, *, is_receiver: bool
) -> list[dict[str, object]]:
    """As clients get them. Only a client that may receive from the mailbox gets workers and tracebacks."""
    attempts: list[dict[str, object]] = []
    for each in head.attempts:
        fields: dict[str, object] = {
            "attempt": each.number,
            "started_ms": shown_ms(clock, each.started_ms),
        }
        fields["failed_attempts"] = each.failed_before
        if each.outcome is not None:
            outcome = PAUSED if each.is_paused else _OUTCOMES.get(each.outcome, each.outcome)
            event = TaskStore.read_event(mailbox, task, each.generation)
            fields.update(
                ended_ms=shown_ms(clock, each.ended_ms),
                outcome=outcome,
                reason=event and event.reason,
            )
        if is_receiver:
            row = latest_row(mailbox, task, TaskRow.TRACEBACK, each.number % TASK_ATTEMPTS_KEPT)
            number, text = _tracebacks.decode(row) if row else (0, "")
            fields.update(
                worker=each.worker, version=each.version, traceback=number == each.number and text
            )
        attempts.append({name: value for name, value in fields.items() if value})
    return attempts
