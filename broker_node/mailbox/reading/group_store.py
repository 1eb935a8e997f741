"""The groups of a mailbox on disk: loads them, creates them, and stages the rows that change.

A group has one GROUP row with its floors, and one ACKED row for each acknowledged range above them.
`group.py` explains floors and ranges.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain
from typing import Final, NamedTuple

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import (
    GROUP_ROW_BYTES,
    ConnectionId,
    GroupRow,
    Mailbox,
    StorageBackend,
)
from broker_node.mailbox.reading.delivery import NO_RELEASE, Release
from broker_node.mailbox.reading.group import AckChanges, Group
from broker_node.mailbox.reading.reader import MessageReader
from broker_node.registry.clients import DISCONNECTED, Presence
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
from broker_node.storage.records import seal, unseal
from mq9.errors import error
from mq9.limits import (
    FETCH_BYTES_MAX,
    GROUP_LAG_COUNT_MAX,
    GROUP_USE_STEP_S,
    GROUPS_PER_MAILBOX_MAX,
)
from mq9.protocol.message import Fetched
from mq9.shares import has_room

EARLIEST: Final = "earliest"
LATEST: Final = "latest"
FROM_ID: Final = "from_id"
FROM_TIME: Final = "from_time"
ALL_TIERS: Final = (1 << TIERS) - 1

_SEEK_ROWS: Final = 4  # a search in a table takes as long as so many keys
_group_rows: Final = msgspec.msgpack.Decoder(GroupRow)


class FetchParams(NamedTuple):
    """The parameters of a FETCH, or of the push dispatcher for a v1 queue group."""

    owner: ConnectionId
    group: str  # empty: a reader without a group
    limit: int = 1  # messages
    wait_ms: int = 0  # how long to wait if there are no messages
    deliver: str = EARLIEST  # where a new group, or a reader without a group, starts
    start: int = 0  # the id or the time in ms that belongs to `deliver`
    restart_group: bool = False  # replace the group by a new one
    tags: tuple[bytes, ...] = ()  # a message must have all of them
    lease_ms: int = 0  # 0: the push dispatcher
    fence: int = 0  # the number in the fencing token of the lease; 0: none
    keep_leases: bool = False  # if False, the earlier leases of the connection in this group end
    # identifies a FETCH with `fence`, also when it is repeated; see repeated_fetches.py
    request: bytes = b""
    tiers: int = ALL_TIERS  # bit n: include tier n
    budget: int = FETCH_BYTES_MAX  # stop when the messages have this many bytes
    # called in the commit of a lease that changes tasks
    on_leased: Callable[[list[Fetched]], None] = ignore_result
    account: str = ""  # the user or network that needs the place of a wait, or of a new group
    # of an extension: the request waits until it has messages, or until the next one of this feed
    # arrives
    feed: int = 0
    after: tuple[int, ...] = (0,) * TIERS  # by tier: the last id that a reader without a group has
    # for a group with one reader at a time: each connection has a higher one than the last
    stamp: tuple[int, ...] = ()
    reply_to: bytes = b""  # names the request for WAIT.END
    presence: Presence = DISCONNECTED  # of a worker: the request gets nothing while it is silent
    worker: str = ""  # the name that the client has given itself
    is_lasting: bool = False  # with `fence`: the lease does not depend on a connection
    shares: bool = False  # it leaves equal parts of the messages to other such requests that wait
    release: Release = NO_RELEASE


class GroupSummary(msgspec.Struct):
    """One group as INFO and the monitor show it."""

    name: str
    lag: int  # unacknowledged messages, counted up to a limit
    unacked: int  # those of them that the group has reached
    used_at: int = 0  # when a client last used the group, in seconds since 1970


class GroupStore:
    """Loads, creates and stores the groups of the mailboxes of one partition."""

    def __init__(self, reader: MessageReader) -> None:
        self.reader = reader
        self._opened_ms = reader.mailboxes.clock.wall_ms()
        # (mailbox id, group id) -> ranges that an earlier process pushed, until their ACKED rows are durable.
        self.recovered_receipts: dict[tuple[int, int], list[Range]] = {}

    def find(self, mailbox: Mailbox, name: str) -> Group | None:
        """The group with that name, or None."""
        if not mailbox.groups_loaded:
            self.load(mailbox)
        return mailbox.groups.get(name)

    def find_leased(self, mailbox: Mailbox, fence: int, msg_id: int) -> Group | None:
        """The group that has leased a message under this number, or None."""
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
        for row_key, row in store.scan(
            Table.GROUP, *mailbox_range(mailbox.id), GROUPS_PER_MAILBOX_MAX + 1
        ):
            stored = _group_rows.decode(unseal(row_key, row))
            name = row_key[prefix:].decode()
            group = Group(name, stored.group_id, stored.floors, stored.claimed)
            group.is_start_durable = group.is_loaded = True
            group.paced_ms = stored.paced_ms
            group.account = stored.account
            group.saved_ms = stored.used_ms
            group.used_ms = (
                min(stored.used_ms + mailbox.group_upkeep.use_step_ms, now_ms)
                if stored.used_ms
                else now_ms
            )
            ranges: list[dict[int, int]] = [{} for _ in range(TIERS)]
            for range_key, range_row in store.scan(
                Table.ACKED, *acked_range(mailbox.id, stored.group_id), 1 << 30
            ):
                _, _, tier, low = unpack_acked_key(range_key)
                ranges[tier][low] = unpack_u64(unseal(range_key, range_row))
            for tier, low, high in self.recovered_receipts.get((mailbox.id, stored.group_id), ()):
                ranges[tier][low] = max(high, ranges[tier].get(low, 0))
            for cursor, tier_ranges in zip(group.tiers, ranges, strict=True):
                cursor.load_ranges(tier_ranges)
            mailbox.groups[name] = group
            mailbox.group_upkeep.next_id = max(mailbox.group_upkeep.next_id, stored.group_id + 1)
        mailbox.groups_loaded = True
        rows = store.scan(Table.DELIVERY, *mailbox_range(mailbox.id), 1 << 30)
        if rows:
            self.reader.mailboxes.events.on_deliveries_loaded(mailbox, rows)
        if mailbox.definition.group_keep_s:
            timers, clock = self.reader.mailboxes.timers, self.reader.mailboxes.clock
            mailbox.group_upkeep.timer = timers.at(
                clock.monotonic_s(), self._remove_unused, mailbox
            )  # not now: a request needs a group

    def create_group(self, mailbox: Mailbox, old: Group | None, params: FetchParams) -> Group:
        """Create the group that `params` describes, or replace `old` by it. Raises LIMIT_EXCEEDED."""
        owners = (group.account for group in mailbox.groups.values())
        if old is None and not has_room(
            params.account, GROUPS_PER_MAILBOX_MAX, len(mailbox.groups), owners
        ):
            share = (
                ""
                if len(mailbox.groups) >= GROUPS_PER_MAILBOX_MAX
                else f", and {params.account} has its share of them"
            )
            reason = f"{GROUPS_PER_MAILBOX_MAX} groups in one mailbox{share}; remove unused groups (GROUP.REMOVE)"
            raise error("LIMIT_EXCEEDED", reason=reason)
        floor = self.start_of(mailbox, params, inclusive=old is None)
        if old is not None:
            self.remove(mailbox, old)
        group = mailbox.groups[params.group] = Group(
            params.group, mailbox.group_upkeep.next_id, (floor,) * TIERS
        )
        group.account = params.account if old is None else old.account
        if old is not None:
            group.is_loaded, group.pace, group.paced_ms = old.is_loaded, old.pace, old.paced_ms
        group.used_ms = self.reader.mailboxes.clock.wall_ms()
        mailbox.group_upkeep.next_id += 1
        self.stage(mailbox, group)
        if mailbox.group_upkeep.timer is None:
            self._remove_unused(mailbox)
        return group

    @staticmethod
    def remove(mailbox: Mailbox, group: Group) -> None:
        """Delete a group and its rows with the open batch. Messages that only this group needs are not deleted."""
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

    # --- Unused groups ----------------------------------------------------------------------------------

    def on_used(self, mailbox: Mailbox, group: Group, now_ms: int) -> None:
        """A client asks for messages of the group."""
        group.used_ms = now_ms
        if now_ms - group.saved_ms <= mailbox.group_upkeep.use_step_ms:
            return
        group.saved_ms = now_ms
        # a failed commit would end the leases
        if mailbox.backend.is_writable and not self.reader.mailboxes.storage_failure:
            self.stage(mailbox, group)
            mailbox.after_ack_commit(ignore_result)

    def _remove_unused(self, mailbox: Mailbox) -> None:
        """Remove the groups that no client has used for `group_keep_s`, and look again when the next one may be unused."""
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
        """When the group can be removed. After an outage of the broker, its clients get time to come back."""
        return max(group.used_ms + keep_ms, self._opened_ms + min(keep_ms, GROUP_USE_STEP_S * 1000))

    def recover(self, backend: StorageBackend, receipts: list[Receipt]) -> None:
        """Acknowledge messages that an earlier process has pushed, but not acknowledged on disk."""
        floors: dict[tuple[int, int], tuple[int, ...]] = {}
        for mailbox_id in {receipt.mailbox for receipt in receipts}:
            for row_key, row in backend.store.scan(
                Table.GROUP, *mailbox_range(mailbox_id), GROUPS_PER_MAILBOX_MAX + 1
            ):
                stored = _group_rows.decode(unseal(row_key, row))
                floors[mailbox_id, stored.group_id] = stored.floors
        for mailbox_id, group_id, tier, low, high in receipts:
            group = mailbox_id, group_id
            if group not in floors or high <= floors[group][tier]:
                continue
            row_key = acked_key(mailbox_id, group_id, tier, low)
            old = backend.store.get(Table.ACKED, row_key)
            if old is None or unpack_u64(unseal(row_key, old)) < high:
                self.recovered_receipts.setdefault(group, []).append((tier, low, high))
                backend.commit.batch.put(Table.ACKED, row_key, seal(row_key, pack_u64(high)))

    @staticmethod
    def stage(mailbox: Mailbox, group: Group) -> None:
        """Write the GROUP row with the open batch: once, also if many clients acknowledge messages."""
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
            batch.put(Table.ACKED, row_key, seal(row_key, pack_u64(high)))
        cls.stage(mailbox, group)

    def start_of(self, mailbox: Mailbox, params: FetchParams, *, inclusive: bool) -> int:
        """The id before the first message that `params.deliver` includes.

        `inclusive`: LATEST also includes the newest message that is already stored.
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
        """All groups of the mailbox."""
        if not mailbox.groups_loaded:
            self.load(mailbox)
        unread = self._count_unread(mailbox)
        return [
            GroupSummary(
                group.name,
                group.unacked_count + unread[group.name],
                group.unacked_count,
                group.used_ms // 1000,
            )
            for group in mailbox.groups.values()
        ]

    @staticmethod
    def _count_unread(mailbox: Mailbox) -> dict[str, int]:
        """By group, the messages that it has not reached, up to GROUP_LAG_COUNT_MAX.

        The group that has read most comes first, and each group adds its own messages to those of the one
        before. So the number of groups has no influence on how many keys are read.
        """
        unread = dict.fromkeys(mailbox.groups, 0)
        rows_left = 2 * GROUP_LAG_COUNT_MAX
        for tier in range(TIERS):
            count, until_id = 0, mailbox.visible_id
            if not mailbox.counts[tier]:
                continue
            positions = []
            for name, group in mailbox.groups.items():
                position, between, rows = _count_between(mailbox, group, tier, rows_left)
                positions.append((position, name))
                unread[name] += between
                rows_left -= rows
            for position, name in sorted(positions, reverse=True):
                if position < until_id and count < GROUP_LAG_COUNT_MAX:
                    start, stop = tier_range(mailbox.id, tier, position, until_id)
                    count += len(
                        mailbox.store.keys(Table.MESSAGE, start, stop, GROUP_LAG_COUNT_MAX - count)
                    )
                    until_id = position
                unread[name] = min(unread[name] + count, GROUP_LAG_COUNT_MAX)
        return unread


def _count_between(
    mailbox: Mailbox, group: Group, tier: int, rows_max: int
) -> tuple[int, int, int]:
    """Count the waiting messages between those that a group has reached ahead. Returns the id up to which they are counted,
    their number, and the work in rows."""
    cursor = group.tiers[tier]
    position, count, rows = cursor.last_delivered_id, 0, 0
    for low, high in chain(cursor.unread_ranges, [(cursor.ahead_id, cursor.ahead_id)]):
        if position < low:
            keys = mailbox.store.keys(
                Table.MESSAGE, *tier_range(mailbox.id, tier, position, low), rows_max - rows
            )
            if len(keys) >= rows_max - rows:
                break
            count += sum(not group.has_reached(tier, int.from_bytes(key[-8:])) for key in keys)
            rows += _SEEK_ROWS + len(keys)
        position = max(position, high)
    return position, count, rows
