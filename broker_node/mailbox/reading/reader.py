"""Reads messages in order, without changing anything.

QUERY, a FETCH without a group, and the search for the start of a new group use this module.
"""

import heapq
from collections.abc import Generator, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from broker_node.base.scans import Scan
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.snapshots import (
    Snapshot,
    Snapshots,
    being_replaced,
    committed_rows,
)
from broker_node.mailbox.reading.tag_gaps import TagGaps
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, message_key, tier_range
from broker_node.storage.records import message_size, pack_message, unpack_message
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import FETCH_BYTES_MAX, QUERY_SCAN_MAX, SCAN_ROW_BYTES
from mq9.errors import NotLoaded, StorageError
from mq9.protocol.headers import without_tokens
from mq9.protocol.message import Fetched, StoredMessage
from mq9.protocol.returned import is_for_one_group

if TYPE_CHECKING:
    from broker_node.mailbox.state.fetch_request import FetchParams

_CHUNK: Final = internal_bound("mailbox.reader.chunk", 128)  # How many rows are read at a time.
# How many expired messages a search for the oldest or the newest one passes in a tier. These are
# no internal bounds: they change the result until the reclaimer has deleted the messages.
_EXPIRED_AT_START_MAX: Final = 128
_EXPIRED_AT_END_MAX: Final = 1000


class Query(NamedTuple):
    """Selects the first messages after an id that have all tags."""

    tags: tuple[bytes, ...]
    after_id: int
    limit: int
    bytes_max: int = FETCH_BYTES_MAX


def has_tags(message: StoredMessage, tags: tuple[bytes, ...]) -> bool:
    """Whether the message has all of the tags."""
    if not tags:
        return True
    message_tags = message.tags.split(b",")
    return all(tag in message_tags for tag in tags)


def may_be_cut(messages: list[Fetched], limit: int) -> bool:
    """Whether `MessageReader.stateless` has stopped at a limit with these messages."""
    size_bytes = sum(message_size(each.message) for each in messages)
    return len(messages) >= limit or size_bytes >= FETCH_BYTES_MAX


def _may_have(mailbox: Mailbox, tier: int, snapshot: Snapshot | None = None) -> bool:
    """Whether a reader may find a message in a tier. `counts` lacks the replaced messages."""
    if mailbox.counts[tier] or mailbox.staged.replaced:
        return True
    return snapshot is not None and tier in snapshot.tiers


class MessageReader:
    """Reads the live messages of one partition: those that are visible and have not expired."""

    def __init__(self, mailboxes: Mailboxes) -> None:
        self.mailboxes = mailboxes
        self.snapshots = Snapshots()
        self._gaps = TagGaps()

    def live(
        self, mailbox: Mailbox, row_key: bytes, row: bytes, now_ms: int
    ) -> StoredMessage | None:
        """Return the message in a row, or None if it has expired or is corrupt.

        Corruption is reported. It raises DATA_DAMAGED if another broker has the record intact,
        because a client or a group would otherwise continue as if the message did not exist.
        """
        try:
            message = unpack_message(row_key, row)
        except StorageError as failure:
            self.mailboxes.report_corruption(mailbox, failure)
            if self.mailboxes.events.has_intact_replica():
                raise
            return None
        if message.expires_ms and message.expires_ms <= now_ms:
            return None
        if b"~" in message.header:  # Earlier releases stored owner tokens in headers.
            return message._replace(header=without_tokens(message.header))
        return message

    @staticmethod
    def id_after(row_key: bytes, row: bytes, after_id: int) -> int:
        """Return the id after which to continue, if the next row has no live message.

        The id of a corrupt row may be wrong, and could make a reader skip or repeat messages. So
        the reader advances by only one id past `after_id` then.
        """
        try:
            unpack_message(row_key, row)
        except StorageError:
            return after_id + 1
        return int.from_bytes(row_key[-8:], "big")

    def read(self, mailbox: Mailbox, tier: int, msg_id: int, now_ms: int) -> StoredMessage | None:
        """Return one message, or None if it no longer exists."""
        row_key = message_key(mailbox.id, tier, msg_id)
        row = mailbox.store.get(Table.MESSAGE, row_key)
        return None if row is None else self.live(mailbox, row_key, row, now_ms)

    def read_committed(
        self, mailbox: Mailbox, tier: int, msg_id: int, now_ms: int
    ) -> StoredMessage | None:
        """Like `read`, but a message exists until its replacement is committed."""
        row_key = message_key(mailbox.id, tier, msg_id)
        row = mailbox.store.get(Table.MESSAGE, row_key)
        if row is None and (old := mailbox.staged.replaced.get(msg_id)):
            row = pack_message(row_key, old.message)
        return None if row is None else self.live(mailbox, row_key, row, now_ms)

    def tags_of(self, mailbox: Mailbox, tier: int, msg_id: int) -> bytes | None:
        """Return the tags of one message, or None if it no longer exists."""
        message = self.read(mailbox, tier, msg_id, self.mailboxes.clock.wall_ms())
        return None if message is None else message.tags

    def tags_between(
        self, mailbox: Mailbox, after_id: int, until_id: int
    ) -> set[tuple[int, bytes]]:
        """Return the tier and the tags of the live messages after one id and up to another."""
        found: set[tuple[int, bytes]] = set()
        for tier in range(TIERS):
            for _, _, message, _ in self.tier(mailbox, tier, after_id, until_id):
                if isinstance(message, NotLoaded):
                    raise message
                if message is not None:
                    found.add((tier, message.tags))
        return found

    def tier(
        self,
        mailbox: Mailbox,
        tier: int,
        after_id: int,
        until_id: int | None = None,
        snapshot: Snapshot | None = None,
    ) -> Iterator[tuple[int, int, StoredMessage | NotLoaded | None, int]]:
        """Yield (msg_id, tier, message, record size) for the rows of a tier after `after_id`.

        The message is None if it has expired or is corrupt, so that the caller can count the rows
        that it reads. If it is NotLoaded, the caller must wait for the download, and can then
        continue to iterate. A caller that takes several iterations needs a `snapshot`.
        """
        if not _may_have(mailbox, tier, snapshot):
            return
        now_ms = self.mailboxes.clock.wall_ms()
        until_id = mailbox.visible_id if until_id is None else until_id
        while after_id < until_id:
            span = after_id, until_id
            try:
                if snapshot is None:
                    rows = committed_rows(mailbox, tier, *span, _CHUNK, FETCH_BYTES_MAX)
                else:
                    rows = snapshot.rows(mailbox, tier, span, _CHUNK, FETCH_BYTES_MAX)
            except NotLoaded as missing:
                yield after_id, tier, missing, 0
                continue
            for row_key, row in rows:
                message = self.live(mailbox, row_key, row, now_ms)
                if message is None:
                    after_id = self.id_after(row_key, row, after_id)
                    yield after_id, tier, None, len(row)
                    continue
                after_id = int.from_bytes(row_key[-8:], "big")
                yield after_id, tier, message, len(row)
            if not rows:
                return

    def by_id(
        self, mailbox: Mailbox, after_id: int, snapshot: Snapshot
    ) -> Iterator[tuple[int, int, StoredMessage | NotLoaded | None, int]]:
        """Like `tier`, for all tiers in the order of the ids, up to the end of a snapshot."""
        end_id = snapshot.end_id
        # The ids of all tiers are different, so the merge never compares the fields after them.
        return heapq.merge(
            *(self.tier(mailbox, tier, after_id, end_id, snapshot) for tier in range(TIERS))
        )

    def _matches(
        self,
        mailbox: Mailbox,
        tier: int,
        after_id: int,
        snapshot: Snapshot,
        tags: tuple[bytes, ...],
    ) -> Iterator[tuple[int, int, StoredMessage | NotLoaded | None, int]]:
        """Like `tier`, with None for a message without the tags. It skips and records gaps."""
        gaps, until_id = self._gaps.of(mailbox.id, tier, tags), snapshot.end_id
        while after_id < until_id:
            # A later reader may have recorded a gap where this one still has a replaced message.
            gap = None if tier in snapshot.tiers else gaps.next_after(after_id)
            low, high = gap or (until_id, until_id)
            stop_id = min(low, until_id)
            matched_id = after_id
            for msg_id, _, message, size in self.tier(mailbox, tier, after_id, stop_id, snapshot):
                if not isinstance(message, StoredMessage):
                    yield msg_id, tier, message, size
                elif has_tags(message, tags):
                    gaps.add(matched_id, msg_id - 1)
                    matched_id = msg_id
                    yield msg_id, tier, message, size
                else:
                    yield msg_id, tier, None, size
            gaps.add(matched_id, stop_id)
            after_id = high

    def stateless(
        self, mailbox: Mailbox, after_id: int, params: FetchParams, messages: list[Fetched]
    ) -> Scan:
        """Scan for a FETCH without a group: add the next messages to `messages`, by tier."""
        # Messages can arrive between two iterations. Those of a later tier would then be returned
        # without those of an earlier one, and a reader that continues after them would skip these.
        snapshot = self.snapshots.open(mailbox)
        try:
            yield from self._by_tier(mailbox, after_id, params, messages, snapshot)
        finally:
            self.snapshots.close(snapshot)
        snapshot.check()

    def _by_tier(
        self,
        mailbox: Mailbox,
        after_id: int,
        params: FetchParams,
        messages: list[Fetched],
        snapshot: Snapshot,
    ) -> Scan:
        budget = FETCH_BYTES_MAX
        rows = 0
        for tier in range(TIERS):
            if not (params.tiers >> tier) & 1 or not _may_have(mailbox, tier, snapshot):
                continue
            tier_after_id = max(after_id, params.after[tier])
            if params.tags:
                found = self._matches(mailbox, tier, tier_after_id, snapshot, params.tags)
            else:
                found = self.tier(mailbox, tier, tier_after_id, snapshot.end_id, snapshot)
            for msg_id, _, message, size in found:
                rows += 1 + size // SCAN_ROW_BYTES
                if isinstance(message, NotLoaded):
                    yield message
                elif message is not None and not is_for_one_group(message.header):
                    messages.append(Fetched(tier, msg_id, message, 0))
                    budget -= message_size(message)  # `may_be_cut` counts the same.
                    if len(messages) >= params.limit or budget <= 0:
                        yield rows
                        return
                if rows >= _CHUNK:
                    yield rows
                    rows = 0
        yield rows

    def query(
        self,
        mailbox: Mailbox,
        tags: tuple[bytes, ...],
        after_id: int,
        limit: int,
        messages: list[Fetched],
        bytes_max: int = FETCH_BYTES_MAX,
    ) -> Generator[int | NotLoaded, None, int]:
        """Scan for a QUERY: add up to `limit` messages with all `tags` to `messages`, by id.

        The result is the id up to which it has read. The last message may exceed `bytes_max`.
        """
        snapshot = self.snapshots.open(mailbox)
        try:
            query = Query(tags, after_id, limit, bytes_max)
            return (yield from self.query_in(mailbox, snapshot, query, messages))
        finally:
            self.snapshots.close(snapshot)

    def query_in(
        self, mailbox: Mailbox, snapshot: Snapshot, query: Query, messages: list[Fetched]
    ) -> Generator[int | NotLoaded, None, int]:
        """Like `query`, up to the end of the caller's snapshot."""
        tags, after_id, limit, budget = query
        rows = 0
        read_id = max(after_id, snapshot.end_id)
        rows_read = 0
        for msg_id, tier, message, size in self.by_id(mailbox, after_id, snapshot):
            if isinstance(message, NotLoaded):
                yield message
                continue  # A page that ended here might not have advanced.
            rows_read += 1
            if message is not None and has_tags(message, tags):
                messages.append(Fetched(tier, msg_id, message, 0))
                budget -= size
            if len(messages) >= limit or budget <= 0 or rows_read >= QUERY_SCAN_MAX:
                read_id = msg_id
                break
            rows += 1 + size // SCAN_ROW_BYTES
            if rows >= _CHUNK:
                yield rows
                rows = 0
        snapshot.check()
        yield rows
        return read_id

    def newest_id(self, mailbox: Mailbox) -> int:
        """Return the highest id of a live message, or 0.

        To limit the work, this ignores a tier that ends with many expired messages.
        """
        now_ms = self.mailboxes.clock.wall_ms()
        newest = 0
        if mailbox.archive is not None:
            newest = mailbox.archive.last_id(mailbox.id, mailbox.visible_id)
        for tier in range(TIERS):
            if replaced := being_replaced(mailbox, tier, newest, mailbox.visible_id):
                newest, _ = replaced[-1]
            if not mailbox.counts[tier]:
                continue
            until_id = mailbox.visible_id
            for _ in range(_EXPIRED_AT_END_MAX):
                if until_id <= newest:
                    break
                row = mailbox.backend.store.last(
                    Table.MESSAGE,
                    *tier_range(mailbox.id, tier, max(newest, mailbox.purged_id), until_id),
                )
                if row is None:
                    break
                msg_id = int.from_bytes(row[0][-8:], "big")
                if self.live(mailbox, *row, now_ms) is not None:
                    newest = msg_id
                until_id = msg_id - 1
        return newest

    def oldest_ms(self, mailbox: Mailbox) -> int:
        """Return the earliest create time of a live message, or 0 if there is none.

        This ignores a tier that begins with many expired messages. An archived message has the time
        of its block.
        """
        if mailbox.archive is not None:
            archived = (self._first(mailbox, tier, 0, mailbox.visible_id) for tier in range(TIERS))
            return min((create_ms for _, create_ms in filter(None, archived)), default=0)
        firsts = (
            message
            for tier in range(TIERS)
            for _, _, message, _ in islice(self.tier(mailbox, tier, 0), _EXPIRED_AT_START_MAX)
        )
        return min(
            (message.create_ms for message in firsts if isinstance(message, StoredMessage)),
            default=0,
        )

    def first_id_at(self, mailbox: Mailbox, time_ms: int) -> int:
        """Return the first id created at or after `time_ms`, or else the next new id.

        Create times never decrease in a mailbox, so a binary search in each tier finds the message.
        """
        first = mailbox.visible_id + 1
        for tier in range(TIERS):
            replaced = being_replaced(mailbox, tier, 0, first - 1)
            first = next((each for each, old in replaced if old.create_ms >= time_ms), first)
            low, high = 1, first
            while low < high and mailbox.counts[tier]:
                middle = (low + high) // 2
                found = self._first(mailbox, tier, middle - 1, high - 1, time_ms)
                if found is None:
                    high = middle
                    continue
                msg_id, create_ms = found
                if create_ms >= time_ms:
                    # The tier has no message between `middle` and this one.
                    first = min(first, msg_id)
                    high = middle
                else:
                    low = msg_id + 1
        return first

    @staticmethod
    def _first(
        mailbox: Mailbox, tier: int, after_id: int, until_id: int, compared_ms: int = 0
    ) -> tuple[int, int] | None:
        """Return the id and create time of the first message in (after_id, until_id], or None.

        The time of an archived message is not exact, but it is on the correct side of
        `compared_ms`; see `ArchiveReader.created_ms`.
        """
        between = tier_range(mailbox.id, tier, after_id, until_id)
        if mailbox.archive is not None:
            for key in mailbox.archive.keys(Table.MESSAGE, *between, 1):
                return int.from_bytes(key[-8:], "big"), mailbox.archive.created_ms(key, compared_ms)
        else:
            for key, row in mailbox.store.scan(Table.MESSAGE, *between, 1):
                return int.from_bytes(key[-8:], "big"), unpack_message(key, row).create_ms
        return None
