"""A refused batch is not stored, and its producer can go on."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from broker_node.protocols.kafka.messages import ErrorCode
from broker_node.protocols.kafka.sequences import new_producer
from tests.protocols.kafka.clients import leaves_sockets
from tests.protocols.kafka.raw import RawKafka, produce
from tests.protocols.kafka.test_producers import ask, create, fetched, records, write
from tests.support.server import ServerProcess

pytestmark = [*leaves_sockets, pytest.mark.slow]
CARD = b"my card is 4111 1111 1111 1111"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("site")
    (directory / "access").write_text("anyone may send, receive, manage in.>\ncheck in.> card=reject\n")
    server = ServerProcess(directory, kafka_port=0, embedding="none", access_file=str(directory / "access")).start()
    yield server
    assert server.stop() == 0
    server.check_log()


@pytest.mark.parametrize("sequence", [1, 4], ids=["again", "behind"])
def test_producer_goes_on_with_either_sequence(site: ServerProcess, sequence: int) -> None:
    """KafkaJS uses the sequences of the refused batch again, and others continue behind it."""
    topic, producer = create(site, f"in.sequence{sequence}"), new_producer(round(time.time() * 1000) + 1000)
    with RawKafka(site.kafka_address) as client:
        assert not produce(client, topic, records(b"a"), producer, 0).error
        assert produce(client, topic, records(b"b", b"c", CARD), producer, 1).error == ErrorCode.POLICY_VIOLATION
        for number, value in enumerate([b"d", b"e", b"f", b"g"], sequence):
            assert [produce(client, topic, records(value), producer, number).error for _ in range(2)] == [0, 0]
        assert fetched(ask(client, topic)) == records(b"a", b"d", b"e", b"f", b"g")


def test_policy_refuses_a_long_batch_before_its_first_step(site: ServerProcess) -> None:
    topic = create(site, "in.long")
    with RawKafka(site.kafka_address) as client:
        assert produce(client, topic, records(*[b"a"] * 2000, CARD)).error == ErrorCode.POLICY_VIOLATION
        assert produce(client, topic, records(b"b")).offset == 1


@pytest.mark.parametrize("is_idempotent", [False, True])
def test_librdkafka_goes_on_after_each_refusal(site: ServerProcess, is_idempotent: bool) -> None:
    topic, sent = create(site, f"in.large{is_idempotent:d}"), records(b"a", CARD, b"b", bytes(2 << 20), bytes(16 << 20), b"c")
    options = {"enable.idempotence": is_idempotent, "batch.num.messages": 1, "message.max.bytes": 20 << 20}
    assert write(site.kafka_address, topic, sent, options) == [1, "POLICY_VIOLATION", 2, *["MSG_SIZE_TOO_LARGE"] * 2, 3]
