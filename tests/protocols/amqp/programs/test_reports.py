"""Situations in which users of RabbitMQ have reported problems. Each test names its reports on GitHub."""

import datetime as dt
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager
from decimal import Decimal
from typing import Any

import pika
import pytest
from pika import BasicProperties

from bench.systems import attempts

pytestmark = [
    pytest.mark.interop,
    pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated"),
]
Channel = Any  # pika.adapters.blocking_connection.BlockingChannel
WAIT_S = 15
REPLY_TO = "amq.rabbitmq.reply-to"


def connect(url: str) -> Any:
    return pika.BlockingConnection(pika.URLParameters(url))


@pytest.fixture
def one(urls: list[str]) -> Iterator[Channel]:
    """A channel that waits for the confirm of each message."""
    with connect(urls[0]) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel


@pytest.fixture
def other(urls: list[str]) -> Iterator[Channel]:
    """A channel of another connection."""
    with connect(urls[1]) as connection:
        yield connection.channel()


def new_queue(channel: Channel, bodies: str = "", name: str = "", **arguments: object) -> str:
    """A durable queue with a message for each character."""
    name = name or uuid.uuid4().hex
    channel.queue_declare(
        name,
        durable=True,
        arguments={f"x-{key.replace('_', '-')}": value for key, value in arguments.items()},
    )
    for body in bodies:
        channel.basic_publish("", name, body)
    return name


def dying_to(queue: str) -> dict[str, Any]:
    return {"dead_letter_exchange": "", "dead_letter_routing_key": queue}


def take(channel: Channel, queue: str) -> Any:
    """The method, properties and body of the next delivery to the consumer of the channel."""
    delivery = next(channel.consume(queue, inactivity_timeout=WAIT_S))
    assert delivery[0] is not None, "no message has arrived"
    return delivery


def drain(channel: Channel, queue: str) -> str:
    return "".join(
        body.decode() for body in iter(lambda: channel.basic_get(queue, auto_ack=True)[2], None)
    )


def refused(code: int) -> AbstractContextManager[object]:
    return pytest.raises(pika.exceptions.ChannelClosedByBroker, match=str(code))


def test_nack_of_several_messages_keeps_their_order(one: Channel) -> None:
    """arobson/rabbot 80"""
    queue = new_queue(one, "abcd")
    tags = [one.basic_get(queue)[0].delivery_tag for _ in range(3)]
    one.basic_nack(tags[1], multiple=True)
    assert drain(one, queue) == "abd"


@pytest.mark.parametrize("auto_ack", [False, True])
def test_second_answer_to_a_delivery_closes_only_the_channel(one: Channel, auto_ack: bool) -> None:
    """fridujo/rabbitmq-mock 156, pika/pika 530"""
    queue = new_queue(one, "ab")
    one.basic_get(queue, auto_ack=auto_ack)
    with refused(406):
        for _ in range(1 if auto_ack else 2):
            one.basic_reject(1, requeue=False)
        one.queue_declare(queue, passive=True)
    assert drain(one.connection.channel(), queue) == "b"


def test_tag_zero_acknowledges_all_deliveries(one: Channel, other: Channel) -> None:
    """rabbitmq/rabbitmq-java-client 343"""
    queue = new_queue(one, "abc")
    one.basic_ack(0, multiple=True)
    assert [one.basic_get(queue)[2] for _ in range(2)] == [b"a", b"b"]
    one.basic_ack(0, multiple=True)
    one.close()
    assert drain(other, queue) == "c"


def test_late_answers_do_not_touch_a_new_queue_of_the_same_name(
    one: Channel, other: Channel
) -> None:
    """mosquito/aio-pika 630"""
    queue = new_queue(one, "ab")
    assert [other.basic_get(queue)[2] for _ in range(2)] == [b"a", b"b"]
    one.queue_delete(queue)
    new_queue(one, "cd", queue)
    other.basic_ack(1)
    other.basic_nack(2, requeue=False)
    assert drain(other, queue) == "cd"


def test_retries_through_a_waiting_queue_are_counted(one: Channel, other: Channel) -> None:
    """rabbitmq/rabbitmq-server 161 and 11331"""
    work = uuid.uuid4().hex
    waiting = new_queue(one, message_ttl=20, **dying_to(work))
    new_queue(one, "a", work, **dying_to(waiting))
    for _ in range(3):
        other.basic_reject(take(other, work)[0].delivery_tag, requeue=False)
    deaths = [
        (each["queue"], each["reason"], each["count"])
        for each in take(other, work)[1].headers["x-death"]
    ]
    assert deaths == [(waiting, "expired", 3), (work, "rejected", 3)]


def test_dead_letter_can_be_published_again_with_its_headers(one: Channel, other: Channel) -> None:
    """rabbitmq/rabbitmq-server 216 and 10709"""
    dead = new_queue(one)
    queue, properties = new_queue(one, **dying_to(dead)), BasicProperties()
    for count in (1, 2, 3):
        properties.expiration = "20"
        one.basic_publish("", queue, "a", properties)
        properties = take(other, dead)[1]
        assert (
            properties.expiration,
            [each["count"] for each in properties.headers["x-death"]],
        ) == (None, [count])


def test_message_of_high_priority_expires_before_an_older_one(one: Channel, other: Channel) -> None:
    """rabbitmq/rabbitmq-server 1328 and 1449"""
    if one.connection._impl.server_properties["product"] == "RabbitMQ":
        pytest.skip("RabbitMQ 3.10 has this bug")
    dead = new_queue(one)
    queue = new_queue(one, max_priority=10, **dying_to(dead))
    one.basic_publish("", queue, "a", BasicProperties(priority=1, expiration="600000"))
    one.basic_publish("", queue, "b", BasicProperties(priority=9, expiration="20"))
    _, properties, body = take(other, dead)
    assert (body, properties.priority, drain(one, queue)) == (b"b", 9, "a")


def test_exclusive_queue_is_locked_until_its_connection_ends(
    urls: list[str], other: Channel
) -> None:
    """ruby-amqp/bunny 694, MeowWolf/node-red-contrib-amqp 45"""
    for url in urls * 3:
        with connect(url) as connection:
            channel = connection.channel()
            assert channel.queue_declare("St2.Timer-1", exclusive=True).method.message_count == 0
            channel.basic_publish("", "St2.Timer-1", "a")
            with refused(405):
                other.connection.channel().queue_declare("St2.Timer-1", passive=True)


def test_bindings_end_with_an_auto_delete_queue(one: Channel, other: Channel) -> None:
    """postwait/node-amqp 190"""
    for _ in range(3):
        other.queue_declare("fleeting", auto_delete=True)
        with pytest.raises(pika.exceptions.UnroutableError):
            one.basic_publish("amq.direct", "fleeting", "a", mandatory=True)
        other.queue_bind("fleeting", "amq.direct")
        one.basic_publish("amq.direct", "fleeting", "b", mandatory=True)
        assert take(other, "fleeting")[2] == b"b"
        other.cancel()


def test_direct_reply_to_needs_a_consumer_on_the_same_channel(one: Channel) -> None:
    """arobson/rabbot 74"""
    one.connection.channel().basic_consume(REPLY_TO, print, auto_ack=True)
    with refused(406):
        one.basic_publish("", new_queue(one), "a", BasicProperties(reply_to=REPLY_TO))


def test_reply_to_an_invented_address_is_dropped(one: Channel) -> None:
    """atheriel/longears 23"""
    queue = new_queue(one)
    one.basic_publish("", queue, "a", BasicProperties(reply_to=f"{REPLY_TO}.invented"))
    one.basic_publish("", one.basic_get(queue)[1].reply_to, "b")
    assert drain(one, queue) == ""


def test_publisher_without_confirms_learns_of_missing_targets(other: Channel) -> None:
    """alanxz/rabbitmq-c 304"""
    returned = []
    other.add_on_return_callback(
        lambda _, method, properties, body: returned.append(
            (method.routing_key, properties.type, body)
        )
    )
    other.basic_publish("", "No such queue", b"", BasicProperties(type="order"), mandatory=True)
    for _ in attempts("the returned message", WAIT_S):
        other.connection.process_data_events()
        if returned:
            break
    assert returned == [("No such queue", "order", b"")]
    with refused(404):
        other.basic_publish("missing", "", "a")
        new_queue(other)


def test_unusual_properties_arrive_unchanged_as_a_dead_letter(one: Channel, other: Channel) -> None:
    """rabbitmq/rabbitmq-server 4831, rabbitmq/rabbitmq-event-exchange 8, gmr/rabbitpy 48"""
    headers = {
        "void": None,
        "list": [None, {"a": -(2**40)}],
        "bytes": b"\xff\0",
        "a: b": " two\r\nlines ",
        "empty": "",
    }
    headers |= {
        "price": Decimal("1.25"),
        "time": dt.datetime(2020, 1, 1, tzinfo=dt.UTC),
        "trace": "é\n" * 2000,
    }
    sent = BasicProperties(
        headers=headers, timestamp=1_700_000_000_000_000, correlation_id=b"\xfe\0", content_type=""
    )
    dead = new_queue(one)
    queue = new_queue(one, **dying_to(dead))
    one.basic_publish("", queue, b"", sent)
    one.basic_reject(take(one, queue)[0].delivery_tag, requeue=False)
    _, got, body = take(other, dead)
    got.headers = {name: got.headers[name] for name in headers}
    assert (vars(got), body) == (vars(sent), b"")


def test_restarts_of_consumers_neither_copy_nor_keep_messages(
    urls: list[str], one: Channel
) -> None:
    """rabbitmq/rabbitmq-server 3064, rabbitmq/rabbitmq-website 2207"""
    queue = new_queue(one)
    for url, body in zip(urls * 6, "abcdefghijkl", strict=True):
        with connect(url) as connection:
            channel = connection.channel()
            channel.queue_bind(queue, "amq.topic", f"{queue}.#")
            one.basic_publish("amq.topic", queue, body)
            take(channel, queue)
    assert bytes(sorted(take(one, queue)[2][0] for _ in range(12))) == b"abcdefghijkl"
    one.basic_publish("", queue, "z")
    assert take(one, queue)[2] == b"z"


def test_purge_leaves_unacknowledged_messages(one: Channel, other: Channel) -> None:
    """alanxz/rabbitmq-c 246"""
    queue = new_queue(one, "abc")
    other.basic_qos(prefetch_count=1)
    take(other, queue)
    assert one.queue_purge(queue).method.message_count == 2
    other.close()
    assert take(one, queue)[2] == b"a"


def test_only_a_passive_declaration_may_omit_the_arguments(one: Channel, other: Channel) -> None:
    """hirefire/hirefire-resource-ruby 51"""
    queue = new_queue(one, "abc", "api:properties", max_priority=10)
    one.basic_qos(prefetch_count=1)
    take(one, queue)
    state = other.queue_declare(queue, passive=True).method
    assert (state.queue, state.message_count, state.consumer_count) == (queue, 2, 1)
    with refused(406):
        other.queue_declare(queue, durable=True)
