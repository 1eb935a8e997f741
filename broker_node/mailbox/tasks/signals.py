"""Signals: named values that others send to a task. The task keeps all of them, and its steps say which ones it has taken."""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.notes import Signal
from broker_node.mailbox.tasks.step_log import StepLog, expire_signal_id
from broker_node.mailbox.tasks.task_store import Task, TaskStore
from broker_node.mailbox.tasks.waits import Waits
from broker_node.mailbox.writing.staged_rows import Rows, read_row, stage_rows
from broker_node.storage.interface import Table
from broker_node.storage.layout import StepRow, pack_u64, step_key, unpack_u64
from broker_node.storage.records import seal, unseal
from mq9.errors import error
from mq9.limits import STEP_PAGE_BYTES, STEP_PAGE_MAX, TASK_MESSAGES_MAX, TASK_SIGNALS_MAX

_decode: Final = msgspec.msgpack.Decoder(Signal).decode


def digest_of_id(request_id: bytes) -> int:
    """The `digest` of a signal with this idempotency id; 0 for an empty one."""
    return int.from_bytes(blake2b(request_id, digest_size=8).digest()) >> 1 | 1 if request_id else 0


def find_signal(mailbox: Mailbox, task: Task, digest: int) -> int:
    """The number of the signal with this digest, also if it is not durable; 0: there is none."""
    if not digest or task.head.log is None:
        return 0
    key = step_key(mailbox.id, StepRow.SIGNAL_ID, task.head.log.id, digest)
    row = read_row(mailbox, Table.STEP, key)
    return 0 if row is None else unpack_u64(unseal(key, row))


def read_signals(mailbox: Mailbox, log: StepLog, after: int) -> list[tuple[int, Signal]]:
    """The next durable signals, with their numbers."""
    start, stop = (
        step_key(mailbox.id, StepRow.SIGNAL, log.id, number + 1) for number in (after, log.signals)
    )
    rows = (
        mailbox.backend.store.scan(Table.STEP, start, stop, STEP_PAGE_MAX, STEP_PAGE_BYTES)
        if after < log.signals
        else []
    )
    return [(unpack_u64(key[-8:]), _decode(unseal(key, row))) for key, row in rows]


def latest_signals(mailbox: Mailbox, task: Task) -> list[Signal]:
    """All signals of a task that can move to another agent, also if they are not durable."""
    log = task.head.log
    keys = (
        [step_key(mailbox.id, StepRow.SIGNAL, log.id, index + 1) for index in range(log.signals)]
        if log is not None
        else []
    )
    return [
        _decode(unseal(key, row))
        for key in keys
        if (row := read_row(mailbox, Table.STEP, key)) is not None
    ]


def free_signals(mailbox: Mailbox, log: StepLog, numbers: list[int], ids_end_ms: int) -> None:
    """Delete signals, in an atomic block that then stages the task. Their idempotency ids stay until `ids_end_ms`."""
    rows: Rows = {}
    for number in set(numbers):
        key = step_key(mailbox.id, StepRow.SIGNAL, log.id, number)
        if (row := read_row(mailbox, Table.STEP, key)) is None:
            continue
        rows[Table.STEP, key] = None
        mailbox.resize(-len(row))
        if digest := _decode(unseal(key, row)).digest:
            expire_signal_id(mailbox, log, digest, ids_end_ms)
    log.freed_signals += len(rows)
    stage_rows(mailbox, rows)


class Signals:
    """Stores the signals of one partition."""

    def __init__(self, store: TaskStore, waits: Waits) -> None:
        self._store = store
        self._waits = waits

    @staticmethod
    def check_count(task: Task) -> None:
        """Raise LIMIT_EXCEEDED if the task accepts no further signal."""
        head = task.head
        count = head.log.signals - head.log.freed_signals if head.log is not None else 0
        if count >= TASK_SIGNALS_MAX:
            raise error("LIMIT_EXCEEDED", reason=f"{TASK_SIGNALS_MAX} signals for one task")
        may_move = bool(head.opening.alternatives) and not head.processed
        if may_move and count >= TASK_MESSAGES_MAX:  # one commit moves all of them
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{TASK_MESSAGES_MAX} signals for a task that can still go to another agent",
            )

    def add(self, mailbox: Mailbox, task: Task, signal: Signal) -> int:
        """Stage a new signal in an atomic block, and continue the task if it waits for it. Returns its number."""
        log = task.head.ensure_log()
        log.signals += 1
        values = {
            step_key(mailbox.id, StepRow.SIGNAL, log.id, log.signals): msgspec.msgpack.encode(
                signal
            )
        }
        if signal.digest:
            values[step_key(mailbox.id, StepRow.SIGNAL_ID, log.id, signal.digest)] = pack_u64(
                log.signals
            )
        rows: Rows = {(Table.STEP, key): seal(key, value) for key, value in values.items()}
        size_bytes = sum([len(row or b"") for row in rows.values()])
        log.size_bytes += size_bytes
        mailbox.resize(size_bytes)
        stage_rows(mailbox, rows)
        self._store.stage(mailbox, task, None)
        self._waits.on_signal(mailbox, task, signal.name)
        return log.signals

    def on_moved(self, mailbox: Mailbox, task_id: bytes, signal: Signal) -> None:
        """A signal has followed its task from the previous agent. Its sender may have repeated it here."""
        task = self._store.find(mailbox, task_id)
        if (
            task is not None
            and not task.head.has_ended
            and not find_signal(mailbox, task, signal.digest)
        ):
            self.add(mailbox, task, signal)
