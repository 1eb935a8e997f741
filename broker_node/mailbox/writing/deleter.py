"""Removes messages from every table that refers to them.

A message is removed because a client deletes it, it expires, a compaction key replaces it, it moves
as a dead letter, or its mailbox needs space. Each removal has two stages:

1. `stage` or `stage_rows` puts it into the open batch, and reduces the counters of the mailbox.
2. `on_deleted` or `on_rows_deleted` makes the groups forget the message.

Until the removal is durable, reads still find the message, so another cause can try to remove it
again. `Mailbox.staged.deletions` contains its id for this time, so that it is subtracted only once.

The code for many messages slices their row keys, which is faster than unpacking them: `key[8]` is
the tier, and `key[-8:]` the msg_id.
"""

from collections.abc import Callable, Iterable
from typing import Final

from broker_node.base.callbacks import Done
from broker_node.mailbox.archive.archiver import Archiver
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox, MessageRef
from broker_node.mailbox.reading.fair_index import digest_of, last_fair_ids, stage_key_removal
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reading.replaced import is_replaced
from broker_node.mailbox.state.group import Group
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import (
    TIERS,
    ExpiryKind,
    compaction_key,
    message_key,
    unpack_compaction_value,
)
from broker_node.storage.records import MessageMetadata, unpack_message, verified_payload
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import task_in

# A deletion takes LMDB as long as writing a message of this size. The store limits its changes by
# their bytes, so a deletion counts as this many.
_REMOVAL_BYTES: Final = 256


class MessageDeleter:
    """Deletes messages from every table that refers to them."""

    def __init__(
        self,
        mailboxes: Mailboxes,
        archiver: Archiver,
        on_capacity: Callable[[Mailbox, Group], None],
    ) -> None:
        """`on_capacity` gets a group whose workers may have capacity for more messages."""
        self._on_capacity = on_capacity
        self.mailboxes = mailboxes
        self.archiver = archiver

    def delete(self, mailbox: Mailbox, msg_id: int, done: Done) -> bytes:
        """Delete one visible message, return its header, and call `done` when that is durable.

        Raises MESSAGE_NOT_FOUND, or INVALID_REQUEST if an open task still needs the message.
        """
        mailbox.check_not_stream()
        store = mailbox.store
        now_ms = self.mailboxes.clock.wall_ms()
        for tier in range(TIERS):
            row_key = message_key(mailbox.id, tier, msg_id)
            row = store.get(Table.MESSAGE, row_key) if mailbox.counts[tier] else None
            if row is None:
                continue
            # In a batch, the value None deletes a row.
            if mailbox.backend.commit.batch.tables[Table.MESSAGE].get(row_key, row) is None:
                continue
            if msg_id in mailbox.staged.deletions:
                break
            message = unpack_message(row_key, row)
            if message.expires_ms and message.expires_ms <= now_ms:
                break

            task = task_in(message.header)
            if task and self.mailboxes.events.is_waiting(mailbox, task, msg_id):
                reason = "the message belongs to a task that has not ended; cancel the task first"
                raise error("INVALID_REQUEST", reason=reason)
            deleted = MessageRef(tier, msg_id, len(row), message.expires_ms, message.key)
            with mailbox.backend.commit.atomic():
                if task:
                    self.mailboxes.events.before_task_message_deleted(mailbox, task, msg_id)
                self.stage(mailbox, deleted)
            self.mailboxes.counters.deletes += 1
            mailbox.after_commit(self._on_committed, mailbox, deleted, done)
            return message.header
        raise error("MESSAGE_NOT_FOUND")

    def delete_archived(self, mailbox: Mailbox, tier: int, msg_id: int, done: Done) -> None:
        """Like `delete`, for a message that is in a block, without reading the block's content.

        Such a message has no task, no key and no time to live.
        """
        deleted = MessageRef(tier, msg_id, 0, 0, b"")
        with mailbox.backend.commit.atomic():
            self.stage(mailbox, deleted)
        self.mailboxes.counters.deletes += 1
        mailbox.after_commit(self._on_committed, mailbox, deleted, done)

    def stage(self, mailbox: Mailbox, message: MessageRef) -> None:
        """Remove the message with the open batch. Call `on_deleted` when that is durable."""
        if not self.mailboxes.large_objects.has_links(mailbox):
            self._stage(mailbox, message)
            return
        with mailbox.backend.commit.atomic():
            self._stage(mailbox, message)
            self.mailboxes.large_objects.release_messages(mailbox, (message.msg_id,))

    def _stage(self, mailbox: Mailbox, message: MessageRef) -> None:
        tier, msg_id, size, expires_ms, key = message
        batch = mailbox.backend.commit.batch
        row_key = message_key(mailbox.id, tier, msg_id)
        batch.delete(Table.MESSAGE, row_key)
        stage_key_removal(mailbox, tier, msg_id, digest_of(mailbox, tier, msg_id))
        if mailbox.archive is not None and self.archiver.stage_deletion(mailbox, tier, msg_id):
            return  # The message is in a block, and the archiver has counted its removal.
        if msg_id in mailbox.staged.deletions:
            return  # The store still has the message, but it does not count any more.

        mailbox.staged.deletions.add(msg_id)
        mailbox.after_ack_commit(_on_durable, mailbox, (msg_id,))
        if expires_ms:
            mailbox.backend.delete_expiry(expires_ms, ExpiryKind.MESSAGE, row_key)
        # The KEY row goes too, unless a newer message, staged or stored, has taken the key.
        if key and key not in mailbox.staged.keys:
            key_row_key = compaction_key(mailbox.id, key)
            row = mailbox.backend.store.get(Table.KEY, key_row_key)
            if (
                row is not None
                and unpack_compaction_value(verified_payload(key_row_key, row))[1] == msg_id
            ):
                batch.delete(Table.KEY, key_row_key)
        mailbox.counts[tier] -= 1
        mailbox.size_bytes -= size
        if not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)

    def stage_rows(
        self, mailbox: Mailbox, rows: Iterable[tuple[Row, MessageMetadata]], *, has_expiry: bool
    ) -> int:
        """Like `stage` for many stored messages. Returns how many are removed.

        Messages that need no change in another table are removed together, in a fraction of the
        time. With `has_expiry`, the EXPIRY rows of messages with a time to live are deleted too.
        Otherwise the caller deletes them.
        """
        staged, counts = mailbox.staged.deletions, mailbox.counts
        bulk_keys: dict[bytes, None] = {}
        bulk_bytes = single_count = 0
        for (key, row), metadata in rows:
            tier, msg_id = key[8], int.from_bytes(key[-8:])
            if msg_id in staged:
                continue
            if (
                metadata.key_bytes
                or mailbox.archive is not None
                or (has_expiry and metadata.expires_ms)
            ):
                message = unpack_message(key, row)
                expires_ms = message.expires_ms if has_expiry else 0
                self.stage(mailbox, MessageRef(tier, msg_id, len(row), expires_ms, message.key))
                single_count += 1
                continue
            bulk_keys[key] = None
            bulk_bytes += len(row)
            counts[tier] -= 1
        if bulk_keys:
            bulk_ids = [int.from_bytes(key[-8:]) for key in bulk_keys]
            self._stage_keys(mailbox, bulk_keys, bulk_ids, bulk_bytes)
        return len(bulk_keys) + single_count

    def stage_plain(self, mailbox: Mailbox, rows: list[Row], size: int) -> int:
        """Like `stage_rows`, for messages of one tier that have no time to live and no key.

        `size` is the sum of their records. If any of them is already being removed, this does
        nothing and returns 0.
        """
        msg_ids = [int.from_bytes(key[-8:]) for key, _ in rows]
        if not rows or not mailbox.staged.deletions.isdisjoint(msg_ids):
            return 0
        first_key, _ = rows[0]
        mailbox.counts[first_key[8]] -= len(rows)
        self._stage_keys(mailbox, dict.fromkeys([key for key, _ in rows]), msg_ids, size)
        return len(rows)

    def _stage_keys(
        self, mailbox: Mailbox, keys: dict[bytes, None], msg_ids: list[int], size: int
    ) -> None:
        """Remove many messages together. The caller has reduced `mailbox.counts`."""
        mailbox.staged.deletions.update(msg_ids)
        mailbox.size_bytes -= size
        batch = mailbox.backend.commit.batch
        batch.update({Table.MESSAGE: keys})
        batch.bytes_staged += len(keys) * _REMOVAL_BYTES
        if last_fair_ids(mailbox):
            for key, msg_id in zip(keys, msg_ids, strict=True):
                stage_key_removal(mailbox, key[8], msg_id, digest_of(mailbox, key[8], msg_id))
        if not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)
        self.mailboxes.large_objects.release_messages(mailbox, msg_ids)
        mailbox.after_ack_commit(_on_durable, mailbox, msg_ids)

    def _on_committed(
        self, failure: Mq9Error | None, mailbox: Mailbox, message: MessageRef, done: Done
    ) -> None:
        if failure is None:
            self.on_deleted(mailbox, message)
        done(failure)

    def on_deleted(self, mailbox: Mailbox, message: MessageRef) -> None:
        """Make the groups forget a removed message. Their changed rows go with the next commit."""
        for group in mailbox.groups.values():
            if message.msg_id in group.separate_by_id():
                self._untrack(mailbox, group, message.msg_id)

    def on_rows_deleted(self, mailbox: Mailbox, keys: Iterable[bytes]) -> None:
        """Like `on_deleted`, for many messages, by their row keys."""
        ids = [(key[8], int.from_bytes(key[-8:])) for key in keys]
        for group in mailbox.groups.values():
            # A group can have a delivery only between its floor and the last id it has reached.
            reached = [
                (cursor.floor, max(cursor.last_delivered_id, cursor.ahead_id))
                for cursor in group.tiers
            ]
            for tier, msg_id in ids:
                floor, last_id = reached[tier]
                if floor < msg_id <= last_id and msg_id in group.separate_by_id():
                    self._untrack(mailbox, group, msg_id)

    def _untrack(self, mailbox: Mailbox, group: Group, msg_id: int) -> None:
        if not is_replaced(group, msg_id):  # The attempt on a replaced message continues.
            GroupStore.stage_changes(mailbox, group, group.untrack(msg_id))
            self._on_capacity(mailbox, group)


def _on_durable(_: Mq9Error | None, mailbox: Mailbox, msg_ids: Iterable[int]) -> None:
    """Forget the staged removal of these messages, which is durable or has failed."""
    mailbox.staged.deletions.difference_update(msg_ids)
