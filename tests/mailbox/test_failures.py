"""Corrupt rows and pages, and clients that disconnect during a reply, affect no other request."""

import msgspec

from broker_node.storage.interface import Batch, Row, Table
from broker_node.storage.memory_store import MemoryStore
from broker_node.storage.records import with_checksum
from mq9.errors import error
from mq9.testing.broker import InProcessBroker
from tests.mailbox.hooked_client import HookedClient

ALL_ROWS = (b"", b"\xff" * 64, 1000)
FETCH = {"group_name": "g", "deliver": "earliest"}
NOW = {"max_wait_ms": 0}


class CorruptStore(MemoryStore):
    """A store with tables that cannot be read, and with rows that a scan returns under a wrong key."""

    def __init__(self) -> None:
        super().__init__()
        self.unreadable: set[Table] = set()
        self.wrong_keys: dict[bytes, bytes] = {}

    def scan(
        self, table: Table, start: bytes, stop: bytes, limit: int, bytes_max: int = 1 << 62
    ) -> list[Row]:
        if table in self.unreadable:
            raise error("DATA_DAMAGED", reason=f"table {table.name} cannot be read")
        return [
            (self.wrong_keys.get(key, key), value)
            for key, value in super().scan(table, start, stop, limit, bytes_max)
        ]

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        batch = Batch()
        batch.put(table, key, value)
        self.commit(batch)

    def change_key(self, table: Table, old: bytes, new: bytes) -> None:
        """Store a row under another key, as a flipped bit does."""
        value = self.get(table, old)
        assert value is not None
        batch = Batch()
        batch.delete(table, old)
        batch.put(table, new, value)
        self.commit(batch)


def test_first_fetch_reports_a_corrupt_page() -> None:
    """The page is read after the commit that creates the group. The error was lost, and no reply came."""
    store = CorruptStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"one")
    store.unreadable.add(Table.MESSAGE)
    assert client.command("MSG.FETCH.box", {**FETCH, "config": NOW})["code"] == "DATA_DAMAGED"
    assert client.command("MSG.FETCH.box", {**FETCH, "config": NOW})["code"] == "DATA_DAMAGED"
    broker.close()


def test_waiting_fetch_reports_a_corrupt_page() -> None:
    store = CorruptStore()
    broker = InProcessBroker(store=store)
    alice, bob = broker.client(), broker.client()
    alice.command("MAILBOX.CREATE", {"name": "box"})
    replies = [
        alice.publish("MSG.FETCH.box", {**FETCH, "config": {"max_wait_ms": 30_000}})
        for _ in range(2)
    ]
    broker.loop.run()
    store.unreadable.add(Table.MESSAGE)
    bob.send("box", b"one")
    for reply in replies:
        [(_, payload)] = alice.replies(reply)
        assert b"DATA_DAMAGED" in payload
    broker.close()


def test_reclaimer_continues_after_a_table_was_unreadable() -> None:
    """One error ended the tick that also checks the free space of the disk."""
    store = CorruptStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"one", ttl=1)
    store.unreadable.add(Table.EXPIRY)
    broker.advance(2)
    store.unreadable.clear()
    broker.advance(2)
    assert client.command("MAILBOX.INFO.box")["messages"] == 0
    broker.close()


def test_reclaimer_skips_a_corrupt_row() -> None:
    store = CorruptStore()
    broker = InProcessBroker(store=store, dedup_window_s=120)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    for number in range(3):
        client.send("box", b"one", msg_id=f"id{number}")
    [(corrupt, _), *_] = store.scan(Table.IDS, *ALL_ROWS)
    store.put(Table.IDS, corrupt, b"damaged")
    broker.advance(190)  # a row stays a minute longer than its ids
    assert [key for key, _ in store.scan(Table.IDS, *ALL_ROWS)] == [corrupt]
    assert store.scan(Table.EXPIRY, *ALL_ROWS) == []
    assert broker.broker.counters.damaged_records == 1
    broker.close()


def test_corrupt_expiry_row_deletes_nothing() -> None:
    """A shortened key stopped every start of the broker. A key with a wrong time could expire a message."""
    store = CorruptStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"cut", ttl=3600)
    client.send("box", b"flipped", ttl=3600)
    (cut, _), (flipped, _) = store.scan(Table.EXPIRY, *ALL_ROWS)
    store.change_key(Table.EXPIRY, cut, cut[:5])
    store.change_key(Table.EXPIRY, flipped, flipped[:4] + b"\0" + flipped[5:])
    broker.restart()
    broker.advance(2)
    client = broker.client()
    assert len(client.command("MSG.QUERY.box", {})["messages"]) == 2
    assert len(store.scan(Table.EXPIRY, *ALL_ROWS)) == 2, (
        "damaged rows stay, so that `mq9 verify` can report them"
    )
    assert broker.broker.counters.damaged_records == 2
    broker.close()


def test_corrupt_trash_row_deletes_no_live_mailbox() -> None:
    store = CorruptStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "live"})
    client.send("live", b"one")
    [(live, _)] = store.scan(Table.STATE, *ALL_ROWS)
    store.put(Table.TRASH, live, with_checksum(b"another key", b""))
    broker.advance(2)
    assert len(client.command("MSG.QUERY.live", {})["messages"]) == 1
    assert broker.broker.counters.damaged_records == 1
    broker.close()


def test_message_with_a_corrupt_key_does_not_move_a_group_back() -> None:
    """The group continued after the wrong id, and got messages again that it had acknowledged."""
    store = CorruptStore()
    broker = InProcessBroker(store=store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    for number in range(6):
        client.send("box", b"%d" % number)
    body = {**FETCH, "config": {**NOW, "num_msgs": 3}, "encoding": "text"}
    assert [each["msg_id"] for each in client.command("MSG.FETCH.box", body)["messages"]] == [
        1,
        2,
        3,
    ]
    assert not client.command("MSG.ACK.box", {"group_name": "g", "msg_id": 3})["error"]
    fourth = store.scan(Table.MESSAGE, *ALL_ROWS)[3][0]
    store.wrong_keys[fourth] = fourth[:-1] + b"\1"
    assert [each["msg_id"] for each in client.command("MSG.FETCH.box", body)["messages"]] == [5, 6]
    assert [each["msg_id"] for each in client.command("MSG.QUERY.box", {})["messages"]] == [
        1,
        2,
        3,
        5,
        6,
    ]
    broker.close()


def test_disconnect_during_a_reply_keeps_other_requests() -> None:
    """The client had two waiting requests. The reply to one removed the other, and later ones were lost."""
    broker = InProcessBroker()
    sender, patient = broker.client(), broker.client()
    sender.command("MAILBOX.CREATE", {"name": "box"})
    fragile = HookedClient(broker)
    fragile.before = lambda: broker.broker.client_closed(fragile)
    config = {"max_wait_ms": 30_000}
    for _ in range(2):
        fragile.publish("MSG.FETCH.box", {"group_name": "g", "tags": ["rare"], "config": config})
    broker.loop.run()  # so that these requests are the oldest
    fragile.publish("MSG.FETCH.box", {"config": config, "deliver": "latest"})
    waiting = patient.publish("MSG.FETCH.box", {"config": config, "deliver": "latest"})
    broker.loop.run()
    sender.send("box", b"hello")
    assert len(patient.replies(waiting)) == 1
    assert broker.broker.partition.fetcher.long_poll_count == 0
    [mailbox] = broker.broker.partition.mailboxes.active.values()
    assert not mailbox.waiters.long_polls
    broker.close()


def test_second_create_waits_until_the_mailbox_is_durable() -> None:
    broker = InProcessBroker()
    client = broker.client()
    first = client.publish("MAILBOX.CREATE", {"name": "box"})
    second = client.publish("MAILBOX.CREATE", {"name": "box", "exist_ok": True})
    assert client.received == []
    broker.loop.run()
    [(_, created)], [(_, existing)] = client.replies(first), client.replies(second)
    assert (msgspec.json.decode(created)["is_new"], msgspec.json.decode(existing)["is_new"]) == (
        True,
        False,
    )
    broker.close()
