"""Properties arrive exactly, and corrupt input causes only AmqpError."""

from base64 import b64encode
from datetime import UTC, datetime
from decimal import Decimal
from random import Random
from typing import Any

import pytest
from pamqp.commands import Basic, Channel, Confirm, Exchange, Queue

from broker_node.protocols.amqp.errors import AmqpError
from broker_node.protocols.amqp.wire.codec import GREETING, Content, Method, Parser, PublishTarget
from broker_node.protocols.amqp.wire.messages import delivery_of, header_of
from broker_node.protocols.amqp.wire.properties import (
    Values,
    read_properties,
    read_table,
    write_properties,
    write_table,
)
from mq9.protocol.headers import header_dict, parse_send_headers
from mq9.protocol.priority import NORMAL
from tests.protocols.amqp.simulated import Port, encoded, publication

NOW = datetime(2030, 1, 1, tzinfo=UTC)
HEADERS = {
    "text": "größe",
    "spaces": " a ",
    "lines": "a\r\nmq9-from: x",
    "odd name": "",
    "amqp-type": "x",
    "count": 70_000,
    "yes": True,
    "none": None,
    "bytes": bytearray(b"\xff"),
    "nested": {"list": [1.5, Decimal("0.1"), NOW]},
}
PROPERTIES: dict[str, Any] = {
    "content_type": "text/plain; charset=utf-8",
    "content_encoding": "br",
    "headers": HEADERS,
    "delivery_mode": 1,
    "priority": 7,
    "correlation_id": "100%\n",
    "reply_to": "back",
    "expiration": "60000",
    "message_id": "m",
    "timestamp": NOW,
    "message_type": "t",
    "user_id": "token",
    "app_id": "a",
}
SESSION = encoded(
    Confirm.Select(),
    Queue.Declare(0, "jobs", arguments={"x-message-ttl": 5000}),
    Exchange.Declare(0, "logs", "topic"),
    Queue.Bind(0, "jobs", "logs", "#"),
    *publication("a.b", b"one", "logs", **PROPERTIES),
    *publication("jobs", b""),
    Basic.Get(0, "jobs"),
    Basic.Qos(0, 1),
    Basic.Consume(0, "jobs", "c"),
    Basic.Ack(1),
    Basic.Nack(0, True),
    Basic.Cancel("c"),
    Queue.Delete(0, "jobs"),
    Channel.Close(200, "", 0, 0),
)


def corrupted(random: Random, data: bytes) -> bytes:
    changed = bytearray(data)
    for _ in range(random.randint(1, 3)):
        start = random.randrange(len(changed))
        changed[start : start + random.choice([1] * 8 + [0, 5])] = [
            random.choice([0, 1, 255, random.randrange(256)])
        ]
    return bytes(changed)


def comparable(values: Values) -> object:
    """The delivery mode 0 means that there is none."""
    return (
        {b"delivery-mode": b"\0"}
        | values
        | {b"headers": b"headers" in values and read_table(values[b"headers"])}
    )


def parsed(data: bytes, step: int) -> list[object]:
    parser, items = Parser(100), list[object]()
    parser.channel_max = 1
    try:
        for item in (
            item
            for start in range(0, len(data), step)
            for item in parser.feed(data[start : start + step])
        ):
            items.append(repr(list(item.fields)) if isinstance(item, Method) else item)
            if isinstance(item, Content):
                values = read_properties(item.properties)
                header = header_of(item.target, values)
                target, delivered = delivery_of(
                    header, parse_send_headers(header).tier, item.target.key
                )
                assert (target.key, comparable(delivered)) == (item.target.key, comparable(values))
    except AmqpError as failure:
        items.append(failure.code)
    return items


@pytest.mark.parametrize("rounds", [100, pytest.param(10_000, marks=pytest.mark.long)])
def test_corrupt_input_is_the_same_in_any_pieces(rounds: int) -> None:
    random = Random(1)
    header = header_of(
        PublishTarget("logs", "a.b"), read_properties(Basic.Properties(**PROPERTIES).marshal())
    )
    for _ in range(rounds):
        data = GREETING + corrupted(random, SESSION)
        assert parsed(data, len(data)) == parsed(data, random.randint(1, 50))
        values = delivery_of(corrupted(random, header), NORMAL, "jobs")[1]
        assert comparable(read_properties(write_properties(values))) == comparable(values)


@pytest.mark.parametrize(
    "rounds",
    [pytest.param(100, marks=pytest.mark.slow), pytest.param(2000, marks=pytest.mark.long)],
)
def test_corrupt_input_finds_no_bug(
    amqp: Port, rounds: int, caplog: pytest.LogCaptureFixture
) -> None:
    random = Random(2)
    assert amqp().send(SESSION)[-1].name == "Channel.CloseOk"
    for _ in range(rounds):
        program = amqp()
        program.link.data_received(corrupted(random, SESSION))
        for _ in range(random.randrange(100)):
            amqp.scene.host.loop.turn()
        program.disconnect()
        amqp().call(Queue.Delete(0, "jobs"))
        amqp.scene.exits.close()
    assert not [each for each in caplog.records if each.levelname == "ERROR"]


def test_properties_arrive_exactly(amqp: Port) -> None:
    program = amqp()
    program.fill("jobs")
    for properties in (PROPERTIES, {}, {"delivery_mode": 2}, {"headers": {}}):
        message = program.call(*publication("jobs", **properties), Basic.Get(0, "jobs"))
        assert dict(message.properties) == dict(Basic.Properties(**properties))


def test_other_protocols_read_simple_values() -> None:
    header = header_of(
        PublishTarget("", "jobs"), read_properties(Basic.Properties(**PROPERTIES).marshal())
    )
    expected = {
        "text": "größe",
        "count": "70000",
        "yes": "true",
        "mq9-priority": "urgent",
        "amqp-content-type": PROPERTIES["content_type"],
    }
    assert expected.items() <= header_dict(header).items()


def test_sender_cannot_hide_a_header_of_the_broker() -> None:
    table = b64encode(write_table({b"MQ9-from": b"V", b" mq9-task": b"V", b"own": b"V"}))
    values = delivery_of(b"NATS/1.0\r\namqp-headers: %b\r\n\r\n" % table, NORMAL, "jobs")[1]
    assert list(read_table(values[b"headers"])) == [b"own"]
