"""Kafka clients read the audit log, and the audit log contains what they read."""

import json
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.access import operator_key
from tests.conftest import MakeServer
from tests.protocols.kafka.clients import (
    TIMEOUT_S,
    ConfluentReader,
    KafkaReader,
    each_client_slowly,
    leaves_sockets,
)
from tests.support.server import ServerProcess

pytestmark = leaves_sockets
DOCUMENT = "anyone may send, manage, receive orders.>\nanyone may receive $audit\n"


@pytest.fixture
def server(start_server: MakeServer, document: Path) -> ServerProcess:
    return start_server(kafka_port=0, access_file=document, audit_retention_s=86_400)


def events(reader: KafkaReader, count: int) -> list[dict[str, Any]]:
    return [
        json.loads(value) | {"key": key} for _, key, value in reader.read("mq9.audit", 0, count)
    ]


@each_client_slowly
def test_client_reads_the_audit_log(kind: type[KafkaReader], server: ServerProcess) -> None:
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("orders.in")
        client.send("orders.in", "hello")
    reader = kind(server.kafka_address)
    assert "mq9.audit" in reader.topics()
    read = events(reader, 2)
    assert [(event["command"], event["mailbox"], event["key"]) for event in read] == [
        ("MAILBOX.CREATE", "orders.in", b"orders.in"),
        ("MSG.SEND", "orders.in", b"orders.in"),
    ]
    assert reader.find("mq9.audit", 0) == 0
    assert len(reader.consume("mq9.audit", "auditors", 2)) == 2


def test_reading_has_events(server: ServerProcess) -> None:
    with mq9.connect_sync(server.url) as client:
        client.mailbox_create("orders.in")
        client.send("orders.in", "one")
        client.send("orders.in", "two")
    reader = ConfluentReader(server.kafka_address)
    reader.read("orders.in", 0, 2)
    # by command; without the queries of clients that only list the mailbox
    found: dict[str, dict[str, Any]] = {}
    with reader.subscribed("auditors", "mq9.audit") as consumer:
        while "AUDIT.READ" not in found:
            message = consumer.poll(TIMEOUT_S)
            assert message is not None
            event = json.loads(message.value() or b"")
            if event["command"] != "MSG.QUERY" or "msg_ids" in event:
                found[event["command"]] = event
    query = found["MSG.QUERY"]
    assert (query["mailbox"], query["msg_ids"], query["bytes"], query["detail"]) == (
        "orders.in",
        [[1, 2]],
        6,
        "kafka",
    )


def test_audit_log_needs_access_control_or_the_operator_key(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0, audit_retention_s=86_400)
    assert ConfluentReader(server.kafka_address).topics() == set()
    password = operator_key.read_or_create(server.data_dir)
    options = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanisms": "PLAIN",
        "sasl.username": "token",
        "sasl.password": password,
    }
    assert ConfluentReader(server.kafka_address, **options).topics() == {"mq9.audit"}
