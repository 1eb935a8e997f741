"""Frees space in one mailbox by removing finished tasks, in the order of their ledger.

A completed task is first *trimmed*: it loses its steps, signals, live output and the files of its
input. Once its result is delivered, it can be *evicted*, and only a tombstone stays. An unread
result and a task without a result never give way. pressure.py decides when, and how much.

One call does a bounded amount of work, and the space is free when it returns. Each stage is a
generator that yields the work of its steps, so that `_run` can stop it after any step.
"""

from collections.abc import Iterator
from itertools import chain
from typing import Final, NamedTuple

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.eviction_log import Evicted
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Rank, Task
from broker_node.mailbox.tasks.ledger import (
    find_ledger,
    ledger_of,
    oldest_first,
    set_tombstone,
    update_ledger,
)
from broker_node.mailbox.tasks.ranking import has_input_files
from broker_node.mailbox.tasks.step_log import trim_log
from broker_node.mailbox.tasks.task_store import keep_ms
from broker_node.mailbox.tasks.tasks import Tasks
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_range, unpack_task_order_key
from broker_node.storage.object_rows import ObjectRow
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import RECLAIM_PER_TICK, RESULT_GRACE_S
from mq9.errors import StorageError

_TASK_ROWS: Final = 8  # The work for one task, as the reclaimer counts it.
# Results in their grace period, and tombstones, each get a sixteenth of the limit.
_SMALL_SHARE: Final = 16
_NO_TARGET: Final = -1  # No mailbox shrinks to this size, so only the work limits a stage.
# So many tasks are counted in one step.
_COUNTED_TASKS: Final = internal_bound("mailbox.eviction.counted_tasks", 32)


class Goal(NamedTuple):
    """What one call of `Eviction.free` should achieve."""

    size_bytes: int  # The bytes to free.
    limit_bytes: int  # The limit that is near.
    last: Rank = Rank.READ  # With STEPS, tasks are only trimmed.


class FinishedPage(NamedTuple):
    """What one step of `Eviction.count` has found."""

    history_bytes: int = 0  # The bytes that can give way.
    rows: int = 0  # The work of the step.
    next_after_key: bytes = b""  # Empty if there are no more tasks.


class Eviction:
    """Trims and evicts the finished tasks of one partition."""

    def __init__(self, mailboxes: Mailboxes, tasks: Tasks) -> None:
        self._mailboxes = mailboxes
        self._tasks = tasks
        self._store = tasks.store

    def free(self, mailbox: Mailbox, goal: Goal) -> int:
        """Free space toward a goal, and return the work in rows.

        If the work is at least RECLAIM_PER_TICK, another call can free more.
        """
        size_before = mailbox.size_bytes
        target = size_before - goal.size_bytes
        with mailbox.backend.commit.atomic():
            work = _run(self._scan(mailbox), mailbox, target)
            is_scan_fruitful = work >= RECLAIM_PER_TICK and mailbox.size_bytes < size_before
            if mailbox.keeps_tasks or is_scan_fruitful or mailbox.size_bytes <= target:
                return work
            steps = self._trim_all(mailbox)
            if goal.last is Rank.READ:
                steps = chain(steps, self._evict_all(mailbox, goal))
            work += _run(steps, mailbox, target)
            tombstone_work = _run(self._drop_tombstones(mailbox, goal), mailbox, _NO_TARGET)
            return work + tombstone_work // _TASK_ROWS

    def count(self, mailbox: Mailbox, after_key: bytes) -> FinishedPage:
        """Count the finished tasks after a TASK_ORDER key, as most mailboxes have no ledger."""
        start, stop = mailbox_range(mailbox.id)
        if after_key:
            start = after_key + b"\0"
        keys = mailbox.backend.store.keys(Table.TASK_ORDER, start, stop, _COUNTED_TASKS)
        history_bytes = 0
        for key in keys:
            task = self._find(mailbox, unpack_task_order_key(key)[1])
            if task is not None and task.record.has_ended:
                history_bytes += self._tasks.ranking.evictable_bytes(mailbox, task)
        next_after_key = keys[-1] if len(keys) == _COUNTED_TASKS else b""
        return FinishedPage(history_bytes, _TASK_ROWS * len(keys), next_after_key)

    def _find(self, mailbox: Mailbox, task_id: bytes) -> Task | None:
        """Return a task, or None if it is corrupt: it must not keep others from giving way."""
        try:
            return self._store.find(mailbox, task_id)
        except StorageError as failure:
            self._mailboxes.report_corruption(mailbox, failure)
            return None

    def _is_settled(self, mailbox: Mailbox, task: Task) -> bool:
        """Whether all rows of a task are durable, and no caller or erasure is using them."""
        is_in_use = task.id in mailbox.waiters.task_watches or task.record.erase_after is not None
        return not is_in_use and self._store.has_durable_events(mailbox, task)

    # --- Building the ledger ----------------------------------------------------------------------

    def _scan(self, mailbox: Mailbox) -> Iterator[int]:
        """Enter and trim the tasks that finished before the ledger existed, the oldest first."""
        if find_ledger(mailbox) is None:
            update_ledger(mailbox)
            for staged in [each for each in mailbox.staged.tasks.values() if not each.is_deleted]:
                self._enter(mailbox, staged)  # The store may not have its end yet.
        start = mailbox_range(mailbox.id)[0]
        while (position := ledger_of(mailbox).position) is not None:
            row = mailbox.backend.store.last(Table.TASK_ORDER, start, start + position)
            task = None if row is None else self._find(mailbox, unpack_task_order_key(row[0])[1])
            if task is not None:
                self._enter(mailbox, task)
                if not mailbox.keeps_tasks:
                    yield from self._trim(mailbox, task)
            update_ledger(mailbox, position=None if row is None else row[0].removeprefix(start))
            yield _TASK_ROWS if task is not None and task.record.has_ended else 2

    def _enter(self, mailbox: Mailbox, task: Task) -> None:
        """Give an ended task its entry, which happens whenever it is staged."""
        if task.record.has_ended and task.record.entry is None:
            self._store.stage(mailbox, task, None)

    # --- Removing ---------------------------------------------------------------------------------

    def _trim_all(self, mailbox: Mailbox) -> Iterator[int]:
        for task in self._oldest_first(mailbox, Rank.STEPS):
            yield from self._trim(mailbox, task)

    def _trim(self, mailbox: Mailbox, task: Task) -> Iterator[int]:
        """Trim a task page by page. Staging it updates its entry, which ends the loop."""
        record = task.record
        while record.entry is not None and record.entry.rank is Rank.STEPS:
            if not self._is_settled(mailbox, task):
                return
            if not record.is_trimmed:
                self._mailboxes.counters.tasks_trimmed += 1
                self._mailboxes.disk.evictions.add(Evicted.STEPS)
            rows = self._trim_next(mailbox, task)
            self._store.stage(mailbox, task, None)
            yield _TASK_ROWS + rows

    def _trim_next(self, mailbox: Mailbox, task: Task) -> int:
        """Remove output and input files, and one page of steps or signals. Returns the work."""
        record = task.record
        if record.output_size and not record.has_parent:
            self._store.evict_output(mailbox, task)
        if has_input_files(record):
            self._store.set_files(mailbox, task, ObjectRow.FILE, ())
        if record.log is None or not record.log.has_rows:
            return 0
        return trim_log(self._mailboxes, mailbox, record.log)

    def _oldest_first(self, mailbox: Mailbox, rank: Rank) -> Iterator[Task]:
        if not ledger_of(mailbox).tasks[rank]:
            return
        for task_id in oldest_first(mailbox, rank):
            task = self._find(mailbox, task_id)
            if task is not None and self._is_settled(mailbox, task):
                yield task

    def _evict_all(self, mailbox: Mailbox, goal: Goal) -> Iterator[int]:
        for task in self._oldest_first(mailbox, Rank.READ):
            if self._is_protected(mailbox, task, goal):
                return
            # The entry is outdated, for example because the task's clean-up runs again.
            if self._tasks.ranking.rank(mailbox, task) is not Rank.READ:
                self._store.stage(mailbox, task, None)
                continue
            self._mailboxes.disk.evictions.add(Evicted.READ_TASKS)
            yield _TASK_ROWS + self._evict(mailbox, task)

    def _is_protected(self, mailbox: Mailbox, task: Task, goal: Goal) -> bool:
        """Whether this task stays, and so all later ones of its rank."""
        entry = task.record.entry
        assert entry is not None
        rank_bytes = ledger_of(mailbox).sizes[entry.rank]
        is_recent = self._mailboxes.clock.wall_ms() < entry.time_ms + RESULT_GRACE_S * 1000
        return is_recent and rank_bytes - entry.size_bytes < goal.limit_bytes // _SMALL_SHARE

    def _evict(self, mailbox: Mailbox, task: Task) -> int:
        self._mailboxes.counters.tasks_evicted += 1
        set_tombstone(mailbox, task.id, self._mailboxes.clock.wall_ms() + keep_ms(mailbox))
        if task.record.task_group:
            self._tasks.groups.on_evicted(mailbox, task)
        return self._store.delete(mailbox, task, ignore_result)

    @staticmethod
    def _drop_tombstones(mailbox: Mailbox, goal: Goal) -> Iterator[int]:
        """Remove the oldest tombstones, until they fit their share of the limit."""
        tasks = oldest_first(mailbox, Rank.TOMBSTONE)
        while ledger_of(mailbox).sizes[Rank.TOMBSTONE] > goal.limit_bytes // _SMALL_SHARE:
            task = next(tasks, None)
            if not task:
                return
            if not ledger_of(mailbox).has_lost_tombstones:
                update_ledger(mailbox, has_lost_tombstones=True)
            set_tombstone(mailbox, task, 0)
            yield 3


def _run(steps: Iterator[int], mailbox: Mailbox, target_bytes: int) -> int:
    """Take steps until the mailbox has the target size, or the slice is over.

    Returns the work in rows.
    """
    work = 0
    for rows in steps:
        work += rows
        if mailbox.size_bytes <= target_bytes or work >= RECLAIM_PER_TICK:
            break
    return work
