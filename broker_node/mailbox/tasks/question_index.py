"""The index of the tasks that have an open question, or a descendant with one.

    STEP    mailbox, ASKING, time, digest         the id of the task
            mailbox, NEW_QUESTIONS, time, digest  NewQuestions

The time is that of the task's creation, so the oldest task is first. Keys have only a digest of its
id, because clients get them as positions, and the id is a permission.

The second row stays until the questions are announced (new_questions.py), or none is open any
more. `TaskStore` writes both rows with the task.

Both rows end with the last open question of the task, so a receiver that is down causes no backlog.
"""

from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.staged_rows import read_row, stage_rows
from broker_node.storage.interface import Table
from broker_node.storage.layout import StepRow, pack_u64
from broker_node.storage.records import verified_payload, with_checksum

POSITION_BYTES: Final = 16


class NewQuestions(msgspec.Struct, array_like=True, frozen=True):
    """The questions of a tree that are not announced.

    Stored as a msgpack array: append fields with defaults.
    """

    task: bytes
    after: int  # They have higher numbers than this one: see `Family.asked`.
    asked_ms: int  # When the latest one was asked.


_decode: Final = msgspec.msgpack.Decoder(NewQuestions).decode


def position_of(task: bytes, created_ms: int) -> bytes:
    """Return the place of a task in the index."""
    return pack_u64(created_ms) + blake2b(task, digest_size=8).digest()


def _key(mailbox: Mailbox, kind: StepRow, position: bytes) -> bytes:
    return pack_u64(mailbox.id) + bytes((kind,)) + position


def _scan(mailbox: Mailbox, kind: StepRow, after: bytes, limit: int) -> list[tuple[bytes, bytes]]:
    start = _key(mailbox, kind, after[:POSITION_BYTES] + b"\0")
    stop = _key(mailbox, kind, b"\xff" * (POSITION_BYTES + 1))
    rows = mailbox.backend.store.scan(Table.STEP, start, stop, limit)
    return [(key[-POSITION_BYTES:], verified_payload(key, row)) for key, row in rows]


def asking_tasks(mailbox: Mailbox, after: bytes, limit: int) -> list[tuple[bytes, bytes]]:
    """Return the positions and ids of the next durable tasks with open questions."""
    return _scan(mailbox, StepRow.ASKING, after, limit)


def durable_new_questions(mailbox: Mailbox, limit: int) -> list[tuple[bytes, NewQuestions]]:
    """Return the first durable rows of new questions, with their positions."""
    rows = _scan(mailbox, StepRow.NEW_QUESTIONS, b"", limit)
    return [(position, _decode(row)) for position, row in rows]


def latest_new_questions(mailbox: Mailbox, position: bytes) -> NewQuestions | None:
    """Return the new questions of a task, durable or not."""
    key = _key(mailbox, StepRow.NEW_QUESTIONS, position)
    row = read_row(mailbox, Table.STEP, key)
    return None if row is None else _decode(verified_payload(key, row))


def put_new_questions(mailbox: Mailbox, position: bytes, new: NewQuestions | None) -> None:
    """Replace the new questions of a task, or delete their row."""
    key = _key(mailbox, StepRow.NEW_QUESTIONS, position)
    row = None if new is None else with_checksum(key, msgspec.msgpack.encode(new))
    stage_rows(mailbox, {(Table.STEP, key): row})


def add_asking_task(mailbox: Mailbox, position: bytes, task: bytes) -> None:
    """Stage the row of a task whose tree has got its first open question."""
    key = _key(mailbox, StepRow.ASKING, position)
    mailbox.backend.commit.batch.put(Table.STEP, key, with_checksum(key, task))


def remove_asking_task(mailbox: Mailbox, position: bytes) -> None:
    """Delete both rows of a task, in an atomic block."""
    mailbox.backend.commit.batch.delete(Table.STEP, _key(mailbox, StepRow.ASKING, position))
    put_new_questions(mailbox, position, None)
