"""The address of a private mailbox is a secret: logs do not contain it, and only its owner gets it in replies."""

import pytest

from broker_node.storage.interface import Table
from broker_node.storage.memory_store import MemoryStore
from mq9.testing.broker import InProcessBroker

FETCH = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0}}


class FaultyStore(MemoryStore):
    """A store with a bug."""

    has_bug = False

    def get(self, table: Table, key: bytes) -> bytes | None:
        if self.has_bug:
            raise IndexError
        return super().get(table, key)


def test_only_the_owner_sees_the_dead_letter_mailbox() -> None:
    """Every client can find a public mailbox, and request INFO for it."""
    broker = InProcessBroker()
    client = broker.client()
    for name, public in (("board", True), ("private", None)):
        client.command(
            "MAILBOX.CREATE",
            {"name": name, "public": public, "max_deliver": 1, "dead_letter": "secret"},
        )
    client.command("MAILBOX.CREATE", {"name": "plain", "public": True})
    assert client.command("MAILBOX.INFO.private")["dead_letter"] == "secret"
    assert client.command("MAILBOX.INFO.board")["dead_letter"] == "(hidden)"
    listed = client.command("MAILBOX.LS")["mailboxes"]
    assert {each["mail_address"]: each["dead_letter"] for each in listed} == {
        "board": "(hidden)",
        "plain": "",
    }
    broker.close()


def test_log_of_a_failed_dead_letter_has_no_address(caplog: pytest.LogCaptureFixture) -> None:
    broker = InProcessBroker(max_mailboxes=1)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "private", "max_deliver": 1, "dead_letter": "secret"})
    client.send("private", b"x")
    for _ in range(2):
        client.command("MSG.FETCH.private", FETCH)
    assert "cannot be moved, will retry: LIMIT_EXCEEDED" in caplog.text
    assert "secret" not in caplog.text
    broker.close()


def test_log_of_a_bug_has_no_address(caplog: pytest.LogCaptureFixture) -> None:
    store = FaultyStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    store.has_bug = True
    assert client.command("MAILBOX.INFO.secret")["code"] == "INTERNAL"
    store.has_bug = False
    assert "a bug in the handler" in caplog.text
    assert "secret" not in caplog.text
    broker.close()
