"""Objects: files that are too large for a message, in parts. broker_node/storage/object_rows.py shows the rows.

An object exists while a link refers to it. Each link counts the size of the object for its own mailbox.

    the first part                 makes a link for the upload, which ends OBJECT_UNUSED_S after the last part
    a SEND, or a result            takes over this link (`claim`, `attach`)
    a copy of the message          gets a link of its own (`hold`): a dead letter, a session, the next agent of a task
    a task with mq9-files          gets such a link for each file, wherever that is
    the removal of an owner        ends its link (`release`)

Each link has a hold at the head. If the head is in another slot, the begin and the end of the hold travel as transfers. A link
sends the begin of its copies before its own end, so the head has a hold as long as a link exists anywhere. The last end deletes
the head; the reclaimer deletes the parts.

The methods that stage a change need an atomic block around them and the change of the owner.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import Mailbox, StorageBackend
from broker_node.mailbox.writing.unused import count_unused
from broker_node.storage.interface import Table
from broker_node.storage.layout import SEQUENCE_BITS, ExpiryKind, pack_u64
from broker_node.storage.object_rows import (
    Link,
    ObjectHead,
    ObjectRow,
    UploadLink,
    decode_head,
    decode_link,
    decode_upload,
    head_key,
    hold_key,
    link_key,
    link_range,
    message_link_key,
    part_key,
)
from broker_node.storage.records import seal, unseal
from mq9.clock import Clock
from mq9.errors import Mq9Error, StorageError, error
from mq9.limits import OBJECT_PARTS_MAX, OBJECT_UNUSED_S, POLICY_SEARCH_BYTES_MAX, RECLAIM_PER_TICK

ROWS_PER_LINK: Final = 8  # that the end of a link changes
_PARTS_PER_STEP: Final = 64  # that the reclaimer deletes with one commit: 32 MiB
_SEARCHED_PARTS_MAX: Final = 256  # that are read for the content policy
_encode: Final = msgspec.msgpack.Encoder().encode


class LargeObjects:
    """The objects of one partition, and its links to objects anywhere."""

    def __init__(
        self,
        clock: Clock,
        on_damaged: Callable[[StorageError], None],
        send_hold: Callable[[StorageBackend, int | None, Link, int], None],
    ) -> None:
        """`send_hold` is called with the slot of a link when its hold begins (1) or ends (-1)."""
        self._clock = clock
        self._on_damaged = on_damaged
        self.send_hold = send_hold

    # --- Parts ----------------------------------------------------------------------------------------------------

    @staticmethod
    def head(backend: StorageBackend, address: bytes, digest: bytes) -> ObjectHead | None:
        """The object with its latest changes, also if they are not durable."""
        payload = (
            _read(backend, head_key(backend.slot_of(address), digest))
            if backend.has_address(address)
            else None
        )
        return None if payload is None else decode_head(payload)

    def _intact_head(
        self, backend: StorageBackend, address: bytes, digest: bytes
    ) -> ObjectHead | None:
        """`head` in the middle of a change, which must not fail."""
        payload = (
            self._read_intact(backend, head_key(backend.slot_of(address), digest))
            if backend.has_address(address)
            else None
        )
        return None if payload is None else decode_head(payload)

    def _read_intact(self, backend: StorageBackend, key: bytes) -> bytes | None:
        """A damaged row counts as missing: its owner can still be removed, and the parts stay."""
        try:
            return _read(backend, key)
        except StorageError as failure:
            self._on_damaged(failure)
            return None

    @staticmethod
    def read_part(backend: StorageBackend, head: ObjectHead, part: int) -> bytes | None:
        """The bytes of a part, or None."""
        return _read(backend, part_key(head.mailbox, head.number, part))

    def put(
        self, mailbox: Mailbox, digest: bytes, part: int, data: bytes, account: str | None
    ) -> None:
        """Stage a new part of an object that is not closed. The upload counts for the account of its latest part."""
        backend = mailbox.backend
        head = self.head(backend, mailbox.address, digest)
        if head is None:
            head = ObjectHead(mailbox.address, mailbox.id, secrets.randbits(63), holds=1)
            _write(backend, hold_key(mailbox.slot, digest, 0), _encode(1))
        head.size += len(data)
        head.parts += 1
        head.end = max(head.end, part + 1)
        link = UploadLink(head.address, digest, head.size, head.parts, account=account)
        self._set_link(mailbox, _upload_key(mailbox, digest), link)
        _write(backend, part_key(head.mailbox, head.number, part), data)
        _set_head(backend, digest, head, self._clock.wall_ms() + OBJECT_UNUSED_S * 1000)

    def beginning(self, backend: StorageBackend, link: Link) -> bytes:
        """What the content policy searches. It is longer than its limit, unless it is the whole object."""
        # None: it is in another shard
        head, found = self.head(backend, link.address, link.digest), bytearray()
        for part in range(min(link.parts, _SEARCHED_PARTS_MAX)):
            if head is None or len(found) > POLICY_SEARCH_BYTES_MAX:
                break
            found += self.read_part(backend, head, part) or b""
        length = POLICY_SEARCH_BYTES_MAX + 1
        return bytes(found[:length] if len(found) == link.size else found[:length].ljust(length))

    def content(self, backend: StorageBackend, link: Link) -> bytes:
        """All bytes of an object in this partition. The caller limits its size. Raises DATA_DAMAGED."""
        head = self.head(backend, link.address, link.digest)
        content = (
            b"".join([self.read_part(backend, head, part) or b"" for part in range(link.parts)])
            if head
            else b""
        )
        if len(content) != link.size:
            raise error("DATA_DAMAGED", reason="a part of an object is missing")
        return content

    # --- Uploads --------------------------------------------------------------------------------------------------

    def find_upload(self, mailbox: Mailbox, digest: bytes, parts: int) -> Link:
        """The link of an object that has exactly these parts, and belongs to nothing. Raises OBJECT_NOT_FOUND."""
        head, link = (
            self.head(mailbox.backend, mailbox.address, digest),
            self.link(mailbox, _upload_key(mailbox, digest)),
        )
        if head is None or mailbox.is_removed:
            raise error(
                "OBJECT_NOT_FOUND",
                reason="put its parts into this mailbox first; unused parts stay for an hour",
            )
        if link is None:
            raise error(
                "OBJECT_NOT_FOUND",
                reason="it belongs to another message or task; put the file again with a new id",
            )
        if not head.parts == head.end == parts:
            reason = f"mq9-object names {parts} parts, and the mailbox has {head.parts}, with numbers up to {head.end - 1}"
            raise error("OBJECT_NOT_FOUND", reason=reason)
        return link

    def remove_upload(self, mailbox: Mailbox, digest: bytes, account: str | None) -> bool:
        """False: a message has it or is on its way, or it is not of this account."""
        head, link = (
            self._intact_head(mailbox.backend, mailbox.address, digest),
            self._upload(mailbox, _upload_key(mailbox, digest)),
        )
        if (
            link is None
            or (head is not None and head.is_closed)
            or account not in (None, link.account)
        ):
            return False
        self.release(mailbox, _upload_key(mailbox, digest))
        return True

    def _upload(self, mailbox: Mailbox, key: bytes) -> UploadLink | None:
        payload = self._read_intact(mailbox.backend, key)
        return None if payload is None else decode_upload(payload)

    def find_any(self, backend: StorageBackend, address: bytes, digest: bytes, parts: int) -> Link:
        """A link for `hold`, to an upload or to the object of any owner. Closes the object. Raises OBJECT_NOT_FOUND."""
        head = self.head(backend, address, digest)
        if head is None or not head.parts == head.end == parts:
            raise error(
                "OBJECT_NOT_FOUND",
                reason="a file in mq9-files was removed, or has another number of parts",
            )
        link = Link(address, digest, head.size, parts)
        with backend.commit.atomic():
            self.close(backend, link)
        return link

    def close(self, backend: StorageBackend, link: Link) -> None:
        """A message for this upload is on its way: it gets no more parts, and more time."""
        head = self.head(backend, link.address, link.digest)
        if head is not None and not head.is_closed:
            head.is_closed = True
            _set_head(backend, link.digest, head, self._clock.wall_ms() + OBJECT_UNUSED_S * 1000)

    def attach(self, mailbox: Mailbox, key: bytes, link: Link) -> None:
        """Give an object to the owner with this key. `link` is that of the upload, or one from `hold`."""
        self.release(mailbox, key)
        upload_key = _upload_key(mailbox, link.digest)
        # it may have got more parts while the message waited
        upload = self.link(mailbox, upload_key)
        self._set_link(mailbox, key, link if upload is None else replace(upload, hold=link.hold))
        head = (
            self._intact_head(mailbox.backend, link.address, link.digest)
            if upload is not None
            else None
        )
        if head is None:
            return
        head.is_closed = True
        _set_head(mailbox.backend, link.digest, head, 0)
        if link.hold:
            self.release(mailbox, upload_key)
        else:
            self._set_link(mailbox, upload_key, None)

    # --- Links ----------------------------------------------------------------------------------------------------

    @staticmethod
    def has_links(mailbox: Mailbox) -> bool:
        """False for mailboxes that do not use objects, after one read."""
        if mailbox.hints.has_links is None:
            mailbox.hints.has_links = bool(
                mailbox.backend.store.keys(Table.OBJECT, *link_range(mailbox.id), 1)
            )
        return mailbox.hints.has_links

    def link(self, mailbox: Mailbox, key: bytes) -> Link | None:
        """The link of an owner, or None."""
        payload = self._read_intact(mailbox.backend, key) if self.has_links(mailbox) else None
        return None if payload is None else decode_link(payload)

    def of_message(self, mailbox: Mailbox, msg_id: int) -> Link | None:
        """The link of a visible message."""
        is_possible = self.has_links(mailbox) and 0 < msg_id <= mailbox.last_id
        return self.link(mailbox, message_link_key(mailbox.id, msg_id)) if is_possible else None

    def _set_link(self, mailbox: Mailbox, key: bytes, link: Link | None) -> None:
        old = self.link(mailbox, key)
        mailbox.hints.has_links = True
        mailbox.size_bytes += (link.counted_bytes if link else 0) - (
            old.counted_bytes if old else 0
        )
        if key[8] == ObjectRow.UPLOAD:
            for each, sign in ((self._upload(mailbox, key), -1), (link, 1)):
                if isinstance(each, UploadLink):
                    count_unused(mailbox, each.account, sign * each.counted_bytes, uploads=sign)
        if not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)
        _write(mailbox.backend, key, None if link is None else _encode(link))
        mailbox.after_ack_commit(ignore_result)

    def hold(self, mailbox: Mailbox, link: Link) -> Link:
        """A link for a copy of a message. The copy must `attach` it, or end its hold."""
        new = Link(link.address, link.digest, link.size, link.parts, secrets.randbits(63) | 1)
        self.send_hold(mailbox.backend, mailbox.id >> SEQUENCE_BITS, new, 1)
        return new

    def release(self, mailbox: Mailbox, key: bytes) -> None:
        """An owner is removed. It need not have an object."""
        link = self.link(mailbox, key)
        if link is None:
            return
        with mailbox.backend.commit.atomic():
            self._set_link(mailbox, key, replace(link, is_orphan=True) if link.is_kept else None)
            if not link.is_kept:
                self.send_hold(mailbox.backend, mailbox.id >> SEQUENCE_BITS, link, -1)

    def release_messages(self, mailbox: Mailbox, msg_ids: Iterable[int]) -> None:
        """These messages are removed. A delayed message has its negative delay id."""
        if self.has_links(mailbox):
            with mailbox.backend.commit.atomic():
                for msg_id in msg_ids:
                    self.release(mailbox, message_link_key(mailbox.id, msg_id))

    def rename(self, mailbox: Mailbox, old_id: int, msg_id: int) -> None:
        """A delayed message is due, and has this id now."""
        old_key = message_link_key(mailbox.id, old_id)
        link = self.link(mailbox, old_key)
        if link is not None:
            self._set_link(mailbox, old_key, None)
            self._set_link(mailbox, message_link_key(mailbox.id, msg_id), link)

    def keep(self, mailbox: Mailbox, msg_id: int, *, is_kept: bool) -> bool:
        """Whether a task needs the object of its message, even if this is removed. False: the message has no object."""
        link = self.of_message(mailbox, msg_id)
        if link is not None:
            self._set_link(
                mailbox, message_link_key(mailbox.id, msg_id), replace(link, is_kept=is_kept)
            )
            if link.is_orphan:
                self.release_messages(mailbox, (msg_id,))
        return link is not None

    def on_hold(self, backend: StorageBackend, link: Link, change: int) -> None:
        """The hold of a link begins (1) or ends (-1). The object is in this partition."""
        key = hold_key(backend.slot_of(link.address), link.digest, link.hold)
        head, row = (
            self._intact_head(backend, link.address, link.digest),
            self._read_intact(backend, key),
        )
        if head is None:
            return
        before = 0 if row is None else msgspec.msgpack.decode(row, type=int)
        after = before + change
        _write(backend, key, _encode(after) if after else None)
        head.holds += (after > 0) - (before > 0)
        _set_head(backend, link.digest, head, head.due_ms if link.hold else 0)

    # --- For the reclaimer ----------------------------------------------------------------------------------------

    def on_upload_due(self, mailbox: Mailbox, digest: bytes) -> None:
        """The time in the EXPIRY row of an upload has come. A staged part may have moved it."""
        head = self.head(mailbox.backend, mailbox.address, digest)
        if head is not None and 0 < head.due_ms <= self._clock.wall_ms():
            self.release(mailbox, _upload_key(mailbox, digest))

    def delete_parts(self, backend: StorageBackend, start: bytes) -> int:
        """Delete the next parts of an object without a head, from this key on. Returns the work, in rows of usual size."""
        stop = start[:-4] + OBJECT_PARTS_MAX.to_bytes(4)
        keys = backend.store.keys(Table.OBJECT, start, stop, _PARTS_PER_STEP + 1)
        backend.commit.batch.update({Table.OBJECT: dict.fromkeys(keys[:_PARTS_PER_STEP])})
        for key in keys[_PARTS_PER_STEP:]:
            _set_expiry(backend, self._clock.wall_ms(), ExpiryKind.PARTS, key, is_set=True)
        return len(keys) * RECLAIM_PER_TICK // _PARTS_PER_STEP

    def release_all(self, backend: StorageBackend, mailbox_id: int, limit: int) -> int:
        """End the next links of a removed mailbox. `limit` and the result are numbers of rows."""
        keys = backend.store.keys(Table.OBJECT, *link_range(mailbox_id), -(-limit // ROWS_PER_LINK))
        for key in keys:
            payload = self._read_intact(backend, key)
            with backend.commit.atomic():
                _write(backend, key, None)
                if payload is not None:
                    self.send_hold(backend, mailbox_id >> SEQUENCE_BITS, decode_link(payload), -1)
        return len(keys) * ROWS_PER_LINK


def _upload_key(mailbox: Mailbox, digest: bytes) -> bytes:
    return link_key(mailbox.id, ObjectRow.UPLOAD, digest)


def _set_head(backend: StorageBackend, digest: bytes, head: ObjectHead, due_ms: int) -> None:
    """Stage the head with a new end of its upload, or its removal if it has no holds."""
    if due_ms != head.due_ms:
        for time_ms in filter(None, (head.due_ms, due_ms)):
            _set_expiry(
                backend,
                time_ms,
                ExpiryKind.UPLOAD,
                pack_u64(head.mailbox) + digest,
                is_set=time_ms == due_ms,
            )
        head.due_ms = due_ms
    if not head.holds:
        _set_expiry(
            backend, 0, ExpiryKind.PARTS, part_key(head.mailbox, head.number, 0), is_set=True
        )
    _write(
        backend,
        head_key(backend.slot_of(head.address), digest),
        _encode(head) if head.holds else None,
    )


def _set_expiry(
    backend: StorageBackend, time_ms: int, kind: ExpiryKind, target: bytes, *, is_set: bool
) -> None:
    stage = backend.put_expiry if is_set else backend.delete_expiry
    stage(time_ms, kind, target)


def _read(backend: StorageBackend, key: bytes) -> bytes | None:
    """The latest payload of a row, also if it is not durable. Raises DATA_DAMAGED."""
    staged = backend.staged_objects.get(key)
    row = backend.store.get(Table.OBJECT, key) if staged is None else staged[0]
    return None if row is None else unseal(key, row)


def _write(backend: StorageBackend, key: bytes, payload: bytes | None) -> None:
    row = None if payload is None else seal(key, payload)
    if row is None:
        backend.commit.batch.delete(Table.OBJECT, key)
    else:
        backend.commit.batch.put(Table.OBJECT, key, row)
    backend.staged_objects[key] = change = [row]
    backend.commit.then(_on_committed, backend, key, change)


def _on_committed(
    _: Mq9Error | None, backend: StorageBackend, key: bytes, change: list[bytes | None]
) -> None:
    if backend.staged_objects.get(key) is change:
        del backend.staged_objects[key]
