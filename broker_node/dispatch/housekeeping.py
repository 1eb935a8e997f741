"""The periodic work of a broker on its disk.

Each tick checks the free space, deletes history if the disk needs space, and lets some partitions
reclaim expired data and archive old messages.
"""

import logging
from typing import Final

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.accounts import Accounts
from broker_node.partitions.history.census import HistoryCensus
from broker_node.partitions.history.counting import HistoryCount
from broker_node.partitions.history.deleting import HistoryDeletion
from broker_node.partitions.history.walk import HistoryHost
from broker_node.partitions.partition import Partition
from broker_node.storage import backup_space
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store, StoreStat
from broker_node.storage.lmdb_store import LmdbStore

log = logging.getLogger("mq9.broker")

# The time of one tick for visiting partitions. With hundreds of partitions, a round takes several
# ticks.
VISIT_S_PER_TICK: Final = 0.005


class Housekeeping:
    """Watches and frees disk space. The broker calls `tick` a few times a second."""

    def __init__(
        self, store: Store, commit: GroupCommit, accounts: Accounts, host: HistoryHost
    ) -> None:
        self.is_writable = True  # False while the disk reserve is in use
        self._store = store
        self._commit = commit
        self._accounts = accounts
        self._disk = host.disk
        self._clock = host.clock
        self._partitions = host.partitions
        self._trimmer = store.trimmer if isinstance(store, LmdbStore) else None
        if self._disk.is_worker and self._trimmer is not None:
            self._disk.can_trim = self._trimmer.is_supported
        self._census = HistoryCensus(host)
        self._history_count = HistoryCount(host)
        self._history_deletion = HistoryDeletion(host, commit)
        self._to_visit: list[Partition] = []  # the partitions that this round has not reached
        # A fast disk can take much of a small reserve between two ticks.
        commit.on_many_bytes = self._check_space

    def tick(self) -> None:
        """Do a limited amount of work."""
        # Without load, this causes an empty commit, which updates the sizes of the store.
        self._commit.then(ignore_result)
        stat = self._check_space()
        self._accounts.update(stat)
        self._share_audit_budget()
        self._keep_free_space(stat)
        self._visit_partitions()

    def close(self) -> None:
        """Stop counting and deleting history."""
        self._census.close()
        self._history_count.close()
        self._history_deletion.close()
        self._disk.deletions.flush()
        self._disk.evictions.flush()

    def _check_space(self) -> StoreStat:
        """Tell each partition whether it has space for new messages."""
        stat = self._store.stat()
        was_writable = self.is_writable
        # A failed store counts as writable, so that clients get its error, and not "disk full".
        self.is_writable = stat.writable or stat.failed
        if was_writable != self.is_writable:
            self._log_space(stat)
        for partition in self._partitions():
            partition.durable.is_writable = (
                self.is_writable and partition.durable.commit.have_replicas_space()
            )
        return stat

    def _share_audit_budget(self) -> None:
        """Update the sizes of the audit logs, from which each partition derives its limit."""
        budget, now_s = self._disk.audit, self._clock.monotonic_s()
        sizes = {
            slot: slot_log.size_bytes
            for partition in self._partitions()
            if partition.audit is not None
            for slot, slot_log in partition.audit.logs.items()
        }
        if not (sizes or budget.report):
            return  # This broker has no audit log, and no report to withdraw.
        budget.update(sizes, (peer.audit_bytes for peer in self._disk.peers.values()))
        budget.publish(sizes, now_s)

    def _keep_free_space(self, stat: StoreStat) -> None:
        """Update how much history must go (mailbox/disk_space.py), and continue deleting it."""
        now_s = self._clock.monotonic_s()
        for partition in self._partitions():
            if partition.durable.has_refused:
                partition.durable.has_refused = False
                self._disk.on_refused(now_s)
        least_above_share = min(self._accounts.above_share.values(), default=0)
        if isinstance(self._store, LmdbStore):
            self._store.backup_fraction = backup_space.wanted_fraction(self._store.directory)
        self._disk.update(stat, now_s, least_above_share)
        if self._disk.trim_bytes and self._trimmer is not None:
            self._trimmer.ask(self._disk.trim_bytes)
        self._disk.deletions.tick(now_s)
        self._disk.evictions.tick(now_s)
        if not stat.failed:
            self._census.tick()
            self._history_count.tick()
            self._history_deletion.tick()

    def _log_space(self, stat: StoreStat) -> None:
        free = f"{stat.disk_free_bytes >> 20} MiB of {stat.disk_total_bytes >> 20} MiB are free"
        if self.is_writable:
            log.warning("the disk has space again (%s): clients can send messages", free)
        else:
            reserve = f"--disk-reserve is {stat.reserve_bytes >> 20} MiB"
            log.error(
                "the disk is full (%s, and %s): clients cannot send messages until they delete "
                "some",
                free,
                reserve,
            )

    def _visit_partitions(self) -> None:
        """Begin to reclaim and archive data in the next partitions, as far as the time allows."""
        partitions = dict.fromkeys(self._partitions())
        self._to_visit = [each for each in self._to_visit if each in partitions]
        if not self._to_visit:
            self._to_visit = list(partitions)  # A new round begins.
        until_s = self._clock.monotonic_s() + VISIT_S_PER_TICK
        while self._to_visit:
            partition = self._to_visit.pop()
            partition.reclaimer.step(writable=partition.durable.is_writable)
            partition.archiver.step()
            if partition.uploader is not None:
                partition.uploader.step()
            if self._clock.monotonic_s() >= until_s:
                return
