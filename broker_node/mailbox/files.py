"""Objects: files that are too large for a message, and are stored in parts.

broker_node/storage/object_rows.py shows the rows. Objects are reference-counted. Each *owner* (an
upload, a message, a result or a task) has a *link*, which charges the size of the object to the
owner's mailbox. An object exists while any link refers to it.

    event                     effect
    the first part            makes a link for the upload, until OBJECT_UNUSED_S after the last part
    a SEND, or a result       takes over this link (`find_upload`, `attach`)
    a copy of the message     gets its own link (`hold`): a dead letter, a session, the next agent
    a task with mq9-files     gets such a link for each file, wherever that file is
    the removal of an owner   ends its link (`release`)

The *header* of the object counts one *hold* for each link. If the header is in another slot, the
begin and the end of a hold travel there as transfers. The end of the last hold deletes the header,
and the reclaimer then deletes the parts.

The count must not reach 0 while a link exists anywhere. Two rules ensure this:

- A link sends the begin of its copies' holds before its own end.
- The end of a hold can arrive from one slot before its begin arrives from another. So each hold has
  a random number and a row with its own balance, and the header counts only positive balances. The
  hold of the upload has the number 0.

A method that stages a change needs an atomic block around it and the change of the owner.
"""

import secrets
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import Mailbox, StorageBackend
from broker_node.mailbox.unused import count_unused
from broker_node.storage.interface import Table
from broker_node.storage.layout import SEQUENCE_BITS, ExpiryKind, pack_u64
from broker_node.storage.object_rows import (
    ObjectHeader,
    ObjectLink,
    ObjectRow,
    UploadLink,
    decode_header,
    decode_link,
    decode_upload,
    header_key,
    hold_key,
    link_key,
    link_range,
    message_link_key,
    part_key,
)
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.base.clock import Clock
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    OBJECT_PARTS_MAX,
    OBJECT_UNUSED_S,
    POLICY_SEARCH_BYTES_MAX,
    RECLAIM_PER_TICK,
)
from mq9.errors import Mq9Error, StorageError, error

# The changes of a hold. These values are stored and sent, in `Transfer.hold_change`.
HOLD_BEGINS: Final = 1
HOLD_ENDS: Final = -1

ROWS_PER_LINK: Final = 8  # rows that the end of a link changes
# parts that the reclaimer deletes with one commit: 32 MiB
_PARTS_PER_STEP: Final = internal_bound("mailbox.files.parts_per_step", 64)
_SEARCHED_PARTS_MAX: Final = 256  # parts that are read for the content policy
_encode: Final = msgspec.msgpack.Encoder().encode


class LargeObjects:
    """The objects of one partition, and its links to objects anywhere."""

    def __init__(
        self,
        clock: Clock,
        on_corruption: Callable[[StorageError], None],
        send_hold: Callable[[StorageBackend, int | None, ObjectLink, int], None],
    ) -> None:
        """`send_hold` gets the slot of a link, the link, and HOLD_BEGINS or HOLD_ENDS."""
        self._clock = clock
        self._on_corruption = on_corruption
        self.send_hold = send_hold
        # Whether an account is cut off from this broker, and will continue its uploads later.
        self.is_interrupted: Callable[[str], bool] = lambda _account: False

    # --- Parts ------------------------------------------------------------------------------------

    @staticmethod
    def header(backend: StorageBackend, address: bytes, digest: bytes) -> ObjectHeader | None:
        """Return the latest header of an object, or None if it is missing or in another shard."""
        if not backend.has_address(address):
            return None
        payload = _read(backend, header_key(backend.slot_of(address), digest))
        return None if payload is None else decode_header(payload)

    def _intact_header(
        self, backend: StorageBackend, address: bytes, digest: bytes
    ) -> ObjectHeader | None:
        """Like `header`, for use in the middle of a change, which must not fail."""
        if not backend.has_address(address):
            return None
        payload = self._read_intact(backend, header_key(backend.slot_of(address), digest))
        return None if payload is None else decode_header(payload)

    def _read_intact(self, backend: StorageBackend, key: bytes) -> bytes | None:
        """Read a row, and treat a corrupt one as missing, so that its owner can still be removed.

        The parts of the object then stay.
        """
        try:
            return _read(backend, key)
        except StorageError as failure:
            self._on_corruption(failure)
            return None

    @staticmethod
    def read_part(backend: StorageBackend, header: ObjectHeader, part: int) -> bytes | None:
        """Return the bytes of a part, or None if it is missing."""
        return _read(backend, part_key(header.mailbox, header.number, part))

    def put(self, mailbox: Mailbox, digest: bytes, part: int, data: bytes, account: str) -> None:
        """Stage a new part of an object that is not closed.

        The whole upload counts for the account of its latest part.
        """
        backend = mailbox.backend
        header = self.header(backend, mailbox.address, digest)
        if header is None:
            header = ObjectHeader(mailbox.address, mailbox.id, secrets.randbits(63), holds=1)
            _write(backend, hold_key(mailbox.slot, digest, 0), _encode(1))
        header.size += len(data)
        header.parts += 1
        header.end = max(header.end, part + 1)
        link = UploadLink(header.address, digest, header.size, header.parts, account=account)
        self._set_link(mailbox, _upload_key(mailbox, digest), link)
        _write(backend, part_key(header.mailbox, header.number, part), data)
        _set_header(backend, digest, header, self._clock.wall_ms() + OBJECT_UNUSED_S * 1000)

    def beginning(self, backend: StorageBackend, link: ObjectLink) -> bytes:
        """Return the first bytes of an object, for the content policy to search.

        The result is either the whole object, or one byte longer than the policy's limit. That
        length tells the policy that it has not seen everything, so a shorter result is padded.
        """
        header = self.header(backend, link.address, link.digest)  # None: it is in another shard
        found = bytearray()
        for part in range(min(link.parts, _SEARCHED_PARTS_MAX)):
            if header is None or len(found) > POLICY_SEARCH_BYTES_MAX:
                break
            found += self.read_part(backend, header, part) or b""
        length = POLICY_SEARCH_BYTES_MAX + 1
        is_whole = len(found) == link.size
        return bytes(found[:length] if is_whole else found[:length].ljust(length))

    def content(self, backend: StorageBackend, link: ObjectLink) -> bytes:
        """Return all bytes of an object in this partition. Raises DATA_DAMAGED.

        The caller limits the size.
        """
        header = self.header(backend, link.address, link.digest)
        content = b""
        if header is not None:
            parts = [self.read_part(backend, header, part) or b"" for part in range(link.parts)]
            content = b"".join(parts)
        if len(content) != link.size:
            raise error("DATA_DAMAGED", reason="a part of an object is missing")
        return content

    # --- Uploads ----------------------------------------------------------------------------------

    def find_upload(self, mailbox: Mailbox, digest: bytes, parts: int) -> ObjectLink:
        """Return the link of a complete upload that has no other owner. Raises OBJECT_NOT_FOUND."""
        header = self.header(mailbox.backend, mailbox.address, digest)
        link = self.link(mailbox, _upload_key(mailbox, digest))
        if header is None or mailbox.is_removed:
            raise error(
                "OBJECT_NOT_FOUND",
                reason="put its parts into this mailbox first; unused parts stay for an hour",
            )
        if link is None:
            raise error(
                "OBJECT_NOT_FOUND",
                reason="it belongs to another message or task; put the file again with a new id",
            )
        if not _has_all_parts(header, parts):
            reason = (
                f"mq9-object names {parts} parts, and the mailbox has {header.parts}, "
                f"with numbers up to {header.end - 1}"
            )
            raise error("OBJECT_NOT_FOUND", reason=reason)
        return link

    def remove_upload(self, mailbox: Mailbox, digest: bytes, account: str | None) -> bool:
        """Remove an unused upload of this account, or of any account if `account` is None.

        Returns False if a message has the object or is on its way, or if another account has it.
        """
        key = _upload_key(mailbox, digest)
        header = self._intact_header(mailbox.backend, mailbox.address, digest)
        link = self._upload(mailbox, key)
        is_closed = header is not None and header.is_closed
        if link is None or is_closed or account not in (None, link.account):
            return False
        self.release(mailbox, key)
        return True

    def _upload(self, mailbox: Mailbox, key: bytes) -> UploadLink | None:
        payload = self._read_intact(mailbox.backend, key)
        return None if payload is None else decode_upload(payload)

    def find_any(
        self, backend: StorageBackend, address: bytes, digest: bytes, parts: int
    ) -> ObjectLink:
        """Close an object, whoever owns it, and return a link to pass to `hold`.

        Raises OBJECT_NOT_FOUND.
        """
        header = self.header(backend, address, digest)
        if header is None or not _has_all_parts(header, parts):
            raise error(
                "OBJECT_NOT_FOUND",
                reason="a file in mq9-files was removed, or has another number of parts",
            )
        link = ObjectLink(address, digest, header.size, parts)
        with backend.commit.atomic():
            self.close(backend, link)
        return link

    def close(self, backend: StorageBackend, link: ObjectLink) -> None:
        """Accept no more parts for an upload whose message is on its way, and renew its time."""
        header = self.header(backend, link.address, link.digest)
        if header is not None and not header.is_closed:
            header.is_closed = True
            _set_header(
                backend, link.digest, header, self._clock.wall_ms() + OBJECT_UNUSED_S * 1000
            )

    def attach(self, mailbox: Mailbox, key: bytes, link: ObjectLink) -> None:
        """Give an object to the owner with this key. `link` is the upload's, or one from `hold`."""
        self.release(mailbox, key)
        upload_key = _upload_key(mailbox, link.digest)
        upload = self.link(mailbox, upload_key)
        if upload is None:
            self._set_link(mailbox, key, link)
            return

        # The upload may have got more parts while the message waited, so its link is the newer one.
        self._set_link(mailbox, key, replace(upload, hold=link.hold))
        header = self._intact_header(mailbox.backend, link.address, link.digest)
        if header is None:
            return
        header.is_closed = True
        _set_header(mailbox.backend, link.digest, header, due_ms=0)
        if link.hold:  # The owner has a hold of its own, so that of the upload ends.
            self.release(mailbox, upload_key)
        else:  # The owner takes over the hold of the upload.
            self._set_link(mailbox, upload_key, None)

    # --- Links ------------------------------------------------------------------------------------

    @staticmethod
    def has_links(mailbox: Mailbox) -> bool:
        """Return whether the mailbox may have links. One that uses no objects needs one read."""
        if mailbox.hints.has_links is None:
            mailbox.hints.has_links = bool(
                mailbox.backend.store.keys(Table.OBJECT, *link_range(mailbox.id), 1)
            )
        return mailbox.hints.has_links

    def link(self, mailbox: Mailbox, key: bytes) -> ObjectLink | None:
        """Return the link of the owner with this key, or None."""
        payload = self._read_intact(mailbox.backend, key) if self.has_links(mailbox) else None
        return None if payload is None else decode_link(payload)

    def of_message(self, mailbox: Mailbox, msg_id: int) -> ObjectLink | None:
        """Return the link of a message that has a msg_id, or None."""
        is_possible = self.has_links(mailbox) and 0 < msg_id <= mailbox.last_id
        return self.link(mailbox, message_link_key(mailbox.id, msg_id)) if is_possible else None

    def _set_link(self, mailbox: Mailbox, key: bytes, link: ObjectLink | None) -> None:
        """Write or delete a link, and charge the difference to the mailbox. Changes no hold."""
        old = self.link(mailbox, key)
        mailbox.hints.has_links = True
        old_bytes = old.counted_bytes if old else 0
        new_bytes = link.counted_bytes if link else 0
        mailbox.size_bytes += new_bytes - old_bytes

        is_upload = key[8] == ObjectRow.UPLOAD  # The kind of the row follows the mailbox id.
        if is_upload:
            old_upload = self._upload(mailbox, key)
            if old_upload is not None:
                count_unused(mailbox, old_upload.account, -old_upload.counted_bytes, uploads=-1)
            if isinstance(link, UploadLink):
                count_unused(mailbox, link.account, link.counted_bytes, uploads=1)
        if not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)
        _write(mailbox.backend, key, None if link is None else _encode(link))
        mailbox.after_ack_commit(ignore_result)

    def hold(self, mailbox: Mailbox, link: ObjectLink) -> ObjectLink:
        """Return a new link for a copy of a message. The copy must `attach` it, or end its hold."""
        number = secrets.randbits(63) | 1  # never 0, which is the hold of the upload
        new = ObjectLink(link.address, link.digest, link.size, link.parts, number)
        self.send_hold(mailbox.backend, mailbox.id >> SEQUENCE_BITS, new, HOLD_BEGINS)
        return new

    def release(self, mailbox: Mailbox, key: bytes) -> None:
        """End the link of a removed owner, if it has one. A kept link stays: see `keep`."""
        link = self.link(mailbox, key)
        if link is None:
            return
        with mailbox.backend.commit.atomic():
            if link.is_kept:
                self._set_link(mailbox, key, replace(link, is_orphan=True))
            else:
                self._set_link(mailbox, key, None)
                self.send_hold(mailbox.backend, mailbox.id >> SEQUENCE_BITS, link, HOLD_ENDS)

    def release_messages(self, mailbox: Mailbox, msg_ids: Iterable[int]) -> None:
        """End the links of removed messages. A delayed message has its negated delay id."""
        if self.has_links(mailbox):
            with mailbox.backend.commit.atomic():
                for msg_id in msg_ids:
                    self.release(mailbox, message_link_key(mailbox.id, msg_id))

    def rename(self, mailbox: Mailbox, old_id: int, msg_id: int) -> None:
        """Move the link of a delayed message to the msg_id that it got when it became due."""
        old_key = message_link_key(mailbox.id, old_id)
        link = self.link(mailbox, old_key)
        if link is not None:
            self._set_link(mailbox, old_key, None)
            self._set_link(mailbox, message_link_key(mailbox.id, msg_id), link)

    def keep(self, mailbox: Mailbox, msg_id: int, *, is_kept: bool) -> bool:
        """Set whether a message's object must outlive the message, because a task needs it.

        If the message is already removed, the end of this need releases the object. Returns False
        if the message has no object.
        """
        link = self.of_message(mailbox, msg_id)
        if link is None:
            return False
        key = message_link_key(mailbox.id, msg_id)
        self._set_link(mailbox, key, replace(link, is_kept=is_kept))
        if link.is_orphan:
            self.release_messages(mailbox, (msg_id,))
        return True

    def on_hold(self, backend: StorageBackend, link: ObjectLink, change: int) -> None:
        """Apply HOLD_BEGINS or HOLD_ENDS to an object of this partition."""
        key = hold_key(backend.slot_of(link.address), link.digest, link.hold)
        header = self._intact_header(backend, link.address, link.digest)
        row = self._read_intact(backend, key)
        if header is None:
            return
        # The balance is negative while the end of a hold has overtaken its begin.
        old_balance = 0 if row is None else msgspec.msgpack.decode(row, type=int)
        new_balance = old_balance + change
        _write(backend, key, _encode(new_balance) if new_balance else None)
        header.holds += int(new_balance > 0) - int(old_balance > 0)
        # The due time belongs to the upload, and ends with the hold of the upload.
        _set_header(backend, link.digest, header, due_ms=header.due_ms if link.hold else 0)

    # --- For the reclaimer ------------------------------------------------------------------------

    def on_upload_due(self, mailbox: Mailbox, digest: bytes) -> None:
        """Release an upload whose EXPIRY row is due, unless a staged part has renewed its time."""
        header = self.header(mailbox.backend, mailbox.address, digest)
        now_ms, key = self._clock.wall_ms(), _upload_key(mailbox, digest)
        if header is None or not 0 < header.due_ms <= now_ms:
            return
        upload = self._upload(mailbox, key)
        if upload is not None and upload.account and self.is_interrupted(upload.account):
            _set_header(mailbox.backend, digest, header, now_ms + OBJECT_UNUSED_S * 1000)
        else:
            self.release(mailbox, key)

    def delete_parts(self, backend: StorageBackend, start: bytes) -> int:
        """Delete the next parts of an object without a header, from this key on.

        Returns the work, in rows of the usual size.
        """
        stop = start[:-4] + OBJECT_PARTS_MAX.to_bytes(4)  # A key ends with the number of its part.
        keys = backend.store.keys(Table.OBJECT, start, stop, _PARTS_PER_STEP + 1)
        backend.commit.batch.update({Table.OBJECT: dict.fromkeys(keys[:_PARTS_PER_STEP])})
        if len(keys) > _PARTS_PER_STEP:  # A new EXPIRY row makes the reclaimer continue there.
            backend.put_expiry(self._clock.wall_ms(), ExpiryKind.PARTS, keys[_PARTS_PER_STEP])
        return len(keys) * RECLAIM_PER_TICK // _PARTS_PER_STEP

    def release_all(self, backend: StorageBackend, mailbox_id: int, limit: int) -> int:
        """End the next links of a removed mailbox. `limit` and the result are numbers of rows."""
        links_max = (limit + ROWS_PER_LINK - 1) // ROWS_PER_LINK
        keys = backend.store.keys(Table.OBJECT, *link_range(mailbox_id), links_max)
        for key in keys:
            payload = self._read_intact(backend, key)
            with backend.commit.atomic():
                _write(backend, key, None)
                if payload is not None:
                    link = decode_link(payload)
                    self.send_hold(backend, mailbox_id >> SEQUENCE_BITS, link, HOLD_ENDS)
        return len(keys) * ROWS_PER_LINK


def _upload_key(mailbox: Mailbox, digest: bytes) -> bytes:
    return link_key(mailbox.id, ObjectRow.UPLOAD, digest)


def _has_all_parts(header: ObjectHeader, parts: int) -> bool:
    """Return whether an object has exactly this many parts, without a gap in their numbers."""
    return header.parts == header.end == parts


def _set_header(backend: StorageBackend, digest: bytes, header: ObjectHeader, due_ms: int) -> None:
    """Stage the header, or its removal without holds. Its upload ends at `due_ms`; 0: never."""
    if due_ms != header.due_ms:
        upload = pack_u64(header.mailbox) + digest
        if header.due_ms:
            backend.delete_expiry(header.due_ms, ExpiryKind.UPLOAD, upload)
        if due_ms:
            backend.put_expiry(due_ms, ExpiryKind.UPLOAD, upload)
        header.due_ms = due_ms

    key = header_key(backend.slot_of(header.address), digest)
    if header.holds:
        _write(backend, key, _encode(header))
    else:
        # This EXPIRY row is due at once, and makes the reclaimer call `delete_parts`.
        backend.put_expiry(0, ExpiryKind.PARTS, part_key(header.mailbox, header.number, 0))
        _write(backend, key, None)


def _read(backend: StorageBackend, key: bytes) -> bytes | None:
    """Return the latest payload of a row, even if it is not durable yet. Raises DATA_DAMAGED."""
    staged = backend.staged_objects.get(key)
    row = backend.store.get(Table.OBJECT, key) if staged is None else staged[0]
    return None if row is None else verified_payload(key, row)


def _write(backend: StorageBackend, key: bytes, payload: bytes | None) -> None:
    """Stage a row, or its removal for None. `_read` sees the change before it is durable."""
    row = None if payload is None else with_checksum(key, payload)
    if row is None:
        backend.commit.batch.delete(Table.OBJECT, key)
    else:
        backend.commit.batch.put(Table.OBJECT, key, row)
    # The list gives this change an identity, so that its commit does not forget a later one.
    backend.staged_objects[key] = change = [row]
    backend.commit.then(_on_committed, backend, key, change)


def _on_committed(
    _: Mq9Error | None, backend: StorageBackend, key: bytes, change: list[bytes | None]
) -> None:
    if backend.staged_objects.get(key) is change:
        del backend.staged_objects[key]
