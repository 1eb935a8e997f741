"""Writes record batches (format version 2): the messages in the reply to a Fetch.

A batch consists of `_START`, a checksum, `_BATCH` and the records. Each record has its offset and
its time as differences from those of the first. batches.py reads the same format.
"""

import struct
from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from crc32c import crc32c

FORMAT_VERSION: Final = 2
# Base offset, length of the rest, epoch of the leader, and format version.
_START: Final = struct.Struct(">qiib")
_CHECKSUM: Final = struct.Struct(">I")
# Attributes, offset of the last record, first and last time, id, epoch and sequence of the
# producer, and number of records.
_BATCH: Final = struct.Struct(">hiqqqhii")
_NO_PRODUCER: Final = (-1, -1, -1)  # its id, epoch and sequence
# The epoch, the version and the checksum count for the length, but not for the checksum.
_UNCHECKED_BYTES: Final = 9
_DELTA_MAX: Final = (1 << 31) - 1  # between the offsets of a batch
_CONTROL: Final = 0x20  # attribute of a batch without messages
_COMMIT_MARKER: Final = struct.pack(">hh", 0, 1)  # a key of a control record: its version and kind
_END_OF_TRANSACTION: Final = struct.pack(">hi", 0, 0)


class Record(NamedTuple):
    """One message of a topic."""

    offset: int
    time_ms: int
    key: bytes | None
    value: bytes | None
    headers: Sequence[tuple[str, bytes | None]] = ()


def encode_batch(records: Sequence[Record]) -> bytes:
    """Encode one or more records, which are in the order of their offsets, as a batch.

    After a restore, the offsets can differ by more than one batch permits. Then there are several.
    """
    count = bisect_right(records, records[0].offset + _DELTA_MAX, key=attrgetter("offset"))
    if count < len(records):
        return _encode(records[:count], 0) + encode_batch(records[count:])
    return _encode(records, 0)


def encode_gap(offset: int) -> bytes:
    """A batch that contains no message, and after which clients continue behind `offset`.

    Kafka marks the end of a transaction like this, and clients do not return it to the application.

    The broker fills a gap at the end of a mailbox with it. Otherwise a reader would never reach the
    end.
    """
    return _encode([Record(offset, 0, _COMMIT_MARKER, _END_OF_TRANSACTION)], _CONTROL)


def _encode(records: Sequence[Record], attributes: int) -> bytes:
    base = records[0].offset
    last_delta = records[-1].offset - base
    first_ms = records[0].time_ms
    last_ms = max(record.time_ms for record in records)
    batch = _BATCH.pack(attributes, last_delta, first_ms, last_ms, *_NO_PRODUCER, len(records))
    content = batch + b"".join([_encode_record(record, base, first_ms) for record in records])
    start = _START.pack(base, _UNCHECKED_BYTES + len(content), 0, FORMAT_VERSION)
    return start + _CHECKSUM.pack(crc32c(content)) + content


def _encode_record(record: Record, base: int, first_ms: int) -> bytes:
    offset, time_ms, key, value, headers = record
    parts = [
        b"\0",  # no attributes
        _varint(time_ms - first_ms),
        _varint(offset - base),
        _sized(key),
        _sized(value),
        _varint(len(headers)),
    ]
    for name, content in headers:
        parts += (_sized(name.encode()), _sized(content))
    body = b"".join(parts)
    return _varint(len(body)) + body


def _sized(content: bytes | None) -> bytes:
    return _MINUS_ONE if content is None else _varint(len(content)) + content


def _varint(number: int) -> bytes:
    """Encode a signed number, so that small ones have few bytes whatever their sign.

    The numbers 0, -1, 1, -2 become 0, 1, 2, 3 ("zigzag"). Each byte has seven bits of this, the
    lowest first, and its highest bit says that another byte follows.
    """
    rest = (number << 1) ^ (number >> 63)
    if rest < 0x80:
        return _SMALL[rest]
    out = bytearray()
    while rest >= 0x80:
        out.append(rest & 0x7F | 0x80)
        rest >>= 7
    out.append(rest)
    return bytes(out)


_SMALL: Final = [bytes((number,)) for number in range(0x80)]
_MINUS_ONE: Final = b"\x01"  # the length that stands for null
