"""The header mq9-storage: each message of a mailbox chooses where it is stored."""

import base64
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS
from mq9.errors import error
from mq9.testing.broker import InProcessClient, header_block
from tests.mailbox.archiving_broker import ArchivingBroker

FETCH: dict[str, Any] = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0}}


def _header(storage: str, **options: str) -> bytes:
    return header_block(**options, storage=storage)


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[ArchivingBroker]:
    broker = ArchivingBroker(tmp_path / "data", max_mailbox_messages=32, embedding="none")
    broker.client().command("MAILBOX.CREATE", {"name": "box"})
    yield broker
    broker.close()


def _send(
    client: InProcessClient, payload: bytes, storage: str, box: str = "box", **options: str
) -> dict[str, Any]:
    return client.command(f"MSG.SEND.{box}", payload, _header(storage, **options))


def _payloads(client: InProcessClient) -> list[str]:
    return [
        base64.b64decode(each["payload"]).decode()
        for each in client.command("MSG.QUERY.box", {"limit": 1000})["messages"]
    ]


@pytest.mark.parametrize("command", ["MSG.SEND.box", "MAILBOX.MSG.box.normal"])
def test_reply_for_a_signal_does_not_wait_for_the_disk(
    broker: ArchivingBroker, command: str
) -> None:
    client = broker.client()
    client.publish(command, b"durable", header_block(priority="normal"))
    reply = client.publish(command, b"signal", _header("memory"))
    [(subject, _, payload)] = client.received  # no commit has run
    assert subject == reply
    assert client.decode(reply)["msg_id"] == 2, payload
    broker.loop.run()
    assert _payloads(client) == ["durable", "signal"]


def test_signal_with_options(broker: ArchivingBroker) -> None:
    client = broker.client()
    first = _send(client, b"a", "memory", msg_id="once", priority="urgent")
    assert _send(client, b"a", "Memory", msg_id="once") == {**first, "duplicate": True}
    assert _send(client, b"later", "memory", delay="5")["msg_id"] == -1
    client.publish("MSG.SEND.box", b"b", _header("memory", msg_id="twice"))
    # waits for the first one
    again = client.publish("MSG.SEND.box", b"b", _header("memory", msg_id="twice"))
    assert len(client.received) == 1
    broker.loop.run()
    assert client.decode(again)["duplicate"] is True
    broker.advance(6)
    assert _payloads(client) == ["a", "b", "later"]


@pytest.mark.parametrize(
    ("storage", "options"),
    [("paper", {}), ("memory", {"task": "new"}), ("memory", {"session": "box"})],
)
def test_storage_that_is_not_possible(
    broker: ArchivingBroker, storage: str, options: dict[str, str]
) -> None:
    assert _send(broker.client(), b"x", storage, **options)["code"] == "INVALID_HEADER"


def test_mailbox_in_memory_has_no_archive(broker: ArchivingBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "signals", "storage": "memory"})
    assert [
        _send(client, b"x", each, "signals").get("code") for each in ("memory", "disk", "archive")
    ] == [
        None,
        None,
        "INVALID_HEADER",
    ]


def test_only_chosen_messages_are_archived_and_kept(broker: ArchivingBroker) -> None:
    """The others make space when all groups have acknowledged them."""
    client = broker.client()
    kept = []
    for number in range(100):
        storage = "archive" if number % 4 == 0 else "disk"
        assert not _send(client, b"m%d" % number, storage)["error"], number
        fetched = client.command("MSG.FETCH.box", FETCH)["messages"]
        client.command("MSG.ACK.box", {"group_name": "g", "msg_id": fetched[-1]["msg_id"]})
        kept += [f"m{number}"] if storage == "archive" else []
        if number % 10 == 9:
            broker.archive()
    broker.advance(5)
    found = _payloads(client)
    assert [payload for payload in found if payload in kept] == kept
    assert len(found) < 70
    assert len(broker.broker.store.keys(Table.ARCHIVE, b"", b"\xff" * 64, 1000)) > 2 * TIERS
    broker.restart()
    assert _payloads(broker.client()) == found
    assert broker.client().command("MAILBOX.INFO.box")["retention"] == "until_full"


def test_kept_messages_after_a_failed_commit(broker: ArchivingBroker) -> None:
    """The mailbox must remember in the next commit that it keeps messages."""
    client = broker.client()
    store = broker.broker.store
    commit = store.commit

    def fail(batch: Any) -> None:
        store.commit = commit  # type: ignore[method-assign]
        raise error("STORAGE_FULL")

    store.commit = fail  # type: ignore[method-assign]
    assert _send(client, b"lost", "archive")["code"] == "STORAGE_FULL"
    broker.advance(2)
    for number in range(8):
        assert not _send(client, b"m%d" % number, "archive")["error"]
    broker.archive()
    broker.restart()
    assert _payloads(broker.client()) == [f"m{number}" for number in range(8)]
