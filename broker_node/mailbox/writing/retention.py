"""Makes room in mailboxes: removes messages that all groups have acknowledged, the oldest first.

    `retention` of the mailbox    an acknowledged message stays
    until_full (default)          until the mailbox, its account or the disk needs room
    until_acked                   for a moment
    forever                       until a client deletes it, or it expires

A group that is created later reads what is left. These messages always stay:

- those that a group has not acknowledged, and all messages of a mailbox without groups;
- those with a key, except with `until_acked`: they are the newest ones of their keys, and clients use them as a state;
- of tasks that have not ended, the first message and those that wait;
- those with `mq9-storage: archive`, and all messages of a mailbox with an archive.

A SEND that finds no room removes some messages in its own commit (`make_room`). The reclaimer calls `relieve`, which removes
them before a mailbox is full. `Sweep` remembers how far a mailbox was searched, so that no search reads all of it again.
If messages do not free enough, finished tasks give way (tasks/pressure.py).
For a disk, partitions/history/ calls `count_removable` and `remove_oldest`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from broker_node.base.loops import read_messages
from broker_node.mailbox.host import ArchivePace
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import UNTIL_ACKED, Mailbox, StorageBackend
from broker_node.mailbox.quota_use import Fill
from broker_node.mailbox.reading.group import Group, TierCursor
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.writing.deleter import MessageDeleter
from broker_node.mailbox.writing.opened_tasks import remember_task
from broker_node.mailbox.writing.unused import read_unused, unused_of
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import TIERS, mailbox_range, shard_range, tier_range, unpack_u64
from broker_node.storage.records import MessageHead, unpack_head
from mq9.errors import Mq9Error, StorageError, error
from mq9.features import COUNTED_USERS
from mq9.limits import ACCOUNT_SHARE, RECLAIM_PER_TICK, TRIM_FRACTION
from mq9.protocol.headers import TASK_START, is_for_archive, task_in

_SPARE: Final = 16  # the reclaimer keeps a sixteenth of a mailbox free
_STEP: Final = 250  # messages that one step examines
_STEP_BYTES: Final = 1024 * 1024  # records that one step reads, because messages can be large
_STEPS_MAX: Final = 256  # of one SEND that needs the room of many small messages
_REST: Final = 9  # searches that find nothing take a tenth of the time
_FRUITLESS_MAX: Final = 2  # steps of one SEND that may find nothing; then the client must retry
_ROUND_S: Final = 5.0  # between two searches of all mailboxes, while memory or a quota is full
_MAILBOXES_PER_TURN: Final = 16  # that such a search examines together
_PURGE: Final = "the owner removes them with MAILBOX.PURGE or `mq9 mailbox purge --what`"
_OPEN_TASKS: Final = "Open tasks use the space, with their inputs and steps: run their agent, answer them, or cancel some"
_MAILBOX_ROWS: Final = 10  # a mailbox that is not in memory takes as long as this many messages

# Evicts finished tasks of a mailbox for a request. It gets the size of the request, and the bytes
# that acknowledged messages have not freed. Returns whether a later call can free more.
_Evict = Callable[[Mailbox, int, int], bool]


class RemovablePage(NamedTuple):
    """What one step of `Retention.count_removable` has found."""

    size_bytes: int = 0  # of the messages that could be removed, with their files
    rows: int = 0  # that it has read
    next_after_id: int = 0  # 0: there are no more


class Retention:
    """Removes the acknowledged messages of one partition."""

    def __init__(
        self, mailboxes: Mailboxes, groups: GroupStore, deleter: MessageDeleter, pace: ArchivePace
    ) -> None:
        self._mailboxes = mailboxes
        self._pace = pace
        self._groups = groups
        self._deleter = deleter
        self._room = mailboxes.room
        self._messages_max = self._room.messages_max
        self._bytes_max = self._room.bytes_max
        self._spare_messages = max(self._messages_max // _SPARE, 1)
        self._spare_bytes = self._bytes_max // _SPARE
        self._now_s = mailboxes.clock.monotonic_s
        # while memory or a quota is full: the next GROUP row
        self._walks: dict[StorageBackend, bytes] = {}
        self._next_round_s = 0.0  # of these walks
        for backend in (mailboxes.durable, mailboxes.memory):
            backend.crowded_id = self._messages_max - self._spare_messages
            backend.crowded_bytes = self._bytes_max - self._spare_bytes
            backend.watched_bytes = int(self._bytes_max * TRIM_FRACTION)
            backend.watched_messages = min(
                int(self._messages_max * TRIM_FRACTION), backend.crowded_id
            )

    # --- For a SEND -----------------------------------------------------------------------------------------------

    def make_room(self, mailbox: Mailbox, messages: int, size: int, advice: str = "") -> None:
        """Make room for so many more messages and bytes.

        Raises MAILBOX_FULL if old messages and finished tasks do not have enough, or UNAVAILABLE if that is not known yet.
        """

        def has_room() -> bool:
            messages_left, bytes_left = self._room.left(mailbox)
            return (not messages or messages <= messages_left) and size <= bytes_left

        is_searched = self._sweep_until(mailbox, has_room)
        if has_room():
            return
        has_more = self._mailboxes.events.expire_now(mailbox.backend) or not is_searched
        fill = self._room.of_mailbox(mailbox)
        if (missing := fill.above(1) + size) > 0 and size <= self._bytes_max:
            has_more |= self._mailboxes.events.pressure.make_room(mailbox, missing, fill)
        if not has_room():
            raise self._being_removed(mailbox) if has_more else self.full(mailbox, size, advice)

    @staticmethod
    def _being_removed(mailbox: Mailbox) -> Mq9Error:
        mailbox.backend.crowded[mailbox] = None
        return error(
            "UNAVAILABLE",
            reason=f"mailbox {mailbox.name} is full, and old messages are being removed; retry",
        )

    def full(self, mailbox: Mailbox, size: int, advice: str = "") -> Mq9Error:
        """MAILBOX_FULL for so many more bytes. Without `advice`, it says what uses the space."""
        limit = f"{self._messages_max} messages"
        if mailbox.size_bytes + size > self._bytes_max:
            limit = f"{self._bytes_max} bytes"
            advice = advice or self._mailboxes.events.pressure.explain(mailbox)
        advice = advice or self._unused_note(mailbox) + self._advice(mailbox)
        return error("MAILBOX_FULL", name=mailbox.name, reason=f"{limit}. {advice}")

    def check_share(self, mailbox: Mailbox, account: str, size: int) -> str | None:
        """`make_room` for more unused bytes of a user, and for what its share leaves. Returns the account for `count_unused`."""
        if self._mailboxes.owner.feature_level < COUNTED_USERS:
            return None
        own = unused_of(mailbox, account).size
        needed = int((own + size) / ACCOUNT_SHARE) - own
        if account and mailbox.size_bytes + needed > self._bytes_max:
            advice = f"The unused uploads and empty task groups of {account} have their share ({own} bytes); {_PURGE}"
            self.make_room(mailbox, 0, needed, advice if own else "")
        return account

    def prepare(self, mailbox: Mailbox, messages: int) -> None:
        """A run of so many messages arrives in a mailbox without much room: remove about as many."""
        removed = 0
        while removed < messages and self._may_sweep(mailbox):
            step = self.sweep(mailbox, min(messages, self._spare_messages, _STEP))
            removed += step
            if not step:
                break

    def replace(self, mailbox: Mailbox, size: int) -> bool:
        """The disk or the account is full: remove at least `size` bytes of the mailbox, so that a message can replace them.

        Raises UNAVAILABLE if a later call can succeed.
        """
        is_at_own_limit = self._room.fullest(mailbox, 1).above(1) + size > 0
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
        """Whether one step shows that a mailbox cannot free so many bytes."""
        if size > mailbox.size_bytes:
            return True
        of_tasks = self._mailboxes.events.pressure.history_bytes(mailbox, size)
        if of_tasks >= size:
            return False
        # One old message is then enough, so a failed attempt deletes next to nothing.
        is_usual_size = mailbox.messages > 0 and size * mailbox.messages <= mailbox.size_bytes
        if is_usual_size and not of_tasks:
            return False
        page = self.count_removable(mailbox, 0)
        return of_tasks + page.size_bytes < size and not page.next_after_id

    def _evict_history(self, mailbox: Mailbox, size: int, missing: int) -> bool:
        """An `_Evict` for a full disk."""
        if missing <= 0 and not mailbox.keeps_tasks:
            return False
        return self._mailboxes.events.pressure.evict_history(mailbox, max(missing, 1))

    def _evict_for_limit(self, mailbox: Mailbox, size: int, missing: int) -> bool:
        """An `_Evict` for a full mailbox, quota or memory. Unread results give way too."""
        fill = self._room.fullest(mailbox, 1)
        above_limit = fill.above(1) + size
        missing = max(missing, above_limit)
        if missing <= 0 and not mailbox.keeps_tasks:
            return False
        if above_limit <= 0:  # The limit is the memory, or one that other mailboxes have reached.
            fill = Fill(mailbox.size_bytes, mailbox.size_bytes)
        return self._mailboxes.events.pressure.make_room(mailbox, max(missing, 1), fill)

    def _replace(self, mailbox: Mailbox, size: int, evict: _Evict) -> bool:
        wanted = mailbox.size_bytes - max(size, 1)
        average = mailbox.size_bytes // max(mailbox.messages, 1)
        self._sweep_until(mailbox, lambda: mailbox.size_bytes <= wanted, size // max(average, 1))
        has_more = evict(mailbox, size, mailbox.size_bytes - wanted)
        if has_more and mailbox.size_bytes > wanted:
            raise self._being_removed(mailbox)
        # each new task would stay too
        if mailbox.keeps_tasks and self._mailboxes.events.pressure.explain(mailbox):
            return (
                self._room.has_storage(mailbox, size)
                and self._room.fullest(mailbox, 1).above(1) < 0
            )
        return mailbox.size_bytes <= wanted

    def needed_bytes(self, mailbox: Mailbox) -> int:
        """The bytes that cannot give way, as far as a mailbox near a limit knows them."""
        evictable = self._mailboxes.events.pressure.evictable_bytes(mailbox)
        if evictable is not None:
            return max(mailbox.size_bytes - evictable, 0)
        if not mailbox.limited_messages:
            return mailbox.size_bytes
        return mailbox.size_bytes * self.needed_messages(mailbox) // mailbox.limited_messages

    def needed_messages(self, mailbox: Mailbox) -> int:
        """The same for messages. Until a search has examined all, it is an estimate: those that a group has not got."""
        if not mailbox.groups_loaded:
            self._groups.load(mailbox)
        has_acks = (
            any(map(_acknowledged, mailbox.groups.values()))
            and mailbox.sweep.found_none_at != mailbox.sweep.acks
        )
        if mailbox.keeps_all or not has_acks:
            return mailbox.limited_messages
        tier = max(range(TIERS), key=mailbox.counts.__getitem__)
        delivered_id = min(group.tiers[tier].last_delivered_id for group in mailbox.groups.values())
        return min(mailbox.last_id - delivered_id + mailbox.delayed, mailbox.limited_messages)

    def remove_acknowledged(self, mailbox: Mailbox, is_enough: Callable[[], bool]) -> None:
        """Remove acknowledged messages until `is_enough`, or there are no more."""
        mailbox.sweep.rest_until_s = 0.0
        self._sweep_until(mailbox, is_enough)

    def _sweep_until(
        self, mailbox: Mailbox, is_enough: Callable[[], bool], messages: int = _STEP
    ) -> bool:
        """Remove about so many `messages`, again and again until `is_enough`. False: neither that, nor the end of the search."""
        fruitless = 0
        for _ in range(_STEPS_MAX):
            if not self._may_sweep(mailbox):
                return True
            removed = self.sweep(mailbox, min(max(messages, 1), self._spare_messages, _STEP))
            if is_enough():
                return True
            fruitless += not removed
            if fruitless > _FRUITLESS_MAX:
                break
        return not self._may_sweep(mailbox)

    @staticmethod
    def _unused_note(mailbox: Mailbox) -> str:
        """What fills the mailbox, although no reader sees it."""
        kinds = ["unused uploads or empty task groups"] if read_unused(mailbox, 1) else []
        if mailbox.delayed:
            kinds.append("delayed messages")
        return f"It has {', and '.join(kinds)}; {_PURGE}. " if kinds else ""

    def _advice(self, mailbox: Mailbox) -> str:
        """What the client or an operator can do."""
        if mailbox.keeps_all:
            return "It keeps all messages: delete some, or send them with a time to live"
        if self._is_oldest_of_open_task(mailbox):
            return _OPEN_TASKS
        if not mailbox.groups:
            return "No group reads it: delete messages, or read and acknowledge them with a group"
        slowest = min(mailbox.groups.values(), key=_acknowledged)
        used = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(slowest.used_ms / 1000))
        return (
            f"The group {slowest.name!r}, last used {used}, has not acknowledged the oldest messages. "
            "If nobody needs this group, remove it with GROUP.REMOVE or `mq9 mailbox rm-group`"
        )

    def explain_tasks(self, mailbox: Mailbox) -> str:
        """What tasks use of the mailbox, and why; empty if they are not the main problem."""
        finished = self._mailboxes.events.pressure.explain(mailbox)
        return finished or (_OPEN_TASKS if self._is_oldest_of_open_task(mailbox) else "")

    def _is_oldest_of_open_task(self, mailbox: Mailbox) -> bool:
        """Whether such a task holds the first message of the largest tier, and so no other group does."""
        tier = max(range(TIERS), key=mailbox.counts.__getitem__)
        for key, row in mailbox.backend.store.scan(
            Table.MESSAGE, *tier_range(mailbox.id, tier, 0, mailbox.last_id), 1
        ):
            task = task_in(unpack_head(key, row).header)
            return bool(task) and self._mailboxes.events.is_needed(
                mailbox, task, int.from_bytes(key[-8:])
            )
        return False

    # --- For the reclaimer ----------------------------------------------------------------------------------------

    @staticmethod
    def on_released(mailbox: Mailbox) -> None:
        """A task does not need an acknowledged message any more, so the next search can find something."""
        mailbox.sweep.acks += 1
        if mailbox.definition.retention == UNTIL_ACKED:
            mailbox.backend.crowded[mailbox] = None

    def shrink(self, mailbox: Mailbox, size_bytes: int) -> int:
        """Remove acknowledged messages until the mailbox has this size, for one tick. Returns how many."""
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
        """Make room where it will be needed soon. Yields how many rows each step has read or removed."""
        for mailbox in list(backend.crowded):
            while not mailbox.is_removed and self._is_crowded(mailbox) and self._may_sweep(mailbox):
                # a small mailbox keeps most of its messages
                is_exact = mailbox.definition.retention != UNTIL_ACKED
                yield 1 + self.sweep(
                    mailbox, min(_STEP, max(self._spare_messages // 4, 1)) if is_exact else _STEP
                )
            backend.crowded.pop(mailbox, None)
        started_s = self._now_s()
        is_full = self._is_memory_full(backend) or bool(self._mailboxes.full_accounts)
        if (
            is_full
            and started_s >= self._pace.next_s
            and (backend in self._walks or started_s >= self._next_round_s)
        ):
            yield from self._relieve_all(backend)
            self._pace.next_s = self._now_s() + _REST * (self._now_s() - started_s)

    def _is_crowded(self, mailbox: Mailbox) -> bool:
        return (
            mailbox.definition.retention == UNTIL_ACKED
            or mailbox.limited_messages > self._messages_max - self._spare_messages
            or mailbox.size_bytes > self._bytes_max - self._spare_bytes
        )

    def _relieve_all(self, backend: StorageBackend) -> Iterator[int]:
        """Memory or a quota is full: search the next mailboxes with groups for old messages."""
        start, stop = shard_range(backend.shard)
        start = max(start, self._walks.get(backend, b"\0"))
        for _ in range(_MAILBOXES_PER_TURN):
            keys = backend.store.keys(Table.GROUP, start, stop, 1)
            if not keys:
                self._walks.pop(backend, None)
                self._next_round_s = self._now_s() + _ROUND_S
                return
            number = unpack_u64(keys[0][:8])
            self._walks[backend] = start = mailbox_range(number)[1]
            mailbox = self._mailboxes.by_mailbox_id(backend, number)
            while (
                mailbox is not None
                and not mailbox.is_removed
                and self._is_short(mailbox)
                and self._may_sweep(mailbox)
            ):
                yield 1 + self.sweep(mailbox, _STEP)
            yield _MAILBOX_ROWS

    def _is_short(self, mailbox: Mailbox) -> bool:
        """Whether the memory or the quota of the mailbox has no room."""
        return self._is_memory_full(mailbox.backend) or self._is_over_quota(mailbox)

    @staticmethod
    def _is_memory_full(backend: StorageBackend) -> bool:
        return backend.is_memory and not backend.is_writable

    def _is_over_quota(self, mailbox: Mailbox) -> bool:
        """An account without a quota can be full too, but then its limit is the disk."""
        refusal = self._mailboxes.full_accounts.get(mailbox.definition.account)
        return refusal not in (None, "STORAGE_FULL")

    # --- For a disk -------------------------------------------------------------------------------

    def remove_oldest(self, mailbox: Mailbox, size: int) -> int:
        """Take one step to remove about so many bytes. Returns its work; 0: none is left."""
        if not self._may_sweep(mailbox):
            return 0
        average = mailbox.size_bytes // max(mailbox.messages, 1) + 1
        limit = min(size // average + 1, _STEP)
        work = limit
        # Pass messages that must stay in growing steps, so that few others go with the last one.
        while not self.sweep(mailbox, limit) and limit < _STEP and self._may_sweep(mailbox):
            limit = min(2 * limit, _STEP)
            work += limit
        return work

    def count_removable(self, mailbox: Mailbox, after_id: int) -> RemovablePage:
        """Count what `sweep` would remove of the next messages after an id. It changes nothing."""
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

    # --- Searching ------------------------------------------------------------------------------------------------

    def _may_sweep(self, mailbox: Mailbox) -> bool:
        """Whether a search could find a message."""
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
        """Search the next `limit` messages, and remove those that all groups have acknowledged. Returns their number."""
        sweep, started_s = mailbox.sweep, self._now_s()
        if not sweep.after_id:
            sweep.acks_at_start = sweep.acks
        groups = list(mailbox.groups.values())
        rows_by_tier, sweep.after_id = self._next_rows(mailbox, groups, sweep.after_id, limit)
        removed = 0
        for tier, rows in rows_by_tier.items():
            rows_by_tier[tier] = _acked_by_all(groups, tier, rows)
            plain = self._remove_plain(mailbox, rows_by_tier[tier])
            rest = list(self._removable(mailbox, rows_by_tier[tier][plain:]))
            for (key, _), head in rest:
                if head.header.startswith(TASK_START):
                    msg_id = int.from_bytes(key[-8:])
                    remember_task(self._mailboxes, mailbox, msg_id, head.header, head.create_ms)
            removed += plain + self._deleter.stage_rows(mailbox, rest, has_expiry=True)
        if removed:
            last_id = max(
                int.from_bytes(rows[-1][0][-8:]) for rows in rows_by_tier.values() if rows
            )
            definition = mailbox.definition
            if last_id > definition.removed_id:
                mailbox.define(msgspec.structs.replace(definition, removed_id=last_id))
                self._mailboxes.stage_definition(mailbox)
            self._mailboxes.counters.reclaimed += removed
        else:
            sweep.fruitless_s += self._now_s() - started_s
        if not sweep.after_id:  # the end of the search
            sweep.found_none_at = sweep.acks_at_start
            sweep.rest_until_s = self._now_s() + _REST * sweep.fruitless_s
            sweep.fruitless_s = 0.0
        return removed

    @staticmethod
    def _next_rows(
        mailbox: Mailbox, groups: Iterable[Group], after_id: int, limit: int
    ) -> tuple[dict[int, list[Row]], int]:
        """Up to `limit` messages after an id, by tier, and the id after which the search continues; 0: at the beginning."""
        rows_by_tier: dict[int, list[Row]] = {}
        until_id = 0  # of a tier with more rows
        for tier in range(TIERS):
            last_id = (
                min(_last_acked_id(group.tiers[tier]) for group in groups)
                if mailbox.counts[tier]
                else 0
            )
            if last_id <= after_id:
                continue
            rows = mailbox.backend.store.scan(
                Table.MESSAGE, *tier_range(mailbox.id, tier, after_id, last_id), limit, _STEP_BYTES
            )
            rows_by_tier[tier] = rows
            if len(rows) == limit or sum(len(row) for _, row in rows) >= _STEP_BYTES:
                end_id = int.from_bytes(rows[-1][0][-8:])
                until_id = min(until_id or end_id, end_id)
        ids = sorted(int.from_bytes(key[-8:]) for rows in rows_by_tier.values() for key, _ in rows)
        if len(ids) > limit:
            until_id = min(until_id or ids[limit - 1], ids[limit - 1])
        if until_id:
            for tier, rows in rows_by_tier.items():
                rows_by_tier[tier] = [
                    row for row in rows if int.from_bytes(row[0][-8:]) <= until_id
                ]
        return rows_by_tier, until_id

    def _remove_plain(self, mailbox: Mailbox, rows: list[Row]) -> int:
        """Remove acknowledged messages at the begin of `rows` that nothing else needs, with functions in C. Returns how many."""
        if mailbox.definition.has_archived:
            return 0
        found, size = read_messages(rows, self._mailboxes.clock.wall_ms())
        if any(item.message.key or item.message.expires_ms for item in found):
            return 0
        return self._deleter.stage_plain(mailbox, rows[: len(found)], size)

    def _removable(
        self, mailbox: Mailbox, rows: Iterable[Row]
    ) -> Iterator[tuple[Row, MessageHead]]:
        """Those acknowledged messages that nothing else needs."""
        keeps_keys = mailbox.definition.retention != UNTIL_ACKED
        for row in rows:
            try:
                head = unpack_head(*row)
            except StorageError as failure:
                self._mailboxes.report_damage(mailbox, failure)
                continue
            if (head.key_bytes and keeps_keys) or (
                mailbox.definition.has_archived and is_for_archive(head.header)
            ):
                continue
            if head.header.startswith(TASK_START):
                msg_id = int.from_bytes(row[0][-8:])
                if self._mailboxes.events.is_needed(mailbox, task_in(head.header), msg_id):
                    continue
            yield row, head


def _acknowledged(group: Group) -> int:
    return sum(group.floors)


def _acked_by_all(groups: Iterable[Group], tier: int, rows: list[Row]) -> list[Row]:
    """Those of some messages of a tier, in the order of their ids, that no group needs."""
    msg_ids = [int.from_bytes(key[-8:]) for key, _ in rows]
    for group in groups:
        msg_ids = _acked_of(group, tier, msg_ids)
    if len(msg_ids) == len(rows):
        return rows
    kept = set(msg_ids)
    return [row for row in rows if int.from_bytes(row[0][-8:]) in kept]


def _acked_of(group: Group, tier: int, msg_ids: list[int]) -> list[int]:
    """Those of some ascending ids that the group does not need: it has acknowledged them, or they are gone for it."""
    cursor = group.tiers[tier]
    if not msg_ids or msg_ids[-1] <= cursor.floor:
        return msg_ids
    by_id, last_id = group.separate_by_id(), cursor.last_delivered_id
    return [
        msg_id
        for msg_id in msg_ids
        if msg_id <= cursor.floor
        or (msg_id not in by_id if msg_id <= last_id else cursor.acked_ahead(msg_id))
    ]


def _last_acked_id(cursor: TierCursor) -> int:
    """The group has acknowledged no message of the tier with a higher id."""
    return max(cursor.last_delivered_id, cursor.unread_ranges[-1][1] if cursor.unread_ranges else 0)
