"""Kafka clients that break rules, or are slow: their connection closes, and the others are not affected."""

import random
import struct
import threading
from pathlib import Path

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from broker_node.protocols.kafka.messages import (
    APIS,
    CommittedPartition,
    CommittedTopic,
    ErrorCode,
    FetchPartition,
    FetchRequest,
    FetchTopic,
    FindCoordinatorRequest,
    ListedPartition,
    ListedTopic,
    ListOffsetsRequest,
    OffsetCommitRequest,
    OffsetFetchRequest,
    OffsetFetchTopic,
    ProducedPartition,
    ProducedTopic,
    ProduceRequest,
    SaslAuthenticateRequest,
    SaslHandshakeRequest,
)
from broker_node.protocols.kafka.records import Record
from mq9.common.config.limits import KAFKA_LOGIN_BYTES_MAX, KAFKA_REQUEST_BYTES_MAX
from tests.conftest import MakeServer
from tests.protocols.kafka.clients import ConfluentReader
from tests.protocols.kafka.raw import RawKafka, batch_of
from tests.support.server import ServerProcess


def is_alive(server: ServerProcess) -> bool:
    with RawKafka(server.kafka_address) as client:
        client.send(FindCoordinatorRequest("group"), 0)
        return bool(client.receive())


@pytest.mark.parametrize(
    "data",
    [
        struct.pack(">ihh", KAFKA_REQUEST_BYTES_MAX + 4, 3, 4) + bytes(KAFKA_REQUEST_BYTES_MAX),
        struct.pack(">i", -1),
        struct.pack(">ihhih", 10, 99, 0, 1, -1),  # an unknown API
        struct.pack(">ihhih", 10, 1, 17, 1, -1),  # an unknown version
        struct.pack(">ihhihi", 14, 3, 4, 1, -1, 1 << 30),  # a list without its elements
        b"GET / HTTP/1.1\r\n\r\n",
    ],
    ids=["large", "negative", "api", "version", "list", "http"],
)
def test_invalid_request_closes_the_connection(shared_kafka: ServerProcess, data: bytes) -> None:
    with RawKafka(shared_kafka.kafka_address) as client:
        client.socket.sendall(data)
        assert client.receive() == b""
    assert is_alive(shared_kafka)


@pytest.mark.slow
def test_random_requests_do_not_harm_the_broker(shared_kafka: ServerProcess) -> None:
    """The bytes after a valid header are random. The broker replies, or closes the connection."""
    chance = random.Random(9)
    for _ in range(100):
        api = chance.choice(sorted(APIS))
        version = APIS[api].last
        body = bytes(
            chance.choice((0, 0, 0, 1, chance.randrange(256))) for _ in range(chance.randrange(60))
        )
        with RawKafka(shared_kafka.kafka_address) as client:
            client.socket.sendall(struct.pack(">ihhih", 10 + len(body), api, version, 1, -1) + body)
            client.socket.shutdown(1)
            client.receive()
    assert is_alive(shared_kafka)
    shared_kafka.check_log()


@pytest.mark.server(kafka_port=0, user="u", password="p")
def test_client_without_credentials_can_send_only_them(server: ServerProcess) -> None:
    for data in (
        struct.pack(">i", KAFKA_LOGIN_BYTES_MAX + 1),
        struct.pack(">ihhihih", 16, 3, 4, 1, -1, 0, 0),
    ):
        with RawKafka(server.kafka_address) as client:
            client.socket.sendall(data)
            assert client.receive() == b""


@pytest.mark.server(kafka_port=0, user="u", password="p")
def test_wrong_credentials_are_rejected(server: ServerProcess) -> None:
    with RawKafka(server.kafka_address) as client:
        client.send(SaslHandshakeRequest("PLAIN"), 1)
        assert client.receive().startswith(struct.pack(">h", ErrorCode.NONE))
        client.send(SaslAuthenticateRequest(b"\0u\0wrong"), 0)
        assert client.receive().startswith(struct.pack(">h", ErrorCode.SASL_AUTHENTICATION_FAILED))
        assert client.receive() == b""
    assert "a Kafka client from 127.0.0.1 sent wrong credentials" in server.log


def test_user_with_too_many_connections_is_rejected(
    start_server: MakeServer, tmp_path: Path
) -> None:
    (tmp_path / "access").write_text("anyone may receive >\nlimit anyone connections=1\n")
    server = start_server(kafka_port=0, access_file=str(tmp_path / "access"))
    with RawKafka(server.kafka_address) as first, RawKafka(server.kafka_address) as second:
        first.send(FindCoordinatorRequest("group"), 0)
        assert first.receive()
        assert second.receive() == b""
    assert is_alive(server)


def test_second_login_counts_its_connection_once(start_server: MakeServer, tmp_path: Path) -> None:
    key, key_line = new_api_key("robot")
    lines = [key_line, "robot may receive >", "limit robot connections=1"]
    (tmp_path / "access").write_text("\n".join(lines))
    server = start_server(kafka_port=0, access_file=str(tmp_path / "access"))
    with RawKafka(server.kafka_address) as client, RawKafka(server.kafka_address) as other:
        for each in (client, client, other):
            each.send(SaslHandshakeRequest("PLAIN"), 1)
            assert each.receive()
            each.send(SaslAuthenticateRequest(f"\0token\0{key}".encode()), 0)
            assert each.receive().startswith(struct.pack(">h", ErrorCode.NONE))
        assert other.receive() == b""  # The first connection still has the only place.
        client.send(FindCoordinatorRequest("group"), 0)
        assert client.receive()


def _fetch(topic: str, offset: int, wait_ms: int) -> FetchRequest:
    return FetchRequest(
        -1, wait_ms, 1, 50_000_000, 0, [FetchTopic(topic, [FetchPartition(0, offset, 50_000_000)])]
    )


def test_fetch_waits_for_the_next_message(shared_kafka: ServerProcess) -> None:
    """The limit of the wait is longer than that of the test."""
    with mq9.connect_sync(shared_kafka.url) as client, RawKafka(shared_kafka.kafka_address) as raw:
        client.mailbox_create("later")
        raw.send(_fetch("later", 1, 3_600_000), 4)
        timer = threading.Timer(0.2, client.send, ("later", b"a late message"))
        timer.start()
        assert b"a late message" in raw.receive()
        timer.join()


@pytest.mark.slow
def test_a_broker_that_stops_replies_to_a_waiting_fetch(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0)
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("last")
    with RawKafka(server.kafka_address) as raw:
        raw.send(_fetch("last", 1, 100), 4)
        raw.send(_fetch("last", 1, 400), 4)
        raw.receive()  # now the broker processes the second request
        assert server.stop() == 0
        assert b"last" in raw.receive()


@pytest.mark.slow
def test_stopping_broker_stores_only_what_it_confirms(start_server: MakeServer) -> None:
    """The waiting fetch keeps the broker alive. The producer has a request in progress whenever it ends."""
    server = start_server(kafka_port=0)
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("last")
        client.mailbox_create("busy")
    batch = ProducedPartition(0, batch_of([Record(0, 0, None, b"x")]))
    request, confirmed = ProduceRequest(None, -1, 1000, [ProducedTopic("busy", [batch])]), 0
    with RawKafka(server.kafka_address) as reader, RawKafka(server.kafka_address) as producer:
        reader.send(_fetch("last", 1, 1500), 4)
        stopping = threading.Timer(0.1, server.stop)
        stopping.start()
        producer.send(request, 8)
        while producer.receive():
            confirmed += 1
            producer.send(request, 8)
        stopping.join()
    with mq9.connect_sync(server.start().url) as client:
        assert client.send("busy", "next") == confirmed + 1


def test_offset_behind_the_end_is_an_error(shared_kafka: ServerProcess) -> None:
    """For example after the mailbox was removed and created again. Clients then begin where their settings say."""
    with mq9.connect_sync(shared_kafka.url) as client, RawKafka(shared_kafka.kafka_address) as raw:
        client.mailbox_create("short")
        raw.send(_fetch("short", 5, 1000), 4)
        assert (
            struct.unpack_from(">h", raw.receive(), 4 + 4 + 7 + 4 + 4)[0]
            == ErrorCode.OFFSET_OUT_OF_RANGE
        )


@pytest.mark.slow
def test_slow_client_does_not_fill_the_memory(start_server: MakeServer) -> None:
    """The client requests 4 MiB and reads nothing, but all clients together may have 2.5 MiB."""
    server = start_server(kafka_port=0, max_memory=50 * 1024 * 1024)
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("large")
        for _ in range(4):
            client.send("large", bytes(1_000_000))
    with RawKafka(server.kafka_address) as raw:
        raw.send(_fetch("large", 0, 1000), 4)
        assert raw.receive() == b""
    reader = ConfluentReader(
        server.kafka_address, **{"fetch.max.bytes": 1_000_000, "message.max.bytes": 1_000_000}
    )
    assert len(reader.read_all("large")) == 4


def test_offsets_of_impossible_partitions_are_rejected(shared_kafka: ServerProcess) -> None:
    """No row can have these keys."""
    with RawKafka(shared_kafka.kafka_address) as raw:
        places = [
            CommittedTopic("x" * 10_000, [CommittedPartition(0, 1, -1, None)]),
            CommittedTopic("x", [CommittedPartition(-1, 1, -1, None)]),
        ]
        raw.send(OffsetCommitRequest("g", -1, "", None, -1, places), 2)
        assert raw.receive().count(struct.pack(">h", ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)) == 2
        raw.send(
            OffsetFetchRequest(
                "g", [OffsetFetchTopic("x" * 10_000, [0]), OffsetFetchTopic("x", [-1])]
            ),
            1,
        )
        assert raw.receive().count(struct.pack(">q", -1)) == 2


def test_unknown_partition_is_an_error(shared_kafka: ServerProcess) -> None:
    with mq9.connect_sync(shared_kafka.url) as client, RawKafka(shared_kafka.kafka_address) as raw:
        client.mailbox_create("one.partition")
        raw.send(
            ListOffsetsRequest(-1, 0, [ListedTopic("one.partition", [ListedPartition(1, -1)])]), 1
        )
        assert struct.unpack_from(">ih", raw.receive(), 4 + 2 + 13 + 4) == (
            1,
            ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
        )
