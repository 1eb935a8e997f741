"""What counting and deleting share: the walk through the mailboxes of a partition.

A walk pauses between its steps. Meanwhile, its partition can close, and a mailbox can leave the
memory. So a step gets the id of a mailbox, and must `load_mailbox` it again.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

from broker_node.base.scans import ScanQueue
from broker_node.mailbox.disk_space import HERE, DiskSpace
from broker_node.mailbox.model import Mailbox
from broker_node.partitions.partition import Partition
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_range, shard_range, unpack_u64
from broker_node.storage.records import unpack_state
from mq9.common.base.clock import Clock
from mq9.common.config.bounds import internal_bound
from mq9.errors import StorageError

# The ids under which the jobs are scheduled. Connections and partitions have higher ones.
COUNTING_OWNER: Final = -(1 << 32)
DELETING_OWNER: Final = COUNTING_OWNER - 1
CENSUS_OWNER: Final = COUNTING_OWNER - 2
MAILBOX_ROWS: Final = 10  # Loading a mailbox takes as long as reading this many rows.

_REST_FACTOR: Final = 19  # Work that frees nothing takes a twentieth of the time.
_STATE_ROWS: Final = internal_bound("partitions.walk.state_rows", 100)  # the STATE rows in one read


class HistoryHost(NamedTuple):
    """What the jobs need of the broker."""

    disk: DiskSpace
    scans: ScanQueue
    clock: Clock
    partitions: Callable[[], Collection[Partition]]


class StoredMailbox(NamedTuple):
    """What the store says about a mailbox, which need not be in memory."""

    id: int
    size_bytes: int
    may_have_history: bool


class TimedSteps:
    """The steps of a walk, and how long they have worked without their pauses."""

    def __init__(self, steps: Iterator[int], clock: Clock) -> None:
        self._steps = steps
        self._now_s = clock.monotonic_s
        self._worked_s = 0.0

    def step(self) -> int | None:
        """Take one step, and return how many rows it has read or changed, or None at the end."""
        started_s = self._now_s()
        rows = next(self._steps, None)
        self._worked_s += self._now_s() - started_s
        return rows

    @property
    def rest_s(self) -> float:
        """How long to wait before the next walk, if this one has freed nothing."""
        return _REST_FACTOR * self._worked_s


def brokers_of(partition: Partition) -> list[str]:
    """Return the brokers whose disks store a partition."""
    return [HERE, *partition.durable.commit.followers()]


def stored_mailboxes(partition: Partition) -> Iterator[StoredMailbox]:
    """Yield all durable mailboxes of a partition, until it closes."""
    store = partition.durable.store
    start, stop = shard_range(partition.durable.shard)
    while rows := store.scan(Table.STATE, start, stop, _STATE_ROWS):
        start = rows[-1][0] + b"\0"
        for key, row in rows:
            if partition.reclaimer.is_closed:
                return
            try:
                size_bytes = unpack_state(key, row).size
            except StorageError:
                continue  # The next request for this mailbox reports the corruption.
            mailbox_id = unpack_u64(key)
            # Only a consumer group can acknowledge a message, and only tasks can finish.
            may_have_history = size_bytes > 0 and any(
                store.keys(table, *mailbox_range(mailbox_id), 1)
                for table in (Table.GROUP, Table.TASK_ORDER)
            )
            yield StoredMailbox(mailbox_id, size_bytes, may_have_history)


def load_mailbox(partition: Partition, mailbox_id: int) -> Mailbox | None:
    """Return the mailbox for one step, or None if it is gone or its partition has closed."""
    if partition.reclaimer.is_closed:
        return None
    mailbox = partition.mailboxes.by_mailbox_id(partition.durable, mailbox_id)
    return None if mailbox is None or mailbox.is_removed else mailbox
