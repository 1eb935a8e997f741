"""The format of a stream's archive, which snapshot.py writes and restore.py reads.

An archive has a `Start`, its consumers, its messages and an `End`. The NATS command line decodes
what it receives as S2, so these records are inside the uncompressed frames of that format:

    record   its length (4 bytes, big-endian), and msgpack
    frame    its type (1 byte), its length (3 bytes, little-endian), CRC-32C (4 bytes), and content

Each length counts the bytes after it. A record can span several frames.

The records are independent of the disk format.
"""

import struct
from collections.abc import Iterator
from typing import Annotated, Final

import msgspec
from crc32c import crc32c

from broker_node.protocols.jetstream.streams.errors import JetStreamError
from mq9.common.config.limits import (
    CONSUMER_UNACKED_MAX,
    PAYLOAD_BYTES_HARD_MAX,
    STREAM_POSITIONS_MAX,
)

Count = Annotated[int, msgspec.Meta(ge=0, le=3 << 61)]
Time = Annotated[int, msgspec.Meta(ge=0, lt=1 << 47)]  # real milliseconds

# The sequence, the first consumer sequence, the deliveries, and the seconds until the next one.
UNACKED: Final = struct.Struct(">qqId")

_FRAME: Final = struct.Struct("<II")  # the type in the lowest byte and the length; the checksum
_FRAME_BYTES_MAX: Final = 65_536
_UNCOMPRESSED: Final = 1
_PREFIX_BYTES: Final = 4  # of a frame or a record, up to the end of its length
_CHECKSUM_BYTES: Final = 4
_CHECKSUM_MASK: Final = 0xA282EAD8  # S2 adds it to the rotated checksum
_RECORD_BYTES_MAX: Final = PAYLOAD_BYTES_HARD_MAX + _FRAME_BYTES_MAX


class _Record(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The base of all records in an archive.

    Append fields with defaults, never reorder or remove.
    """


class Start(_Record, tag=0):
    """The first record of an archive.

    `positions` are the positions of a mirror or of sources: see `stored_positions`.
    """

    created_ms: Time  # broker time: copies recognise their origin by this number
    positions: Annotated[
        list[tuple[bytes, Count, Count]], msgspec.Meta(max_length=STREAM_POSITIONS_MAX)
    ]


class SavedConsumer(_Record, tag=1):
    """The configuration as JSON, the position, and a row of UNACKED for each unfinished message."""

    config: bytes
    after: Count
    consumer_seq: Count
    unacked: Annotated[bytes, msgspec.Meta(max_length=2 * CONSUMER_UNACKED_MAX * UNACKED.size)]


class SavedMessage(_Record, tag=2):
    """A message in an archive. If the message is a schedule, `due_ms` is its next run."""

    seq: Count
    create_ms: Time
    expires_ms: Time
    subject: bytes
    header: bytes
    payload: bytes
    due_ms: Count = 0


class End(_Record, tag=3):
    """The last record of an archive. An archive without it is incomplete."""

    last_seq: Count
    last_ms: Time
    records: Count  # before this one


Record = Start | SavedConsumer | SavedMessage | End

_decode: Final = msgspec.msgpack.Decoder(Record).decode


def restore_failed(reason: object) -> JetStreamError:
    """The error for an archive that cannot be restored."""
    return JetStreamError(500, 10062, f"restore failed: {reason}")


def _frame_header(content: bytes | bytearray) -> bytes:
    checksum = crc32c(content)
    rotated = (checksum >> 15) | (checksum << 17)
    masked = (rotated + _CHECKSUM_MASK) & 0xFFFFFFFF
    length = _CHECKSUM_BYTES + len(content)
    return _FRAME.pack(_UNCOMPRESSED | (length << 8), masked)


def _frames(content: bytes) -> bytes:
    parts = [
        content[start : start + _FRAME_BYTES_MAX]
        for start in range(0, len(content), _FRAME_BYTES_MAX)
    ]
    return b"".join([_frame_header(part) + part for part in parts])


# The identifier of S2, and our version. Raise it if old records cannot be read any more.
BEGINNING: Final = b"\xff\6\0\0S2sTwO" + _frames(b"mq9 stream 1\n")


def encode(records: list[Record]) -> bytes:
    """The next part of an archive."""
    encoded = map(msgspec.msgpack.encode, records)
    return _frames(b"".join([len(each).to_bytes(_PREFIX_BYTES) + each for each in encoded]))


class Decoder:
    """Reads an archive that is cut at any positions.

    Lengths are capped, so a corrupt one causes an error, and no unlimited buffer.
    """

    def __init__(self) -> None:
        self._expected = BEGINNING  # the part of it that has not arrived
        self._frames = bytearray()  # the input that is not checked yet
        self._content = bytearray()  # the content of checked frames that is not decoded yet

    @property
    def held_bytes(self) -> int:
        """The size of the incomplete frame and record that the decoder holds."""
        return len(self._frames) + len(self._content)

    def feed(self, data: bytes) -> Iterator[Record | None]:
        """The records that are complete now, and None for each frame. Raises 10062."""
        expected = self._expected
        if not expected.startswith(data[: len(expected)]):
            raise restore_failed(
                "mq9 restores only its own archives; "
                "for data of nats-server, see docs/connect/jetstream.md"
            )
        self._expected = expected[len(data) :]
        self._frames += data[len(expected) :]
        while self._take_frame():
            yield None
            yield from self._take_records()

    def _take_frame(self) -> bool:
        """Check the next frame, and keep its content. Returns False if it is incomplete."""
        frames = self._frames
        length = int.from_bytes(frames[1:_PREFIX_BYTES], "little")
        end = _PREFIX_BYTES + min(length, _CHECKSUM_BYTES + _FRAME_BYTES_MAX)
        if len(frames) < end:
            return False
        content = frames[_FRAME.size : end]
        if frames[: _FRAME.size] != _frame_header(content):
            raise restore_failed("the archive is damaged: wrong checksum")
        self._content += content
        del frames[:end]
        return True

    def _take_records(self) -> Iterator[Record]:
        content = self._content
        while True:
            length = int.from_bytes(content[:_PREFIX_BYTES])
            end = _PREFIX_BYTES + min(length, _RECORD_BYTES_MAX)
            if len(content) < end:
                return
            try:
                record = _decode(content[_PREFIX_BYTES:end])
            except msgspec.DecodeError as failure:
                reason = f"the archive is damaged, or from a later release: {failure}"
                raise restore_failed(reason) from None
            del content[:end]
            yield record
