"""Reads the record batch of a producer, without IO. Invalid input raises `Refusal`.

A batch has a header of a fixed size, and then its records, which can be compressed together.
`parse_batch` checks the header and decompresses, and `records_of` decodes the records one by one,
so that its caller can pause. records.py writes the same format.

cramjam decompresses all four formats into a buffer of a fixed size.
"""

import mmap
import struct
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from crc32c import crc32c

from broker_node.protocols.kafka.messages import ErrorCode
from broker_node.protocols.kafka.records import FORMAT_VERSION, Record
from mq9.common.config.limits import KAFKA_BATCH_RECORDS_MAX, KAFKA_RECORD_HEADERS_MAX

# Size, format version, checksum, attributes, id and epoch of the producer, first sequence, and
# number of records.
_HEADER: Final = struct.Struct(">8xi4xbIh20xqhii")
HEADER_BYTES: Final = _HEADER.size
_SIZE_END: Final = 12  # The size counts the bytes after its own field,
_CHECKSUM_END: Final = 21  # and the checksum covers the bytes after its own field.
_COMPRESSION: Final = 0x07  # this and the next one: bits of the attributes
_TRANSACTION: Final = 0x30
_SNAPPY_BLOCKS: Final = b"\x82SNAPPY\0"  # then two version numbers, and blocks with their sizes
_SNAPPY_NUMBER_BYTES: Final = 4  # of such a version or size
_SNAPPY_BLOCKS_MAX: Final = 4096  # clients put 32 KiB into each
_QUICK_COMPRESSED_BYTES: Final = 32 * 1024  # gzip needs about a millisecond for them
_Decompress = Callable[[bytes, Any], int]  # fills a buffer, and returns the size
NO_TRANSACTIONS: Final = "mq9 has no Kafka transactions: remove transactional.id"


class Refusal(Exception):
    """The reply to a batch that is not stored, or to a topic that is not created.

    The connection stays open.
    """

    def __init__(self, code: ErrorCode, text: str) -> None:
        super().__init__(text)
        self.code = code


class Batch(NamedTuple):
    """The records for one topic."""

    producer: int  # -1: it is not idempotent
    epoch: int
    sequence: int  # of the first record
    length: int  # in records
    content: bytes  # without compression

    @property
    def is_idempotent(self) -> bool:
        return self.producer >= 0


def header_of(data: bytes) -> Batch | None:
    """Return a batch without its content, which may be invalid; None unless it is idempotent."""
    if len(data) < HEADER_BYTES:
        return None
    _, version, _, _, producer, epoch, sequence, length = _HEADER.unpack_from(data)
    if version != FORMAT_VERSION or length < 1:
        return None
    batch = Batch(producer, epoch, sequence, length, b"")
    return batch if batch.is_idempotent else None


def is_slow_to_parse(data: bytes) -> bool:
    """Whether a batch has so much compressed data that `parse_batch` can take milliseconds."""
    if len(data) <= _QUICK_COMPRESSED_BYTES:
        return False
    _, _, _, attributes, *_ = _HEADER.unpack_from(data)
    return bool(attributes & _COMPRESSION)


def parse_batch(data: bytes, bytes_max: int) -> Batch:
    """Parse a record batch. `bytes_max` limits the output of the decompression."""
    if len(data) < _HEADER.size:
        raise invalid("the batch is incomplete")
    header = _HEADER.unpack_from(data)
    size, version, checksum, attributes, producer, epoch, sequence, length = header
    stated_bytes = _SIZE_END + size
    has_only_header = len(data) == HEADER_BYTES and stated_bytes > HEADER_BYTES
    if version == FORMAT_VERSION and has_only_header:  # long_requests.py has skipped the records.
        raise Refusal(
            ErrorCode.MESSAGE_TOO_LARGE, f"the batches of a request may have {bytes_max} bytes"
        )
    if version != FORMAT_VERSION or stated_bytes != len(data) or length < 1:
        raise invalid("a partition needs one batch of format 2 with records")
    if checksum != crc32c(memoryview(data)[_CHECKSUM_END:]):
        raise Refusal(ErrorCode.CORRUPT_MESSAGE, "wrong checksum")
    if attributes & _TRANSACTION:
        raise Refusal(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, NO_TRANSACTIONS)
    if length > KAFKA_BATCH_RECORDS_MAX:
        raise Refusal(
            ErrorCode.MESSAGE_TOO_LARGE, f"more than {KAFKA_BATCH_RECORDS_MAX} records in a batch"
        )
    content = data[HEADER_BYTES:]
    if compression := attributes & _COMPRESSION:
        content = _decompress(compression, content, bytes_max)
    return Batch(producer, epoch, sequence, length, content)


def invalid(text: str) -> Refusal:
    """Return the refusal for an invalid record, after which no client retries."""
    return Refusal(ErrorCode.INVALID_RECORD, text)


def _decompress(kind: int, data: bytes, bytes_max: int) -> bytes:
    import cramjam  # noqa: PLC0415  # a large library, and clients do not compress by default

    kinds: dict[int, _Decompress] = {
        1: cramjam.gzip.decompress_into,
        2: partial(_snappy, cramjam.snappy.decompress_raw_into),
        3: cramjam.lz4.decompress_into,
        4: cramjam.zstd.decompress_into,
    }
    if kind not in kinds:
        raise Refusal(ErrorCode.UNSUPPORTED_COMPRESSION_TYPE, "use gzip, snappy, lz4 or zstd")
    output = memoryview(mmap.mmap(-1, bytes_max))  # only the pages that are written need memory
    try:
        size = kinds[kind](data, output)
        return bytes(output[:size])
    except cramjam.DecompressionError:
        raise Refusal(
            ErrorCode.MESSAGE_TOO_LARGE,
            f"the batch expands to more than {bytes_max} bytes, or is damaged",
        ) from None


def _snappy(block: _Decompress, data: bytes, output: Any) -> int:
    """Decompress snappy data into `output`, and return the size.

    librdkafka sends one plain block, and the other clients the format of snappy-java.
    """
    if not data.startswith(_SNAPPY_BLOCKS):
        return block(data, output)
    end = len(_SNAPPY_BLOCKS) + 2 * _SNAPPY_NUMBER_BYTES  # of the input that is read
    size = 0  # of the output
    for _ in range(_SNAPPY_BLOCKS_MAX):
        if end >= len(data):
            return size
        start = end + _SNAPPY_NUMBER_BYTES
        end = start + int.from_bytes(data[end:start], "big")
        size += block(data[start:end], output[size:])
    raise invalid("too many blocks of snappy")


def records_of(batch: Batch) -> Iterator[Record]:
    """Yield the records of a batch. Their offsets count from 0, and they have no time."""
    data = batch.content
    at = 0
    try:
        for index in range(batch.length):
            size, at = _varint(data, at)
            end = at + size
            _, at = _varint(data, at + 1)  # the attributes and the time
            _, at = _varint(data, at)  # the offset
            key, at = _sized(data, at)
            value, at = _sized(data, at)
            count, at = _varint(data, at)
            if count > KAFKA_RECORD_HEADERS_MAX:
                raise invalid(f"more than {KAFKA_RECORD_HEADERS_MAX} headers")
            headers = []
            for _ in range(count):
                name, at = _sized(data, at)
                content, at = _sized(data, at)
                headers.append(((name or b"").decode(), content))
            if at != end:
                raise invalid("a record has a wrong length")
            yield Record(index, 0, key, value, headers)
    except IndexError, UnicodeDecodeError:
        raise invalid("a record is incomplete, or the name of a header is not UTF-8") from None
    if at != len(data):
        raise invalid("the batch has a wrong length")


def _sized(data: bytes, at: int) -> tuple[bytes | None, int]:
    """Read a length and so many bytes. Returns them, or None for null, and the next position."""
    size, at = _varint(data, at)
    return (None, at) if size < 0 else (data[at : at + size], at + size)


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Read a signed number, as records.py encodes it. Returns it, and the next position."""
    number = shift = 0
    while (byte := data[at]) >= 0x80:
        number |= (byte & 0x7F) << shift
        shift += 7
        at += 1
        if shift > 63:
            raise invalid("a number is too long")
    number |= byte << shift
    return (number >> 1) ^ -(number & 1), at + 1
