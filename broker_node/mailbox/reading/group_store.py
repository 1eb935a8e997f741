"""Stores the consumer groups of mailboxes: loads, creates and removes them, and stages their rows.

A group has one GROUP row with its floors, and one ACKED row for each acknowledged range above them;
group.py explains both. All groups of a mailbox are loaded together, on first use.

For `group_keep`, the GROUP row also records when the group was last used. That time is rewritten
only once in `use_step_ms`, so a loaded group is assumed to have been used up to one step later than
its row says.
"""

from itertools import chain
from operator import itemgetter
from typing import Final

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import (
    GROUP_ROW_BYTES,
    GroupRow,
    Mailbox,
    StorageBackend,
)
from broker_node.mailbox.reading.fixed_tags import FixedTags
from broker_node.mailbox.reading.reader import MessageReader
from broker_node.mailbox.state.fetch_request import (
    EARLIEST,
    FROM_ID,
    FROM_TIME,
    FetchParams,
)
from broker_node.mailbox.state.group import WORKING_ROLES, AckChanges, Group, Role
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    TIERS,
    acked_key,
    acked_range,
    delivery_key,
    group_key,
    mailbox_range,
    pack_u64,
    tier_range,
    unpack_acked_key,
    unpack_u64,
)
from broker_node.storage.receipts import Range, Receipt
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.base.shares import has_capacity
from mq9.common.config.limits import (
    GROUP_LAG_COUNT_MAX,
    GROUP_USE_STEP_S,
    GROUPS_PER_MAILBOX_MAX,
)
from mq9.errors import error

_id_in_key: Final = itemgetter(slice(-8, None))
_SEEK_ROWS: Final = 4  # One lookup in a table takes as long as reading this many keys.
_ALL_ROWS: Final = 1 << 30  # A limit that no scan reaches.
_group_rows: Final = msgspec.msgpack.Decoder(GroupRow)


class GroupSummary(msgspec.Struct):
    """One group as INFO and the monitor show it."""

    name: str
    lag: int  # The unacknowledged messages, counted up to a limit.
    unacked: int  # How many of these the group has reached.
    used_at: int = 0  # When a client last used the group, in seconds since 1970.
    tags: list[str] | msgspec.UnsetType = msgspec.UNSET  # Only if they are fixed.
    lag_capped: bool | msgspec.UnsetType = msgspec.UNSET  # Only if the lag may be higher.


class GroupStore:
    """Loads, creates and stores the groups of the mailboxes of one partition."""

    def __init__(self, reader: MessageReader) -> None:
        self.reader = reader
        self.fixed_tags = FixedTags(reader, self.stage_changes)
        self._opened_ms = reader.mailboxes.clock.wall_ms()
        # The ranges that an earlier process has pushed, until their ACKED rows are durable. The key
        # is (mailbox id, group id).
        self.recovered_receipts: dict[tuple[int, int], list[Range]] = {}

    def find(self, mailbox: Mailbox, name: str) -> Group | None:
        """Return the group with this name, or None."""
        if not mailbox.groups_loaded:
            self.load(mailbox)
        return mailbox.groups.get(name)

    def find_leased(self, mailbox: Mailbox, fence: int, msg_id: int) -> Group | None:
        """Return the group that has leased a message under this token, or None."""
        if not mailbox.groups_loaded:
            self.load(mailbox)
        groups = mailbox.groups.values()
        for group in groups:
            if group.are_joined((msg_id,), fence) or group.fenced(fence, msg_id):
                return group
        return next((each for each in groups if each.late(fence, msg_id)), None)

    def load(self, mailbox: Mailbox) -> None:
        """Read the groups of a mailbox from the store."""
        store = mailbox.backend.store
        prefix = len(mailbox_range(mailbox.id)[0])
        now_ms = self.reader.mailboxes.clock.wall_ms()
        group_rows = store.scan(Table.GROUP, *mailbox_range(mailbox.id), GROUPS_PER_MAILBOX_MAX + 1)
        for row_key, row in group_rows:
            stored = _group_rows.decode(verified_payload(row_key, row))
            name = row_key[prefix:].decode()
            group = Group(name, stored.group_id, stored.floors, stored.claimed)
            group.is_start_durable = group.is_loaded = True
            group.paced_ms = stored.paced_ms
            group.account = stored.account
            group.role = Role(stored.role)
            self._set_tags(mailbox, group, stored.tags)
            group.saved_ms = stored.used_ms
            if stored.used_ms:
                group.used_ms = min(stored.used_ms + mailbox.group_upkeep.use_step_ms, now_ms)
            else:
                group.used_ms = now_ms
            self._load_ranges(mailbox, group)
            mailbox.groups[name] = group
            mailbox.group_upkeep.next_id = max(mailbox.group_upkeep.next_id, stored.group_id + 1)
        mailbox.groups_loaded = True
        delivery_rows = store.scan(Table.DELIVERY, *mailbox_range(mailbox.id), _ALL_ROWS)
        if delivery_rows:
            self.reader.mailboxes.events.on_deliveries_loaded(mailbox, delivery_rows)
        if mailbox.definition.group_keep_s:
            # Remove unused groups in a later iteration, because the current request needs its
            # group.
            timers, clock = self.reader.mailboxes.timers, self.reader.mailboxes.clock
            mailbox.group_upkeep.timer = timers.at(
                clock.monotonic_s(), self._remove_unused, mailbox
            )

    def _set_tags(self, mailbox: Mailbox, group: Group, tags: tuple[bytes, ...]) -> None:
        """Give a new or loaded group its fixed tags, if it has any."""
        if tags:
            group.tags = tags
            mailbox.group_upkeep.has_fixed_tags = True
            self.fixed_tags.plan(mailbox)

    def _load_ranges(self, mailbox: Mailbox, group: Group) -> None:
        """Give a group the ranges of its ACKED rows, and those of recovered receipts."""
        ranges: list[dict[int, int]] = [{} for _ in range(TIERS)]
        start, stop = acked_range(mailbox.id, group.group_id)
        for key, row in mailbox.backend.store.scan(Table.ACKED, start, stop, _ALL_ROWS):
            _, _, tier, low = unpack_acked_key(key)
            ranges[tier][low] = unpack_u64(verified_payload(key, row))
        for tier, low, high in self.recovered_receipts.get((mailbox.id, group.group_id), ()):
            ranges[tier][low] = max(high, ranges[tier].get(low, 0))
        for cursor, tier_ranges in zip(group.tiers, ranges, strict=True):
            if tier_ranges:
                cursor.load_ranges(tier_ranges)

    def create_group(self, mailbox: Mailbox, old: Group | None, params: FetchParams) -> Group:
        """Create the group of `params`, in place of `old` if given. Raises LIMIT_EXCEEDED."""
        if old is None:
            _check_capacity_for_group(mailbox, params.account)
        floor = self.start_of(mailbox, params, inclusive=old is None)
        if old is not None:
            self.remove(mailbox, old)
        group = mailbox.groups[params.group] = Group(
            params.group, mailbox.group_upkeep.next_id, (floor,) * TIERS
        )
        group.account = params.account if old is None else old.account
        if old is not None:
            group.is_loaded, group.pace, group.paced_ms = old.is_loaded, old.pace, old.paced_ms
            group.role = old.role if old.role in WORKING_ROLES else Role.UNKNOWN
        if params.has_fixed_tags:
            self._set_tags(mailbox, group, tuple(sorted(set(params.tags))))
        elif old is not None:
            self._set_tags(mailbox, group, old.tags)
        group.used_ms = self.reader.mailboxes.clock.wall_ms()
        mailbox.group_upkeep.next_id += 1
        self.stage(mailbox, group)
        if mailbox.group_upkeep.timer is None:
            self._remove_unused(mailbox)
        return group

    @staticmethod
    def remove(mailbox: Mailbox, group: Group) -> None:
        """Stage the deletion of a group and its rows. This deletes no message."""
        group.end_all_leases()
        batch = mailbox.backend.commit.batch
        for tier, cursor in enumerate(group.tiers):
            for low in cursor.ranges:
                batch.delete(Table.ACKED, acked_key(mailbox.id, group.group_id, tier, low))
        for msg_id in group.stored:
            batch.delete(Table.DELIVERY, delivery_key(mailbox.id, group.group_id, msg_id))
        batch.delete(Table.GROUP, group_key(mailbox.id, group.name.encode()))
        del mailbox.groups[group.name]
        mailbox.sweep.acks += 1

    # --- Unused groups ----------------------------------------------------------------------------

    def on_used(self, mailbox: Mailbox, group: Group, now_ms: int) -> None:
        """Record that a client asks for messages of the group."""
        group.used_ms = now_ms
        if now_ms - group.saved_ms <= mailbox.group_upkeep.use_step_ms:
            return
        group.saved_ms = now_ms
        # Skip the row if the commit would fail, because that would end the group's leases.
        if mailbox.backend.is_writable and not self.reader.mailboxes.storage_failure:
            self.stage(mailbox, group)
            mailbox.after_ack_commit(ignore_result)

    def _remove_unused(self, mailbox: Mailbox) -> None:
        """Remove the groups unused for `group_keep_s`, and set a timer for the next one."""
        mailboxes = self.reader.mailboxes
        if mailbox.group_upkeep.timer is not None:
            mailbox.group_upkeep.timer.cancel()
            mailbox.group_upkeep.timer = None
        keep_ms = mailbox.definition.group_keep_s * 1000
        if not keep_ms or mailbox.is_removed or mailboxes.by_id.get(mailbox.id) is not mailbox:
            return
        now_ms = mailboxes.clock.wall_ms()
        polled = {poll.params.group for poll in mailbox.waiters.long_polls}
        for group in list(mailbox.groups.values()):
            has_client = group.leases or group.claimed or group.name in polled
            if has_client or mailboxes.events.is_subscribed(mailbox, group.name):
                group.used_ms = now_ms
            elif self._unused_from_ms(group, keep_ms) <= now_ms:
                self.remove(mailbox, group)
                mailbox.after_ack_commit(ignore_result)
        due_ms = min(
            (self._unused_from_ms(group, keep_ms) for group in mailbox.groups.values()), default=0
        )
        if due_ms:
            deadline_s = mailboxes.clock.monotonic_s() + max(due_ms - now_ms, 0) / 1000
            mailbox.group_upkeep.timer = mailboxes.timers.at(
                deadline_s, self._remove_unused, mailbox
            )

    def _unused_from_ms(self, group: Group, keep_ms: int) -> int:
        """Return when the group can be removed. After an outage, clients get time to return."""
        grace_ms = min(keep_ms, GROUP_USE_STEP_S * 1000)
        return max(group.used_ms + keep_ms, self._opened_ms + grace_ms)

    def recover(self, backend: StorageBackend, receipts: list[Receipt]) -> None:
        """Stage the ACKs of messages that an earlier process has pushed, but not recorded."""
        floors: dict[tuple[int, int], tuple[int, ...]] = {}
        for mailbox_id in {receipt.mailbox for receipt in receipts}:
            for row_key, row in backend.store.scan(
                Table.GROUP, *mailbox_range(mailbox_id), GROUPS_PER_MAILBOX_MAX + 1
            ):
                stored = _group_rows.decode(verified_payload(row_key, row))
                floors[mailbox_id, stored.group_id] = stored.floors
        for mailbox_id, group_id, tier, low, high in receipts:
            group = mailbox_id, group_id
            if group not in floors or high <= floors[group][tier]:
                continue
            row_key = acked_key(mailbox_id, group_id, tier, low)
            old = backend.store.get(Table.ACKED, row_key)
            if old is None or unpack_u64(verified_payload(row_key, old)) < high:
                self.recovered_receipts.setdefault(group, []).append((tier, low, high))
                backend.commit.batch.put(
                    Table.ACKED, row_key, with_checksum(row_key, pack_u64(high))
                )

    @staticmethod
    def stage(mailbox: Mailbox, group: Group) -> None:
        """Mark the GROUP row as changed. A commit writes it once, however many ACKs it has."""
        mailbox.sweep.acks += 1
        mailbox.backend.changed_groups[group] = mailbox
        mailbox.backend.commit.batch.bytes_staged += GROUP_ROW_BYTES

    @classmethod
    def stage_changes(cls, mailbox: Mailbox, group: Group, changes: AckChanges) -> None:
        """Put the rows that `Group.ack` or `Group.untrack` changed into the open batch."""
        if mailbox.is_removed:
            return
        batch = mailbox.backend.commit.batch
        for msg_id in changes.forget:
            batch.delete(Table.DELIVERY, delivery_key(mailbox.id, group.group_id, msg_id))
        if not changes.is_group_changed:
            return
        for tier, low in changes.delete:
            batch.delete(Table.ACKED, acked_key(mailbox.id, group.group_id, tier, low))
        for tier, low, high in changes.put:
            row_key = acked_key(mailbox.id, group.group_id, tier, low)
            batch.put(Table.ACKED, row_key, with_checksum(row_key, pack_u64(high)))
        cls.stage(mailbox, group)

    def start_of(self, mailbox: Mailbox, params: FetchParams, *, inclusive: bool) -> int:
        """Return the id before the first message that `params.deliver` includes.

        With `inclusive`, LATEST also includes the newest message that is already stored.
        """
        if params.deliver == EARLIEST:
            return 0
        if params.deliver == FROM_ID:
            return min(max(params.start - 1, 0), mailbox.visible_id)
        if params.deliver == FROM_TIME:
            return self.reader.first_id_at(mailbox, params.start) - 1
        newest_id = self.reader.newest_id(mailbox) if inclusive else 0
        return newest_id - 1 if newest_id else mailbox.visible_id

    def summaries(self, mailbox: Mailbox) -> list[GroupSummary]:
        """Return the summary of each group of the mailbox."""
        if not mailbox.groups_loaded:
            self.load(mailbox)
        self.fixed_tags.catch_up(mailbox)
        unread = self._count_unread(mailbox)
        return [
            GroupSummary(
                group.name,
                group.unacked_count + unread[group.name],
                group.unacked_count,
                group.used_ms // 1000,
                [tag.decode() for tag in group.tags] or msgspec.UNSET,
                lag_capped=unread[group.name] >= GROUP_LAG_COUNT_MAX or msgspec.UNSET,
            )
            for group in mailbox.groups.values()
        ]

    @staticmethod
    def _count_unread(mailbox: Mailbox) -> dict[str, int]:
        """Count the messages that each group has not reached, up to GROUP_LAG_COUNT_MAX.

        The group that has read most comes first, and each group adds its own messages to those of
        the one before. So the number of keys read does not grow with the number of groups.
        """
        unread = dict.fromkeys(mailbox.groups, 0)
        for tier, counted in _count_gaps(mailbox).items():
            count, until_id = 0, mailbox.visible_id
            for position, name, between in sorted(counted, reverse=True):
                if position < until_id and count < GROUP_LAG_COUNT_MAX:
                    start, stop = tier_range(mailbox.id, tier, position, until_id)
                    count += len(
                        mailbox.store.keys(Table.MESSAGE, start, stop, GROUP_LAG_COUNT_MAX - count)
                    )
                    until_id = position
                unread[name] = min(unread[name] + between + count, GROUP_LAG_COUNT_MAX)
        return unread


def _check_capacity_for_group(mailbox: Mailbox, account: str) -> None:
    """Raise LIMIT_EXCEEDED if the mailbox has no capacity for another group of this account."""
    owners = (group.account for group in mailbox.groups.values())
    if has_capacity(account, GROUPS_PER_MAILBOX_MAX, len(mailbox.groups), owners):
        return
    reason = f"{GROUPS_PER_MAILBOX_MAX} groups in one mailbox"
    if len(mailbox.groups) < GROUPS_PER_MAILBOX_MAX:
        reason += f", and {account} has its share of them"
    raise error("LIMIT_EXCEEDED", reason=f"{reason}; remove unused groups (GROUP.REMOVE)")


def _count_gaps(mailbox: Mailbox) -> dict[int, list[tuple[int, str, int]]]:
    """Apply `_count_between` to all groups. Return (counted id, group name, count) by tier.

    The groups share a limit of work. Those with few ranges come first, so that the long backlog of
    one group does not make the short one of another inexact.
    """
    groups = mailbox.groups.values()
    rows_left = 2 * GROUP_LAG_COUNT_MAX
    if any(group.tags or group.filters for group in groups):
        rows_left *= 1 + _SEEK_ROWS  # With tags, each waiting message can need its own lookup.
    counted: dict[int, list[tuple[int, str, int]]] = {
        tier: [] for tier in range(TIERS) if mailbox.counts[tier]
    }
    for group in sorted(groups, key=_count_unread_ranges):
        for tier, results in counted.items():
            position, count, rows = _count_between(mailbox, group, tier, rows_left)
            results.append((position, group.name, count))
            rows_left -= rows
    return counted


def _count_unread_ranges(group: Group) -> int:
    return sum(len(cursor.unread_ranges) for cursor in group.tiers)


def _count_between(
    mailbox: Mailbox, group: Group, tier: int, rows_max: int
) -> tuple[int, int, int]:
    """Count the waiting messages between those that a group has reached ahead.

    Return the id up to which they are counted, their number, and the work in rows. After
    `rows_max`, a group with fixed tags counts the ids in its gaps, which can be too many. It cannot
    stop as other groups do, because the caller would count all its dismissed messages.
    """
    cursor = group.tiers[tier]
    position, count, rows = cursor.last_delivered_id, 0, 0
    # An empty range at `ahead_id` closes the last gap.
    for low, high in chain(cursor.unread_ranges, [(cursor.ahead_id, cursor.ahead_id)]):
        if count >= GROUP_LAG_COUNT_MAX:
            break
        if position < low:
            keys = _all_keys(mailbox, tier, position, low, rows_max - rows)
            if keys is not None:
                count += group.count_unreached(map(int.from_bytes, map(_id_in_key, keys)))
                rows += _SEEK_ROWS + len(keys)
            elif group.tags:
                count += low - position
            else:
                break
        position = max(position, high)
    return position, count, rows


def _all_keys(
    mailbox: Mailbox, tier: int, low: int, high: int, rows_max: int
) -> list[bytes] | None:
    """Return the keys of the messages in (low, high], or None if they are too many to read."""
    limit = min(rows_max, 2 * GROUP_LAG_COUNT_MAX)
    if limit <= 0:
        return None
    keys = mailbox.store.keys(Table.MESSAGE, *tier_range(mailbox.id, tier, low, high), limit)
    return keys if len(keys) < limit else None
