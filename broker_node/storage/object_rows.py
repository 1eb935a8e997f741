"""The rows of the table OBJECT: the files of messages, results and snapshots.

    slot u16 and 0, HEADER, digest            ObjectHeader
    slot u16 and 0, HOLD, digest, hold u64    1: a link with this hold exists
                                              -1: its end has arrived before its begin
    mailbox u64, PART, number u64, part u32   bytes of the file
    mailbox u64, kind of owner, owner         Link

The digest is that of the address and the id. No row contains an id, because the id is the
permission to read. docs/design/mailboxes.md#files has the reasons.
"""

import struct
from enum import IntEnum
from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.storage.layout import ids_scope, pack_u64, slot_of

_PART: Final = struct.Struct(">QBQI")
_HEADER_BYTES: Final = 256  # roughly the size of the header, a link and its hold
_PART_BYTES: Final = 32  # roughly the size of the key and the checksum of a part


class ObjectRow(IntEnum):
    """The kind in an OBJECT key. The numbers are on disk: append, never renumber."""

    HEADER = 0
    HOLD = 1
    PART = 2
    # The remaining kinds are links. The comments say what the owner in the key is.
    UPLOAD = 3  # the digest
    MESSAGE = 4  # the msg_id
    DELAYED = 5  # the delay id
    RESULT = 6  # the id of the task
    SNAPSHOT = 7  # the id of the task
    FILE = 8  # the id of a task, and the position of a file of its input
    RESULT_FILE = 9  # as FILE, for its result
    INPUT = 10  # as FILE, for the object of its kept first message
    STEP = 11  # the STEP key of a step, without its mailbox


class ObjectHeader(msgspec.Struct, array_like=True):
    """An object. Stored as a msgpack array: append fields with defaults."""

    address: bytes  # of the mailbox that it was put into
    mailbox: int  # this field and the next are in the keys of its parts
    number: int
    size: int = 0  # bytes of all parts
    parts: int = 0  # how many exist
    end: int = 0  # the highest number of a part, plus 1
    holds: int = 0  # links to it, in all slots
    due_ms: int = 0  # when its UPLOAD link ends; 0: it has none
    is_closed: bool = False  # it accepts no more parts


class ObjectLink(msgspec.Struct, array_like=True, frozen=True):
    """A link, which keeps an object for one owner.

    Stored as a msgpack array: append fields with defaults, after those of `UploadLink`.
    """

    address: bytes
    digest: bytes
    size: int
    parts: int
    hold: int = 0  # identifies the link at the header
    is_kept: bool = False  # a task that has not ended needs the object of this message
    is_orphan: bool = False  # only this task: the message was removed

    @property
    def counted_bytes(self) -> int:
        """The bytes that the link adds to the size of its mailbox."""
        return self.size + _HEADER_BYTES + self.parts * _PART_BYTES


class UploadLink(ObjectLink, frozen=True):
    """The link of an upload."""

    account: str | None = None  # whose share it takes: see unused.py


decode_header: Final = msgspec.msgpack.Decoder(ObjectHeader).decode
decode_link: Final = msgspec.msgpack.Decoder(ObjectLink).decode
decode_upload: Final = msgspec.msgpack.Decoder(UploadLink).decode


def object_digest(address: bytes, object_id: bytes) -> bytes:
    """Return the digest that names an object in keys.

    It begins with the slot that a broker outside a cluster uses, as the id of a mailbox does.
    """
    digest = blake2b(b"%b %b" % (address, object_id), digest_size=16).digest()
    return slot_of(address).to_bytes(2) + digest


def _scope(slot: int | None, digest: bytes) -> int:
    return ids_scope(int.from_bytes(digest[:2]) if slot is None else slot)


def header_key(slot: int | None, digest: bytes) -> bytes:
    """Return the key of an `ObjectHeader`.

    It names no mailbox, because a dead letter can need the object after the end of its mailbox.
    """
    return link_key(_scope(slot, digest), ObjectRow.HEADER, digest)


def hold_key(slot: int | None, digest: bytes, hold: int) -> bytes:
    """Return the key of one hold of an object."""
    return link_key(_scope(slot, digest), ObjectRow.HOLD, digest + pack_u64(hold))


def part_key(mailbox: int, number: int, part: int) -> bytes:
    """Return the key of one part of an object."""
    return _PART.pack(mailbox, ObjectRow.PART, number, part)


def link_key(mailbox: int, kind: int, owner: bytes) -> bytes:
    """Return the key of a `ObjectLink`."""
    return b"%b%c%b" % (pack_u64(mailbox), kind, owner)


def message_link_key(mailbox: int, msg_id: int) -> bytes:
    """Return the link key of a message. For a delayed one, `msg_id` is its negative delay id."""
    return link_key(
        mailbox, ObjectRow.MESSAGE if msg_id > 0 else ObjectRow.DELAYED, pack_u64(abs(msg_id))
    )


def step_link_key(step_key: bytes) -> bytes:
    """Return the link key of the step with this STEP key."""
    return b"%b%c%b" % (step_key[:8], ObjectRow.STEP, step_key[8:])


def link_range(mailbox: int) -> tuple[bytes, bytes]:
    """Return (start, stop) of all links of a mailbox."""
    return link_key(mailbox, ObjectRow.UPLOAD, b""), pack_u64(mailbox + 1)
