"""`renew` of MAILBOX.UPDATE begins the time to live of a mailbox again."""

from mq9.testing.broker import InProcessBroker


def test_renewed_mailbox_outlives_its_first_end_and_expires(broker: InProcessBroker) -> None:
    client = broker.client()
    end = client.command("MAILBOX.CREATE", {"name": "chat", "ttl": 100})["expires_at"]
    client.send("chat", b"I am Ann.")
    broker.advance(60)
    assert client.command("MAILBOX.UPDATE.chat", {"renew": True})["expires_at"] == end + 60
    broker.advance(50)
    broker.restart()
    broker.advance(40)
    assert broker.client().command("MAILBOX.INFO.chat")["messages"] == 1
    broker.advance(20)
    assert broker.client().command("MAILBOX.INFO.chat")["code"] == "MAILBOX_NOT_FOUND"


def test_renewal_gives_a_lasting_mailbox_no_end(broker: InProcessBroker) -> None:
    assert broker.client().command("MAILBOX.UPDATE.box", {"renew": True})["expires_at"] == 0
