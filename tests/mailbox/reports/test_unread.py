"""Mailboxes that nobody reads are found, and only these."""

from pathlib import Path

from broker_node.mailbox.reports.unread import ROUND_S, UNREAD_MS
from mq9.testing.broker import InProcessBroker
from tests.protocols.jetstream.clients import JsClient

FETCH = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0}}


def test_mailboxes_that_nobody_reads(tmp_path: Path) -> None:
    broker = InProcessBroker(tmp_path, embedding="none", sync=False)
    client = broker.client()
    for name in ("unread", "read", "empty", "talk", "jobs"):
        client.command("MAILBOX.CREATE", {"name": name})
    client.command("MAILBOX.CREATE", {"name": "records", "storage": "archive"})
    for name in ("unread", "unread", "read", "records"):
        client.send(name, b"x")
    client.send("jobs", b"x", session="talk")  # `talk` gets a copy
    js = JsClient(broker)
    js.api("STREAM.CREATE.events", {"name": "events"})
    assert js.put("events", b"x")["seq"] == 1
    for name in ("read", "jobs"):
        client.command(f"MSG.FETCH.{name}", FETCH)
    broker.clock.advance(UNREAD_MS / 2000)
    broker.advance(ROUND_S)
    assert broker.broker.lag_reporter.backlog.unread == {}
    broker.clock.advance(UNREAD_MS / 2000)
    client.send("empty", b"new")
    for _ in range(3):
        broker.advance(ROUND_S)
    assert list(broker.broker.lag_reporter.backlog.unread.values()) == [2]
    client.command("MSG.FETCH.unread", FETCH)
    for _ in range(3):
        broker.advance(ROUND_S)
    assert broker.broker.lag_reporter.backlog.unread == {}
    broker.close()


def test_dead_letters_are_found_without_their_original_mailbox(tmp_path: Path) -> None:
    """In a cluster, no broker may have both mailboxes. The group that returns dead letters is no reader, and has no lag."""
    broker = InProcessBroker(tmp_path, embedding="none", sync=False)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "jobs", "max_deliver": 1, "dead_letter": "dead"})
    client.send("jobs", b"x")
    client.command("MSG.FETCH.jobs", FETCH)
    client.command("MSG.ACK.jobs", {"group_name": "g", "msg_id": 1, "outcome": "dead"})
    client.command("MAILBOX.REMOVE.jobs")
    client.command("MSG.FETCH.dead", {**FETCH, "group_name": "mq9-redrive"})
    for _ in range(3):
        broker.advance(ROUND_S)
    backlog = broker.broker.lag_reporter.backlog
    assert (list(backlog.dead_letters.values()), backlog.lag) == ([1], 0)
    broker.close()


def test_young_urgent_message_hides_no_older_ones() -> None:
    broker = InProcessBroker(embedding="none")
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "unread"})
    client.send("unread", b"old", priority="low")
    broker.clock.advance(UNREAD_MS / 1000)
    client.send("unread", b"young", priority="urgent")
    for _ in range(3):
        broker.advance(ROUND_S)
    assert list(broker.broker.lag_reporter.backlog.unread.values()) == [2]
    broker.close()


def test_urgent_message_hides_no_dead_letters() -> None:
    broker = InProcessBroker(embedding="none")
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "jobs", "max_deliver": 1, "dead_letter": "dead"})
    client.send("jobs", b"x")
    client.command("MSG.FETCH.jobs", FETCH)
    client.command("MSG.ACK.jobs", {"group_name": "g", "msg_id": 1, "outcome": "dead"})
    client.command("MAILBOX.REMOVE.jobs")
    client.send("dead", b"no dead letter", priority="urgent")
    for _ in range(3):
        broker.advance(ROUND_S)
    assert len(broker.broker.lag_reporter.backlog.dead_letters) == 1
    broker.close()
