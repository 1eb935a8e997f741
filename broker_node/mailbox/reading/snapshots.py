"""Gives readers the old message of a key for as long as they cannot get the new one.

A replacement removes one row and adds another with a higher id. A reader that ends below this id
would find neither, in two cases (docs/design/mailboxes.md#message-keys):

- The store has the replacement, but its commit has not returned. `committed_rows` adds the message.
- It was committed while a read of several iterations or pages was under way. That read has a
  `Snapshot`.

Between two pages, the snapshot serves the loop that passes `end_id`. Such snapshots are a cache of
32 entries and 8 MiB per shard. A new leader has none, and one that would need the file of a
replaced message is dropped. The reply then moves `end_id` to the newest message, so the loop gets
the new value. A bucket that is read as a mailbox follows the same rules.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from heapq import merge
from typing import Final

from sortedcontainers import SortedDict

from broker_node.mailbox.model import Mailbox
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import mailbox_range, message_key, tier_range
from broker_node.storage.records import message_size, pack_message
from mq9.common.config.bounds import internal_bound
from mq9.errors import error
from mq9.protocol.headers import object_in
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL

# The snapshots of a partition that wait for the request for their next page, and their messages.
_PARKED_MAX: Final = internal_bound("reply.snapshots.parked", 32)
_PARKED_BYTES_MAX: Final = 8 * 1024 * 1024
_RUNNING_BYTES_MAX: Final = 64 * 1024 * 1024  # of a snapshot whose request is being processed
_ENTRY_BYTES: Final = 400  # the memory of a kept message, without its content
_MESSAGE: Final = Table.MESSAGE  # reading a member of an enum is slow

_Kept = tuple[int, StoredMessage]  # with its id


def committed_rows(
    mailbox: Mailbox, tier: int, after_id: int, until_id: int, limit: int, bytes_max: int
) -> list[Row]:
    """Scan the messages of a tier, including those whose replacement is not committed."""
    start, stop = tier_range(mailbox.id, tier, after_id, until_id)
    rows = mailbox.store.scan(_MESSAGE, start, stop, limit, bytes_max)
    if not mailbox.staged.replaced and mailbox.stream is None:
        return rows
    replaced = being_replaced(mailbox, tier, after_id, until_id)
    return _merged(rows, _packed(mailbox, tier, replaced), limit, bytes_max) if replaced else rows


def being_replaced(mailbox: Mailbox, tier: int, after_id: int, until_id: int) -> list[_Kept]:
    """Return the messages in (after_id, until_id] whose replacement is staged, by id."""
    candidates: Iterable[_Kept]
    if mailbox.stream is not None and tier == NORMAL:
        candidates = mailbox.stream.being_replaced().items()
    else:
        replaced = mailbox.staged.replaced.items()
        candidates = ((msg_id, old.message) for msg_id, old in replaced if old.row.tier == tier)
    return sorted(each for each in candidates if after_id < each[0] <= until_id)


def _packed(mailbox: Mailbox, tier: int, messages: Iterable[_Kept]) -> Iterator[Row]:
    for msg_id, message in messages:
        row_key = message_key(mailbox.id, tier, msg_id)
        yield row_key, pack_message(row_key, message)


def _merged(scanned: list[Row], kept: Iterable[Row], limit: int, bytes_max: int) -> list[Row]:
    """Merge sorted rows into the result of a scan that had the same limits.

    If a limit has ended the scan, it ends the result no later, so no stored row is skipped.
    """
    rows: list[Row] = []
    for row_key, record in merge(scanned, kept):
        if rows and rows[-1][0] == row_key:
            continue  # The store does not have the replacement yet.
        rows.append((row_key, record))
        bytes_max -= len(record)
        if len(rows) >= limit or bytes_max <= 0:
            break
    return rows


@dataclass(slots=True, eq=False)
class Snapshot:
    """The messages up to `end_id` that were replaced since this was the newest visible id."""

    mailbox_id: int
    end_id: int
    tiers: dict[int, SortedDict[int, StoredMessage]] = field(default_factory=dict)
    size_bytes: int = 0
    has_file: bool = False  # The file of a replaced message is released, and is not kept here.

    def add(self, tier: int, msg_id: int, message: StoredMessage) -> None:
        self.size_bytes += message_size(message) + _ENTRY_BYTES
        self.has_file |= bool(object_in(message.header))
        if self.size_bytes > _RUNNING_BYTES_MAX:
            return
        if tier not in self.tiers:
            self.tiers[tier] = SortedDict()
        self.tiers[tier][msg_id] = message

    def check(self) -> None:
        """Raise UNAVAILABLE if a replaced message could not be kept."""
        if self.size_bytes > _RUNNING_BYTES_MAX:
            reason = "too many messages were replaced while the mailbox was being read, retry"
            raise error("UNAVAILABLE", reason=reason)

    def between(self, tier: int, after_id: int, until_id: int) -> Iterator[_Kept]:
        """Yield the kept messages in (after_id, until_id]. Use them within the same iteration."""
        if messages := self.tiers.get(tier):
            for msg_id in messages.irange(after_id + 1, until_id):
                yield msg_id, messages[msg_id]

    def first_id_at(self, time_ms: int, after_id: int, stored_id: int) -> int:
        """Correct `stored_id`, the first message since a time, by the kept ones after an id."""
        for tier in self.tiers:
            kept = self.between(tier, after_id, stored_id)
            stored_id = next((each for each, old in kept if old.create_ms >= time_ms), stored_id)
        return stored_id

    def rows(
        self, mailbox: Mailbox, tier: int, span: tuple[int, int], limit: int, bytes_max: int
    ) -> list[Row]:
        """Like `committed_rows` for the ids in (span[0], span[1]], with the kept messages."""
        rows = committed_rows(mailbox, tier, *span, limit, bytes_max)
        if tier not in self.tiers:
            return rows
        return _merged(rows, _packed(mailbox, tier, self.between(tier, *span)), limit, bytes_max)


class Snapshots:
    """The snapshots of one partition. The *parked* ones are a cache: a reader can do without."""

    def __init__(self) -> None:
        self.by_mailbox: defaultdict[int, list[Snapshot]] = defaultdict(list)
        self._parked: list[Snapshot] = []  # oldest first

    def open(self, mailbox: Mailbox) -> Snapshot:
        """Begin a snapshot of the visible messages. `close` or `park` must follow."""
        snapshot = Snapshot(mailbox.id, mailbox.visible_id)
        self.by_mailbox[mailbox.id].append(snapshot)
        return snapshot

    def resume(self, mailbox: Mailbox, end_id: int) -> Snapshot:
        """Like `open`, for a later page of a read that ends at `end_id`.

        If its snapshot is gone, and a key may have been replaced since, the result has a later end.
        """
        for parked in self._parked:
            if (parked.mailbox_id, parked.end_id) == (mailbox.id, end_id):
                self._parked.remove(parked)
                return parked
        replaced_at_id = max(mailbox.hints.replaced_at_id, mailbox.last_id_at_load)
        may_lack_key = replaced_at_id > end_id and _has_keys(mailbox)
        snapshot = self.open(mailbox)
        if not may_lack_key:
            snapshot.end_id = min(end_id, snapshot.end_id)
        return snapshot

    def close(self, snapshot: Snapshot) -> None:
        snapshots = self.by_mailbox[snapshot.mailbox_id]
        snapshots.remove(snapshot)
        if not snapshots:
            del self.by_mailbox[snapshot.mailbox_id]

    def park(self, mailbox: Mailbox, snapshot: Snapshot) -> None:
        """Keep a snapshot for the next page of its reader."""
        if not _has_keys(mailbox):
            self.close(snapshot)
            return
        self._parked.append(snapshot)
        self._trim()

    def on_replaced(self, mailbox: Mailbox, tier: int, messages: Iterable[_Kept]) -> None:
        """Keep messages whose replacement is now committed, for the readers that began earlier."""
        mailbox.hints.replaced_at_id = mailbox.last_id
        snapshots = self.by_mailbox.get(mailbox.id)
        if not snapshots:
            return
        has_grown = False
        for msg_id, message in messages:
            for snapshot in snapshots:
                if msg_id <= snapshot.end_id:
                    snapshot.add(tier, msg_id, message)
                    has_grown = True
        if has_grown:
            self._trim()

    def _trim(self) -> None:
        """Drop the oldest parked snapshots above the limits, and those that lack a file."""
        size_bytes = sum(each.size_bytes for each in self._parked)
        for snapshot in list(self._parked):
            is_full = len(self._parked) > _PARKED_MAX or size_bytes > _PARKED_BYTES_MAX
            if is_full or snapshot.has_file:
                size_bytes -= snapshot.size_bytes
                self._parked.remove(snapshot)
                self.close(snapshot)


def _has_keys(mailbox: Mailbox) -> bool:
    """Whether a new message can replace one that the mailbox has."""
    if mailbox.stream is not None:
        return mailbox.stream.has_keys
    return bool(mailbox.backend.store.keys(Table.KEY, *mailbox_range(mailbox.id), 1))
