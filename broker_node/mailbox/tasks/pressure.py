"""Decides when finished tasks give way, and how many bytes of them. eviction.py removes them.

    use of the mailbox or the quota    what gives way, after acknowledged messages
    above TRIM_FRACTION                steps, signals, live output and input of completed tasks
    above EVICT_FRACTION               tasks whose result was delivered
    a request has no space             nothing more: the request is refused

The mailboxes of one quota can be on different brokers. Since each rank has its own watermark, they
all lose steps before results, without coordination. While a quota is crowded, the reclaimer visits
all mailboxes with tasks in *rounds*.

For a disk, partitions/history/ calls `count_finished` and `evict_for_disk`. See
docs/design/tasks.md#eviction.
"""

from collections.abc import Iterator
from typing import Final

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox, StorageBackend
from broker_node.mailbox.quota_use import Fill
from broker_node.mailbox.state.task_record import Rank
from broker_node.mailbox.tasks.eviction import Eviction, FinishedPage, Goal
from broker_node.mailbox.tasks.ledger import find_ledger, ledger_of
from broker_node.mailbox.tasks.task_store import keep_ms
from broker_node.mailbox.writing.retention import Retention
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_range, shard_range, unpack_task_order_key, unpack_u64
from mq9.common.config.limits import (
    DISK_HARD_FLOOR_FRACTION,
    EVICT_FRACTION,
    RECLAIM_PER_TICK,
    TRIM_FRACTION,
)
from mq9.errors import Mq9Error

_WATERMARKS: Final = ((Rank.STEPS, TRIM_FRACTION), (Rank.READ, EVICT_FRACTION))
# A request frees this part of the limit more than it needs, so that the next ones find space.
_AHEAD: Final = 1024
# A disk has no limit for each mailbox. So the size of a mailbox decides how many tombstones and
# recent results it keeps, and a smaller mailbox counts as having this size.
_DISK_LIMIT_BYTES_MIN: Final = 1024 * 1024
_ROUND_S: Final = 1.0  # The pause between two rounds.
_MAILBOXES_PER_SLICE: Final = 32
_MAILBOX_ROWS: Final = 10  # Loading a mailbox takes as long as this many rows.


class EvictionPolicy:
    """Makes space in the mailboxes of one partition."""

    def __init__(self, mailboxes: Mailboxes, retention: Retention, eviction: Eviction) -> None:
        self._mailboxes = mailboxes
        self._capacity = mailboxes.capacity
        self._retention = retention
        self._eviction = eviction
        self._planned: set[Mailbox] = set()  # The mailboxes that `on_finished` will relieve.
        self._position = b""  # The next TASK_ORDER key of the round; empty between two rounds.
        self._next_round_s = 0.0
        self._has_more = False  # A mailbox of this round has not freed all that it should.

    def _has_tasks(self, mailbox: Mailbox) -> bool:
        if mailbox.is_removed:
            return False
        if find_ledger(mailbox) is not None:
            return True
        for key in mailbox.backend.store.keys(Table.TASK_ORDER, *mailbox_range(mailbox.id), 1):
            latest = mailbox.staged.tasks.get(unpack_task_order_key(key)[1])
            # Without a task, nothing would remove a new ledger.
            return latest is None or not latest.is_deleted
        return False

    def _free(self, mailbox: Mailbox, goal: Goal) -> int:
        work = self._eviction.free(mailbox, goal)
        # Otherwise, the next mailbox of the account would free the same bytes again.
        mailbox.backend.count_bytes(mailbox)
        return work

    # --- For a request without space --------------------------------------------------------------

    def make_space(self, mailbox: Mailbox, size: int, fill: Fill) -> bool:
        """Free `size` bytes for a request that has reached the limit in `fill`.

        Returns whether a later call can free more.
        """
        if not self._has_tasks(mailbox):
            return False
        work = self._free(mailbox, Goal(size + fill.limit_bytes // _AHEAD, fill.limit_bytes))
        return work >= RECLAIM_PER_TICK and not mailbox.keeps_tasks

    def evictable_bytes(self, mailbox: Mailbox) -> int | None:
        """Return how much `make_space` could free, or None if the mailbox has no tasks."""
        if not self._has_tasks(mailbox):
            return None
        sizes = ledger_of(mailbox).sizes
        return 0 if mailbox.keeps_tasks else sizes[Rank.STEPS] + sizes[Rank.READ]

    def explain(self, mailbox: Mailbox) -> str:
        """Say what finished tasks use, and why they stay; empty unless they are the problem."""
        ledger = ledger_of(mailbox)
        size = sum(ledger.sizes[: Rank.TOMBSTONE])
        is_partial = ledger.position is not None
        is_most = size > mailbox.size_bytes // 2
        may_be_most = is_partial and mailbox.keeps_tasks
        if not size or not (is_most or may_be_most):
            return ""

        count = sum(ledger.tasks[: Rank.TOMBSTONE])
        use = f"{'At least ' if is_partial else ''}{count} finished tasks use about {size} bytes"
        purge = "remove them with `mq9 mailbox purge --what tasks`"
        if keep_s := mailbox.definition.task_keep_s:
            return (
                f"{use}, and task_keep holds them for {keep_s} s. "
                f"Shorten task_keep_s (`mq9 mailbox update --task-keep`), or {purge}"
            )
        if mailbox.keeps_all:
            return (
                f"{use}, and a mailbox that keeps all messages evicts no tasks. "
                f"Set a short task_keep_s, or {purge}"
            )
        if ledger.sizes[Rank.NEEDED] > size // 2:
            return (
                f"{use}. Parents, compensation tasks or conversations still need them, "
                "also parents that have failed. "
                f"Retry such parents, or {purge} in their mailbox, and then in this one"
            )
        if ledger.sizes[Rank.UNREAD] > ledger.sizes[Rank.READ]:
            return (
                f"{use}. Unread results, failed tasks and the latest turns of conversations stay "
                f"for {keep_ms(mailbox) // 1000} s. Read the results, or give the agent a shorter "
                f"task_keep_s (`mq9 mailbox update --task-keep`), or {purge}"
            )
        return f"{use}, and the latest results stay for their callers. Retry later, or {purge}"

    # --- For a disk -------------------------------------------------------------------------------

    def history_bytes(self, mailbox: Mailbox, wanted_bytes: int) -> int:
        """Return a cautious estimate of what `evict_history` could free.

        Only half of the history counts, because recent results and tombstones stay. Without a
        ledger, the count ends at `wanted_bytes`, or after the work of one slice.
        """
        if mailbox.keeps_tasks or not self._has_tasks(mailbox):
            return 0
        ledger = find_ledger(mailbox)
        if ledger is not None and ledger.position is None:
            return (ledger.sizes[Rank.STEPS] + ledger.sizes[Rank.READ]) // 2

        found_bytes, rows, after_key = 0, 0, b""
        while found_bytes // 2 < wanted_bytes and rows < RECLAIM_PER_TICK:
            page = self._eviction.count(mailbox, after_key)
            found_bytes += page.history_bytes
            rows += page.rows
            after_key = page.next_after_key
            if not after_key:
                break
        return found_bytes // 2

    def evict_history(self, mailbox: Mailbox, size: int) -> bool:
        """`make_space` for a request on a full disk."""
        if not self._has_tasks(mailbox):
            return False
        work = self._free(mailbox, _goal_for_disk(mailbox, size))
        return work >= RECLAIM_PER_TICK and not mailbox.keeps_tasks

    def evict_for_disk(self, mailbox: Mailbox, size: int) -> int:
        """Free about so many bytes. Returns the work in rows."""
        if not self._gives_way_to_disk(mailbox):
            return 0
        return self._free(mailbox, _goal_for_disk(mailbox, size))

    def count_finished(self, mailbox: Mailbox, after_key: bytes) -> FinishedPage:
        """Count what `evict_for_disk` could free of the next tasks. It changes nothing."""
        if not self._gives_way_to_disk(mailbox):
            return FinishedPage()
        return self._eviction.count(mailbox, after_key)

    def _gives_way_to_disk(self, mailbox: Mailbox) -> bool:
        if mailbox.keeps_tasks or not self._has_tasks(mailbox):
            return False
        if mailbox.backend.is_writable or find_ledger(mailbox) is not None:
            return True
        # A new ledger takes space before it frees any.
        stat = mailbox.backend.store.stat()
        return stat.writable or stat.bytes_above(DISK_HARD_FLOOR_FRACTION) > 0

    # --- For a task that ends ---------------------------------------------------------------------

    def on_finished(self, mailbox: Mailbox) -> None:
        """Relieve a mailbox of a crowded quota after the commit that ends one of its tasks.

        A busy agent can fill a small quota between two rounds. The other mailboxes of its account
        would then refuse work.
        """
        is_crowded = mailbox.definition.account in self._mailboxes.quotas.crowded
        if is_crowded and mailbox not in self._planned:
            self._planned.add(mailbox)
            mailbox.backend.commit.then(self._on_committed, mailbox)

    def _on_committed(self, _: Mq9Error | None, mailbox: Mailbox) -> None:
        self._mailboxes.timers.at(
            self._mailboxes.clock.monotonic_s(), self._relieve_planned, mailbox
        )

    def _relieve_planned(self, mailbox: Mailbox) -> None:
        self._planned.remove(mailbox)
        if self._mailboxes.by_id.get(mailbox.id) is mailbox and self._has_tasks(mailbox):
            self._relieve(mailbox)

    # --- For the reclaimer ------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        """Whether the quotas need a round."""
        return bool(self._mailboxes.quotas.crowded)

    def relieve(self, backend: StorageBackend) -> Iterator[int]:
        """Make space where it will be needed soon, and yield the work of each step in rows."""
        for mailbox in list(backend.crowded):
            if self._has_tasks(mailbox):
                yield self._relieve(mailbox)
        is_round_due = self._mailboxes.clock.monotonic_s() >= self._next_round_s
        if self.has_work and is_round_due and not backend.is_memory:
            yield from self._continue_round(backend)

    def _relieve(self, mailbox: Mailbox) -> int:
        """Bring the mailbox and its quota back to the watermarks. Returns the work."""
        work = 0
        for rank, fraction in _WATERMARKS:
            fill = self._capacity.fullest(mailbox, fraction)
            work += self._shrink(mailbox, Goal(fill.above(fraction), fill.limit_bytes, rank))
        return work

    def _shrink(self, mailbox: Mailbox, goal: Goal) -> int:
        """Free acknowledged messages, and then finished tasks. Returns the work in rows."""
        if goal.size_bytes <= 0:
            return 0
        target = mailbox.size_bytes - goal.size_bytes
        work = self._retention.shrink(mailbox, target)
        if mailbox.size_bytes > target and work < RECLAIM_PER_TICK:
            work += self._free(mailbox, goal._replace(size_bytes=mailbox.size_bytes - target))
        if work >= RECLAIM_PER_TICK:
            mailbox.resize(0)  # This gives a crowded mailbox another slice after the commit.
        return work

    def _continue_round(self, backend: StorageBackend) -> Iterator[int]:
        """Visit the next mailboxes with tasks, because a quota needs space."""
        start, stop = shard_range(backend.shard)
        for _ in range(_MAILBOXES_PER_SLICE):
            keys = backend.store.keys(Table.TASK_ORDER, max(start, self._position, b"\0"), stop, 1)
            if not keys:
                self._end_round()
                return
            number = unpack_u64(keys[0][:8])
            self._position = mailbox_range(number)[1]
            mailbox = self._mailboxes.by_mailbox_id(backend, number)
            work = 0 if mailbox is None else self._visit(mailbox)
            self._has_more |= work >= RECLAIM_PER_TICK
            yield _MAILBOX_ROWS + work

    def _visit(self, mailbox: Mailbox) -> int:
        is_crowded = mailbox.definition.account in self._mailboxes.quotas.crowded
        return self._relieve(mailbox) if is_crowded and self._has_tasks(mailbox) else 0

    def _end_round(self) -> None:
        """Plan the next round."""
        pause_s = 0 if self._has_more else _ROUND_S
        self._next_round_s = self._mailboxes.clock.monotonic_s() + pause_s
        self._position, self._has_more = b"", False


def _goal_for_disk(mailbox: Mailbox, size: int) -> Goal:
    return Goal(size, max(mailbox.size_bytes, _DISK_LIMIT_BYTES_MIN))
