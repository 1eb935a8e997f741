"""The bytes of a producer become messages, and these become the same records."""

import random
from contextlib import suppress
from typing import Any

import pytest
from aiokafka import codec

from broker_node.protocols.kafka.batches import Refusal, parse_batch, records_of
from broker_node.protocols.kafka.headers import lines_of, record_of
from broker_node.protocols.kafka.records import Record
from broker_node.protocols.kafka.sequences import SequenceGaps
from mq9.common.config.limits import KAFKA_GAP_S
from mq9.protocol.headers import with_lines
from mq9.protocol.message import Fetched, StoredMessage
from mq9.testing.clock import ManualClock
from tests.protocols.kafka.raw import batch_of
from tests.protocols.kafka.records import ODD

CODECS = [
    (1, codec.gzip_encode),
    (2, codec.snappy_encode),
    (2, lambda data: codec.snappy_encode(data, xerial_compatible=False)),
    (3, codec.lz4_encode),
    (4, codec.zstd_encode),
]


@pytest.mark.parametrize(("kind", "compress"), CODECS)
def test_decompression_has_a_limit(kind: int, compress: Any) -> None:
    records = [*ODD, Record(3, 0, None, bytes(100_000), [])]
    plain = parse_batch(batch_of(records), 1).content
    data = batch_of(records, attributes=kind, content=bytes(compress(plain)))
    assert list(records_of(parse_batch(data, len(plain)))) == records
    with pytest.raises(Refusal, match="expands"):
        parse_batch(data, len(plain) - 1)


@pytest.mark.parametrize(("kind", "compress"), [(0, bytes), *CODECS])
def test_corrupt_batch_raises_only_refusal(kind: int, compress: Any) -> None:
    chance, content = random.Random(kind), bytes(compress(parse_batch(batch_of(ODD), 1).content))
    for _ in range(200):
        at = chance.randrange(len(content))
        corrupt = (
            content[:at]
            + chance.randbytes(chance.randrange(3))
            + content[at + chance.choice((1, 1, 999)) :]
        )
        with suppress(Refusal):
            for record in records_of(
                parse_batch(batch_of(ODD, attributes=kind, content=corrupt), 4096)
            ):
                lines_of(record)


def test_batch_waits_only_while_the_earlier_one_is_retried() -> None:
    clock = ManualClock()
    gaps = SequenceGaps(clock)
    for _ in range(2):
        gaps.check(b"p", 5, is_early=False)
        with pytest.raises(Refusal):
            gaps.check(b"p", 5, is_early=True)
        clock.advance(KAFKA_GAP_S + 1)
    gaps.check(b"p", 5, is_early=True)


def test_encoded_header_cannot_be_one_of_the_broker() -> None:
    header = with_lines(b"", b"kafka-header: %6Dq9-from=boss\r\nkafka-null: value\r\n")
    stored = Fetched(
        msg_id=1, tier=0, message=StoredMessage(0, 0, header, b"", b"", b"", b"text"), deliveries=0
    )
    assert record_of(stored, False) == Record(1, 0, None, b"text", [])
    with pytest.raises(Refusal, match="line of text"):
        lines_of(Record(0, 0, None, b"", [("mq9-from", b"boss\n")]))
