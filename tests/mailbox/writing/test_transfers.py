"""Messages that are stored in other mailboxes in the commit of their cause, on a broker without a cluster."""

from collections.abc import Iterator

import pytest

from broker_node.mailbox.model import Definition, Transfer
from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.errors import Mq9Error
from mq9.testing.broker import InProcessBroker, InProcessClient


class CountingStore(MemoryStore):
    """A store that records how many messages each commit contains, and fails if the test says so."""

    def __init__(self) -> None:
        super().__init__()
        self.messages: list[int] = []
        self.failure: Mq9Error | None = None

    def commit(self, batch: Batch) -> None:
        if self.failure is not None:
            raise self.failure
        if batch.tables[Table.MESSAGE]:
            self.messages.append(len(batch.tables[Table.MESSAGE]))
        super().commit(batch)


@pytest.fixture
def store() -> CountingStore:
    return CountingStore()


@pytest.fixture
def broker(store: CountingStore) -> Iterator[InProcessBroker]:
    started = InProcessBroker(store=store, max_mailbox_messages=3)
    for name in ("source", "first", "second"):
        started.client().command("MAILBOX.CREATE", {"name": name})
    started.client().command("MAILBOX.CREATE", {"name": "fleeting", "storage": "memory"})
    yield started
    started.close()


def check(
    broker: InProcessBroker, source: str, *addresses: str, missing: Definition | None = None
) -> str:
    """The code of the error, or nothing."""
    results: list[Mq9Error | None] = []
    partition = broker.broker.partition
    mailbox = partition.mailboxes.find(source.encode(), None)
    partition.transfers.check(
        mailbox, [address.encode() for address in addresses], results.append, missing
    )
    [failure] = results  # at once
    return failure.code if failure is not None else ""


def stage(broker: InProcessBroker, *transfers: Transfer) -> None:
    partition = broker.broker.partition
    mailbox = partition.mailboxes.find(b"source", None)
    with mailbox.backend.commit.atomic():
        for transfer in transfers:
            partition.transfers.stage(mailbox, transfer)


def payloads(client: InProcessClient, address: str) -> list[str]:
    return [
        message["payload"]
        for message in client.command(f"MSG.QUERY.{address}", {"encoding": "text"})["messages"]
    ]


def test_messages_are_in_one_commit(broker: InProcessBroker, store: CountingStore) -> None:
    assert check(broker, "source", "first", "second") == ""
    store.messages.clear()
    stage(
        broker,
        Transfer(b"first", b"", b"", b"1"),
        Transfer(b"second", b"", b"", b"2"),
        Transfer(b"first", b"", b"", b"3"),
    )
    broker.loop.run()
    client = broker.client()
    assert (payloads(client, "first"), payloads(client, "second")) == (["1", "3"], ["2"])
    assert store.messages == [3]
    assert not store.keys(Table.TRANSFER, b"", b"\xff" * 20, 1)


def test_failed_commit_stores_no_message(broker: InProcessBroker, store: CountingStore) -> None:
    store.failure = Mq9Error("STORAGE_FULL", "storage full")
    stage(broker, Transfer(b"first", b"", b"", b"1"), Transfer(b"second", b"", b"", b"2"))
    broker.loop.run()
    store.failure = None
    client = broker.client()
    assert (payloads(client, "first"), payloads(client, "second")) == ([], [])


def test_check_rejects_what_cannot_be_stored(broker: InProcessBroker) -> None:
    assert check(broker, "source", "first", "unknown") == "MAILBOX_NOT_FOUND"
    assert check(broker, "source", "first", "fleeting") == "INVALID_REQUEST"
    assert check(broker, "fleeting", "first") == "INVALID_REQUEST"
    assert check(broker, "fleeting", "fleeting") == ""
    assert check(broker, "source", "new", missing=Definition(0, 1, desc="made")) == ""
    client = broker.client()
    assert client.command("MAILBOX.INFO.new")["desc"] == "made"
    for _ in range(3):
        client.send("first", b"x")
    assert check(broker, "source", "first") == "MAILBOX_FULL"


def test_mailbox_that_became_full_accepts_the_message(broker: InProcessBroker) -> None:
    assert check(broker, "source", "first") == ""
    client = broker.client()
    for _ in range(3):
        client.send("first", b"x")
    stage(
        broker,
        Transfer(b"first", b"", b"", b"plain"),
        Transfer(b"first", b"", b"", b"delayed", delay_ms=1000),
    )
    broker.advance(2)
    assert payloads(client, "first")[3:] == ["plain", "delayed"]


def test_message_for_a_removed_mailbox_is_dropped(broker: InProcessBroker) -> None:
    assert check(broker, "source", "first", "second") == ""
    client = broker.client()
    client.command("MAILBOX.REMOVE.first")
    stage(broker, Transfer(b"first", b"", b"", b"1"), Transfer(b"second", b"", b"", b"2"))
    broker.loop.run()
    assert payloads(client, "second") == ["2"]
    assert broker.broker.counters.transfers_dropped == 1


def test_options_apply(broker: InProcessBroker) -> None:
    options = {"tier": 0, "key": b"k", "tags": b"a,b", "ttl_ms": 60_000, "idempotency_id": b"once"}
    client = broker.client()
    client.send("first", b"old", key="k")
    for payload in (b"new", b"repeated"):
        stage(
            broker,
            Transfer(
                b"first", b"NATS/1.0\r\nmq9-priority: low\r\n\r\n", b"reply", payload, **options
            ),
        )  # type: ignore[arg-type]
        broker.loop.run()
    [message] = client.command("MSG.QUERY.first", {"encoding": "text"})["messages"]
    assert (message["payload"], message["priority"], message["tags"]) == (
        "new",
        "critical",
        ["a", "b"],
    )
    assert (message["key"], message["reply"]) == ("k", "reply")
    broker.advance(61)
    assert payloads(client, "first") == []


def test_many_dead_letters_are_moved_together(broker: InProcessBroker) -> None:
    """Each is removed in the commit that contains its copy."""
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box", "max_deliver": 1, "dead_letter": "dead"})
    for number in range(3):
        client.send("box", b"%d" % number)
    fetch = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0}}
    assert len(client.command("MSG.FETCH.box", fetch)["messages"]) == 3
    assert client.command("MSG.FETCH.box", fetch)["messages"] == []
    assert payloads(client, "dead") == ["0", "1", "2"]
    assert client.command("MAILBOX.INFO.box")["messages"] == 0
