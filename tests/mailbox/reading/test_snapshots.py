"""Every reader gets the old or the new message of a key that is being replaced."""

from pathlib import Path
from typing import Any

import pytest

from broker_node.mailbox.model import Mailbox
from broker_node.storage.interface import Batch, Table
from mq9.common.config.limits import COMMIT_BYTES_MAX, SCAN_ROWS
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.protocols.jetstream.clients import JsClient

EARLIEST = {"deliver": "earliest", "config": {"num_msgs": 10, "max_wait_ms": 0}}
READS: dict[str, tuple[str, dict[str, Any]]] = {
    "query": ("MSG.QUERY", {}),
    "key": ("MSG.QUERY", {"key": "price"}),
    "since": ("MSG.QUERY", {"since": 1}),
    "query with tags": ("MSG.QUERY", {"tags": ["t"]}),
    "fetch": ("MSG.FETCH", EARLIEST),
    "fetch with tags": ("MSG.FETCH", {**EARLIEST, "tags": ["t"]}),
    "group": ("MSG.FETCH", {**EARLIEST, "group_name": "g"}),
    "group with tags": ("MSG.FETCH", {**EARLIEST, "group_name": "g", "tags": ["t"]}),
    "list": ("MAILBOX.LIST", {}),
}


def ids(reply: dict[str, Any]) -> list[int]:
    return [int(each["msg_id"]) for each in reply["messages"]]


def mailbox_of(broker: InProcessBroker, address: str = "box") -> Mailbox:
    mailbox = broker.broker.partition.mailboxes.lookup(address.encode())
    assert mailbox is not None
    return mailbox


def defer_reads(broker: InProcessBroker, address: str = "box") -> None:
    """Let the next read run when the store has the changes after it, but they are not committed.

    This is the state of a leader that waits for its replicas.
    """
    mailbox_of(broker, address).after_commit(lambda _: None)


@pytest.mark.parametrize("priority", ["normal", "urgent"])
@pytest.mark.parametrize("read", READS)
def test_old_value_is_read_until_the_replacement_is_committed(
    broker: InProcessBroker, read: str, priority: str
) -> None:
    client, (command, body) = broker.client(), READS[read]
    assert ids(client.command(f"{command}.box", body)) == []
    client.send("box", b"old", key="price", tags="t")
    defer_reads(broker)
    reply = client.publish(f"{command}.box", body)
    for value in (b"new", b"newer"):
        client.publish(
            "MSG.SEND.box", value, header_block(key="price", tags="t", priority=priority)
        )
    broker.loop.run()
    assert ids(client.decode(reply)) == [1]
    assert ids(client.command(f"{command}.box", body)) == [3]
    assert mailbox_of(broker).messages == 1


def test_uncommitted_first_value_is_not_read(broker: InProcessBroker) -> None:
    client = broker.client()
    defer_reads(broker)
    reply = client.publish("MSG.QUERY.box", {"key": "price"})
    client.send("box", b"new", key="price")
    assert ids(client.decode(reply)) == []


@pytest.mark.parametrize(("key_limit", "expected"), [(0, [1, 2, 3]), (1, [1, 3])])
def test_group_with_fair_keys_gets_the_old_value(
    broker: InProcessBroker, key_limit: int, expected: list[int]
) -> None:
    client, (command, body) = broker.client(), READS["group"]
    client.command("MAILBOX.UPDATE.box", {"key_limit": key_limit})
    client.command(f"{command}.box", body)
    for key, fair_key in ("ax", "bx", "cy"):
        client.send("box", b"old", key=key, fair_key=fair_key)
    defer_reads(broker)
    reply = client.publish(f"{command}.box", body)
    client.send("box", b"new", key="a", fair_key="x")
    assert sorted(ids(client.decode(reply))) == expected


@pytest.mark.parametrize("read", ["query with tags", "fetch with tags"])
def test_read_of_several_iterations_keeps_a_replaced_key(
    broker: InProcessBroker, read: str
) -> None:
    client, (command, body) = broker.client(), READS[read]
    for _ in range(4 * SCAN_ROWS):
        client.publish("MSG.SEND.box", b"other")
    old_id = client.send("box", b"old", key="price", tags="t")["msg_id"]
    reply = client.publish(f"{command}.box", body)
    client.send("box", b"new", key="price", tags="t")
    assert ids(client.decode(reply)) == [old_id]
    assert not broker.broker.partition.reader.snapshots.by_mailbox


def page(client: InProcessClient, address: str = "box", **fields: Any) -> dict[str, Any]:
    return client.command(f"MSG.QUERY.{address}", {"paged": True, **fields})


@pytest.mark.parametrize("since", [None, 1])
def test_later_pages_have_the_replaced_values(broker: InProcessBroker, since: int | None) -> None:
    client = broker.client()
    for key in "abc":
        client.send("box", b"old", key=key)
    assert page(client, limit=1, since=since)["last_msg_id"] == 3
    for key in "abc":
        client.send("box", b"new", key=key, priority="urgent")
    assert ids(page(client, from_id=2)) == [4, 5, 6]  # for another reader
    second = page(client, from_id=2, end_id=3, limit=1, since=since)
    assert (ids(second), second["next"], second["end_id"]) == ([2], 3, 3)
    last = page(client, from_id=3, end_id=3, since=since)
    assert (ids(last), last.get("next")) == ([3], None)
    assert not broker.broker.partition.reader.snapshots.by_mailbox


@pytest.mark.parametrize(("key", "expected"), [("b", [3]), ("", [2])])
def test_end_moves_after_a_restart_only_for_keys(
    tmp_path: Path, key: str, expected: list[int]
) -> None:
    broker = InProcessBroker(tmp_path)
    client, options = broker.client(), {"key": key} if key else {}
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"first")
    client.send("box", b"old", **options)
    assert page(client, limit=1)["next"] == 2
    client.send("box", b"new", **options)
    broker.restart()
    last = page(broker.client(), from_id=2, end_id=2)
    assert ids(last) == [last["end_id"]] == expected
    broker.close()


def test_end_moves_if_the_old_values_are_too_large(broker: InProcessBroker) -> None:
    client = broker.client()
    for key in range(20):
        client.send("box", bytes(500_000), key=key)
    page(client, limit=1)
    for key in range(20):
        client.send("box", b"new", key=key)
    assert not broker.broker.partition.reader.snapshots.by_mailbox
    last = page(client, from_id=2, end_id=20)
    assert (ids(last), last["end_id"]) == (list(range(21, 41)), 40)


def test_bucket_that_is_read_as_a_mailbox_keeps_its_keys(broker: InProcessBroker) -> None:
    client, js = broker.client(), JsClient(broker)
    js.api("STREAM.CREATE.S", {"name": "S", "subjects": ["k.*"], "max_msgs_per_subject": 1})
    js.put("k.a", b"old")
    js.put("k.b", b"old")
    page(client, "$js.S", limit=1)
    defer_reads(broker, "$js.S")
    reply = client.publish("MSG.QUERY.$js.S", {})
    js.put("k.b", b"new")
    assert ids(client.decode(reply)) == [1, 2]
    assert ids(page(client, "$js.S", from_id=2, end_id=2)) == [2]


def test_full_batch_does_not_split_a_replacement(broker: InProcessBroker) -> None:
    client, commit = broker.client(), broker.broker.commit
    client.send("box", b"old", key="price")
    batches: list[Batch] = []
    commit.on_committed = batches.append
    commit.then(lambda _: None)
    commit.batch.bytes_staged = COMMIT_BYTES_MAX
    client.send("box", b"new", key="price")
    assert len(batches[0].tables[Table.MESSAGE]) == 2
