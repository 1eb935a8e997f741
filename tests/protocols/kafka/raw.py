"""A Kafka client that a test controls byte by byte."""

import socket
import struct
from typing import Any, Self

from crc32c import crc32c

from broker_node.protocols.kafka.codec import NO_TAGS, Input, decode, encode
from broker_node.protocols.kafka.messages import (
    APIS,
    ProducedPartition,
    ProducedTopic,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
    Request,
    decode_reply,
)
from broker_node.protocols.kafka.records import Record, encode_batch

_HEADER = struct.Struct(">ihhih")


def _key_of(body: tuple[Any, ...]) -> int:
    return next(key for key, api in APIS.items() if api.request is type(body))


def encode_request(body: tuple[Any, ...], version: int) -> bytes:
    api = _key_of(body)
    is_flexible = version >= APIS[api].flexible_since
    content = NO_TAGS * is_flexible + encode(body, version, is_flexible=is_flexible)
    return _HEADER.pack(_HEADER.size - 4 + len(content), api, version, 1, -1) + content


class RawKafka:
    """One connection. `with RawKafka("host:port") as client: client.send(request, 4); client.receive()`"""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=20)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def send(self, body: tuple[Any, ...], version: int) -> None:
        self.socket.sendall(encode_request(body, version))

    def receive(self) -> bytes:
        """The next reply, without its size and its number. Empty if the broker has closed the connection."""
        size = int.from_bytes(self._take(4), "big")
        return self._take(size)[4:] if size else b""

    def call[T](self, body: tuple[Any, ...], version: int, kind: type[T]) -> T:
        """Send a request, and return its reply."""
        self.send(body, version)
        request = Request(_key_of(body), version, 1, body)
        return decode_reply(request, kind, bytes(8) + self.receive())

    def _take(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            try:
                more = self.socket.recv(size - len(data))
            except ConnectionResetError:
                return b""
            if not more:
                return b""
            data += more
        return data


def batch_of(
    records: list[Record],
    producer: int = -1,
    sequence: int = -1,
    attributes: int = 0,
    content: bytes = b"",
    *,
    epoch: int = 0,
) -> bytes:
    """`content` replaces the bytes of the records."""
    plain = encode_batch(records)
    header = struct.pack(
        ">hi16xqhii", attributes, len(records) - 1, producer, epoch, sequence, len(records)
    )
    rest = header + (content or plain[61:])
    return struct.pack(">8xi4xbI", len(rest) + 9, 2, crc32c(rest)) + rest


def produce(
    client: RawKafka, topic: str, records: list[Record], producer: int = -1, sequence: int = -1
) -> ProduceResult:
    return produce_batch(client, topic, batch_of(records, producer, sequence))


def produce_batch(client: RawKafka, topic: str, batch: bytes, partition: int = 0) -> ProduceResult:
    client.send(
        ProduceRequest(
            None, -1, 10_000, [ProducedTopic(topic, [ProducedPartition(partition, batch)])]
        ),
        8,
    )
    reply: ProduceResponse = decode(ProduceResponse, 8, Input(client.receive()))
    return reply.topics[0].partitions[0]
