"""Deletes history in the partitions of a broker, for the disks that ask for it.

A *walk* visits all mailboxes, and takes an eighth of each, oldest first. So a mailbox loses
history in proportion to its size, and a quiet one does not pay for a busy one.

A *round* takes steps of the walk until it has deleted what the disks asked for at its beginning.
The next round continues the walk at the same place. The steps alternate with the scans of
clients, and wait for a commit after RECLAIM_PER_TICK rows.
"""

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from broker_node.base.callbacks import ignore_result
from broker_node.base.scans import Scan
from broker_node.mailbox.model import Mailbox
from broker_node.partitions.history.walk import (
    DELETING_OWNER,
    MAILBOX_ROWS,
    HistoryHost,
    StoredMailbox,
    TimedSteps,
    brokers_of,
    load_mailbox,
    stored_mailboxes,
)
from broker_node.partitions.partition import Partition
from broker_node.storage.commit import GroupCommit
from mq9.common.config.limits import RECLAIM_PER_TICK
from mq9.errors import Mq9Error, StorageError

log = logging.getLogger("mq9.reclaim")

_PARTS: Final = 8  # One walk takes one such part of each mailbox.
# Between two rounds. The next report must include the effect of a round, or it would be repeated.
_REPORT_DELAY_S: Final = 0.5
# A follower that is not in sync gets deletions much later, and meanwhile repeats its request. So
# what was deleted for it counts against its requests for this long, in the shards where it lags.
_LAGGING_DELAY_S: Final = 60.0


class HistoryDeletion:
    """Runs the rounds of a broker, which calls `tick` a few times a second, and `close` once."""

    def __init__(self, host: HistoryHost, commit: GroupCommit) -> None:
        """`commit` is that of the broker. Unlike that of a shard, it never waits for a replica."""
        self._host = host
        self._disk = host.disk
        self._commit = commit
        self._now_s = host.clock.monotonic_s
        self._is_closed = False

        self._is_in_round = False
        self._next_round_s = 0.0
        self._owed_bytes: Counter[str] = Counter()  # by broker: what this round must still delete
        self._undelivered_bytes: Counter[str] = Counter()  # by broker; see _LAGGING_DELAY_S
        self._undelivered_before: Counter[str] = Counter()  # the same, without this round
        self._delivered_by_s = 0.0

        self._walk: TimedSteps | None = None
        self._freed_bytes = 0  # by this walk

    def tick(self) -> None:
        """Begin a round, if a disk asks for one."""
        if self._is_in_round or self._now_s() < self._next_round_s:
            return
        reports = self._disk.reports()
        self._owed_bytes = Counter({name: each.delete_bytes for name, each in reports.items()})
        if self._now_s() >= self._delivered_by_s or not self._owed_bytes.total():
            self._undelivered_bytes.clear()
        self._undelivered_before = self._undelivered_bytes.copy()
        if self._owed_to_any():
            self._is_in_round = True
            self._continue_round(None)

    def close(self) -> None:
        """Stop deleting."""
        self._is_closed = True
        self._host.scans.drop(DELETING_OWNER)

    # --- Rounds -----------------------------------------------------------------------------------

    def _continue_round(self, failure: Mq9Error | None) -> None:
        if failure is not None:
            self._on_failed(failure)
        elif self._owed_to_any() and not self._is_closed:
            self._host.scans.run(DELETING_OWNER, self._steps_of_one_commit(), self._on_failed)
        else:
            self._end_round()

    def _steps_of_one_commit(self) -> Scan:
        """Take the steps that fit into one commit, and continue the round after it."""
        work = 0
        while work < RECLAIM_PER_TICK and self._owed_to_any():
            if self._walk is None:
                self._freed_bytes = 0
                self._walk = TimedSteps(self._visit_all(), self._host.clock)
            rows = self._walk.step()
            if rows is None:
                self._end_walk(self._walk)
                break
            work += rows
            yield rows
        self._commit.then(self._continue_round)

    def _on_failed(self, failure: Mq9Error) -> None:
        log.debug("history cannot be deleted, will retry: %s", failure.text)
        self._walk = None
        self._end_round()

    def _end_round(self) -> None:
        self._is_in_round = False
        self._next_round_s = max(self._next_round_s, self._now_s() + _REPORT_DELAY_S)

    def _owed_to(self, broker: str) -> int:
        """Return the bytes that this round owes to a broker, if it still asks."""
        return max(self._owed_bytes[broker], 0) if self._disk.report_of(broker).delete_bytes else 0

    def _owed_to_any(self) -> int:
        return max(map(self._owed_to, self._owed_bytes), default=0)

    def _owed_in(self, partition: Partition) -> int:
        """Return the most bytes that this round owes to one of the disks of a partition."""
        lagging = _lagging_followers(partition)
        return max(
            self._owed_to(name) - (self._undelivered_before[name] if name in lagging else 0)
            for name in brokers_of(partition)
        )

    # --- Walks ------------------------------------------------------------------------------------

    def _end_walk(self, walk: TimedSteps) -> None:
        """Rest before the next walk, unless this one has found history."""
        self._walk = None
        if not self._freed_bytes:
            self._owed_bytes.clear()
            self._next_round_s = self._now_s() + walk.rest_s

    def _visit_all(self) -> Iterator[int]:
        for partition in self._host.partitions():
            for stored in stored_mailboxes(partition):
                if not self._owed_in(partition):
                    break  # The disks of this partition need nothing.
                if stored.may_have_history:
                    with suppress(StorageError):  # One corrupt mailbox must not stop the walk.
                        yield from self._visit(partition, stored)
                yield 1

    def _visit(self, partition: Partition, stored: StoredMailbox) -> Iterator[int]:
        """Delete up to one part of a mailbox, and yield the work of each step in rows."""
        part_bytes = stored.size_bytes // _PARTS + 1
        has_more = True
        while has_more and part_bytes > 0:
            mailbox = load_mailbox(partition, stored.id)
            if mailbox is None:
                break
            wanted_bytes = min(part_bytes, self._owed_in(partition))
            if not wanted_bytes:
                break
            size_before = mailbox.size_bytes
            rows, has_more = self._delete_in(partition, mailbox, wanted_bytes)
            partition.durable.commit.then(ignore_result)

            # A task that gets a ledger entry or a tombstone can make the mailbox larger.
            freed_bytes = max(size_before - mailbox.size_bytes, 0)
            part_bytes -= freed_bytes
            self._on_freed(partition, mailbox, freed_bytes)
            yield MAILBOX_ROWS + rows

    def _on_freed(self, partition: Partition, mailbox: Mailbox, size: int) -> None:
        """Credit a deletion to all disks that store its partition."""
        self._freed_bytes += size
        self._disk.deletions.add(mailbox, size)
        for name in _lagging_followers(partition):
            if self._owed_bytes[name] > 0:
                if not self._undelivered_bytes:
                    self._delivered_by_s = self._now_s() + _LAGGING_DELAY_S
                self._undelivered_bytes[name] += size
        self._owed_bytes.subtract(dict.fromkeys(brokers_of(partition), size))

    def _delete_in(self, partition: Partition, mailbox: Mailbox, size: int) -> tuple[int, bool]:
        """Delete about `size` bytes: acknowledged messages first, and then finished tasks.

        Returns the work in rows, and whether there may be more to delete.
        """
        rows = partition.retention.remove_oldest(mailbox, size)
        if rows:
            return rows, True

        size_before = mailbox.size_bytes
        rows = partition.pressure.evict_for_disk(mailbox, size)
        freed_bytes = size_before - mailbox.size_bytes
        return rows, rows >= RECLAIM_PER_TICK or freed_bytes >= size


def _lagging_followers(partition: Partition) -> set[str]:
    commit = partition.durable.commit
    return set(commit.followers()).difference(commit.in_sync_followers())
