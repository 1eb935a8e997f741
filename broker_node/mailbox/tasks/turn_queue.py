"""Orders the open turns of each conversation, so that only one of them runs.

    STEP    mailbox, OPEN_TURNS, digest of the session      OpenTurns

A *turn* is a task with a session. Only the first turn of a queue may run. A later one waits for a
signal, which it gets when it becomes the first. The running turn can instead have later ones
refused, or let them interrupt it. docs/design/frameworks.md has the reasons.
"""

from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.staged_rows import read_row, stage_rows
from broker_node.mailbox.state.task_record import Task, TaskEvent
from broker_node.mailbox.tasks.notes import Signal
from broker_node.mailbox.tasks.signals import Signals
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.storage.interface import Table
from broker_node.storage.layout import StepRow, pack_u64
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.base.clock import Clock
from mq9.common.config.limits import OPEN_TURNS_MAX
from mq9.errors import error
from mq9.protocol.task_states import TaskState

_SIGNAL: Final = "previous turn"
_SIGNALS_MAX: Final = 64  # The signals that one task can wait for.
_INTERRUPTED: Final = "a newer message of the conversation has interrupted this turn"
_REFUSED: Final = "the agent is still answering an earlier message of the conversation"


class OpenTurns(msgspec.Struct, array_like=True):
    """The queue of one conversation. Stored as a msgpack array: append fields with defaults."""

    tasks: list[bytes] = []  # The first task may run.
    # The tasks that need the signal, once for each agent that waits in them.
    waiting: list[bytes] = []
    if_busy: str = ""  # The first task's policy for later ones.


_decode: Final = msgspec.msgpack.Decoder(OpenTurns).decode


class TurnQueues:
    """Keeps the queues of the conversations of one partition. Changes need an atomic block."""

    def __init__(self, store: TaskStore, signals: Signals, clock: Clock) -> None:
        self._store = store
        self._signals = signals
        self._clock = clock

    @staticmethod
    def has(mailbox: Mailbox, task: Task, *, is_sealed: bool) -> bool:
        """Whether the task is in the queue of its conversation."""
        return task.id in _read(mailbox, _key(mailbox, task, is_sealed=is_sealed)).tasks

    def add(self, mailbox: Mailbox, task: Task, *, is_sealed: bool) -> None:
        """Append an open task, unless it has a place or the queue is full.

        A subtask never queues, because it could wait for its own parent.
        """
        key = _key(mailbox, task, is_sealed=is_sealed)
        turns = _read(mailbox, key)
        if task.id in turns.tasks or task.record.opening.ancestors or task.record.has_ended:
            return
        if len(turns.tasks) < OPEN_TURNS_MAX:
            turns.tasks.append(task.id)
            self._write_and_apply(mailbox, key, turns)

    def add_late(self, mailbox: Mailbox, task: Task, *, is_sealed: bool) -> None:
        """Append a task that was delayed, moved or retried.

        A retried task may have ended while it waited for the signal, so it gets one if it is first.
        """
        if self.has(mailbox, task, is_sealed=is_sealed):
            return
        self.add(mailbox, task, is_sealed=is_sealed)
        is_first = _read(mailbox, _key(mailbox, task, is_sealed=is_sealed)).tasks[:1] == [task.id]
        if is_first and not is_sealed and task.record.log is not None:
            self._wake(mailbox, [task.id])

    def enter(self, mailbox: Mailbox, task: Task, *, is_sealed: bool) -> bool:
        """Return whether a task may run. If not, it gets a signal later.

        Call this after `add`. Raises LIMIT_EXCEEDED if the queue had no capacity.
        """
        key = _key(mailbox, task, is_sealed=is_sealed)
        turns = _read(mailbox, key)
        if task.record.opening.ancestors or turns.tasks[:1] == [task.id]:
            return True
        if task.id not in turns.tasks:
            raise error("LIMIT_EXCEEDED", reason=f"{OPEN_TURNS_MAX} open turns of one conversation")
        # A sealed task ignores the broker's signals.
        if not is_sealed and turns.waiting.count(task.id) < _SIGNALS_MAX:
            turns.waiting.append(task.id)
            _write(mailbox, key, turns)
        return False

    def set_policy(self, mailbox: Mailbox, task: Task, if_busy: str, *, is_sealed: bool) -> None:
        """Let the running turn say what happens to later ones."""
        key = _key(mailbox, task, is_sealed=is_sealed)
        turns = _read(mailbox, key)
        if turns.tasks[:1] == [task.id] and turns.if_busy != if_busy:
            turns.if_busy = if_busy
            self._write_and_apply(mailbox, key, turns)

    def on_ended(self, mailbox: Mailbox, task: Task) -> None:
        """Remove an ended task from its queue, and wake the next turn."""
        for is_sealed in (False, True):
            key = _key(mailbox, task, is_sealed=is_sealed)
            turns = _read(mailbox, key)
            if task.id in turns.tasks:
                self._remove(mailbox, key, turns, task.id)

    def _remove(self, mailbox: Mailbox, key: bytes, turns: OpenTurns, task_id: bytes) -> None:
        if turns.tasks[0] == task_id:
            turns.if_busy = ""
        turns.tasks.remove(task_id)
        woken = [each for each in turns.waiting if each in turns.tasks[:1]]
        turns.waiting = [each for each in turns.waiting if each not in (task_id, *woken)]
        _write(mailbox, key, turns)
        self._wake(mailbox, woken)

    def _wake(self, mailbox: Mailbox, task_ids: list[bytes]) -> None:
        for task in self._open_tasks(mailbox, task_ids):
            self._signals.add(mailbox, task, Signal(_SIGNAL, b"null", self._clock.wall_ms(), 0))

    def _write_and_apply(self, mailbox: Mailbox, key: bytes, turns: OpenTurns) -> None:
        """Stage a queue, and end the turns that its policy refuses or interrupts."""
        _write(mailbox, key, turns)
        first, *later = turns.tasks
        if turns.if_busy == "refuse":
            for task in self._open_tasks(mailbox, later):
                self._store.stage(mailbox, task, TaskEvent(TaskState.REJECTED, reason=_REFUSED))
        elif turns.if_busy == "interrupt" and later:
            for task in self._open_tasks(mailbox, [first]):
                self._store.stage(mailbox, task, TaskEvent(TaskState.CANCELED, reason=_INTERRUPTED))

    def _open_tasks(self, mailbox: Mailbox, task_ids: list[bytes]) -> Iterator[Task]:
        tasks = (self._store.find(mailbox, each) for each in task_ids)
        return (task for task in tasks if task is not None and not task.record.has_ended)


def _key(mailbox: Mailbox, task: Task, *, is_sealed: bool) -> bytes:
    """Return the key of the queue of a task.

    The caller of a sealed task has not proved that it may read the session, so each user has a
    separate queue for sealed tasks.
    """
    opening = task.record.opening
    user = opening.author.name if opening.author is not None else ""
    name = opening.session + b" " + user.encode() if is_sealed else opening.session
    digest = blake2b(name, digest_size=16).digest()
    return pack_u64(mailbox.id) + bytes((StepRow.OPEN_TURNS,)) + digest


def _read(mailbox: Mailbox, key: bytes) -> OpenTurns:
    row = read_row(mailbox, Table.STEP, key)
    return OpenTurns() if row is None else _decode(verified_payload(key, row))


def _write(mailbox: Mailbox, key: bytes, turns: OpenTurns) -> None:
    row = with_checksum(key, msgspec.msgpack.encode(turns)) if turns.tasks else None
    stage_rows(mailbox, {(Table.STEP, key): row})
