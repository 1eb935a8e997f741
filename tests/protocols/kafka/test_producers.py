"""Kafka producers on one server."""

import gzip
import random
import time
from pathlib import Path

import confluent_kafka
import kafka
import pytest

from broker_node.protocols.kafka.batches import is_slow_to_parse, parse_batch
from broker_node.protocols.kafka.messages import (
    ErrorCode,
)
from broker_node.protocols.kafka.records import Record
from broker_node.protocols.kafka.sequences import new_producer
from tests.conftest import MakeServer
from tests.protocols.kafka.clients import TIMEOUT_S, ConfluentReader, leaves_sockets
from tests.protocols.kafka.raw import RawKafka, batch_of, produce, produce_batch
from tests.protocols.kafka.records import ODD, ask, create, fetched, records, write
from tests.support.server import ServerProcess

pytestmark = leaves_sockets


@pytest.mark.parametrize("compression", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_records_return_as_they_were_sent(shared_kafka: ServerProcess, compression: str) -> None:
    topic, sent = (
        create(shared_kafka, f"odd.{compression}"),
        [*ODD, Record(3, 0, None, bytes(500_000), [])],
    )
    assert write(shared_kafka.kafka_address, topic, sent, {"compression.type": compression}) == [
        1,
        2,
        3,
        4,
    ]
    with RawKafka(shared_kafka.kafka_address) as client:
        assert fetched(ask(client, topic)) == sent


def test_long_compressed_batch_is_stored_or_refused(shared_kafka: ServerProcess) -> None:
    topic = create(shared_kafka, "long.compressed")
    sent = [Record(0, 0, None, random.Random(1).randbytes(100_000), [])]
    content = gzip.compress(parse_batch(batch_of(sent), 1).content)
    whole, cut = (batch_of(sent, attributes=1, content=each) for each in (content, content[:-99]))
    assert is_slow_to_parse(whole)
    assert is_slow_to_parse(cut)
    assert not is_slow_to_parse(batch_of(sent))
    with RawKafka(shared_kafka.kafka_address) as client:
        assert produce_batch(client, topic, cut).error == ErrorCode.MESSAGE_TOO_LARGE
        assert produce_batch(client, topic, whole).error == ErrorCode.NONE
        assert fetched(ask(client, topic)) == sent


@pytest.mark.slow
def test_clients_report_a_wrong_option(shared_kafka: ServerProcess) -> None:
    topic, wrong = create(shared_kafka, "refusals"), [("mq9-delay", b"soon")]
    producer = kafka.KafkaProducer(
        bootstrap_servers=shared_kafka.kafka_address, compression_type="zstd"
    )
    assert producer.send(topic, bytes(1000)).get(TIMEOUT_S).offset == 1
    with pytest.raises(kafka.errors.InvalidRecordError, match="mq9-delay"):
        producer.send(topic, b"b", headers=wrong).get(TIMEOUT_S)
    producer.close()  # kafka-python treats each refusal as final
    sent = [*records(b"a"), Record(0, 0, None, b"b", wrong), *records(b"c", b"d")]
    options = {"enable.idempotence": True, "batch.num.messages": 1}
    assert write(shared_kafka.kafka_address, topic, sent, options) == [2, "INVALID_RECORD", 3, 4]


def test_wrong_record_refuses_its_whole_batch(shared_kafka: ServerProcess) -> None:
    topic = create(shared_kafka, "whole")
    with RawKafka(shared_kafka.kafka_address) as client:
        assert (
            produce(client, topic, records(b"a", bytes(1 << 20))).error
            == ErrorCode.MESSAGE_TOO_LARGE
        )
        for header in (("mq9-ttl", b"x"), ("mq9-tll", b"5"), ("mq9-priority", b"urgnet")):
            batch = [*ODD, Record(3, 0, None, b"", [header])]
            assert produce(client, topic, batch).error == ErrorCode.INVALID_RECORD
        assert produce(client, "nowhere", ODD).error == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        assert produce(client, "mq9.audit", ODD).error == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        assert all(
            produce(client, name, ODD).error
            for name in ("", "a b", "$js.", "x" * 32_000, "whole.>")
        )
        assert produce(client, topic, ODD).offset == 1


@pytest.mark.slow
def test_order_and_duplicates_are_known_after_a_restart(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0, embedding="none", max_mailbox_bytes=100_000)
    topic, early = create(server, "ordered"), ErrorCode.NOT_ENOUGH_REPLICAS
    producer = new_producer(round(time.time() * 1000) + 1000)
    with RawKafka(server.kafka_address) as client:
        assert produce(client, topic, records(b"c"), producer, 2).error == early
        assert produce(client, topic, records(b"a", b"b"), producer, 0).offset == 1
    server.restart()
    with RawKafka(server.kafka_address) as client:
        assert produce(client, topic, records(b"d"), producer, 3).error == early
        assert produce(client, topic, records(b"c"), producer, 2).offset == 3
        assert produce(client, topic, records(b"a", b"b"), producer, 0).offset == 1
        assert "is full" in str(
            produce(client, topic, records(b"d", bytes(99_600), b"f"), producer, 3).text
        )
        assert produce(client, topic, records(b"g"), producer, 6).error == early
        assert fetched(ask(client, topic)) == records(b"a", b"b", b"c")


def test_key_is_the_subject_in_a_stream(shared_kafka: ServerProcess) -> None:
    nats = shared_kafka.raw()
    nats.call(b"$JS.API.STREAM.CREATE.wild", {"subjects": ["wild.*.>"]})
    nats.call(b"$JS.API.STREAM.CREATE.tame", {})
    with RawKafka(shared_kafka.kafka_address) as client:
        sent = records(b"a", b"b", key=b"wild.x.y.z")
        assert [produce(client, "$js.wild", sent, 7, 0)[1:3] for _ in range(2)] == [(0, 1), (0, -1)]
        assert fetched(ask(client, "$js.wild")) == sent
        for key in (None, b"tame", b"wild.x", b"wild.*.y", b"wild.x.y z"):
            assert (
                produce(client, "$js.wild", records(b"a", key=key)).error
                == ErrorCode.INVALID_RECORD
            )
        produce(client, "$js.tame", ODD[:2])
        assert fetched(ask(client, "$js.tame")) == ODD[:2]
    nats.close()


def test_fetch_waits_for_enough_bytes(shared_kafka: ServerProcess) -> None:
    topic = create(shared_kafka, "gathered")
    with (
        RawKafka(shared_kafka.kafka_address) as client,
        RawKafka(shared_kafka.kafka_address) as reader,
    ):
        produce(client, topic, records(b"a"))
        assert len(fetched(ask(reader, topic, 1000, wait_ms=1))) == 1
        ask(reader, topic, 1000)
        produce(client, topic, records(b"b"))
        write(shared_kafka.kafka_address, topic, records(bytes(1000)), {"acks": 0})
        assert len(fetched(reader)) == 3


@pytest.mark.slow
def test_transactions_are_refused_with_a_reason(shared_kafka: ServerProcess) -> None:
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": shared_kafka.kafka_address, "transactional.id": "t"}
    )
    with pytest.raises(confluent_kafka.KafkaException, match="mq9 has no Kafka transactions"):
        producer.init_transactions(TIMEOUT_S)


@pytest.mark.slow
def test_grant_to_send_is_enough_and_necessary(start_server: MakeServer, tmp_path: Path) -> None:
    (tmp_path / "access").write_text(
        "anyone may manage >\nanyone may send in.>\nanyone may receive out\n"
    )
    server = start_server(
        kafka_port=0, embedding="none", access_file=str(tmp_path / "access"), audit_retention_s=3600
    )
    assert write(
        server.kafka_address, create(server, "in.a"), ODD, {"enable.idempotence": True}
    ) == [1, 2, 3]
    assert write(server.kafka_address, create(server, "out"), ODD[:1], {}) == [
        "TOPIC_AUTHORIZATION_FAILED"
    ]
    assert ConfluentReader(server.kafka_address).leaders("in.missing") == []
    with RawKafka(server.kafka_address) as client:
        assert fetched(ask(client, "in.a")) == []
        copied = [Record(0, 0, None, b"a", [("mq9-session", b"out")])]
        for topic in ("in.a", "missing"):
            assert produce(client, topic, copied).error == ErrorCode.TOPIC_AUTHORIZATION_FAILED
