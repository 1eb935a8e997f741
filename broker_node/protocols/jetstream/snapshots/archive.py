"""The archive of a stream: a `Start`, its consumers, its messages and an `End`. Each record is a length and msgpack.

The NATS command line decodes what it receives as S2. So the records are in the uncompressed frames of that format, with CRC-32C.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Annotated, Final

import msgspec
from crc32c import crc32c

from broker_node.protocols.jetstream.streams.errors import JetStreamError
from mq9.limits import CONSUMER_UNACKED_MAX, PAYLOAD_BYTES_HARD_MAX, STREAM_POSITIONS_MAX

Count = Annotated[int, msgspec.Meta(ge=0, le=3 << 61)]
Time = Annotated[int, msgspec.Meta(ge=0, lt=1 << 47)]  # real milliseconds

# The sequence, the first consumer sequence, the deliveries, and the seconds until the next one.
UNACKED: Final = struct.Struct(">qqId")

_FRAME: Final = struct.Struct("<II")  # the type in the lowest byte and the length; the checksum
_FRAME_BYTES_MAX: Final = 65_536
_UNCOMPRESSED: Final = 1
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


def _frame_head(content: bytes | bytearray) -> bytes:
    checksum = crc32c(content)
    return _FRAME.pack(
        _UNCOMPRESSED | len(content) + 4 << 8,
        (checksum >> 15 | checksum << 17) + 0xA282EAD8 & 0xFFFFFFFF,
    )


def _frames(content: bytes) -> bytes:
    parts = [
        content[start : start + _FRAME_BYTES_MAX]
        for start in range(0, len(content), _FRAME_BYTES_MAX)
    ]
    return b"".join([_frame_head(part) + part for part in parts])


# raise the number if old records cannot be read any more
BEGINNING: Final = b"\xff\6\0\0S2sTwO" + _frames(b"mq9 stream 1\n")


def encode(records: list[Record]) -> bytes:
    """The next part of an archive."""
    return _frames(
        b"".join([len(each).to_bytes(4) + each for each in map(msgspec.msgpack.encode, records)])
    )


class Decoder:
    """Reads an archive that is cut at any positions."""

    def __init__(self) -> None:
        self._expected = BEGINNING
        self._frames, self._content = bytearray(), bytearray()

    @property
    def held_bytes(self) -> int:
        """The size of the incomplete frame and record that the decoder holds."""
        return len(self._frames) + len(self._content)

    def feed(self, data: bytes) -> Iterator[Record | None]:
        """The records that are complete now, and None for each frame. Raises 10062."""
        frames, content, expected = self._frames, self._content, self._expected
        if not expected.startswith(data[: len(expected)]):
            raise restore_failed(
                "mq9 restores only its own archives; for data of nats-server, see docs/connect/jetstream.md"
            )
        self._expected = expected[len(data) :]
        frames += data[len(expected) :]
        while len(frames) >= (
            end := 4 + min(int.from_bytes(frames[1:4], "little"), 4 + _FRAME_BYTES_MAX)
        ):
            if frames[: _FRAME.size] != _frame_head(part := frames[_FRAME.size : end]):
                raise restore_failed("the archive is damaged: wrong checksum")
            content += part
            del frames[:end]
            yield None
            while len(content) >= (end := 4 + min(int.from_bytes(content[:4]), _RECORD_BYTES_MAX)):
                try:
                    record = _decode(content[4:end])
                except msgspec.DecodeError as failure:
                    raise restore_failed(
                        f"the archive is damaged, or from a later release: {failure}"
                    ) from None
                del content[:end]
                yield record
