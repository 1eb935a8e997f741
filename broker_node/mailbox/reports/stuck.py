"""Finds the mailboxes whose tasks need a person, from a sample of the tasks that wait. The lag reporter calls it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from broker_node.mailbox.reports.waiting import Partition, Reasons
from broker_node.mailbox.tasks.task_store import Task, TaskStore
from broker_node.storage.layout import SEQUENCE_BITS, unpack_task_order_key

CODES: Final = ("missing_grant", "webhook_failing", "retry", "no_worker", "key_in_use")  # each can cause the later ones
STUCK_AFTER_MS: Final = 3000  # a worker needs a moment to start, or to connect again
_SAMPLE: Final = 8  # of the tasks with the latest change, which may keep failing, and as many with the oldest one


class Stuck(NamedTuple):
    """The tasks of one mailbox."""

    tasks: int
    code: str


@dataclass(slots=True)
class Submitted:
    """The tasks of one mailbox that no worker has."""

    count: int = 0
    keys: list[bytes] = field(default_factory=list)  # of TASK_ORDER

    def add(self, key: bytes) -> None:
        self.count += 1
        self.keys.append(key)
        del self.keys[_SAMPLE:-_SAMPLE]


def find_stuck(partitions: Iterable[Partition], mailbox_id: int, submitted: Submitted) -> Stuck | None:
    """With more tasks than the sample has, their number is an estimate. Raises DATA_DAMAGED."""
    slot = mailbox_id >> SEQUENCE_BITS
    partition = next((each for each in partitions if slot in (each.mailboxes.durable.shard or (slot,))), None)
    mailbox = None if partition is None else partition.mailboxes.by_mailbox_id(partition.mailboxes.durable, mailbox_id)
    if partition is None or mailbox is None:
        return None
    reasons, codes = Reasons(partition, mailbox, is_receiver=False), []
    for updated_ms, task in map(unpack_task_order_key, submitted.keys):
        head = TaskStore.read_head(mailbox, task)
        if head is None or (reason := reasons.of(Task(task, head))) is None or reason["code"] not in CODES:
            continue
        is_old = partition.mailboxes.clock.wall_ms() - updated_ms >= STUCK_AFTER_MS
        if (head.reason and (is_old or head.attempt > 1)) if reason["code"] == "retry" else is_old:
            codes.append(reason["code"])
    if not codes:
        return None
    code = min(codes, key=CODES.index)
    return Stuck(submitted.count * codes.count(code) // len(submitted.keys), code)
