"""Replaces the result, the output and the steps of a completed task with packs (packs.py), in rounds that the reclaimer runs.

`TaskHead.pack_after` has the progress. Packing only saves space, so it ends early if the task is trimmed or the disk is full.
"""

from __future__ import annotations

from itertools import takewhile
from typing import Final

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.packs import pack, pack_steps
from broker_node.mailbox.tasks.step_log import StepLog
from broker_node.mailbox.tasks.steps import has_object, read_steps
from broker_node.mailbox.tasks.task_store import Task, TaskStore
from broker_node.storage.interface import Table
from broker_node.storage.layout import StepRow, TaskRow, step_key, task_key
from broker_node.storage.records import seal
from mq9.errors import StorageError
from mq9.features import CONVERSATIONS
from mq9.limits import PACK_BYTES_MAX, STEP_PAGE_MAX

_TASK_ROWS: Final = 8  # the work for one round, as the reclaimer counts it
_BYTES_PER_ROW: Final = 128  # compressing so much takes as long as deleting a row


class Packer:
    """For one partition."""

    def __init__(self, mailboxes: Mailboxes, store: TaskStore) -> None:
        self._mailboxes = mailboxes
        self._store = store

    def on_completed(self, task: Task) -> None:
        """A task with a session is about to be staged."""
        log = task.head.log
        if log is not None and log.ranges and self._mailboxes.owner.feature_level >= CONVERSATIONS:
            task.head.pack_after = 0

    def pack_next(self, mailbox: Mailbox, task: Task) -> int:
        """One round. Returns the work for the reclaimer, in rows."""
        head, size_bytes = task.head, 0
        # not the time of the row that is being deleted
        head.check_ms = max(head.check_ms, self._mailboxes.clock.wall_ms() + 1)
        with mailbox.backend.commit.atomic():
            if head.is_trimmed or not mailbox.backend.is_writable:
                head.pack_after = None
            elif self._store.has_durable_events(mailbox, task):
                try:
                    size_bytes = self._pack(mailbox, task)
                except StorageError as failure:  # the task must still expire
                    head.pack_after = None
                    self._mailboxes.report_damage(mailbox, failure)
            self._store.stage(mailbox, task, None)
        return _TASK_ROWS + size_bytes // _BYTES_PER_ROW

    def _pack(self, mailbox: Mailbox, task: Task) -> int:
        """Returns the bytes that it has read."""
        head, log = task.head, task.head.ensure_log()
        after = head.pack_after or 0
        result = self._store.dictionary(mailbox, task.id)
        output = (
            b"" if after else bytes(self._store.read_json(mailbox, task.id, TaskRow.OUTPUT) or b"")
        )
        first, steps = _next_steps(mailbox, task, after)
        if not after:
            _replace(mailbox, task, TaskRow.RESULT, result, dictionary=b"")
            head.output_size -= _replace(mailbox, task, TaskRow.OUTPUT, output, dictionary=result)
        if len(steps[0]) <= PACK_BYTES_MAX:
            _replace_steps(mailbox, log, first, steps, result)
        last = first + len(steps) - 1
        head.pack_after = last if last < log.ranges[-1][1] else None
        return len(result) + len(output) + sum(map(len, steps))


def _next_steps(mailbox: Mailbox, task: Task, after: int) -> tuple[int, list[bytes]]:
    """The number of the next step, and the steps for its pack. A step that exceeds a pack is alone."""
    log = task.head.ensure_log()
    first, last = next((max(first, after + 1), last) for first, last in log.ranges if last > after)
    limit = min(last - first + 1, STEP_PAGE_MAX)
    steps, _ = read_steps(mailbox, task.id, log, after, limit, bytes_max=PACK_BYTES_MAX)
    if len(steps) > 1 and sum(map(len, steps)) > PACK_BYTES_MAX:
        steps.pop()
    without_object = list(takewhile(lambda step: not has_object(step), steps))
    return first, steps[: len(without_object) + 1]  # the link to an object has the key of its step


def _replace(
    mailbox: Mailbox, task: Task, kind: TaskRow, value: bytes, *, dictionary: bytes
) -> int:
    """Pack the result or the output. Returns the bytes that this saves."""
    packed = pack(value, dictionary) if 0 < len(value) <= PACK_BYTES_MAX else value
    saved = max(len(value) - len(packed), 0)
    if saved:
        key = task_key(mailbox.id, task.id, kind)
        mailbox.backend.commit.batch.put(Table.TASK, key, seal(key, packed))
        task.head.size -= saved
        mailbox.resize(-saved)
    return saved


def _replace_steps(
    mailbox: Mailbox, log: StepLog, first: int, steps: list[bytes], dictionary: bytes
) -> None:
    keys = [
        step_key(mailbox.id, StepRow.STEP, log.id, number)
        for number in range(first, first + len(steps))
    ]
    row = seal(keys[-1], pack_steps(steps, dictionary))
    saved = sum(len(seal(key, step)) for key, step in zip(keys, steps, strict=True)) - len(row)
    if saved > 0:
        mailbox.backend.commit.batch.update(
            {Table.STEP: dict.fromkeys(keys[:-1]) | {keys[-1]: row}}
        )
        log.size_bytes = log.size_bytes and max(log.size_bytes - saved, 1)
        mailbox.resize(-saved)
