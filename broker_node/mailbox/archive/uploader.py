"""Moves the contents of old blocks into an S3-compatible store, and deletes unused objects there.

The content leaves the disk of the broker with the commit that stores the URL of its object. If
anything fails before that, the block stays as it is, and the next upload creates the same object
again. So no failure loses messages, and a new leader of a slot can continue at any time. An object
that was uploaded in vain may remain.

An object is named by its content. The local copy is deleted only after the object has been read
back, because some S3-compatible stores alter what they receive.
"""

from functools import partial
from typing import Final

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.archive.archiver import Archiver, MailboxWalk
from broker_node.storage.archive import ObjectStore, decode_block, digest_of, relocated
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    TIERS,
    archive_content_key,
    archive_key,
    object_in_key,
    pack_u64,
    unpack_message_key,
    unused_objects_range,
)
from broker_node.storage.records import unpack_state, verified_payload
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, StorageError

_LAST_ID: Final = (1 << 63) - 1
# This many unused objects are deleted at a time.
_DELETED_TOGETHER: Final = internal_bound("mailbox.uploader.deleted_together", 100)


class Uploader:
    """Uploads the blocks of one partition, one at a time.

    Its owner calls `step` every RECLAIM_TICK_S.
    """

    def __init__(self, archiver: Archiver, objects: ObjectStore) -> None:
        self._archiver = archiver
        self._mailboxes = archiver.mailboxes
        self._backend = archiver.backend
        self._clock = archiver.mailboxes.clock
        self._objects = objects
        self._after_ms = archiver.mailboxes.settings.archive_upload_after_s * 1000
        self.walk = MailboxWalk(self._backend, self._clock)
        self.is_busy = False
        self.is_closed = False

    def step(self) -> None:
        """Begin to upload the next old block, or to delete unused objects."""
        for _ in range(self.walk.per_tick):
            if self.is_busy or self.is_closed or not self._objects.is_ready():
                return
            try:
                # The first call may only end a round. After an upload, the next begins at once.
                mailbox_id = self.walk.next() or self.walk.next()
                if mailbox_id is None:
                    self._delete_unused()
                    return
                key = self._find_due(mailbox_id)
                if key:
                    self._upload(key)
            except StorageError as failure:  # A later round tries again.
                self._mailboxes.events.on_corruption(failure)

    def _find_due(self, mailbox_id: int) -> bytes:
        """Return the key of a local block of the mailbox that is due for upload, or b""."""
        store = self._backend.store
        key = pack_u64(mailbox_id)
        row = store.get(Table.STATE, key)
        if row is None:
            return b""
        size = unpack_state(key, row).size
        is_short_of_space = (
            size > self._mailboxes.settings.max_mailbox_bytes // 2 or not self._backend.is_writable
        )
        for tier in range(TIERS):
            start = archive_content_key(mailbox_id, tier, 0)
            stop = archive_content_key(mailbox_id, tier, _LAST_ID)
            for content_key in store.keys(Table.ARCHIVE, start, stop, 1):
                key = archive_key(mailbox_id, tier, unpack_message_key(content_key)[2])
                block_row = store.get(Table.ARCHIVE, key)
                if block_row is None:
                    continue  # A commit has removed the block since its content key was read.
                if is_short_of_space:
                    return key
                if decode_block(key, block_row).last_ms <= self._clock.wall_ms() - self._after_ms:
                    return key
        return b""

    def _upload(self, key: bytes) -> None:
        mailbox_id, tier, last_id = unpack_message_key(key)
        content_key = archive_content_key(mailbox_id, tier, last_id)
        row = self._backend.store.get(Table.ARCHIVE, content_key)
        if row is None:
            return
        content = verified_payload(content_key, row)
        url = f"{self._objects.url}/{mailbox_id:016x}/{tier}-{last_id}-{digest_of(content).hex()}"
        self.is_busy = True
        self._objects.write(url, content, partial(self._on_uploaded, key, url))

    def _on_uploaded(self, key: bytes, url: str, failure: Mq9Error | None) -> None:
        """Replace the local content of a block by the URL of its object."""
        self.is_busy = False
        if failure is not None or self.is_closed:
            return
        mailbox_id, tier, last_id = unpack_message_key(key)
        mailbox = self._mailboxes.by_mailbox_id(self._backend, mailbox_id)
        block = None
        if mailbox is not None and not mailbox.is_removed:
            block = self._archiver.find_block(mailbox, key)
        if mailbox is None or block is None or not block.ranges:
            # The messages of the block were deleted during the upload.
            self._archiver.stage_unused(key, url)
            self._backend.commit.then(ignore_result)
            return
        content_key = archive_content_key(mailbox_id, tier, last_id)
        self._backend.commit.batch.delete(Table.ARCHIVE, content_key)
        uploaded = msgspec.structs.replace(block, object=url)
        self._archiver.stage_block(mailbox, key, uploaded, -block.size)
        self.is_busy = True
        mailbox.after_ack_commit(self._on_moved)
        self._mailboxes.counters.archive_uploads += 1

    def _on_moved(self, _: Mq9Error | None) -> None:
        self.is_busy = False
        self.walk.repeat()  # There may be more old blocks.
        self.step()

    # --- Unused objects ---------------------------------------------------------------------------

    def _delete_unused(self) -> None:
        """Begin to delete the next objects that have been unused for long enough."""
        keys: list[bytes] = []
        for slot in list(self.walk.unused_in):
            start, stop = unused_objects_range(slot, self._clock.wall_ms())
            keys += self._backend.store.keys(
                Table.ARCHIVE, start, stop, _DELETED_TOGETHER - len(keys)
            )
            if len(keys) >= _DELETED_TOGETHER:
                break
            self.walk.unused_in.remove(slot)
        if not keys:
            return

        # A copy of the data, such as a restored backup, uses another URL. It must not delete the
        # objects of the original, but only their replicas below its own URL.
        own = {key: relocated(object_in_key(key), self._objects.url) for key in keys}
        self.is_busy = True
        self._objects.delete(list(own.values()), partial(self._on_deleted, own))

    def _on_deleted(self, urls: dict[bytes, str], deleted: set[str], refused: set[str]) -> None:
        """Forget the deleted objects. `urls` has the URL of each object, by the key of its row."""
        self.is_busy = False
        if self.is_closed:
            return
        for key, url in urls.items():
            if url in refused:
                # The cause is an object lock or a missing permission. A new row tries again later,
                # so that this object does not delay the others.
                self._archiver.stage_unused(key, url)
        self._forget([key for key, url in urls.items() if url in deleted or url in refused])

    def _forget(self, keys: list[bytes]) -> None:
        for key in keys:
            self._backend.commit.batch.delete(Table.ARCHIVE, key)
        if keys:
            self._backend.commit.then(ignore_result)
