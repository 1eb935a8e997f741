"""A stream of JetStream is a topic."""

from __future__ import annotations

from tests.conftest import MakeServer
from tests.protocols.jetstream.test_views import fill
from tests.protocols.kafka.clients import ConfluentReader


def test_kafka_client_reads_a_stream(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0, embedding="none")
    fill(server.raw(), "ORDERS")
    assert ConfluentReader(server.kafka_address).read("$js.ORDERS", 2, 2) == [
        (2, b"ORDERS.1", b"text"),
        (3, b"ORDERS.2", b"text"),
    ]
