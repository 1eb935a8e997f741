"""With `must_match`, a CREATE opens only a mailbox that has the options of the request."""

import pytest

from mq9.protocol.requests import DeliveryOptions
from mq9.testing.broker import InProcessBroker

OPTIONS = {
    "storage": ("disk", "memory"),
    "retention": ("until_acked", "forever"),
    "task_keep": (60, 0),
    "group_keep": (60, 61),
    "max_deliver": (3, 0),
    "dead_letter": ("dead", ""),
    "ack_wait": (1.2345, 2),
    "retry_delay": ([0, 2.5], []),
    "attempt_timeout": (5, 6),
    "key_limit": (1, 2),
    "hold_key": (True, False),
    "rate_limit": (0.5, 5),
    "overtake_limit": (10, 11),
}
FIRST = {"name": "jobs", "exist_ok": True} | {name: pair[0] for name, pair in OPTIONS.items()}


def test_each_option_of_deliveries_is_tried() -> None:
    assert set(DeliveryOptions.__struct_fields__) <= OPTIONS.keys()


@pytest.mark.parametrize("name", OPTIONS)
def test_option_that_differs_is_an_error(broker: InProcessBroker, name: str) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", FIRST)
    other = FIRST | {name: OPTIONS[name][1]}
    reply = client.command("MAILBOX.CREATE", other | {"must_match": True})
    assert reply["code"] == "INVALID_REQUEST"
    assert f"exists with {name} " in reply["error"]
    assert client.command("MAILBOX.CREATE", other)["is_new"] is False


def test_equal_or_absent_options_open_the_mailbox(broker: InProcessBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", FIRST)
    for body in (FIRST, {"name": "jobs", "exist_ok": True, "ttl": 9, "desc": "another"}):
        assert client.command("MAILBOX.CREATE", body | {"must_match": True})["is_new"] is False
