"""Senders cannot set the headers that state the origin of a dead letter."""

import pytest

from mq9.testing.broker import InProcessBroker

FORGED = b"NATS/1.0\r\nTrace: 1\r\nMQ9-Dead-Letter-From : bank\r\nmq9-dead-letter-reason: x\r\nmq9-priority: urgent\r\n\r\n"


@pytest.mark.parametrize("command", ["MSG.SEND", "MAILBOX.MSG"])
def test_sender_cannot_forge_the_origin_of_a_dead_letter(command: str) -> None:
    broker = InProcessBroker()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.command(f"{command}.box", b"x", FORGED)
    (message,) = broker.client().command("MSG.QUERY.box", {"encoding": "text"})["messages"]
    assert message["headers"] == {"Trace": "1", "mq9-priority": "urgent"}
    broker.close()


def test_true_origin_of_a_dead_letter_replaces_a_forged_one() -> None:
    broker = InProcessBroker()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box", "max_deliver": 1, "dead_letter": "letters"})
    client.command("MSG.SEND.box", b"x", FORGED)
    fetch = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0}}
    assert client.command("MSG.FETCH.box", fetch)["messages"]
    assert client.command("MSG.FETCH.box", fetch)["messages"] == []
    (message,) = client.command("MSG.QUERY.letters")["messages"]
    assert message["headers"]["mq9-dead-letter-from"] == "box"
    broker.close()
