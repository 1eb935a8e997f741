"""Idempotency ids: a message that is sent again is stored once, and neighbouring ids share a row."""

import struct
from pathlib import Path

import pytest

from broker_node.mailbox.idempotency import ENTRIES_MAX, ENTRY, split_entries
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import dedup_key, mailbox_id, pack_u64, shared_ids_key, unpack_u64
from broker_node.storage.memory_store import MemoryStore
from broker_node.storage.records import with_checksum
from mq9.common.config.limits import SLOTS
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block

WINDOW_S = 120
ALL_ROWS = (b"", b"\xff" * 64, 1000)


@pytest.fixture
def broker(tmp_path: Path) -> InProcessBroker:
    """On a disk: mailboxes in memory do not share rows."""
    return InProcessBroker(tmp_path / "data", embedding="none", dedup_window_s=WINDOW_S, sync=False)


def _create(broker: InProcessBroker, count: int) -> list[str]:
    names = [f"box{number}" for number in range(count)]
    for name in names:
        broker.client().command("MAILBOX.CREATE", {"name": name})
    return names


def _is_new(client: InProcessClient, msg_id: str, box: str = "box") -> bool:
    return "duplicate" not in client.send(box, b"", msg_id=msg_id)


def _rows(broker: InProcessBroker) -> int:
    return len(broker.broker.store.scan(Table.IDS, *ALL_ROWS))


def test_duplicate_of_a_stored_message_writes_nothing(broker: InProcessBroker) -> None:
    (box,) = _create(broker, 1)
    client, stats = broker.client(), broker.broker.commit.stats
    assert _is_new(client, "order-1", box)
    commits = stats.commits
    assert not _is_new(client, "order-1", box)
    assert stats.commits == commits


def test_ascending_ids_share_rows() -> None:
    store = MemoryStore()
    broker = InProcessBroker(store=store, dedup_window_s=WINDOW_S)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    ids = [f"client{number:04x}" for number in range(64)]
    first = [client.send("box", b"", msg_id=each)["msg_id"] for each in ids]
    assert len(store.scan(Table.IDS, *ALL_ROWS)) == 4
    assert len(store.scan(Table.EXPIRY, *ALL_ROWS)) == 4
    for _ in range(2):
        assert [client.send("box", b"", msg_id=each) for each in reversed(ids)] == [
            {"error": "", "msg_id": msg_id, "duplicate": True} for msg_id in reversed(first)
        ]
        broker.restart()
        client = broker.client()
    broker.close()


def test_mailboxes_share_rows(broker: InProcessBroker) -> None:
    """A client numbers its messages with one counter, whatever their mailbox."""
    boxes = _create(broker, 16)
    sends = [
        (box, header_block(msg_id=f"client{number:04x}"), b"x")
        for number, box in enumerate(boxes * 4)
    ]
    assert [reply["msg_id"] for reply in broker.client().send_mixed(sends)] == [1] * 16 + [
        2
    ] * 16 + [3] * 16 + [4] * 16
    assert _rows(broker) == 4
    for _ in range(2):
        assert all(reply.get("duplicate") for reply in broker.client().send_mixed(sends))
        # this id was sent to another mailbox
        assert _is_new(broker.client(), "client0001", boxes[0])
        broker.restart()
        sends[0] = sends[16]
        broker.client().command("MAILBOX.CREATE", {"name": "again"})
        boxes[0] = "again"
    broker.advance(2 * WINDOW_S)
    assert not _rows(broker)
    broker.close()


def test_one_id_for_many_mailboxes(broker: InProcessBroker) -> None:
    """A row has a maximum size, because each commit writes it completely."""
    boxes = _create(broker, ENTRIES_MAX + 12)
    client = broker.client()
    half = len(boxes) - 6
    assert all(_is_new(client, "news", box) for box in boxes[:half])
    broker.restart()
    assert not any(_is_new(broker.client(), "news", box) for box in boxes[:half])
    sends = [(box, header_block(msg_id="news"), b"x") for box in boxes[half:]]
    assert not any("duplicate" in reply for reply in broker.client().send_mixed(sends))
    broker.advance(WINDOW_S / 2)
    assert not any(_is_new(broker.client(), "news", box) for box in boxes)
    assert (
        max(len(row) for _, row in broker.broker.store.scan(Table.IDS, *ALL_ROWS))
        < 30 * ENTRIES_MAX
    )
    broker.advance(WINDOW_S / 2)
    assert all(_is_new(broker.client(), "news", box) for box in boxes)
    assert not any(_is_new(broker.client(), "news", box) for box in boxes)
    broker.clock.advance(2 * 3600)
    broker.advance(2)
    assert not _rows(broker)
    broker.close()


def test_every_id_has_its_own_window() -> None:
    broker = InProcessBroker(store=(store := MemoryStore()), dedup_window_s=WINDOW_S)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    assert _is_new(client, "id1")
    broker.advance(WINDOW_S / 2)
    assert _is_new(client, "id2")
    broker.advance(WINDOW_S / 2)
    assert [_is_new(client, each) for each in ("id1", "id1", "id2")] == [True, False, False]
    broker.advance(2 * WINDOW_S)
    assert not store.scan(Table.IDS, *ALL_ROWS)
    broker.close()


def test_rows_of_earlier_releases_are_valid(broker: InProcessBroker) -> None:
    """They contain the ids of one mailbox: one id, or several that differ only in their last character."""
    broker.client().command("MAILBOX.CREATE", {"name": "box"})
    store = broker.broker.store
    [(mailbox_key, _)] = store.scan(Table.STATE, *ALL_ROWS)
    mailbox, until_ms = unpack_u64(mailbox_key), broker.clock.wall_ms() + WINDOW_S * 1000
    batch = Batch()
    for row_key, content in (
        (dedup_key(mailbox, b"id1"), pack_u64(7) + pack_u64(until_ms)),
        (
            shared_ids_key(mailbox, b"id"),
            struct.pack(">BqQBqQ", ord("2"), 8, until_ms, ord("3"), 9, until_ms),
        ),
    ):
        batch.put(Table.DEDUP, row_key, with_checksum(row_key, content))
    store.commit(batch)
    broker.restart()
    client = broker.client()
    for number in (1, 2, 3):
        assert client.send("box", b"", msg_id=f"id{number}") == {
            "error": "",
            "msg_id": 6 + number,
            "duplicate": True,
        }
    run = [(header_block(msg_id=f"id{number}"), b"x") for number in (4, 3, 5)]
    assert ["duplicate" in reply for reply in client.send_run("box", run)] == [False, True, False]
    broker.advance(WINDOW_S)
    assert _is_new(client, "id1")
    broker.close()


def test_row_of_a_single_server_is_split_by_slot() -> None:
    """For `mq9 server --workers`. The entry which says that mailboxes have rows of their own is for all slots."""
    entries = [ENTRY.pack(49, 7, 1, mailbox_id(b"", 1, slot)) for slot in (3, 3, 5)]
    assert split_entries(b"".join(entries)) == {3: entries[0] * 2, 5: entries[2]}
    is_full = ENTRY.pack(0, 0, 1, 0)
    assert split_entries(entries[0] + is_full) == {
        slot: entries[0] * (slot == 3) + is_full for slot in range(SLOTS)
    }
