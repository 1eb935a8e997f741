"""Replaces the result, the output and the steps of a completed task with packs (packs.py).

The reclaimer does this in rounds, and `TaskRecord.pack_after` has the progress. Packing only saves
space, so it ends early if the task is trimmed or the disk is full.

Consecutive steps of up to PACK_BYTES_MAX share a pack, which has the key of the last one. A scan
from any step thus finds its pack first, and deletion by range needs no change. Larger values stay
as they are.

Each commit has one pack, so completing a task costs nothing more, and a new leader continues.
Eviction leaves a task alone while such a commit is in flight, because it counts the bytes of
durable rows.
"""

from itertools import takewhile
from typing import Final

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import StepLog, Task
from broker_node.mailbox.tasks.packs import pack, pack_steps
from broker_node.mailbox.tasks.steps import has_object, read_steps
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.storage.interface import Table
from broker_node.storage.layout import StepRow, TaskRow, step_key, task_key
from broker_node.storage.records import with_checksum
from mq9.common.config.limits import PACK_BYTES_MAX, STEP_PAGE_MAX
from mq9.errors import StorageError

_TASK_ROWS: Final = 8  # The fixed work of one round, as the reclaimer counts it.
_BYTES_PER_ROW: Final = 128  # Compressing so many bytes takes as long as deleting a row.


class Packer:
    """Packs the completed tasks of one partition."""

    def __init__(self, mailboxes: Mailboxes, store: TaskStore) -> None:
        self._mailboxes = mailboxes
        self._store = store

    def on_completed(self, task: Task) -> None:
        """Plan the packing of a task with a session that is being staged as completed."""
        log = task.record.log
        if log is not None and log.ranges:
            task.record.plan_packing(0)

    def pack_next(self, mailbox: Mailbox, task: Task) -> int:
        """Run one round, and return the work for the reclaimer, in rows."""
        record, read_bytes = task.record, 0
        # The next EXPIRY row must not get the key of the one that is being deleted.
        record.plan_check(max(record.check_ms, self._mailboxes.clock.wall_ms() + 1))
        with mailbox.backend.commit.atomic():
            if record.is_trimmed or not mailbox.backend.is_writable:
                record.end_packing()
            elif self._store.has_durable_events(mailbox, task):
                try:
                    read_bytes = self._pack(mailbox, task)
                except StorageError as failure:  # A corrupt task must still expire.
                    record.end_packing()
                    self._mailboxes.report_corruption(mailbox, failure)
            self._store.stage(mailbox, task, None)
        return _TASK_ROWS + read_bytes // _BYTES_PER_ROW

    def _pack(self, mailbox: Mailbox, task: Task) -> int:
        """Pack the next steps, in the first round also the result and the output.

        Returns the number of bytes read. All reads come first, so corruption leaves nothing half
        done.
        """
        record, log = task.record, task.record.ensure_log()
        after = record.pack_after or 0
        is_first_round = after == 0
        result = self._store.dictionary(mailbox, task.id)
        output = b""
        if is_first_round:
            output = bytes(self._store.read_json(mailbox, task.id, TaskRow.OUTPUT) or b"")
        first, steps = _next_steps(mailbox, task, after)

        if is_first_round:
            _replace(mailbox, task, TaskRow.RESULT, result, dictionary=b"")
            _replace(mailbox, task, TaskRow.OUTPUT, output, dictionary=result)
        if len(steps[0]) <= PACK_BYTES_MAX:
            _replace_steps(mailbox, log, first, steps, result)
        last = first + len(steps) - 1
        if last < log.ranges[-1][1]:
            record.plan_packing(last)
        else:
            record.end_packing()
        return len(result) + len(output) + sum(map(len, steps))


def _next_steps(mailbox: Mailbox, task: Task, after: int) -> tuple[int, list[bytes]]:
    """Return the number of the next step, and the steps for its pack.

    A step that is larger than a pack is returned alone.
    """
    log = task.record.ensure_log()
    first, last = next((max(first, after + 1), last) for first, last in log.ranges if last > after)
    limit = min(last - first + 1, STEP_PAGE_MAX)
    steps, _ = read_steps(mailbox, task.id, log, after, limit, bytes_max=PACK_BYTES_MAX)
    if len(steps) > 1 and sum(map(len, steps)) > PACK_BYTES_MAX:
        steps.pop()
    without_object = list(takewhile(lambda step: not has_object(step), steps))
    # The link to an object has the key of its step, and a pack has the key of its last step. So a
    # step with an object ends its pack.
    return first, steps[: len(without_object) + 1]


def _replace(
    mailbox: Mailbox, task: Task, kind: TaskRow, value: bytes, *, dictionary: bytes
) -> None:
    """Replace the result or the output with its pack, if that is smaller."""
    if not 0 < len(value) <= PACK_BYTES_MAX:
        return
    packed = pack(value, dictionary)
    saved = len(value) - len(packed)
    if saved > 0:
        key = task_key(mailbox.id, task.id, kind)
        mailbox.backend.commit.batch.put(Table.TASK, key, with_checksum(key, packed))
        task.record.count_packed(kind, saved)
        mailbox.resize(-saved)


def _replace_steps(
    mailbox: Mailbox, log: StepLog, first: int, steps: list[bytes], dictionary: bytes
) -> None:
    """Replace consecutive steps with one pack under the last key, if that is smaller."""
    keys = [
        step_key(mailbox.id, StepRow.STEP, log.id, number)
        for number in range(first, first + len(steps))
    ]
    row = with_checksum(keys[-1], pack_steps(steps, dictionary))
    saved = sum(len(with_checksum(key, step)) for key, step in zip(keys, steps, strict=True)) - len(
        row
    )
    if saved > 0:
        mailbox.backend.commit.batch.update(
            {Table.STEP: dict.fromkeys(keys[:-1]) | {keys[-1]: row}}
        )
        if log.size_bytes:  # The size 0 means "unknown", as in a log of release 0.6.
            log.size_bytes = max(log.size_bytes - saved, 1)
        mailbox.resize(-saved)
