"""One random sequence of batches. Its result has a line for each reply, and one for each stored record.

It avoids the intended differences in docs/connect/kafka.md, or translates them.
"""

import gzip
import random
from dataclasses import dataclass, field

from broker_node.protocols.kafka.batches import HEADER_BYTES, parse_batch, records_of
from broker_node.protocols.kafka.codec import Input, decode
from broker_node.protocols.kafka.messages import (
    ErrorCode,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchTopic,
    InitProducerIdRequest,
    InitProducerIdResponse,
)
from broker_node.protocols.kafka.records import Record, encode_batch
from tests.protocols.kafka.raw import RawKafka, batch_of, produce_batch

STEPS = 30
BYTES_MAX = 4096  # of a batch in Kafka, and of a record in mq9
FETCH_BYTES = 1 << 20
KNOWN_BATCHES = 5  # of each producer, in Kafka
GZIP = 1
OUT_OF_ORDER_SEQUENCE_NUMBER = 45
KEYS = (None, b"", b"key", b"\xff\r\n%")
VALUES = (b"", b"text", b"\0\xff", b"x" * 300)
HEADERS = (
    (),
    (("a", b"1"),),
    (("a", b"1"), ("a", b"2")),
    (("null", None), ("bytes", b"\0\r\n")),
    (("é", b" x "),),
)
WEIGHTS = {
    "plain": 3,
    "next": 8,
    "repeat": 3,
    "early": 1,
    "large": 1,
    "damaged": 1,
    "incomplete": 0.5,
    "elsewhere": 1,
    "bump": 0.7,
}


@dataclass
class Producer:
    """The state of an idempotent producer."""

    id: int
    epoch: int = 0
    sequence: int = 0
    stored: list[bytes] = field(default_factory=list)  # its batches in this epoch


class Sequence:
    def __init__(self, client: RawKafka, topic: str, seed: int) -> None:
        """This client must be the only producer of the topic. The topic can have earlier records."""
        self.client, self.topic, self.random = client, topic, random.Random(seed)
        self.producers = [Producer(self._new_id()) for _ in range(2)]
        self.start = produce_batch(client, topic, batch_of(self._records(1))).offset

    def run(self) -> list[str]:
        names = self.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS)
        replies = [
            f"{name}: {getattr(self, name)(self.random.choice(self.producers))}" for name in names
        ]
        return replies + [f"{each.key!r} {each.value!r} {each.headers}" for each in self._stored()]

    def _new_id(self) -> int:
        self.client.send(InitProducerIdRequest(None, 60_000), 1)
        reply: InitProducerIdResponse = decode(
            InitProducerIdResponse, 1, Input(self.client.receive()[4:])
        )
        assert not reply.error
        return reply.producer

    def _records(self, count: int = 0) -> list[Record]:
        choose = self.random.choice
        return [
            Record(index, 0, choose(KEYS), choose(VALUES), choose(HEADERS))
            for index in range(count or choose((1, 2, 5)))
        ]

    def _batch(self, producer: Producer, records: list[Record], skipped: int = 0) -> bytes:
        return batch_of(records, producer.id, producer.sequence + skipped, epoch=producer.epoch)

    def _send(self, batch: bytes, partition: int = 0) -> str:
        result = produce_batch(self.client, self.topic, batch, partition)
        if result.error in (OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.NOT_ENOUGH_REPLICAS):
            return "a batch is missing"
        return f"error {result.error}" if result.error else f"offset {result.offset - self.start}"

    def _stored(self) -> list[Record]:
        wanted = FetchTopic(self.topic, [FetchPartition(0, self.start, FETCH_BYTES)])
        self.client.send(FetchRequest(-1, 0, 0, FETCH_BYTES, 0, [wanted]), 4)
        data, records = (
            decode(FetchResponse, 4, Input(self.client.receive()[4:]))
            .topics[0]
            .partitions[0]
            .records,
            [],
        )
        while data:
            # behind the first offset, a batch has the size of its rest
            size = 12 + int.from_bytes(data[8:12])
            records += records_of(parse_batch(data[:size], FETCH_BYTES))
            data = data[size:]
        return records

    # --- The steps ----------------------------------------------------------------------------------------------------

    def plain(self, _: Producer) -> str:
        records = self._records()
        if self.random.random() < 0.5:
            return self._send(batch_of(records))
        return self._send(
            batch_of(
                records,
                attributes=GZIP,
                content=gzip.compress(encode_batch(records)[HEADER_BYTES:]),
            )
        )

    def next(self, producer: Producer) -> str:
        records = self._records()
        producer.stored.append(self._batch(producer, records))
        producer.sequence += len(records)
        return self._send(producer.stored[-1])

    def repeat(self, producer: Producer) -> str:
        return (
            self._send(self.random.choice(producer.stored[-KNOWN_BATCHES:]))
            if producer.stored
            else "nothing"
        )

    def early(self, producer: Producer) -> str:
        """Kafka accepts any first sequence of a producer that it does not know."""
        return (
            self._send(self._batch(producer, self._records(), skipped=3))
            if producer.stored
            else "nothing"
        )

    def large(self, producer: Producer) -> str:
        """The producer then uses the same sequences for other records."""
        first = self._records()
        return self._send(
            self._batch(producer, [*first, Record(len(first), 0, None, bytes(2 * BYTES_MAX))])
        )

    def damaged(self, producer: Producer) -> str:
        batch = self._batch(producer, self._records())
        return self._send(batch[:-1] + bytes([batch[-1] ^ 1]))

    def incomplete(self, _: Producer) -> str:
        """The header counts more records than the batch has."""
        records = self._records(2)
        return self._send(batch_of(records, content=encode_batch(records[:1])[HEADER_BYTES:]))

    def elsewhere(self, producer: Producer) -> str:
        return self._send(self._batch(producer, self._records()), partition=1)

    def bump(self, producer: Producer) -> str:
        """After an error, the Java client and librdkafka begin again in the next epoch."""
        producer.epoch, producer.sequence, producer.stored = producer.epoch + 1, 0, []
        return self.next(producer)
