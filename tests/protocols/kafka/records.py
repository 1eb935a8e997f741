"""Writes and fetches Kafka records, with librdkafka or byte by byte."""

from typing import Any

import confluent_kafka

import mq9
from broker_node.protocols.kafka.batches import parse_batch, records_of
from broker_node.protocols.kafka.codec import Input, decode
from broker_node.protocols.kafka.messages import (
    ErrorCode,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchTopic,
)
from broker_node.protocols.kafka.records import Record
from tests.protocols.kafka.clients import TIMEOUT_S
from tests.protocols.kafka.raw import RawKafka
from tests.support.server import ServerProcess

HEADERS = [
    ("a", b"1"),
    ("a", b"\xff\r\nb: %41"),
    ("ü =:", b" x "),
    ("n", None),
    ("e", b""),
    ("kafka-key", b"k"),
    ("a", b"1"),
]
ODD = [
    Record(0, 0, b"\0\xff %41 ", None, HEADERS),
    Record(1, 0, b"", b"", []),
    Record(2, 0, None, b"\xfe", []),
]


def create(server: ServerProcess, name: str) -> str:
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create(name)
    return name


def records(*values: bytes, key: bytes | None = b"same") -> list[Record]:
    return [Record(index, 0, key, value, []) for index, value in enumerate(values)]


def ask(client: RawKafka, topic: str, bytes_min: int = 0, wait_ms: int = 5000) -> RawKafka:
    """Send a fetch from offset 0. `fetched` reads the reply."""
    client.send(
        FetchRequest(
            -1, wait_ms, bytes_min, 1 << 20, 0, [FetchTopic(topic, [FetchPartition(0, 0, 1 << 20)])]
        ),
        4,
    )
    return client


def fetched(client: RawKafka) -> list[Record]:
    data = decode(FetchResponse, 4, Input(client.receive()[4:])).topics[0].partitions[0].records
    return list(records_of(parse_batch(data, 1))) if data else []


def write(address: str, topic: str, sent: list[Record], options: dict[str, Any]) -> list[int | str]:
    """With librdkafka. Returns the offset or the error of each record."""
    results: list[Any] = []
    producer: Any = confluent_kafka.Producer({"bootstrap.servers": address, **options})
    producer.list_topics(topic, timeout=TIMEOUT_S)
    for each in sent:
        producer.produce(
            topic,
            each.value,
            each.key,
            headers=each.headers,
            on_delivery=lambda failure, message: results.append(
                failure.name() if failure else message.offset()
            ),
        )
    producer.flush(TIMEOUT_S)
    return results


def fetch(kafka: RawKafka, offset: int, topic: str = "box") -> ErrorCode:
    """Fetch from an offset, and return the error code of the partition."""
    kafka.send(
        FetchRequest(
            -1, 0, 0, 1 << 20, 0, [FetchTopic(topic, [FetchPartition(0, offset, 1 << 20)])]
        ),
        4,
    )
    reply: FetchResponse = decode(FetchResponse, 4, Input(kafka.receive()[4:]))
    return ErrorCode(reply.topics[0].partitions[0].error)
