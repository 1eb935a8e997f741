"""No number in a request causes an internal error, however large it is."""

import pytest

from mq9.testing.broker import InProcessBroker

# Some are outside the range of a float or a 64-bit integer, or have more digits than Python converts to text.
NUMBERS = (
    "1e308",
    "-1e308",
    "1e400",
    "1e-320",
    "-1",
    "0",
    str(1 << 63),
    str(1 << 64),
    str(-(1 << 63) - 1),
    "9" * 400,
    "9" * 5000,
)

FIELDS = [
    ("MAILBOX.CREATE", '{"ack_wait":%s}'),
    ("MAILBOX.CREATE", '{"ttl":%s}'),
    ("MAILBOX.CREATE", '{"max_deliver":%s}'),
    ("MAILBOX.LS", '{"limit":%s}'),
    ("MSG.FETCH.box", '{"from_id":%s}'),
    ("MSG.FETCH.box", '{"group_name":"g","from_time":%s}'),
    ("MSG.FETCH.box", '{"config":{"num_msgs":%s}}'),
    ("MSG.FETCH.box", '{"config":{"max_wait_ms":%s}}'),
    ("MSG.FETCH.box", '{"group_name":"g","deliver":"earliest","config":{"ack_wait_ms":%s}}'),
    ("MSG.ACK.box", '{"group_name":"g","msg_id":%s}'),
    ("MSG.ACK.box", '{"group_name":"g","msg_ids":[%s]}'),
    ("MSG.ACK.box", '{"group_name":"g","msg_id":1,"nack":true,"delay":%s}'),
    ("MSG.QUERY.box", '{"since":%s}'),
    ("MSG.QUERY.box", '{"limit":%s}'),
    ("AGENT.REGISTER", '{"name":"a","mailbox":"box","ttl":%s}'),
    ("AGENT.REGISTER", '{"name":"a","mailbox":"box","heartbeat":%s}'),
    ("AGENT.REGISTER", '{"name":"a","mailbox":"box","version":%s}'),
    ("AGENT.DISCOVER", '{"limit":%s}'),
    ("AGENT.DISCOVER", '{"page":%s}'),
    ("AGENT.DISCOVER", '{"version":%s}'),
]


@pytest.mark.parametrize(("command", "body"), FIELDS)
def test_extreme_number_is_not_an_internal_error(command: str, body: str) -> None:
    broker = InProcessBroker()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"x")
    client.command("MSG.FETCH.box", {"group_name": "g", "deliver": "earliest"})
    for number in NUMBERS:
        reply = client.command(command, (body % number).encode())
        assert reply.get("code") != "INTERNAL", number[:30]
    broker.close()


def test_infinite_ack_wait_is_an_invalid_request() -> None:
    broker = InProcessBroker()
    assert (
        broker.client().command("MAILBOX.CREATE", b'{"ack_wait":1e308}')["code"]
        == "INVALID_REQUEST"
    )
    broker.close()
