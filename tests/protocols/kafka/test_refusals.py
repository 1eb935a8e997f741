"""A refused batch is not stored, and its producer can go on."""

import time
from collections.abc import Iterator

import pytest

from broker_node.protocols.kafka.messages import ErrorCode
from broker_node.protocols.kafka.records import Record
from broker_node.protocols.kafka.sequences import new_producer
from tests.protocols.kafka.clients import leaves_sockets
from tests.protocols.kafka.raw import RawKafka, produce
from tests.protocols.kafka.records import ask, create, fetched, records, write
from tests.support.server import ServerProcess

pytestmark = [*leaves_sockets, pytest.mark.slow]
CARD = b"my card is 4111 1111 1111 1111"
MESSAGES_MAX = 2500
ACCESS = """
anyone may send, receive, manage in.>
anyone may send, receive, manage plain.>
check in.> card=reject
anyone may receive, manage $js.>
anyone may manage small
anyone may send small max-bytes=1KiB
anyone may publish open.>
anyone may subscribe >
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("site")
    (directory / "access").write_text(ACCESS)
    options = {"access_file": str(directory / "access"), "max_mailbox_messages": MESSAGES_MAX}
    server = ServerProcess(directory, kafka_port=0, embedding="none", **options).start()
    yield server
    assert server.stop() == 0
    server.check_log()


@pytest.mark.parametrize("sequence", [1, 4], ids=["again", "behind"])
def test_producer_goes_on_with_either_sequence(site: ServerProcess, sequence: int) -> None:
    """KafkaJS uses the sequences of the refused batch again, and others continue behind it."""
    topic, producer = (
        create(site, f"in.sequence{sequence}"),
        new_producer(round(time.time() * 1000) + 1000),
    )
    with RawKafka(site.kafka_address) as client:
        assert not produce(client, topic, records(b"a"), producer, 0).error
        assert (
            produce(client, topic, records(b"b", b"c", CARD), producer, 1).error
            == ErrorCode.POLICY_VIOLATION
        )
        for number, value in enumerate([b"d", b"e", b"f", b"g"], sequence):
            assert [
                produce(client, topic, records(value), producer, number).error for _ in range(2)
            ] == [0, 0]
        assert fetched(ask(client, topic)) == records(b"a", b"d", b"e", b"f", b"g")


def test_policy_refuses_a_long_batch_before_its_first_step(site: ServerProcess) -> None:
    topic = create(site, "in.long")
    with RawKafka(site.kafka_address) as client:
        assert (
            produce(client, topic, records(*[b"a"] * 2000, CARD)).error
            == ErrorCode.POLICY_VIOLATION
        )
        assert produce(client, topic, records(b"b")).offset == 1


def test_grant_that_a_later_record_lacks_refuses_all(site: ServerProcess) -> None:
    small, plain, refused = (
        create(site, "small"),
        create(site, "plain.copy"),
        ErrorCode.TOPIC_AUTHORIZATION_FAILED,
    )
    copied = Record(1, 0, None, b"b", [("mq9-session", b"closed")])
    with RawKafka(site.kafka_address) as client:
        assert produce(client, small, records(b"a", bytes(1025))).error == refused
        assert produce(client, plain, [*records(b"a"), copied]).error == refused
        assert [produce(client, topic, records(b"c", b"d")).offset for topic in (small, plain)] == [
            1,
            1,
        ]


def test_stream_takes_all_records_or_none(site: ServerProcess) -> None:
    config = {"name": "S", "subjects": ["open.a", "closed.a"], "max_msg_size": 100}
    assert "error" not in site.raw().call(b"$JS.API.STREAM.CREATE.S", config)
    site.close_clients()
    first, closed = records(b"a", key=b"open.a"), Record(1, 0, b"closed.a", b"b", [])
    with RawKafka(site.kafka_address) as client:
        assert (
            produce(client, "$js.S", [*first, closed]).error == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        )
        assert (
            produce(client, "$js.S", records(b"a", bytes(101), key=b"open.a")).error
            == ErrorCode.MESSAGE_TOO_LARGE
        )
        assert produce(client, "$js.S", first).offset == 1


def test_full_mailbox_takes_no_part_of_a_batch(site: ServerProcess) -> None:
    topic, producer = create(site, "plain.full"), new_producer(round(time.time() * 1000) + 1000)
    most = records(*[b"a"] * (MESSAGES_MAX - 2))
    with RawKafka(site.kafka_address) as client:
        assert (
            produce(client, topic, records(*[b"a"] * (MESSAGES_MAX + 1))).error
            == ErrorCode.MESSAGE_TOO_LARGE
        )
        # a duplicate needs no capacity
        assert [produce(client, topic, most, producer, 0).offset for _ in range(2)] == [1, 1]
        assert (
            produce(client, topic, records(b"b", b"c", b"d")).error == ErrorCode.KAFKA_STORAGE_ERROR
        )
        # the mailbox cannot know where its sequence begins
        older = new_producer(round(time.time() * 1000) - 60_000)
        assert (
            produce(client, topic, records(b"b", b"c", b"d"), older, 7).error
            == ErrorCode.KAFKA_STORAGE_ERROR
        )
        assert (
            produce(client, topic, records(b"e"), older, 10).error == ErrorCode.NOT_ENOUGH_REPLICAS
        )
        assert produce(client, topic, records(b"e", b"f")).offset == MESSAGES_MAX - 1


@pytest.mark.parametrize("is_idempotent", [False, True])
def test_librdkafka_goes_on_after_each_refusal(site: ServerProcess, is_idempotent: bool) -> None:
    topic, sent = (
        create(site, f"in.large{is_idempotent:d}"),
        records(b"a", CARD, b"b", bytes(2 << 20), bytes(16 << 20), b"c"),
    )
    options = {
        "enable.idempotence": is_idempotent,
        "batch.num.messages": 1,
        "message.max.bytes": 20 << 20,
    }
    assert write(site.kafka_address, topic, sent, options) == [
        1,
        "POLICY_VIOLATION",
        2,
        *["MSG_SIZE_TOO_LARGE"] * 2,
        3,
    ]
