"""Makes space in mailboxes: removes messages that all groups have acknowledged, the oldest first.

    `retention` of the mailbox    an acknowledged message stays
    until_full (default)          until the mailbox, its account or the disk needs space
    until_acked                   for a moment
    forever                       until a client deletes it, or it expires

A group that is created later reads what is left. These messages always stay:

- those that a group has not acknowledged, unless they lack its fixed tags;
- all messages of a mailbox without groups;
- those with a key, except with `until_acked`, because clients use the newest one as a state;
- the first message and the waiting messages of a task that has not ended;
- those with `mq9-storage: archive`, and all messages of a mailbox with an archive.

Three callers want space:

- The reclaimer calls `relieve`, which removes messages before a mailbox is full.
- A SEND that still finds no space removes some in its own commit: with `make_space` at the limits
  of the mailbox, and with `free_for_exchange` at those of the account or the store. If messages do
  not free enough, finished tasks give way (tasks/pressure.py).
- For a full disk, partitions/history/ calls `count_removable` and `remove_oldest`.

All of them advance the same *search*, which walks through the mailbox in the order of the ids, one
*step* (`sweep`) at a time. `Mailbox.sweep` remembers its position, so that no caller begins again
at the first message. Two rules keep a mailbox whose messages must stay from costing much time:

- After a search has reached the end, the next one needs a change that can make a message removable:
  a change of a group, or one that `on_released` reports, such as the end of a task.
- The next search also waits `_REST` times as long as the last one has spent without success.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from broker_node.base.loops import read_messages
from broker_node.mailbox.host import ArchivePace
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import UNTIL_ACKED, Mailbox, StorageBackend
from broker_node.mailbox.quota_use import Fill
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.unused import read_unused, unused_of
from broker_node.mailbox.writing.deleter import MessageDeleter
from broker_node.mailbox.writing.opened_tasks import remember_task
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import TIERS, mailbox_range, shard_range, tier_range, unpack_u64
from broker_node.storage.records import MessageMetadata, unpack_message, unpack_metadata
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    ACCOUNT_SHARE,
    GROUP_LAG_COUNT_MAX,
    RECLAIM_PER_TICK,
    TRIM_FRACTION,
)
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.headers import TASK_START, is_for_archive, task_in

_SPARE: Final = 16  # the reclaimer keeps a sixteenth of a mailbox free
_STEP: Final = internal_bound("mailbox.retention.step", 250)  # messages that one step examines
# records that one step reads, because messages can be large
_STEP_BYTES: Final = internal_bound("mailbox.retention.step_bytes", 1024 * 1024, least=64)
_STEPS_MAX: Final = 256  # of one SEND that needs the space of many small messages
_REST: Final = 9  # a pause of this many times the work limits a search to a tenth of the time
_FRUITLESS_MAX: Final = 2  # steps of one SEND that may find nothing; then the client must retry
_ROUND_S: Final = 5.0  # between two searches of all mailboxes, while memory or a quota is full
_MAILBOXES_PER_SLICE: Final = 16  # mailboxes that such a search examines together
_PURGE: Final = "the owner removes them with MAILBOX.PURGE or `mq9 mailbox purge --what`"
_OPEN_TASKS: Final = (
    "Open tasks use the space, with their inputs and steps: "
    "run their agent, answer them, or cancel some"
)
_WITHOUT_FIXED_TAGS: Final = "It fetches by tags, but only fixed tags release the other messages. "
_MAILBOX_ROWS: Final = 10  # loading a mailbox takes as long as reading this many messages

# Evicts finished tasks of a mailbox for a request. It gets the size of the request, and the bytes
# that acknowledged messages have not freed. Returns whether a later call can free more.
_Evict = Callable[[Mailbox, int, int], bool]


class RemovablePage(NamedTuple):
    """What one step of `Retention.count_removable` has found."""

    size_bytes: int = 0  # of the messages that could be removed, with their files
    rows: int = 0  # rows that the step has read
    next_after_id: int = 0  # the next step begins after this id; 0: there are no more messages


class Retention:
    """Removes the acknowledged messages of one partition."""

    def __init__(
        self, mailboxes: Mailboxes, groups: GroupStore, deleter: MessageDeleter, pace: ArchivePace
    ) -> None:
        self._mailboxes = mailboxes
        self._pace = pace
        self._groups = groups
        self._deleter = deleter
        self._capacity = mailboxes.capacity
        self._messages_max = self._capacity.messages_max
        self._bytes_max = self._capacity.bytes_max
        self._spare_messages = max(self._messages_max // _SPARE, 1)
        self._spare_bytes = self._bytes_max // _SPARE
        self._now_s = mailboxes.clock.monotonic_s
        # While memory or a quota is full, a round walks through all mailboxes that have groups.
        self._walks: dict[StorageBackend, bytes] = {}  # the next GROUP key of each open round
        self._next_round_s = 0.0
        for backend in (mailboxes.durable, mailboxes.memory):
            backend.crowded_id = self._messages_max - self._spare_messages
            backend.crowded_bytes = self._bytes_max - self._spare_bytes
            backend.watched_bytes = int(self._bytes_max * TRIM_FRACTION)
            backend.watched_messages = min(
                int(self._messages_max * TRIM_FRACTION), backend.crowded_id
            )

    # --- For a SEND -------------------------------------------------------------------------------

    def make_space(self, mailbox: Mailbox, messages: int, size: int, advice: str = "") -> None:
        """Make space for more messages and bytes within the limits of the mailbox.

        Raises MAILBOX_FULL if old messages and finished tasks do not free enough, or UNAVAILABLE if
        that is not known yet. `advice` replaces the advice in the error.
        """

        def has_capacity() -> bool:
            messages_left, bytes_left = self._capacity.left(mailbox)
            return (not messages or messages <= messages_left) and size <= bytes_left

        is_search_over = self._sweep_until(mailbox, has_capacity)
        if has_capacity():
            return

        # Acknowledged messages were not enough: try expired data, and then finished tasks.
        has_more_expired = self._mailboxes.events.expire_now(mailbox.backend)
        has_more = has_more_expired or not is_search_over
        fill = self._capacity.of_mailbox(mailbox)
        missing_bytes = fill.above(1) + size
        can_ever_fit = size <= self._bytes_max
        if missing_bytes > 0 and can_ever_fit:
            has_more |= self._mailboxes.events.pressure.make_space(mailbox, missing_bytes, fill)
        if not has_capacity():
            raise (
                self._being_removed(mailbox) if has_more else self.full_error(mailbox, size, advice)
            )

    @staticmethod
    def _being_removed(mailbox: Mailbox) -> Mq9Error:
        """Let the reclaimer continue with the mailbox, and return the error that asks to retry."""
        mailbox.backend.crowded[mailbox] = None
        return error(
            "UNAVAILABLE",
            reason=f"mailbox {mailbox.name} is full, and old messages are being removed; retry",
        )

    def full_error(self, mailbox: Mailbox, size: int, advice: str = "") -> Mq9Error:
        """Return MAILBOX_FULL for `size` more bytes. The default advice says what fills it."""
        limit = f"{self._messages_max} messages"
        if mailbox.size_bytes + size > self._bytes_max:
            limit = f"{self._bytes_max} bytes"
            advice = advice or self._mailboxes.events.pressure.explain(mailbox)
        advice = advice or self._unused_note(mailbox) + self._advice(mailbox)
        return error("MAILBOX_FULL", name=mailbox.name, reason=f"{limit}. {advice}")

    def check_share(self, mailbox: Mailbox, account: str, size: int) -> None:
        """Make space for `size` more bytes of a user's unused data (unused.py), or raise an error.

        A user may take only ACCOUNT_SHARE of the space that the others leave, so more than `size`
        must be free.
        """
        own_bytes = unused_of(mailbox, account).size
        needed_bytes = int((own_bytes + size) / ACCOUNT_SHARE) - own_bytes
        if account and mailbox.size_bytes + needed_bytes > self._bytes_max:
            advice = (
                f"The unused uploads and empty task groups of {account} have their share "
                f"({own_bytes} bytes); {_PURGE}"
            )
            self.make_space(mailbox, 0, needed_bytes, advice if own_bytes else "")

    def make_space_for_burst(self, mailbox: Mailbox, messages: int) -> None:
        """Remove about as many messages as a burst brings to a mailbox with little space."""
        removed = 0
        while removed < messages and self._may_sweep(mailbox):
            step = self.sweep(mailbox, min(messages, self._spare_messages, _STEP))
            removed += step
            if not step:
                break

    def free_for_exchange(self, mailbox: Mailbox, size: int) -> bool:
        """Remove at least `size` bytes of a mailbox whose store or account is full.

        A new message can then replace them without increasing the total. Returns whether that has
        succeeded. Raises UNAVAILABLE if a later call can succeed.
        """
        is_at_own_limit = self._capacity.fullest(mailbox, 1).above(1) + size > 0
        if mailbox.backend.is_memory or is_at_own_limit or self._is_over_quota(mailbox):
            return self._replace(mailbox, size, self._evict_for_limit)

        # The disk is the limit. Another program may have filled it, so only history gives way.
        if self._has_less_history_than(mailbox, size):
            return False  # The history would be lost, and the message refused anyway.
        size_before = mailbox.size_bytes
        try:
            return self._replace(mailbox, size, self._evict_history)
        finally:
            self._mailboxes.disk.deletions.add(mailbox, size_before - mailbox.size_bytes)

    def _has_less_history_than(self, mailbox: Mailbox, size: int) -> bool:
        """Return whether one step shows that a mailbox cannot free this many bytes."""
        if size > mailbox.size_bytes:
            return True
        task_bytes = self._mailboxes.events.pressure.history_bytes(mailbox, size)
        if task_bytes >= size:
            return False
        is_usual_size = mailbox.messages > 0 and size * mailbox.messages <= mailbox.size_bytes
        if is_usual_size and not task_bytes:
            return False  # One old message is enough, so a failed attempt deletes next to nothing.
        page = self.count_removable(mailbox, 0)
        has_counted_all = not page.next_after_id
        return has_counted_all and task_bytes + page.size_bytes < size

    def _evict_history(self, mailbox: Mailbox, size: int, missing: int) -> bool:
        """Evict finished tasks for a full disk. This is an `_Evict`."""
        if missing <= 0 and not mailbox.keeps_tasks:
            return False
        return self._mailboxes.events.pressure.evict_history(mailbox, max(missing, 1))

    def _evict_for_limit(self, mailbox: Mailbox, size: int, missing: int) -> bool:
        """Evict finished tasks for a full mailbox, quota or memory. An `_Evict`."""
        fill = self._capacity.fullest(mailbox, 1)
        above_limit = fill.above(1) + size
        missing = max(missing, above_limit)
        if missing <= 0 and not mailbox.keeps_tasks:
            return False
        if above_limit <= 0:  # The limit is the memory, or one that other mailboxes have reached.
            fill = Fill(mailbox.size_bytes, mailbox.size_bytes)
        return self._mailboxes.events.pressure.make_space(mailbox, max(missing, 1), fill)

    def _replace(self, mailbox: Mailbox, size: int, evict: _Evict) -> bool:
        """Remove acknowledged messages, and then finished tasks, for `free_for_exchange`."""
        target_bytes = mailbox.size_bytes - max(size, 1)
        average_bytes = mailbox.size_bytes // max(mailbox.messages, 1)
        messages = size // max(average_bytes, 1)
        self._sweep_until(mailbox, lambda: mailbox.size_bytes <= target_bytes, messages)
        has_more = evict(mailbox, size, mailbox.size_bytes - target_bytes)
        if has_more and mailbox.size_bytes > target_bytes:
            raise self._being_removed(mailbox)

        if mailbox.keeps_tasks and self._mailboxes.events.pressure.explain(mailbox):
            # Kept tasks fill the mailbox, and each new one would stay too. So an exchange of bytes
            # is not enough: the mailbox must really be below its limits.
            return (
                self._capacity.has_storage(mailbox, size)
                and self._capacity.fullest(mailbox, 1).above(1) < 0
            )
        return mailbox.size_bytes <= target_bytes

    def needed_bytes(self, mailbox: Mailbox) -> int:
        """Return the bytes that cannot give way, as far as a mailbox near a limit knows them."""
        evictable = self._mailboxes.events.pressure.evictable_bytes(mailbox)
        if evictable is not None:
            return max(mailbox.size_bytes - evictable, 0)
        if not mailbox.limited_messages:
            return mailbox.size_bytes
        return mailbox.size_bytes * self.needed_messages(mailbox) // mailbox.limited_messages

    def needed_messages(self, mailbox: Mailbox) -> int:
        """Return the number of messages that cannot give way.

        Until a search has examined all messages, this is an estimate: it counts those that the
        slowest group has not got.
        """
        if not mailbox.groups_loaded:
            self._groups.load(mailbox)
        has_fixed_tags = mailbox.group_upkeep.has_fixed_tags and bool(mailbox.groups)
        has_acks = has_fixed_tags or any(map(_sum_of_floors, mailbox.groups.values()))
        is_searched = mailbox.sweep.found_none_at == mailbox.sweep.acks
        if mailbox.keeps_all or not has_acks or is_searched:
            return mailbox.limited_messages
        if has_fixed_tags:  # The position of such a group says little about its backlog.
            lags = [summary.lag for summary in self._groups.summaries(mailbox)]
            if max(lags) < GROUP_LAG_COUNT_MAX:
                return min(sum(lags) + mailbox.delayed, mailbox.limited_messages)
        tier = _largest_tier(mailbox)
        delivered_id = min(group.tiers[tier].last_delivered_id for group in mailbox.groups.values())
        return min(mailbox.last_id - delivered_id + mailbox.delayed, mailbox.limited_messages)

    def remove_acknowledged(self, mailbox: Mailbox, is_enough: Callable[[], bool]) -> None:
        """Remove acknowledged messages until `is_enough` or none are left, even during a rest."""
        mailbox.sweep.rest_until_s = 0.0
        self._sweep_until(mailbox, is_enough)

    def _sweep_until(
        self, mailbox: Mailbox, is_enough: Callable[[], bool], messages: int = _STEP
    ) -> bool:
        """Take steps of about this many `messages` until `is_enough`.

        Returns False if it gives up before that, although a further step could find something.
        """
        step_limit = min(max(messages, 1), self._spare_messages, _STEP)
        fruitless_steps = 0
        for _ in range(_STEPS_MAX):
            if not self._may_sweep(mailbox):
                return True
            removed = self.sweep(mailbox, step_limit)
            if is_enough():
                return True
            if not removed:
                fruitless_steps += 1
            if fruitless_steps > _FRUITLESS_MAX:
                break
        return not self._may_sweep(mailbox)

    @staticmethod
    def _unused_note(mailbox: Mailbox) -> str:
        """Return a sentence on data that fills the mailbox although no reader sees it, or empty."""
        kinds = ["unused uploads or empty task groups"] if read_unused(mailbox, 1) else []
        if mailbox.delayed:
            kinds.append("delayed messages")
        return f"It has {', and '.join(kinds)}; {_PURGE}. " if kinds else ""

    def _advice(self, mailbox: Mailbox) -> str:
        """Return what the client or an operator can do about a full mailbox."""
        if mailbox.keeps_all:
            return "It keeps all messages: delete some, or send them with a time to live"
        if self._is_oldest_of_open_task(mailbox):
            return _OPEN_TASKS
        if not mailbox.groups:
            return "No group reads it: delete messages, or read and acknowledge them with a group"
        slowest = min(mailbox.groups.values(), key=_sum_of_floors)
        used = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(slowest.used_ms / 1000))
        tags_note = _WITHOUT_FIXED_TAGS if slowest.filters is not None else ""
        return (
            f"The group {slowest.name!r}, last used {used}, "
            f"has not acknowledged the oldest messages. {tags_note}"
            "If nobody needs this group, remove it with GROUP.REMOVE or `mq9 mailbox rm-group`"
        )

    def has_tasks(self, mailbox: Mailbox) -> bool:
        """Return whether the mailbox stores any task."""
        return bool(mailbox.backend.store.keys(Table.TASK_ORDER, *mailbox_range(mailbox.id), 1))

    def explain_tasks(self, mailbox: Mailbox) -> str:
        """Return how tasks fill the mailbox, and why; empty if they are not the main problem."""
        finished = self._mailboxes.events.pressure.explain(mailbox)
        return finished or (_OPEN_TASKS if self._is_oldest_of_open_task(mailbox) else "")

    def _is_oldest_of_open_task(self, mailbox: Mailbox) -> bool:
        """Return whether an open task, and not a group, holds the largest tier's first message."""
        start, stop = tier_range(mailbox.id, _largest_tier(mailbox), 0, mailbox.last_id)
        rows = mailbox.backend.store.scan(Table.MESSAGE, start, stop, 1)
        if not rows:
            return False
        key, row = rows[0]
        task, msg_id = task_in(unpack_metadata(key, row).header), int.from_bytes(key[-8:])
        return bool(task) and self._mailboxes.events.is_needed(mailbox, task, msg_id)

    # --- For the reclaimer ------------------------------------------------------------------------

    @staticmethod
    def on_released(mailbox: Mailbox) -> None:
        """Permit another search, because a task does not need an acknowledged message any more."""
        mailbox.sweep.acks += 1
        if mailbox.definition.retention == UNTIL_ACKED:
            mailbox.backend.crowded[mailbox] = None

    def shrink(self, mailbox: Mailbox, size_bytes: int) -> int:
        """Remove acknowledged messages down to this size, for one tick. Returns how many."""
        removed = 0
        while (
            mailbox.size_bytes > size_bytes
            and removed < RECLAIM_PER_TICK
            and self._may_sweep(mailbox)
        ):
            step = self.sweep(mailbox, _STEP)
            removed += step
            if not step:
                break
        return removed

    def relieve(self, backend: StorageBackend) -> Iterator[int]:
        """Make space where it will soon be needed. Yields the rows that each step has handled."""
        for mailbox in list(backend.crowded):
            while not mailbox.is_removed and self._is_crowded(mailbox) and self._may_sweep(mailbox):
                yield 1 + self.sweep(mailbox, self._relief_step(mailbox))
            backend.crowded.pop(mailbox, None)

        started_s = self._now_s()
        is_full = self._is_memory_full(backend) or bool(self._mailboxes.full_accounts)
        is_round_due = backend in self._walks or started_s >= self._next_round_s
        has_rested = started_s >= self._pace.next_s
        if is_full and is_round_due and has_rested:
            yield from self._relieve_all(backend)
            self._pace.next_s = self._now_s() + _REST * (self._now_s() - started_s)

    def _relief_step(self, mailbox: Mailbox) -> int:
        """Return how many messages one step of `relieve` examines."""
        if mailbox.definition.retention == UNTIL_ACKED:
            return _STEP
        # With a low limit, a whole step would remove much more than is needed.
        return min(_STEP, max(self._spare_messages // 4, 1))

    def _is_crowded(self, mailbox: Mailbox) -> bool:
        """Return whether the reclaimer should remove the acknowledged messages of a mailbox."""
        return (
            mailbox.definition.retention == UNTIL_ACKED
            or mailbox.limited_messages > self._messages_max - self._spare_messages
            or mailbox.size_bytes > self._bytes_max - self._spare_bytes
        )

    def _relieve_all(self, backend: StorageBackend) -> Iterator[int]:
        """Search the next mailboxes with groups, because the memory or a quota is full."""
        start, stop = shard_range(backend.shard)
        start = max(start, self._walks.get(backend, b"\0"))
        for _ in range(_MAILBOXES_PER_SLICE):
            keys = backend.store.keys(Table.GROUP, start, stop, 1)
            if not keys:
                self._walks.pop(backend, None)
                self._next_round_s = self._now_s() + _ROUND_S
                return
            mailbox_id = unpack_u64(keys[0][:8])
            _, start = mailbox_range(mailbox_id)  # Continue behind all groups of this mailbox.
            self._walks[backend] = start
            mailbox = self._mailboxes.by_mailbox_id(backend, mailbox_id)
            if mailbox is not None:
                while self._lacks_storage(mailbox) and self._may_sweep(mailbox):
                    yield 1 + self.sweep(mailbox, _STEP)
            yield _MAILBOX_ROWS

    def _lacks_storage(self, mailbox: Mailbox) -> bool:
        """Return whether the mailbox still exists, and its memory or its quota has no space."""
        if mailbox.is_removed:
            return False
        return self._is_memory_full(mailbox.backend) or self._is_over_quota(mailbox)

    @staticmethod
    def _is_memory_full(backend: StorageBackend) -> bool:
        return backend.is_memory and not backend.is_writable

    def _is_over_quota(self, mailbox: Mailbox) -> bool:
        """Return whether the account is at its quota, and not merely at its share of the disk."""
        refusal = self._mailboxes.full_accounts.get(mailbox.definition.account)
        return refusal not in (None, "STORAGE_FULL")

    # --- For a disk -------------------------------------------------------------------------------

    def remove_oldest(self, mailbox: Mailbox, size: int) -> int:
        """Take one step to remove about `size` bytes. Returns its work, or 0 if nothing is left."""
        if not self._may_sweep(mailbox):
            return 0
        average_bytes = mailbox.size_bytes // max(mailbox.messages, 1) + 1
        limit = min(size // average_bytes + 1, _STEP)
        work = limit
        # Pass messages that must stay in growing steps, so that few others go with the last one.
        while not self.sweep(mailbox, limit) and limit < _STEP and self._may_sweep(mailbox):
            limit = min(2 * limit, _STEP)
            work += limit
        return work

    def count_removable(self, mailbox: Mailbox, after_id: int) -> RemovablePage:
        """Count what `sweep` would remove of the next messages after an id, without a change."""
        if not mailbox.groups_loaded:
            self._groups.load(mailbox)
        if mailbox.keeps_all or not mailbox.groups:
            return RemovablePage()
        groups = list(mailbox.groups.values())
        rows_by_tier, next_after_id = self._next_rows(mailbox, groups, after_id, _STEP)
        size_bytes = 0
        for tier, rows in rows_by_tier.items():
            for (key, row), _ in self._removable(mailbox, _acked_by_all(groups, tier, rows)):
                link = self._mailboxes.large_objects.of_message(mailbox, int.from_bytes(key[-8:]))
                size_bytes += len(row) + (link.counted_bytes if link else 0)
        return RemovablePage(size_bytes, sum(map(len, rows_by_tier.values())), next_after_id)

    # --- Searching --------------------------------------------------------------------------------

    def _may_sweep(self, mailbox: Mailbox) -> bool:
        """Return whether a step could find a message now. The module docstring has the rules."""
        if mailbox.keeps_all:
            return False
        if not mailbox.groups_loaded:
            self._groups.load(mailbox)
        sweep = mailbox.sweep
        return (
            bool(mailbox.groups)
            and sweep.found_none_at != sweep.acks
            and sweep.rest_until_s <= self._now_s()
        )

    def sweep(self, mailbox: Mailbox, limit: int) -> int:
        """Take one step: examine the next `limit` messages, and remove those that nothing needs.

        Returns the number of removed messages.
        """
        self._groups.fixed_tags.catch_up(mailbox, _STEP)
        sweep, started_s = mailbox.sweep, self._now_s()
        if not sweep.after_id:  # A new search begins.
            sweep.acks_at_start = sweep.acks
        groups = list(mailbox.groups.values())
        rows_by_tier, sweep.after_id = self._next_rows(mailbox, groups, sweep.after_id, limit)

        removed = last_acked_id = 0
        for tier, rows in rows_by_tier.items():
            acked = _acked_by_all(groups, tier, rows)
            removed += self._remove_acked(mailbox, acked)
            if acked:
                last_key, _ = acked[-1]
                last_acked_id = max(last_acked_id, int.from_bytes(last_key[-8:]))

        if removed:
            # Readers without a group detect from `removed_id` that they have missed messages.
            definition = mailbox.definition
            if last_acked_id > definition.removed_id:
                mailbox.define(msgspec.structs.replace(definition, removed_id=last_acked_id))
                self._mailboxes.stage_definition(mailbox)
            self._mailboxes.counters.reclaimed += removed
        else:
            sweep.fruitless_s += self._now_s() - started_s

        if not sweep.after_id:  # The search has reached the end.
            sweep.found_none_at = sweep.acks_at_start
            sweep.rest_until_s = self._now_s() + _REST * sweep.fruitless_s
            sweep.fruitless_s = 0.0
        return removed

    def _remove_acked(self, mailbox: Mailbox, rows: list[Row]) -> int:
        """Remove those acknowledged messages of one tier that nothing needs. Returns how many."""
        plain_count = self._remove_plain(mailbox, rows)
        others = list(self._removable(mailbox, rows[plain_count:]))
        for (key, _), metadata in others:
            if metadata.header.startswith(TASK_START):
                msg_id = int.from_bytes(key[-8:])
                remember_task(self._mailboxes, mailbox, msg_id, metadata.header, metadata.create_ms)
        return plain_count + self._deleter.stage_rows(mailbox, others, has_expiry=True)

    @staticmethod
    def _next_rows(
        mailbox: Mailbox, groups: Iterable[Group], after_id: int, limit: int
    ) -> tuple[dict[int, list[Row]], int]:
        """Return the next `limit` messages after an id, by tier, and the id at which they end.

        That id is 0 if the search has reached the end. The search has one position for all tiers,
        so every tier is cut at the lowest id at which any of them had to stop.
        """
        rows_by_tier: dict[int, list[Row]] = {}
        cut_ids: list[int] = []  # more messages may follow after each of these
        for tier in range(TIERS):
            if not mailbox.counts[tier]:
                continue
            last_id = min(_last_acked_id(mailbox, group, tier) for group in groups)
            if last_id <= after_id:
                continue
            rows = mailbox.backend.store.scan(
                Table.MESSAGE, *tier_range(mailbox.id, tier, after_id, last_id), limit, _STEP_BYTES
            )
            rows_by_tier[tier] = rows
            if len(rows) == limit or sum(len(row) for _, row in rows) >= _STEP_BYTES:
                last_key, _ = rows[-1]
                cut_ids.append(int.from_bytes(last_key[-8:]))

        ids = sorted(int.from_bytes(key[-8:]) for rows in rows_by_tier.values() for key, _ in rows)
        if len(ids) > limit:
            cut_ids.append(ids[limit - 1])
        if not cut_ids:
            return rows_by_tier, 0
        until_id = min(cut_ids)
        for tier, rows in rows_by_tier.items():
            rows_by_tier[tier] = [row for row in rows if int.from_bytes(row[0][-8:]) <= until_id]
        return rows_by_tier, until_id

    def _remove_plain(self, mailbox: Mailbox, rows: list[Row]) -> int:
        """Remove the first of these acknowledged messages in bulk, and return how many.

        This is a shortcut in C for messages without a task, a key or a time to live. It saves
        unpacking each one in Python, and leaves all others to `_removable`.
        """
        if mailbox.definition.has_archived:
            return 0
        found, size = read_messages(rows, self._mailboxes.clock.wall_ms())
        if any(item.message.key or item.message.expires_ms for item in found):
            return 0
        return self._deleter.stage_plain(mailbox, rows[: len(found)], size)

    def _removable(
        self, mailbox: Mailbox, rows: Iterable[Row]
    ) -> Iterator[tuple[Row, MessageMetadata]]:
        """Yield those acknowledged messages that no key, archive or task needs."""
        keeps_keys = mailbox.definition.retention != UNTIL_ACKED
        for row in rows:
            try:
                metadata = unpack_metadata(*row)
            except StorageError as failure:
                self._mailboxes.report_corruption(mailbox, failure)
                continue
            if metadata.key_bytes and keeps_keys:
                continue
            if mailbox.definition.has_archived and is_for_archive(metadata.header):
                continue
            if metadata.header.startswith(TASK_START):
                msg_id = int.from_bytes(row[0][-8:])
                if self._mailboxes.events.is_needed(mailbox, task_in(metadata.header), msg_id):
                    continue
            yield row, metadata


def _sum_of_floors(group: Group) -> int:
    """Return a measure of how much a group has acknowledged. It is 0 if no floor has moved."""
    return sum(group.floors)


def _largest_tier(mailbox: Mailbox) -> int:
    """Return the tier with the most messages."""
    return max(range(TIERS), key=mailbox.counts.__getitem__)


def _acked_by_all(groups: Iterable[Group], tier: int, rows: list[Row]) -> list[Row]:
    """Return the rows that no group needs. They are of one tier, in the order of their ids."""
    msg_ids = [int.from_bytes(key[-8:]) for key, _ in rows]
    tags_by_id: dict[int, set[bytes]] = {}
    for group in groups:
        acked = _acked_of(group, tier, msg_ids)
        if group.tags and len(acked) < len(msg_ids):
            # A group that is far behind has not dismissed the other messages yet.
            tags_by_id = tags_by_id or _tags_by_id(rows)
            others = {each for each, tags in tags_by_id.items() if not tags.issuperset(group.tags)}
            acked = sorted(others.intersection(msg_ids).union(acked))
        msg_ids = acked
    if len(msg_ids) == len(rows):
        return rows
    acked_ids = set(msg_ids)
    return [row for row in rows if int.from_bytes(row[0][-8:]) in acked_ids]


def _tags_by_id(rows: list[Row]) -> dict[int, set[bytes]]:
    """Return the tags of the intact messages. A reader reports the corrupt ones."""
    tags_by_id = {}
    for key, row in rows:
        with suppress(StorageError):
            tags_by_id[int.from_bytes(key[-8:])] = set(unpack_message(key, row).tags.split(b","))
    return tags_by_id


def _acked_of(group: Group, tier: int, msg_ids: list[int]) -> list[int]:
    """Return those of the ascending ids that the group has acknowledged, or does not need."""
    cursor = group.tiers[tier]
    if not msg_ids or msg_ids[-1] <= cursor.floor:
        return msg_ids
    unacked, last_delivered_id = group.separate_by_id(), cursor.last_delivered_id
    # Above the floor, a delivered message is done once the group has stopped tracking it. A later
    # one is done only if it was acknowledged out of order.
    return [
        msg_id
        for msg_id in msg_ids
        if msg_id <= cursor.floor
        or (msg_id not in unacked if msg_id <= last_delivered_id else cursor.acked_ahead(msg_id))
    ]


def _last_acked_id(mailbox: Mailbox, group: Group, tier: int) -> int:
    """Return an id above which the group needs every message of the tier."""
    cursor = group.tiers[tier]
    if group.tags and cursor.all_checked_at < mailbox.visible_id:
        return mailbox.visible_id
    return max(cursor.last_delivered_id, cursor.unread_ranges[-1][1] if cursor.unread_ranges else 0)
