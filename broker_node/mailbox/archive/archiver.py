"""Moves old messages into compressed blocks (broker_node/storage/archive.py).

A block consists of the oldest messages of a tier. Its rows and the deletion of its messages are one
change, which is committed and replicated like any other. The archiver works in small steps between
the requests of clients, and makes one block at a time:

    _examine      finds a complete block of messages that are old enough
    _begin        waits for the mailbox's staged changes, which may delete some of them
    _make         selects the messages that still exist and may move
    _stage        replaces their rows by the block
    _on_archived  rests after the commit, and then continues

Messages with a time to live, a key or a task stay where they are, because the broker itself changes
or deletes them. In a mailbox without an archive, only the messages with `mq9-storage: archive`
move.

Other changes wait for a block's commit, so archivers rest nine times as long as each block took.
Without this, archiving a backlog doubles SEND latency.
"""

from typing import Final

import msgspec

from broker_node.mailbox.host import ArchivePace
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox, StorageBackend
from broker_node.storage.archive import (
    Block,
    decode_block,
    digest_of,
    encode_block,
    pack_content,
    ranges_of,
)
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import (
    SEQUENCE_BITS,
    TIERS,
    archive_content_key,
    archive_key,
    pack_u64,
    shard_range,
    tier_range,
    unpack_message_key,
    unpack_u64,
    unused_object_key,
)
from broker_node.storage.records import (
    MailboxState,
    MessageMetadata,
    unpack_metadata,
    unpack_state,
    with_checksum,
)
from mq9.common.base.clock import Clock
from mq9.common.config.limits import (
    ARCHIVE_BLOCK_BYTES,
    ARCHIVE_BLOCKS_PER_SLICE,
    ARCHIVE_ROUND_S,
    ARCHIVES_PER_TICK,
    SCAN_ROW_BYTES,
    SCAN_ROWS,
    UNUSED_OBJECT_S,
)
from mq9.errors import Mq9Error, StorageError
from mq9.protocol.headers import TASK_START, is_for_archive

_LAST_ID: Final = (1 << 63) - 1
_KEY_BYTES: Final = len(archive_key(0, 0, 0))
# If fewer than a quarter of the messages can be archived, all of them stay where they are.
_SPARSE: Final = 4
# The archivers work a tenth of the time, so that other commits rarely wait for theirs.
_REST: Final = 9
_PER_TICK_MAX: Final = 256  # One step examines at most this many mailboxes of a shard.
_REMEMBERED_MAX: Final = 100_000  # The archiver remembers this many positions and mailboxes.
_TIER_END: Final = 9  # A key begins with 8 bytes for the mailbox, and one for the tier.


class MailboxWalk:
    """Visits the mailboxes with an archive again and again, without loading them."""

    def __init__(self, backend: StorageBackend, clock: Clock) -> None:
        self._backend = backend
        self._clock = clock
        self.per_tick = min(ARCHIVES_PER_TICK * backend.width, _PER_TICK_MAX)  # In mailboxes.
        # The slots in which the walk has passed rows of unused objects.
        self.unused_in: set[int] = set()
        self._position = b""  # Empty between two rounds.
        self._next_round_s = 0.0

    def next(self) -> int | None:
        """Return the id of the next mailbox, or None from the end of a round until the next."""
        start, stop = shard_range(self._backend.shard)
        if not self._position:
            now_s = self._clock.monotonic_s()
            if now_s < self._next_round_s:
                return None
            self._next_round_s = now_s + ARCHIVE_ROUND_S
            self._position = start or b"\0"
        while keys := self._backend.store.keys(Table.ARCHIVE, self._position, stop, 1):
            mailbox_id = unpack_u64(keys[0][:8])
            self._position = pack_u64(mailbox_id + 1)
            # The rows of unused objects have the sequence number 0 in place of a mailbox's.
            if mailbox_id % (1 << SEQUENCE_BITS):
                return mailbox_id
            self.unused_in.add(mailbox_id >> SEQUENCE_BITS)
        self._position = b""
        return None

    def repeat(self) -> None:
        """Begin the next round without a pause."""
        self._next_round_s = 0.0


class Archiver:
    """Archives the messages of one partition. Its owner calls `step` every RECLAIM_TICK_S."""

    def __init__(self, mailboxes: Mailboxes, pace: ArchivePace) -> None:
        self.mailboxes = mailboxes
        self._pace = pace
        self._begun_s = 0.0  # When the archiver began to make the current block.
        self.backend = mailboxes.durable
        self._block_messages = mailboxes.settings.archive_block
        # In a larger mailbox, messages move without waiting for their age.
        self._size_max = mailboxes.settings.max_mailbox_bytes // 4
        self._after_ms = mailboxes.settings.archive_after_s * 1000
        self.walk = MailboxWalk(self.backend, mailboxes.clock)
        self._is_busy = False  # A block is being made, or the archiver rests before the next.
        self._new_key = b""  # The key of the current block, until its commit returns.
        # The messages that were deleted between `_begin` and `_make`, as (mailbox id, msg_id).
        self._deleted: set[tuple[int, int]] | None = None
        self._blocks_left = 0  # How many blocks the mailbox may fill before it yields to others.
        # The last id of each mailbox when it had no complete block. Only a new message changes
        # that.
        self._seen: dict[int, int] = {}
        # By (mailbox, tier), the id up to which the messages stay where they are.
        self._passed: dict[tuple[int, int], int] = {}

    def step(self) -> None:
        """Search a few mailboxes for messages to archive."""
        # A block needs space before it frees any, so only the uploader can help a full disk.
        if not self.backend.is_writable:
            return
        if self.mailboxes.clock.monotonic_s() < self._pace.next_s:
            return
        rows = 0
        for _ in range(self.walk.per_tick):
            if self._is_busy or rows >= SCAN_ROWS:
                return
            mailbox_id = self.walk.next()
            if mailbox_id is None:
                return
            self._blocks_left = ARCHIVE_BLOCKS_PER_SLICE
            rows += self._examine(mailbox_id)

    # --- Searching --------------------------------------------------------------------------------

    def _examine(self, mailbox_id: int) -> int:
        """Begin a block if the mailbox has enough old messages. Return the work in rows."""
        try:
            key = pack_u64(mailbox_id)
            row = self.backend.store.get(Table.STATE, key)
            if row is None:  # The mailbox was removed.
                return 1
            state = unpack_state(key, row)
            if self._seen.get(mailbox_id) == state.last_id:
                return 1
            return self._examine_tiers(mailbox_id, state)
        except StorageError as failure:  # A later round tries again.
            self.mailboxes.events.on_corruption(failure)
            return 1

    def _examine_tiers(self, mailbox_id: int, state: MailboxState) -> int:
        is_large = state.size > self._size_max
        old_ms = self.mailboxes.clock.wall_ms() - self._after_ms
        needs_revisit = False  # A block may become due even without a new message.
        read = 1
        for tier in range(TIERS):
            first = self._oldest(mailbox_id, tier, 1) if state.counts[tier] else []
            if first and not is_large and self._created_ms(first[0]) > old_ms:
                needs_revisit = True
                continue
            rows = self._oldest(mailbox_id, tier, self._block_messages) if first else []
            size = sum(len(row) for _, row in rows)
            read += 1 + len(rows) + size // SCAN_ROW_BYTES
            if len(rows) < self._block_messages and size < ARCHIVE_BLOCK_BYTES:
                continue  # These messages do not fill a block yet.
            mailbox = self.mailboxes.by_mailbox_id(self.backend, mailbox_id)
            if (
                mailbox is not None
                and mailbox.archive is not None
                and (is_large or self._created_ms(rows[-1]) <= old_ms)
            ):
                self._begin(mailbox, tier, rows)
                return read
            needs_revisit = True
        if not needs_revisit:
            if len(self._seen) >= _REMEMBERED_MAX:
                self._seen.clear()
            self._seen[mailbox_id] = state.last_id
        return read

    def _oldest(self, mailbox_id: int, tier: int, limit: int) -> list[Row]:
        """Return the oldest rows of a tier that the archiver has not moved or passed yet."""
        after_id = self._passed.get((mailbox_id, tier), 0)
        last = self.backend.store.last(
            Table.ARCHIVE,
            archive_key(mailbox_id, tier, after_id),
            archive_key(mailbox_id, tier, _LAST_ID),
        )
        if last is not None:
            after_id = unpack_message_key(last[0])[2]
        start, stop = tier_range(mailbox_id, tier, after_id, _LAST_ID - 1)
        return self.backend.store.scan(Table.MESSAGE, start, stop, limit, ARCHIVE_BLOCK_BYTES)

    @staticmethod
    def _created_ms(row: Row) -> int:
        try:
            return unpack_metadata(*row).create_ms
        except StorageError:
            return 0

    # --- Making a block ---------------------------------------------------------------------------

    def _begin(self, mailbox: Mailbox, tier: int, rows: list[Row]) -> None:
        """Wait until earlier deletions are durable. `stage_deletion` remembers later ones."""
        self._begun_s = self.mailboxes.clock.monotonic_s()
        if not (mailbox.staged_ops or mailbox.staged_acks):
            self._make(None, mailbox, tier, rows)
            return
        self._is_busy = True
        self._deleted = set()
        mailbox.after_ack_commit(self._make, mailbox, tier, rows)

    def _make(self, failure: Mq9Error | None, mailbox: Mailbox, tier: int, rows: list[Row]) -> None:
        """Archive the rows that still exist and may move. If they are too few, pass them all."""
        self._is_busy = False
        deleted, self._deleted = self._deleted or set(), None
        if failure is not None or mailbox.is_removed:
            return
        existing = set(
            self.backend.store.keys(Table.MESSAGE, rows[0][0], rows[-1][0] + b"\0", len(rows))
        )
        messages: dict[bytes, MessageMetadata] = {}
        size, archives_all = 0, mailbox.definition.archive
        for key, row in rows:
            if key not in existing or (mailbox.id, int.from_bytes(key[-8:])) in deleted:
                continue
            try:
                metadata = unpack_metadata(key, row)
            except StorageError as corruption:
                self.mailboxes.report_corruption(mailbox, corruption)
                continue
            may_change = (
                metadata.expires_ms or metadata.key_bytes or metadata.header.startswith(TASK_START)
            )
            if not may_change and (archives_all or is_for_archive(metadata.header)):
                messages[key] = metadata
                size += len(row)
        if len(messages) * _SPARSE >= len(rows):
            self._stage(mailbox, tier, messages, size)
            return
        if len(self._passed) >= _REMEMBERED_MAX:
            self._passed.clear()
        self._passed[mailbox.id, tier] = int.from_bytes(rows[-1][0][-8:])

    def _stage(
        self, mailbox: Mailbox, tier: int, messages: dict[bytes, MessageMetadata], size: int
    ) -> None:
        """Replace messages by a block. `size` is the total size of their rows."""
        archived = list(messages.values())
        ids = [int.from_bytes(key[-8:]) for key in messages]
        ranges = ranges_of(ids)
        content = pack_content(
            mailbox.id, tier, ranges, [metadata.payload for metadata in archived]
        )
        batch = self.backend.commit.batch
        batch.update({Table.MESSAGE: dict.fromkeys(messages)})
        content_key = archive_content_key(mailbox.id, tier, ids[-1])
        batch.put(Table.ARCHIVE, content_key, with_checksum(content_key, content))
        self._new_key = archive_key(mailbox.id, tier, ids[-1])
        block = Block(
            ranges, archived[0].create_ms, archived[-1].create_ms, len(content), digest_of(content)
        )
        self.stage_block(mailbox, self._new_key, block, len(content) - size)
        self._count_archived(mailbox, len(messages))
        self._is_busy = True
        mailbox.after_commit(self._on_archived, mailbox, len(messages))
        # In the open batch, a deleted row means that a client has deleted the message. So this
        # batch must close now.
        self.backend.commit.close_batch()

    def _on_archived(self, failure: Mq9Error | None, mailbox: Mailbox, count: int) -> None:
        self._is_busy = False
        self._new_key = b""
        if failure is not None or mailbox.is_removed:
            return
        self.mailboxes.counters.archived += count
        self._blocks_left -= 1
        now_s = self.mailboxes.clock.monotonic_s()
        if mailbox.size_bytes <= self._size_max:
            self._pace.next_s = now_s + _REST * (now_s - self._begun_s)
        if self._blocks_left:
            self._is_busy = True
            self.mailboxes.timers.at(self._pace.next_s, self._continue, mailbox)

    def _continue(self, mailbox: Mailbox) -> None:
        """Continue after the rest, unless a block of another partition has extended it."""
        if self.mailboxes.clock.monotonic_s() < self._pace.next_s:
            self.mailboxes.timers.at(self._pace.next_s, self._continue, mailbox)
            return
        self._is_busy = False
        self._examine(mailbox.id)
        self.step()  # The next mailbox need not wait for a tick.

    # --- Changing a block -------------------------------------------------------------------------

    def stage_deletion(self, mailbox: Mailbox, tier: int, msg_id: int) -> bool:
        """Stage the removal of a message from its block. Return False if it is not archived.

        The caller must then call `after_commit` or `after_ack_commit` of the mailbox.
        """
        key = archive_key(mailbox.id, tier, msg_id)
        blocks = self.backend.store.scan(
            Table.ARCHIVE, key, archive_key(mailbox.id, tier, _LAST_ID), 1
        )
        # The message can also be in the block whose commit has not returned yet.
        candidates = [row_key for row_key, _ in blocks] + [self._new_key]
        for block_key in candidates:
            block = self.find_block(mailbox, block_key)
            is_same_tier = block_key[:_TIER_END] == key[:_TIER_END]
            if block is not None and is_same_tier and msg_id in block:
                break
        else:
            if self._deleted is not None:
                self._deleted.add((mailbox.id, msg_id))
            return False

        mailbox.counts[tier] -= 1
        self._count_archived(mailbox, -1)
        rest = msgspec.structs.replace(
            block, ranges=ranges_of(each for each in block.ids() if each != msg_id)
        )
        if rest.ranges:
            self.stage_block(mailbox, block_key, rest)
            return True

        # The block is empty. Its content frees space on this disk, unless it was uploaded.
        batch = self.backend.commit.batch
        self.stage_block(mailbox, block_key, rest, 0 if block.object else -block.size)
        batch.delete(Table.ARCHIVE, block_key)
        batch.delete(Table.ARCHIVE, archive_content_key(*unpack_message_key(block_key)))
        if block.object:
            self.stage_unused(block_key, block.object)
        return True

    def find_block(self, mailbox: Mailbox, key: bytes) -> Block | None:
        """Return the block in an ARCHIVE row, with all staged changes, or None."""
        if not (mailbox.staged_ops or mailbox.staged_acks):
            mailbox.staged.blocks.clear()  # The store has all changes.
        staged = mailbox.staged.blocks.get(key)
        if staged is not None:
            return staged
        row = self.backend.store.get(Table.ARCHIVE, key) if key else None
        return None if row is None else decode_block(key, row)

    def stage_block(self, mailbox: Mailbox, key: bytes, block: Block, difference: int = 0) -> None:
        """Stage the row of a block. `difference` is how much the mailbox grows on this disk."""
        self.backend.commit.batch.put(Table.ARCHIVE, key, with_checksum(key, encode_block(block)))
        mailbox.staged.blocks[key] = block
        mailbox.size_bytes += difference
        if not mailbox.is_state_dirty:
            self.backend.mark_dirty(mailbox)

    def _count_archived(self, mailbox: Mailbox, messages: int) -> None:
        """Add `messages` to the number of archived messages in the mailbox's definition."""
        definition = mailbox.definition
        if definition.has_archived:
            mailbox.define(
                msgspec.structs.replace(definition, archived=definition.archived + messages)
            )
            self.mailboxes.stage_definition(mailbox)

    def stage_removal(self, key: bytes) -> None:
        """Release the object of an ARCHIVE row that the caller deletes with its mailbox."""
        is_block_row = len(key) == _KEY_BYTES and key[8] < TIERS
        if is_block_row:
            row = self.backend.store.get(Table.ARCHIVE, key)
            block = decode_block(key, row) if row is not None else Block()
            if block.object:
                self.stage_unused(key, block.object)

    def stage_unused(self, row_key: bytes, url: str) -> None:
        """Mark an object that no block needs, so that the uploader deletes it later.

        `row_key` is the key of the row that has named the object.
        """
        slot = None if self.backend.shard is None else int.from_bytes(row_key[:2])
        key = unused_object_key(slot, self.mailboxes.clock.wall_ms() + UNUSED_OBJECT_S * 1000, url)
        self.backend.commit.batch.put(Table.ARCHIVE, key, with_checksum(key, b""))
