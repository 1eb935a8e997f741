"""Finds the mailboxes whose tasks need a person, from a sample of the waiting tasks.

The lag reporter collects the samples, and waiting.py gives the reason for each task.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.deadlocks import BlockedMailbox, find_holding
from broker_node.mailbox.reports.kept_errors import KEPT_ERROR
from broker_node.mailbox.reports.waiting import (
    AGENT_GONE,
    DELIVERY_PAUSED,
    Partition,
    Reason,
    WaitExplainer,
)
from broker_node.mailbox.state.task_record import Task, TaskRecord
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.storage.layout import SEQUENCE_BITS, unpack_task_order_key

# The reasons that need a person, most important first: each can cause the later ones.
CODES: Final = (
    DELIVERY_PAUSED,
    "missing_grant",
    "webhook_failing",
    AGENT_GONE,
    "retry",
    "no_worker",
    "old_worker",
    "key_in_use",
)
REPEATED_QUESTION: Final = "repeated_question"
STUCK_AFTER_MS: Final = 3000  # A worker needs a moment to start, or to connect again.
# A sample has this many tasks with the latest change, which may keep failing, and as many with the
# oldest change.
_SAMPLE: Final = 8


class Stuck(NamedTuple):
    """The stuck tasks of one mailbox. Their number is extrapolated from a sample."""

    tasks: int
    code: str


@dataclass(slots=True)
class Sample:
    """The number of a mailbox's tasks in one state, and the first and last few of them."""

    count: int = 0
    keys: list[bytes] = field(default_factory=list)  # The keys of their TASK_ORDER rows.

    def add(self, key: bytes) -> None:
        self.count += 1
        self.keys.append(key)
        del self.keys[_SAMPLE:-_SAMPLE]

    def stuck(self, tasks: int, code: str) -> Stuck | None:
        """Extrapolate from `tasks` stuck tasks in the sample to the whole mailbox."""
        return Stuck(self.count * tasks // len(self.keys), code) if tasks else None


class Examination:
    """The reasons why the tasks of a sample wait.

    It is valid only within one iteration of the event loop. All methods can raise DATA_DAMAGED.
    """

    def __init__(self, partition: Partition, mailbox: Mailbox, sample: Sample) -> None:
        self._mailbox = mailbox
        self._sample = sample
        self._tasks = partition.tasks
        self._now_ms = partition.mailboxes.clock.wall_ms()
        self._reasons = WaitExplainer(partition, mailbox, is_receiver=False)
        self._found = list(self._examine())

    def _examine(self) -> Iterator[tuple[TaskRecord, Reason]]:
        for _, task in map(unpack_task_order_key, self._sample.keys):
            record = TaskStore.read_record(self._mailbox, task)
            if record is None:
                continue
            reason = self._reasons.of(Task(task, record))
            if reason is None:
                continue
            if KEPT_ERROR in reason:  # An earlier leader may have got its deferral.
                self._tasks.note_deferred(self._mailbox, Task(task, record))
            yield record, reason

    def stuck(self) -> Stuck | None:
        """Return the tasks that are stuck for the most important reason, if any."""
        codes = [
            reason["code"]
            for record, reason in self._found
            if self._is_stuck(record, reason["code"])
        ]
        if codes:
            code = min(codes, key=CODES.index)
            return self._sample.stuck(codes.count(code), code)
        repeating = sum("repeated" in reason for _, reason in self._found)
        return self._sample.stuck(repeating, REPEATED_QUESTION)

    def _is_stuck(self, record: TaskRecord, code: str) -> bool:
        is_old = self._now_ms - record.updated_ms >= STUCK_AFTER_MS
        if code == "retry":
            return bool(record.reason) and (is_old or record.failed_attempts > 1)
        return is_old and code in CODES

    def holding(self) -> BlockedMailbox | None:
        """Return what the workers wait for, if tasks wait because all workers are busy."""
        busy = next(
            (record for record, reason in self._found if reason["code"] == "workers_busy"), None
        )
        group = None if busy is None else self._reasons.group_of(busy)
        return None if group is None else find_holding(self._mailbox, group, self._now_ms)


def examine(partitions: Iterable[Partition], mailbox_id: int, sample: Sample) -> Examination | None:
    """Examine a sample, or return None if its mailbox has left. Raises DATA_DAMAGED."""
    slot = mailbox_id >> SEQUENCE_BITS
    for partition in partitions:
        durable = partition.mailboxes.durable
        if not durable.shard or slot in durable.shard:
            mailbox = partition.mailboxes.by_mailbox_id(durable, mailbox_id)
            return None if mailbox is None else Examination(partition, mailbox, sample)
    return None
