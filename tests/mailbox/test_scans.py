"""Lists show nothing about private mailboxes, and requests that read many rows do not block other clients."""

import base64
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest

from broker_node.storage.interface import Row, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import SCAN_ROW_BYTES, SCAN_ROWS, SCANS_S, WAITERS_PER_CONNECTION_MAX
from mq9.testing.broker import InProcessBroker, InProcessClient
from mq9.testing.clock import BusyClock

PRIVATE = 21_000  # more than a list read at once when it read private mailboxes too


class CountingStore(MemoryStore):
    """A store that counts the rows that it returns."""

    def __init__(self) -> None:
        super().__init__()
        self.rows_read = 0

    def scan(
        self, table: Table, start: bytes, stop: bytes, limit: int, bytes_max: int = 1 << 62
    ) -> list[Row]:
        rows = super().scan(table, start, stop, limit, bytes_max)
        self.rows_read += len(rows)
        return rows

    def get(self, table: Table, key: bytes) -> bytes | None:
        self.rows_read += 1
        return super().get(table, key)


@pytest.fixture
def store() -> CountingStore:
    return CountingStore()


@pytest.fixture
def broker(store: CountingStore) -> Iterator[InProcessBroker]:
    instance = InProcessBroker(store=store)
    yield instance
    instance.close()


def create(client: InProcessClient, names: Iterator[str], **fields: object) -> None:
    for name in names:
        client.publish("MAILBOX.CREATE", {"name": name, **fields})


def cursor(address: str) -> str:
    """A forged `after` with the form that the broker uses."""
    return base64.urlsafe_b64encode(b"\0\0\0" + address.encode()).decode()


def lists(client: InProcessClient) -> list[dict[str, Any]]:
    """The replies to lists with cursors that a client could supply."""
    pages = [client.command("MAILBOX.LS", {"limit": 2})]
    while "next" in pages[-1]:
        pages.append(client.command("MAILBOX.LS", {"limit": 2, "after": pages[-1]["next"]}))
    cursors = [cursor(address) for address in ("a", "m00500", "m00500.", "m20999", "p2", "z")]
    return pages + [
        client.command("MAILBOX.LS", {"after": after, "prefix": prefix})
        for after in cursors
        for prefix in ("", "m")
    ]


@pytest.mark.slow
def test_private_mailboxes_have_no_influence_on_lists(broker: InProcessBroker) -> None:
    client = broker.client()
    create(client, (f"p{number}" for number in range(5)), public=True)
    broker.loop.run()
    before = lists(client)
    assert [box["mail_address"] for page in before[:3] for box in page["mailboxes"]] == [
        "p0",
        "p1",
        "p2",
        "p3",
        "p4",
    ]
    create(client, (f"m{number:05}" for number in range(PRIVATE)))
    broker.loop.run()
    assert lists(client) == before
    broker.restart()
    assert lists(broker.client()) == before


def test_list_contains_only_present_public_mailboxes(broker: InProcessBroker) -> None:
    client = broker.client()
    create(client, iter(("kept", "removed", "private.later")), public=True)
    create(client, iter(("expired",)), public=True, ttl=10)
    assert len(client.command("MAILBOX.LS", {"prefix": "x"})["mailboxes"]) == 0  # fills the index
    for name in ("removed", "private.later"):
        client.publish(f"MAILBOX.REMOVE.{name}")
    client.command("MAILBOX.CREATE", {"name": "private.later"})
    found = client.command("MAILBOX.LS")["mailboxes"]
    assert [box["mail_address"] for box in found] == ["expired", "kept"]
    broker.advance(11)
    assert [box["mail_address"] for box in client.command("MAILBOX.LS")["mailboxes"]] == ["kept"]


def test_message_to_a_mailbox_that_is_being_removed_is_rejected(broker: InProcessBroker) -> None:
    """The removal was not durable yet: the broker loaded the mailbox again, and acknowledged a message that was lost."""
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.publish("MAILBOX.REMOVE.box")
    assert client.send("box", b"x")["code"] == "MAILBOX_NOT_FOUND"
    assert client.command("MAILBOX.CREATE", {"name": "box"})["is_new"]


def rows_per_iteration(broker: InProcessBroker, store: CountingStore) -> Iterator[int]:
    """The rows that the broker reads in each iteration of the event loop, until it has nothing to do."""
    is_busy = True
    while is_busy:
        before = store.rows_read
        is_busy = broker.loop.turn()
        yield store.rows_read - before


def test_many_lists_at_once_yield(broker: InProcessBroker, store: CountingStore) -> None:
    attacker, other = broker.client(), broker.client()
    create(attacker, (f"p{number}" for number in range(200)), public=True)
    broker.loop.run()
    broker.restart()
    attacker, other = broker.client(), broker.client()
    before = store.rows_read
    replies = [attacker.publish("MAILBOX.LS", {"limit": 200}) for _ in range(100)]
    late = other.publish("MAILBOX.LS", {"limit": 1})
    assert store.rows_read - before <= 2 * SCAN_ROWS
    iterations = 0
    while not any(subject == late for subject, _, _ in other.received):
        iterations += 1
        broker.loop.turn()
    assert iterations < 10  # the other client does not wait for the lists of the attacker
    assert max(rows_per_iteration(broker, store)) <= 2 * SCAN_ROWS
    assert all(len(attacker.replies(reply)) == 1 for reply in replies)


MESSAGES = 4 * SCAN_ROWS
FILTERED = {"tags": ["rare"], "config": {"max_wait_ms": 60_000}}


def fill(broker: InProcessBroker) -> None:
    """Create a mailbox with many messages that do not have the tag `rare`."""
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    for _ in range(MESSAGES // 100):
        client.send_run("box", [(b"", b"x")] * 100)


@pytest.mark.parametrize(
    "body", [{"deliver": "earliest"}, {"deliver": "earliest", "group_name": "g"}]
)
def test_waiting_fetch_examines_each_message_once(
    broker: InProcessBroker, store: CountingStore, body: dict[str, str]
) -> None:
    fill(broker)
    waiting, sender = broker.client(), broker.client()
    before = store.rows_read
    replies = [waiting.publish("MSG.FETCH.box", {**FILTERED, **body}) for _ in range(10)]
    assert store.rows_read - before <= 2 * SCAN_ROWS
    assert max(rows_per_iteration(broker, store)) <= 2 * SCAN_ROWS
    before = store.rows_read
    sender.send("box", b"x")
    assert store.rows_read - before < 100
    sender.send("box", b"found", tags="rare")
    assert store.rows_read - before < 200
    assert sum(len(waiting.replies(reply)) for reply in replies) == (
        1 if "group_name" in body else 10
    )


@pytest.mark.parametrize(
    "body", [{"deliver": "earliest"}, {"deliver": "earliest", "group_name": "g"}]
)
def test_fetch_finds_a_match_behind_many_other_messages(
    broker: InProcessBroker, body: dict[str, str]
) -> None:
    """A FETCH of a group stopped after 10,000 messages, and the next one examined the same messages again."""
    fill(broker)
    client = broker.client()
    client.send("box", b"found", tags="rare")
    (message,) = client.command(
        "MSG.FETCH.box", {**body, "tags": ["rare"], "config": {"max_wait_ms": 0}}
    )["messages"]
    assert message["msg_id"] == MESSAGES + 1


@pytest.mark.parametrize("command", ["MSG.FETCH", "MSG.QUERY", "MAILBOX.LIST"])
@pytest.mark.parametrize("group", ["", "g"])
def test_large_messages_count_as_several_rows(
    broker: InProcessBroker, store: CountingStore, command: str, group: str
) -> None:
    """Ten FETCH requests for a missing tag read 500 MB at once."""
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    for _ in range(300):
        client.publish("MSG.SEND.box", b"x" * 10 * SCAN_ROW_BYTES)
    broker.loop.run()
    body = {
        "deliver": "earliest",
        "tags": ["none"],
        "group_name": group,
        "config": {"max_wait_ms": 0},
    }
    if command == "MSG.QUERY":
        body = {"tags": body["tags"]}
    before = store.rows_read
    replies = [client.publish(f"{command}.box", body) for _ in range(10)]
    assert store.rows_read - before <= 2 * SCAN_ROWS // 10 + 128
    assert max(rows_per_iteration(broker, store)) <= 2 * SCAN_ROWS // 10 + 128
    assert all(len(client.replies(reply)) == 1 for reply in replies)


def test_waiting_fetch_with_tags_gets_a_returned_message(broker: InProcessBroker) -> None:
    fill(broker)
    first, second = broker.client(), broker.client()
    first.send("box", b"found", tags="rare")
    body = {**FILTERED, "group_name": "g", "deliver": "earliest"}
    (message,) = first.command("MSG.FETCH.box", body)["messages"]
    reply = second.publish("MSG.FETCH.box", body)
    broker.loop.run()
    assert second.replies(reply) == []
    first.command("MSG.ACK.box", {"group_name": "g", "msg_id": message["msg_id"], "nack": True})
    assert b"found" in second.replies(reply)[0][1]


def test_query_without_matches_takes_iterations(
    broker: InProcessBroker, store: CountingStore
) -> None:
    fill(broker)
    client = broker.client()
    before = store.rows_read
    replies = [
        client.publish(f"{command}.box", b'{"tags":["rare"]}')
        for command in ("MSG.QUERY", "MAILBOX.LIST") * 5
    ]
    assert store.rows_read - before <= 2 * SCAN_ROWS
    assert max(rows_per_iteration(broker, store)) <= 2 * SCAN_ROWS
    assert all(len(client.replies(reply)) == 1 for reply in replies)


def test_waiting_requests_of_one_connection_are_limited(broker: InProcessBroker) -> None:
    greedy, other = broker.client(), broker.client()
    create(greedy, iter(("a", "b")))
    broker.loop.run()
    wait = {"config": {"max_wait_ms": 60_000}}
    for name in ("a", "b"):
        for _ in range(WAITERS_PER_CONNECTION_MAX // 2):
            greedy.publish(f"MSG.FETCH.{name}", wait)
    assert greedy.command("MSG.FETCH.a", wait)["code"] == "LIMIT_EXCEEDED"
    assert other.command("MSG.FETCH.a", wait) == {}  # it waits
    broker.advance(61)
    assert greedy.command("MSG.FETCH.a", wait) == {}


def test_scans_end_their_slice_after_a_short_time() -> None:
    """Ten messages with long headers are few rows, but their replies delayed the other clients for 0.4 seconds."""
    broker = InProcessBroker(clock=BusyClock())
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"x")
    replies = [client.publish("MSG.FETCH.box", {"deliver": "earliest"}) for _ in range(50)]
    counts = [len(client.received)]
    while counts[-1] < len(replies):
        broker.loop.turn()
        counts.append(len(client.received))
    assert max(after - before for before, after in pairwise([0, *counts])) <= SCANS_S / 0.001
    broker.close()
