"""The work of a broker on its disk that no request causes: it watches the free space, and reclaims and archives data."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Final

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.accounts import Accounts
from broker_node.partitions.partition import Partition
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store, StoreStat
from mq9.clock import Clock

log = logging.getLogger("mq9.broker")

# for partitions that may have expired data. With hundreds of them, each has its turn less often
VISIT_S_PER_TICK: Final = 0.005


class Housekeeping:
    """The broker calls `tick` a few times a second."""

    def __init__(
        self,
        store: Store,
        commit: GroupCommit,
        accounts: Accounts,
        clock: Clock,
        partitions: Callable[[], Collection[Partition]],
    ) -> None:
        self.is_writable = True  # False while the disk reserve is in use
        self._store = store
        self._commit = commit
        self._accounts = accounts
        self._clock = clock
        self._partitions = partitions
        self._to_visit: list[Partition] = []  # in this round

    def tick(self) -> None:
        """Do a limited amount of work."""
        # without load, this is an empty commit, which updates the sizes of the store
        self._commit.then(ignore_result)
        stat = self._store.stat()
        was_writable = self.is_writable
        # a failed store reports its own error, not a full disk
        self.is_writable = stat.writable or stat.failed
        if was_writable != self.is_writable:
            self._log_space(stat)
        self._accounts.update(stat)
        self._visit_partitions()

    def _log_space(self, stat: StoreStat) -> None:
        free = f"{stat.disk_free_bytes >> 20} MiB of {stat.disk_total_bytes >> 20} MiB are free"
        if self.is_writable:
            log.warning("the disk has space again (%s): clients can send messages", free)
        else:
            reserve = f"--disk-reserve is {stat.reserve_bytes >> 20} MiB"
            log.error(
                "the disk is full (%s, and %s): clients cannot send messages until they delete some",
                free,
                reserve,
            )

    def _visit_partitions(self) -> None:
        """Begin to reclaim and archive data in the next partitions, as many as the time allows."""
        partitions = dict.fromkeys(self._partitions())
        for partition in partitions:
            partition.durable.is_writable = (
                self.is_writable and partition.durable.commit.have_replicas_room()
            )
        self._to_visit = [each for each in self._to_visit if each in partitions] or list(partitions)
        until_s = self._clock.monotonic_s() + VISIT_S_PER_TICK
        while self._to_visit:
            partition = self._to_visit.pop()
            partition.reclaimer.step(writable=partition.durable.is_writable)
            partition.archiver.step()
            if partition.uploader is not None:
                partition.uploader.step()
            if self._clock.monotonic_s() >= until_s:
                return
