"""A stream of JetStream is a topic."""

from broker_node.protocols.kafka.messages import ErrorCode
from tests.conftest import MakeServer
from tests.protocols.jetstream.sample_stream import fill
from tests.protocols.kafka.clients import ConfluentReader
from tests.protocols.kafka.raw import RawKafka
from tests.protocols.kafka.records import fetch
from tests.support.server import ServerProcess


def test_kafka_client_reads_a_stream(start_server: MakeServer) -> None:
    server = start_server(kafka_port=0, embedding="none")
    fill(server.raw(), "ORDERS")
    assert ConfluentReader(server.kafka_address).read("$js.ORDERS", 2, 2) == [
        (2, b"ORDERS.1", b"text"),
        (3, b"ORDERS.2", b"text"),
    ]


def test_reader_learns_that_a_limit_has_overtaken_it(shared_kafka: ServerProcess) -> None:
    client, lost, fine = shared_kafka.raw(), ErrorCode.OFFSET_OUT_OF_RANGE, ErrorCode.NONE
    configs = {
        "few": {"max_msgs": 1},
        "small": {"max_bytes": 50},
        "purged": {},
        "bucket": {"max_msgs_per_subject": 1},
    }
    for name, config in configs.items():
        client.call(f"$JS.API.STREAM.CREATE.{name}".encode(), config)
        assert [client.call(name.encode(), b"m")["seq"] for _ in range(3)] == [1, 2, 3]
    client.call(b"$JS.API.STREAM.PURGE.purged", {"keep": 1})
    client.close()
    with RawKafka(shared_kafka.kafka_address) as kafka:
        assert [fetch(kafka, 2, f"$js.{name}") for name in configs] == [lost, lost, lost, fine]
        assert {
            fetch(kafka, offset, f"$js.{name}") for name in configs for offset in (0, 3, 4)
        } == {fine}
