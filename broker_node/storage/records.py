"""The bytes of a stored value. Every value of every table has a version and a checksum.

    value = version u8 | crc32 u32 (little endian) | payload

LMDB has no checksums of its own, so only the checksum of the record detects a flipped bit. The
checksum covers the key and the payload. It therefore also detects a record under a wrong key, which
a corrupt tree page causes.

To change the layout of a payload, raise the version of that record, keep the reader of the old
version, and add a fixture with tests/storage/test_formats.py. Records in msgpack may get new fields
at their end without a new version.
"""

import struct
from typing import Final, NamedTuple
from zlib import crc32

from broker_node.base.loops import MESSAGE, RECORD_PREFIX, STATE
from broker_node.base.loops import with_checksum as with_checksum  # noqa: PLC0414  # the inverse of `verified_payload`, in C
from broker_node.storage.interface import Row
from mq9.errors import error
from mq9.protocol.message import StoredMessage

VERSION: Final = 1
_PREFIX_BYTES: Final = RECORD_PREFIX.size
_MESSAGE_BYTES: Final = MESSAGE.size
# The size field of a message's header has 16 bits. A header with this many bytes or more has this
# value there, and its real size follows the fixed fields.
LONG_HEADER: Final = 0xFFFF
_LONG_SIZE: Final = struct.Struct("<I")


def moved(old: Row, key: bytes) -> bytes:
    """The value of a row for another key, because its checksum covers the key.

    Raises DATA_DAMAGED.
    """
    old_key, value = old
    return (
        value
        if key == old_key
        else value[:1] + with_checksum(key, verified_payload(old_key, value, value[0]))[1:]
    )


def verified_payload(key: bytes, value: bytes, version: int = VERSION) -> bytes:
    """Return the payload stored under `key`. Raises DATA_DAMAGED."""
    if len(value) < _PREFIX_BYTES:
        raise error("DATA_DAMAGED", reason=f"record {label(key)} is cut short")
    stored_version, checksum = RECORD_PREFIX.unpack_from(value)
    payload = value[_PREFIX_BYTES:]
    if checksum != crc32(payload, crc32(key)):
        raise error("DATA_DAMAGED", reason=f"record {label(key)} fails its checksum")
    if stored_version != version:
        raise error(
            "DATA_DAMAGED",
            reason=f"record {label(key)} has version {stored_version}, "
            f"this release reads {version}",
        )
    return payload


def label(key: bytes) -> str:
    """Return a name for a record in logs. A key itself can contain a secret mailbox address."""
    return f"{crc32(key):08x}"


def pack_message(key: bytes, message: StoredMessage) -> bytes:
    """Return the record of `message` under the row key `key`."""
    create_ms, expires_ms, header, mq9_key, tags, reply, payload = message
    fields = MESSAGE.pack(
        create_ms, expires_ms, min(len(header), LONG_HEADER), len(mq9_key), len(tags), len(reply)
    )
    if len(header) >= LONG_HEADER:
        fields += _LONG_SIZE.pack(len(header))
    return with_checksum(key, b"".join((fields, header, mq9_key, tags, reply, payload)))


def message_size(message: StoredMessage) -> int:
    """Return the size of the record of `message`, in bytes."""
    size = _PREFIX_BYTES + _MESSAGE_BYTES + sum(map(len, message[2:]))  # all fields after the times
    # The first test is enough for most messages, and saves the look at the header.
    if size < LONG_HEADER or len(message.header) < LONG_HEADER:
        return size
    return size + _LONG_SIZE.size


def _long_header(body: bytes) -> tuple[int, int]:
    """Return where a long header begins in a record, and its size."""
    start = _MESSAGE_BYTES + _LONG_SIZE.size
    return start, int.from_bytes(body[_MESSAGE_BYTES:start], "little")


def unpack_message(key: bytes, value: bytes) -> StoredMessage:
    """Return the message in a record from `pack_message`. Raises DATA_DAMAGED."""
    body = verified_payload(key, value)
    try:
        create_ms, expires_ms, header_len, key_len, tags_len, reply_len = MESSAGE.unpack_from(body)
    except struct.error:
        raise error("DATA_DAMAGED", reason=f"message {key.hex()} is cut short") from None
    start = _MESSAGE_BYTES
    if not header_len:
        # A message without a header has no key and no tags, which saves three slices.
        reply_end = start + reply_len
        reply, payload = body[start:reply_end], body[reply_end:]
        return StoredMessage(create_ms, expires_ms, b"", b"", b"", reply, payload)
    if header_len == LONG_HEADER:
        start, header_len = _long_header(body)
    header_end = start + header_len
    key_end = header_end + key_len
    tags_end = key_end + tags_len
    reply_end = tags_end + reply_len
    return StoredMessage(
        create_ms,
        expires_ms,
        body[start:header_end],
        body[header_end:key_end],
        body[key_end:tags_end],
        body[tags_end:reply_end],
        body[reply_end:],
    )


class MessageMetadata(NamedTuple):
    """What the archiver needs of a message."""

    payload: bytes  # of the record
    create_ms: int
    expires_ms: int
    header: bytes
    key_bytes: int


def unpack_metadata(key: bytes, value: bytes) -> MessageMetadata:
    """Return a part of what `unpack_message` returns, in two thirds of its time."""
    body = verified_payload(key, value)
    create_ms, expires_ms, header_bytes, key_bytes, _, _ = MESSAGE.unpack_from(body)
    start = _MESSAGE_BYTES
    if header_bytes == LONG_HEADER:
        start, header_bytes = _long_header(body)
    header = body[start : start + header_bytes] if header_bytes else b""
    return MessageMetadata(body, create_ms, expires_ms, header, key_bytes)


class MailboxState(NamedTuple):
    """The durable counters of a mailbox. Expired rows count until they are reclaimed."""

    last_id: int
    counts: tuple[int, int, int, int]  # rows of Table.MESSAGE by tier
    size: int  # bytes of the records, including those of delayed messages
    delayed: int  # rows of Table.DELAYED
    last_ms: int  # create time of the newest message; the next one is never earlier
    address: bytes = b""  # finds the mailbox of an id


def pack_state(key: bytes, state: MailboxState) -> bytes:
    """Return the stored value of a STATE row."""
    fields = STATE.pack(state.last_id, *state.counts, state.size, state.delayed, state.last_ms)
    return with_checksum(key, fields + state.address)


def unpack_state(key: bytes, value: bytes) -> MailboxState:
    """Return the counters in a record from `pack_state`. Raises DATA_DAMAGED."""
    body = verified_payload(key, value)
    last_id, c0, c1, c2, c3, size, delayed, last_ms = STATE.unpack_from(body)
    return MailboxState(last_id, (c0, c1, c2, c3), size, delayed, last_ms, body[STATE.size :])
