"""Signals: named values that others send to a task.

The task keeps all its signals, numbered from 1, and its steps say which ones it has taken.
step_log.py lists the rows.
"""

from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.staged_rows import Rows, read_row, stage_rows
from broker_node.mailbox.state.task_record import StepLog, Task
from broker_node.mailbox.tasks.notes import Signal
from broker_node.mailbox.tasks.step_log import expire_signal_id
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.waits import Waits
from broker_node.storage.interface import Table
from broker_node.storage.layout import StepRow, pack_u64, step_key, unpack_u64
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.limits import (
    STEP_PAGE_BYTES,
    STEP_PAGE_MAX,
    TASK_MESSAGES_MAX,
    TASK_SIGNALS_MAX,
)
from mq9.errors import error

_decode: Final = msgspec.msgpack.Decoder(Signal).decode


def digest_of_id(request_id: bytes) -> int:
    """Return the `digest` of a signal with this idempotency id, or 0 for an empty id."""
    if not request_id:
        return 0
    digest = int.from_bytes(blake2b(request_id, digest_size=8).digest())
    return digest >> 1 | 1  # The number of a row has 63 bits, and a digest is never 0.


def find_signal(mailbox: Mailbox, task: Task, digest: int) -> int:
    """Return the number of the signal with this digest, durable or not; 0 if there is none."""
    if not digest or task.record.log is None:
        return 0
    key = step_key(mailbox.id, StepRow.SIGNAL_ID, task.record.log.id, digest)
    row = read_row(mailbox, Table.STEP, key)
    return 0 if row is None else unpack_u64(verified_payload(key, row))


def read_signals(mailbox: Mailbox, log: StepLog, after: int) -> list[tuple[int, Signal]]:
    """Return the next durable signals, with their numbers."""
    start = step_key(mailbox.id, StepRow.SIGNAL, log.id, after + 1)
    stop = step_key(mailbox.id, StepRow.SIGNAL, log.id, log.signals + 1)
    if after >= log.signals:
        return []
    rows = mailbox.backend.store.scan(Table.STEP, start, stop, STEP_PAGE_MAX, STEP_PAGE_BYTES)
    return [(unpack_u64(key[-8:]), _decode(verified_payload(key, row))) for key, row in rows]


def latest_signals(mailbox: Mailbox, task: Task) -> list[Signal]:
    """Return all signals of a task that moves to another agent, durable or not."""
    log = task.record.log
    if log is None:
        return []
    signals = []
    for number in range(1, log.signals + 1):
        key = step_key(mailbox.id, StepRow.SIGNAL, log.id, number)
        row = read_row(mailbox, Table.STEP, key)
        if row is not None:
            signals.append(_decode(verified_payload(key, row)))
    return signals


def free_signals(mailbox: Mailbox, log: StepLog, numbers: list[int], ids_end_ms: int) -> None:
    """Delete signals, in an atomic block that then stages the task.

    Their idempotency ids stay until `ids_end_ms`.
    """
    rows: Rows = {}
    for number in set(numbers):
        key = step_key(mailbox.id, StepRow.SIGNAL, log.id, number)
        if (row := read_row(mailbox, Table.STEP, key)) is None:
            continue
        rows[Table.STEP, key] = None
        mailbox.resize(-len(row))
        if digest := _decode(verified_payload(key, row)).digest:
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
        record = task.record
        count = record.log.signals - record.log.freed_signals if record.log is not None else 0
        if count >= TASK_SIGNALS_MAX:
            raise error("LIMIT_EXCEEDED", reason=f"{TASK_SIGNALS_MAX} signals for one task")
        may_move = bool(record.opening.alternatives) and not record.processed
        if may_move and count >= TASK_MESSAGES_MAX:  # One commit must move all of them.
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{TASK_MESSAGES_MAX} signals for a task that can still go to another agent",
            )

    def add(self, mailbox: Mailbox, task: Task, signal: Signal) -> int:
        """Stage a new signal in an atomic block, and return its number.

        The task continues if it waits for this signal.
        """
        log = task.record.ensure_log()
        log.signals += 1
        key = step_key(mailbox.id, StepRow.SIGNAL, log.id, log.signals)
        rows: Rows = {(Table.STEP, key): with_checksum(key, msgspec.msgpack.encode(signal))}
        if signal.digest:
            id_key = step_key(mailbox.id, StepRow.SIGNAL_ID, log.id, signal.digest)
            rows[Table.STEP, id_key] = with_checksum(id_key, pack_u64(log.signals))
        size_bytes = sum([len(row or b"") for row in rows.values()])
        log.size_bytes += size_bytes
        mailbox.resize(size_bytes)
        stage_rows(mailbox, rows)
        self._store.stage(mailbox, task, None)
        self._waits.on_signal(mailbox, task, signal.name)
        return log.signals

    def on_moved(self, mailbox: Mailbox, task_id: bytes, signal: Signal) -> None:
        """Store a signal that has followed its task from the previous agent."""
        task = self._store.find(mailbox, task_id)
        if task is None or task.record.has_ended:
            return
        if not find_signal(mailbox, task, signal.digest):  # Its sender may have repeated it here.
            self.add(mailbox, task, signal)
