"""Decides how much history must go to keep space free on the disks of this broker and its replicas.

*History* is what a mailbox keeps only while there is free space: acknowledged messages and finished
tasks. partitions/history/ counts and deletes it. docs/design/storage.md#disk-space has the
reasons for the rule:

    History gives way to new data, and never to other programs.

1. Below the watermark, the store keeps its size: as much history goes as new data has come.
2. If the disk is about to refuse new data, history goes until there is a safe distance again.
   That happens only while new data arrives, and only if there is enough history to get there,
   or at least to open a full disk again.
3. No worker process can use the free pages in the data file of another one. So if a worker's data
   keeps growing below the watermark, the others delete history and trim their files for it.
4. After a backup has run out of space, the watermark is higher, and history goes down to it while
   new data arrives (storage/backup_space.py).

So an idle broker deletes nothing, whatever happens to its disk.

Where files cannot be trimmed, workers have a higher watermark in place of rule 3.

Each broker decides for its own disk, but only the leader of a shard can delete in it. Brokers
therefore exchange a `DiskReport`.

A snapshot is new data like any other, for a rebuild, a move or a drain. It can arrive faster than
history goes. So from halfway between the watermark and the level of rule 2, a receiver with history
gets two parts a second. A copy that waits for a full disk counts as refused data.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import msgspec

from broker_node.mailbox.audit_budget import AuditBudget
from broker_node.mailbox.deletion_log import DeletionLog
from broker_node.mailbox.eviction_log import EvictionLog
from broker_node.storage.commit import Commit
from broker_node.storage.interface import StoreStat
from broker_node.storage.trimming import kept_bytes
from mq9.common.config.limits import (
    DISK_ALERT_FRACTION,
    DISK_HARD_FLOOR_FRACTION,
    DISK_STEP_BYTES,
    DISK_WORKER_WATERMARK_FRACTION,
)

# The name of this broker in all maps by broker. In a cluster, no broker has an empty name.
HERE: Final = ""

# A refused client counts as waiting for so long, because counting the history takes time.
_DEMAND_S: Final = 10.0
# A small store moves in smaller steps than DISK_STEP_BYTES: in this many parts of its capacity.
_STEPS_MIN: Final = 64
# Reports round `reserve_left` down to such parts, so that they seldom change.
_RESERVE_PARTS: Final = 32


class DiskReport(msgspec.Struct, frozen=True):
    """What a broker tells the others. Sent as a msgpack map: fields may be added."""

    # About its own disk, for the leaders of the shards that it stores.
    delete_bytes: int = 0  # each of them should delete so much history
    count_bytes: int = 0  # each of them should count its history, up to this amount
    reserve_left: float = 1.0  # see `StoreStat.reserve_left`
    slows_copies: bool = False  # Data arrives faster than history goes, so snapshots should wait.
    wanted_bytes: int = 0  # The other worker processes should return so much to the shared disk.

    # About the shards that it leads, for the brokers that store them.
    history_bytes: dict[str, int] = {}  # by broker: the result of its `count_bytes`
    has_refused: bool = False  # a client has recently got STORAGE_FULL
    audit_bytes: dict[int, int] = {}  # by slot: the size of its audit log


@dataclass(slots=True)
class SlotSize:
    """The bytes in the mailboxes of one slot."""

    history_bytes: int = 0
    kept_bytes: int = 0  # all others


class DiskSpace:
    """The state of the rule for one broker. Its owner calls `update` a few times a second."""

    def __init__(self, *, is_worker: bool = False) -> None:
        """`is_worker`: the other brokers are processes of the same server, on the same disk."""
        self.is_worker = is_worker
        self.can_trim = False  # The owner sets it for a worker that can trim its data file.
        self.trim_bytes = 0  # The owner should return so much to the disk for the other workers.
        # The cluster sets these two: whether the meta service asks for `slot_sizes`, and whether
        # a replica waits for space on this disk.
        self.wants_census = self.expects_copy = False
        self.slot_sizes: dict[int, SlotSize] = {}
        self.report = DiskReport()
        self.deletions = DeletionLog()
        self.evictions = EvictionLog()
        self.audit = AuditBudget()
        # The cluster sets these two: the name of this broker, and the reports of the others.
        self.node = HERE
        self.peers: Mapping[str, DiskReport] = {}
        # By broker: the history on its disk in the shards that this broker leads.
        self.history_bytes: dict[str, int] = {}
        # The space for new data, if the history that was counted were deleted.
        self.available_bytes = 0
        # Below the watermark, the store should use no more than this.
        self._used_bytes_max: int | None = None
        # The smallest size of the store since it last grew by a step.
        self._used_bytes_before: int | None = None
        self._demand_until_s = -math.inf
        self._refused_until_s = -math.inf

    def reports(self) -> dict[str, DiskReport]:
        """Return the latest report of each broker."""
        return {HERE: self.report, **self.peers}

    def report_of(self, broker: str) -> DiskReport:
        """Return the latest report of a broker. An unreachable broker asks for nothing."""
        return self.report if broker == HERE else self.peers.get(broker, _NO_REPORT)

    def is_above_floor(self, stat: StoreStat, commit: Commit, size: int, fraction: float) -> bool:
        """Return whether each disk that must store `size` bytes keeps `fraction` of its reserve.

        Changes that wait for their commit count too, so concurrent writes cannot pass together.
        """
        followers = commit.in_sync_followers()
        if any(self.report_of(name).reserve_left < fraction for name in followers):
            return False
        return stat.writable or commit.staged_bytes + size <= stat.bytes_above(fraction)

    def is_almost_full(self, stat: StoreStat) -> bool:
        """Return whether an operator must act. The alert Mq9DiskAlmostFull has the same rule."""
        will_refuse = self.available_bytes < DISK_ALERT_FRACTION * stat.reserve_bytes
        # Free pages in the data file are of no use to a meta node on the same disk.
        starves_others = stat.disk_free_bytes < DISK_HARD_FLOOR_FRACTION * stat.reserve_bytes
        return will_refuse or starves_others

    def on_refused(self, now_s: float) -> None:
        """A shard of this broker has refused new data."""
        self._refused_until_s = now_s + _DEMAND_S

    def update(self, stat: StoreStat, now_s: float, above_share_bytes: int = 0) -> None:
        """Make the next report.

        `above_share_bytes`: an account is refused because it has so much more than its share of
        the disk. For this account, the disk is full earlier than for the others.
        """
        step_bytes = min(DISK_STEP_BYTES, stat.capacity_bytes // _STEPS_MIN + 1)
        has_refused = now_s < self._refused_until_s
        histories = self._histories()
        history_bytes = sum(histories)

        # Rule 1. Below the watermark, the limit can only fall.
        missing_bytes = self._watermark_bytes(stat) - stat.free_space_bytes
        self._used_bytes_max = self._next_limit(stat, missing_bytes)
        self._notice_growth(stat, step_bytes, now_s)

        # Rule 2. Lowering the limit is enough, because rule 1 then does the work.
        lacking_bytes = stat.safe_space_bytes - stat.free_space_bytes
        if above_share_bytes:
            lacking_bytes = max(lacking_bytes, above_share_bytes + step_bytes)
        has_demand = self._has_demand(now_s)
        useful_bytes = _useful_deletion(stat, lacking_bytes, history_bytes)
        if has_demand and useful_bytes:
            self._used_bytes_max = min(self._used_bytes_max, stat.used_bytes - useful_bytes)

        # Rule 4. The limit falls in steps, because a late report repeats its whole amount.
        new_bytes = stat.used_bytes - self._used_bytes_max
        if stat.backup_fraction and step_bytes <= new_bytes < missing_bytes:
            self._used_bytes_max -= step_bytes

        # A few pages come and go in any store. They are no reason to delete.
        excess_bytes = min(missing_bytes, stat.used_bytes - self._used_bytes_max)
        is_needed_now = excess_bytes > 0 and lacking_bytes > 0 and has_demand
        is_due = excess_bytes >= step_bytes or is_needed_now
        delete_bytes = max(excess_bytes, step_bytes) if is_due else 0

        below_alert_bytes = int(DISK_ALERT_FRACTION * stat.reserve_bytes) - stat.free_space_bytes
        self.available_bytes = stat.free_space_bytes + history_bytes
        is_falling_behind = 2 * stat.free_space_bytes < stat.safe_space_bytes + stat.watermark_bytes
        slows_copies = is_due and history_bytes > 0 and is_falling_behind

        # Rule 3.
        wanted_bytes = 0
        if self.can_trim:
            delete_bytes = max(delete_bytes, self._give_to_workers(stat))
            if self._has_own_demand(now_s):
                least_bytes = max(lacking_bytes, below_alert_bytes - history_bytes)
                wanted_bytes = _wanted_of_workers(stat, least_bytes)

        self.report = DiskReport(
            delete_bytes=math.ceil(delete_bytes / max(len(histories), 1)),
            count_bytes=_count_limit(max(delete_bytes, lacking_bytes, below_alert_bytes)),
            slows_copies=slows_copies,
            wanted_bytes=wanted_bytes,
            reserve_left=math.floor(stat.reserve_left * _RESERVE_PARTS) / _RESERVE_PARTS,
            history_bytes=self._history_bytes_by_node(),
            has_refused=has_refused,
            audit_bytes=self.audit.report,
        )

    def _next_limit(self, stat: StoreStat, missing_bytes: int) -> int:
        """Return the limit for the used bytes according to rule 1."""
        if self._used_bytes_max is None or missing_bytes <= 0:
            return stat.used_bytes
        return min(self._used_bytes_max, stat.used_bytes)

    def _has_own_demand(self, now_s: float) -> bool:
        return now_s < self._refused_until_s or now_s < self._demand_until_s

    def _has_demand(self, now_s: float) -> bool:
        """Return whether this broker, an expected copy or a peer needs space."""
        return (
            self._has_own_demand(now_s)
            or self.expects_copy
            or any(peer.has_refused for peer in self.peers.values())
        )

    def _history_bytes_by_node(self) -> dict[str, int]:
        return {name or self.node: size for name, size in self.history_bytes.items()}

    def _give_to_workers(self, stat: StoreStat) -> int:
        """Set `trim_bytes`, and return how much history must go because free pages are too few."""
        wanted_bytes = max((peer.wanted_bytes for peer in self.peers.values()), default=0)
        spare_bytes = stat.file_bytes - stat.used_bytes - kept_bytes(stat)
        self.trim_bytes = max(min(wanted_bytes, spare_bytes), 0)
        return max(wanted_bytes - spare_bytes, 0) if wanted_bytes else 0

    def _watermark_bytes(self, stat: StoreStat) -> int:
        """Return the free space below which new data replaces history."""
        shares_disk = self.is_worker and bool(self.peers) and not self.can_trim
        # Filling the free pages of the own file takes nothing from the other workers.
        if not shares_disk or stat.reusable_bytes > 2 * stat.safe_space_bytes:
            return stat.watermark_bytes
        return stat.safe_space_bytes + int(DISK_WORKER_WATERMARK_FRACTION * stat.capacity_bytes)

    def _notice_growth(self, stat: StoreStat, step_bytes: int, now_s: float) -> None:
        """Record demand for a while, each time the store grows by a step below the watermark."""
        used_bytes = stat.used_bytes
        has_capacity = stat.free_space_bytes >= self._watermark_bytes(stat)
        if has_capacity or self._used_bytes_before is None or used_bytes < self._used_bytes_before:
            self._used_bytes_before = used_bytes
        elif used_bytes - self._used_bytes_before >= step_bytes:
            self._used_bytes_before = used_bytes
            self._demand_until_s = now_s + _DEMAND_S

    def _histories(self) -> list[int]:
        """Return the bytes of history on this broker's disk, for each leader that has some."""
        sizes = [peer.history_bytes.get(self.node, 0) for peer in self.peers.values()]
        sizes.append(self.history_bytes.get(HERE, 0))
        return [size for size in sizes if size > 0]


_NO_REPORT: Final = DiskReport()


def _wanted_of_workers(stat: StoreStat, least_bytes: int) -> int:
    """Return how much space a worker with new data asks of each other worker."""
    if stat.disk_free_bytes < DISK_HARD_FLOOR_FRACTION * stat.reserve_bytes:
        return 0  # Only another program fills the disk so far, and it would get the space.
    # The worker stays below its watermark, or its history would replace that of the others.
    goal_bytes = stat.watermark_bytes - stat.capacity_bytes // _STEPS_MIN
    wanted_bytes = max(goal_bytes - stat.free_space_bytes, least_bytes, 0)
    # All others give this amount, so a large need is met in several rounds.
    return min(wanted_bytes, stat.slack_bytes)


def _useful_deletion(stat: StoreStat, lacking_bytes: int, history_bytes: int) -> int:
    """Return how much history rule 2 deletes; 0 if that is needless, or would achieve nothing."""
    if 0 < lacking_bytes <= history_bytes:
        return lacking_bytes
    # A small store cannot reach the safe distance, but perhaps it can accept new data again.
    opening_bytes = stat.slack_bytes + stat.slack_bytes // _STEPS_MIN - stat.reusable_bytes
    if not stat.writable and 0 < opening_bytes <= history_bytes:
        return opening_bytes
    return 0


def _count_limit(needed_bytes: int) -> int:
    """Round up to a power of two, so that the report stays the same while the need grows."""
    return 1 << needed_bytes.bit_length() if needed_bytes > 0 else 0
