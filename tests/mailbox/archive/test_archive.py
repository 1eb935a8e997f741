"""Mailboxes with an archive: what clients see, and what happens when the S3-compatible store fails."""

from collections.abc import Iterator
from typing import Any, Final

import boto3
import pytest

from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import TIERS
from broker_node.storage.verify import verify_directory
from mq9.testing.broker import InProcessClient
from tests.mailbox.archiving_broker import ArchivingBroker
from tests.support.s3 import BUCKET

ALL: Final = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0}}
NEVER: Final = "http://127.0.0.1:9"  # nothing listens on this port


@pytest.fixture
def broker() -> Iterator[ArchivingBroker]:
    broker = ArchivingBroker()
    yield broker
    broker.close()


@pytest.fixture
def s3_broker(s3_url: str) -> Iterator[ArchivingBroker]:
    broker = ArchivingBroker(archive=s3_url)
    yield broker
    broker.close()


def _box(broker: ArchivingBroker, **options: Any) -> InProcessClient:
    client = broker.client()
    assert not client.command("MAILBOX.CREATE", {"name": "box", "storage": "archive", **options})[
        "error"
    ]
    return client


def _rows(broker: ArchivingBroker, table: Table) -> int:
    return len(broker.broker.store.keys(table, b"", b"\xff" * 64, 1000))


def _ids(reply: dict[str, Any]) -> list[int]:
    assert not reply["error"], reply
    return [message["msg_id"] for message in reply["messages"]]


def _fetch_all(
    broker: ArchivingBroker, client: InProcessClient, fetch: dict[str, Any]
) -> list[int]:
    """All messages of a group, which gets fewer at once if others must be downloaded."""
    fetch["config"] = {"max_wait_ms": 0, "hold": True}
    return [
        msg_id
        for ids in iter(lambda: _ids(broker.call(client, "MSG.FETCH.box", fetch)), [])
        for msg_id in ids
    ]


@pytest.mark.parametrize(
    ("requested", "shown"),
    [
        ("memory", "memory"),
        ("disk", "disk"),
        ("lmdb", "disk"),
        (None, "disk"),
        ("archive", "archive"),
    ],
)
def test_storage_of_a_mailbox(broker: ArchivingBroker, requested: str | None, shown: str) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box", "storage": requested})
    assert client.command("MAILBOX.INFO.box")["storage"] == shown


def test_only_memory_is_lost_at_a_restart(tmp_path: Any) -> None:
    broker = ArchivingBroker(tmp_path)
    for storage in ("memory", "disk", "archive"):
        broker.client().command("MAILBOX.CREATE", {"name": storage, "storage": storage})
        broker.client().send(storage, b"m")
    broker.restart()
    replies = {
        storage: broker.client().command(f"MSG.QUERY.{storage}")
        for storage in ("memory", "disk", "archive")
    }
    assert replies["memory"]["code"] == "MAILBOX_NOT_FOUND"
    assert _ids(replies["disk"]) == _ids(replies["archive"]) == [1]
    broker.close()


def test_storage_must_be_known(broker: ArchivingBroker) -> None:
    assert (
        broker.client().command("MAILBOX.CREATE", {"name": "box", "storage": "paper"})["code"]
        == "INVALID_REQUEST"
    )


def test_reads_by_time_equal_those_of_a_disk(s3_broker: ArchivingBroker) -> None:
    """QUERY and FETCH from each time, with messages in S3, in local blocks and in rows, and of several tiers."""
    client = _box(s3_broker)
    client.command("MAILBOX.CREATE", {"name": "disk"})
    start_s = s3_broker.clock.wall_ms() / 1000
    for number in range(24):
        for box in ("box", "disk"):
            client.send(box, b"m%d" % number, priority="urgent" if number % 3 else "normal")
        if number % 4 == 3:
            s3_broker.loop.advance(1)
        if number == 11:
            s3_broker.upload()
    s3_broker.archive()
    for second in range(8):
        since = {"since": start_s + second}
        assert _ids(s3_broker.call(client, "MSG.QUERY.box", since)) == _ids(
            client.command("MSG.QUERY.disk", since)
        )
        fetch = {"from_time": start_s + second, "config": {"max_wait_ms": 0}}
        expected = _ids(client.command("MSG.FETCH.disk", fetch))
        assert _ids(s3_broker.call(client, "MSG.FETCH.box", fetch)) == expected
        assert _fetch_all(s3_broker, client, {**fetch, "group_name": f"g{second}"}) == expected


def test_content_of_an_archived_message(s3_broker: ArchivingBroker) -> None:
    client = _box(s3_broker)
    for _ in range(2):
        client.send("box", b"\xff\0payload", tags="a,b", priority="low")
    before = client.command("MSG.QUERY.box")
    s3_broker.upload()
    assert not _rows(s3_broker, Table.MESSAGE)
    assert s3_broker.call(client, "MSG.QUERY.box") == before


def test_messages_that_may_change_stay_rows(broker: ArchivingBroker) -> None:
    client = _box(broker)
    client.send("box", b"expires", ttl=60)
    client.send("box", b"replaced", key="k")
    client.send("box", b"work", task="new")
    for _ in range(3):
        client.send("box", b"archived")
    broker.archive()
    assert _rows(broker, Table.MESSAGE) == 3
    client.send("box", b"newer", key="k")
    broker.advance(61)
    assert _ids(client.command("MSG.QUERY.box")) == [3, 4, 5, 6, 7]


def test_archive_has_no_limit_of_messages() -> None:
    """The limits are for queues on the disk of the broker."""
    broker = ArchivingBroker(max_mailbox_messages=4)
    client = _box(broker)
    client.command("MAILBOX.CREATE", {"name": "disk"})
    for _ in range(4):
        client.send("disk", b"")
    assert client.send("disk", b"")["code"] == "MAILBOX_FULL"
    assert [client.send("box", b"")["msg_id"] for _ in range(6)] == [1, 2, 3, 4, 5, 6]
    assert [reply["msg_id"] for reply in client.send_run("box", [(b"", b"")] * 3)] == [7, 8, 9]
    broker.close()


def test_dead_letter_of_an_archived_message(s3_broker: ArchivingBroker) -> None:
    """The worker rejects the message when its content is not in memory any more."""
    client = _box(s3_broker, dead_letter="dead")
    for number in range(6):
        client.send("box", b"m%d" % number)
    s3_broker.upload()
    assert len(_fetch_all(s3_broker, client, {**ALL})) == 6
    ack = {"group_name": "g", "msg_ids": [1, 3], "outcome": "dead", "reason": "broken"}
    assert client.command("MSG.ACK.box", ack) == {"error": ""}
    s3_broker.loop.run_until(lambda: s3_broker.broker.counters.dead_letters == 2)
    assert [message["payload"] for message in client.command("MSG.QUERY.dead")["messages"]] == [
        "m0",
        "m2",
    ]
    assert _ids(s3_broker.call(client, "MSG.QUERY.box")) == [2, 4, 5, 6]


@pytest.mark.parametrize("is_next_commit", [False, True])
@pytest.mark.parametrize("iterations", range(4))
def test_dead_letter_during_archiving(
    broker: ArchivingBroker, iterations: int, *, is_next_commit: bool
) -> None:
    """The message leaves the mailbox, before or after it is in a block that is not durable yet."""
    client = _box(broker, dead_letter="dead")
    for _ in range(4):
        client.send("box", b"m")
    client.command("MSG.FETCH.box", ALL)
    broker.begin_to_archive()
    for _ in range(iterations):
        broker.loop.turn()
    if is_next_commit:
        broker.broker.commit.close_batch()
    client.publish("MSG.ACK.box", {"group_name": "g", "msg_ids": [1], "outcome": "dead"})
    broker.archive()
    assert _ids(client.command("MSG.QUERY.box")) == [2, 3, 4]
    assert client.command("MAILBOX.INFO.box")["messages"] == 3
    assert client.command("MAILBOX.INFO.dead")["messages"] == 1


@pytest.mark.parametrize(("address", "archived"), [("other", 2), ("box", 1)])
def test_deletion_keeps_only_its_own_message_from_a_block(
    broker: ArchivingBroker, address: str, archived: int
) -> None:
    """Both mailboxes have a message 1. One is deleted while the archiver waits for a commit."""
    client = _box(broker)
    client.command("MAILBOX.CREATE", {"name": "other", "storage": "archive"})
    for name in ("box", "box", "other"):
        client.send(name, b"m")
    client.command("MSG.FETCH.box", ALL)
    client.publish("MSG.ACK.box", {"group_name": "g", "msg_ids": [2]})
    broker.begin_to_archive()
    client.publish(f"MSG.DELETE.{address}.1")
    broker.archive()
    assert broker.broker.counters.archived == archived
    assert len(_ids(client.command("MSG.QUERY.box"))) == archived


def test_archived_messages_are_pushed(s3_broker: ArchivingBroker) -> None:
    client = _box(s3_broker)
    for number in range(5):
        client.send("box", b"m%d" % number)
    s3_broker.upload()
    client.subscribe(b"MAILBOX.MSG.box")
    s3_broker.loop.run_until(lambda: len(client.received) >= 5)
    assert len(client.received) == 5


def test_purge_reaches_uploaded_messages(s3_broker: ArchivingBroker) -> None:
    client = _box(s3_broker)
    for number in range(9):
        client.send("box", bytes(300), priority="urgent" if number % 2 else "normal")
    s3_broker.upload()
    assert s3_broker.call(client, "MAILBOX.PURGE.box", {"what": "messages"})["removed"] == 9
    assert not _ids(s3_broker.call(client, "MSG.QUERY.box"))
    assert client.command("MAILBOX.INFO.box")["messages"] == 0


def test_objects_of_a_removed_mailbox_are_deleted_later(
    s3_broker: ArchivingBroker, s3_url: str
) -> None:
    """A backup may still need them."""
    client = _box(s3_broker)
    for _ in range(4):
        client.send("box", b"m")
    s3_broker.upload()
    s3: Any = boto3.client("s3")

    def objects() -> int:
        found: int = s3.list_objects_v2(Bucket=BUCKET, Prefix=s3_url.rpartition("/")[2])["KeyCount"]
        return found

    assert objects() == 2
    client.command("MAILBOX.REMOVE.box")
    s3_broker.advance(1)
    s3_broker.clock.advance(6 * 86_400)
    s3_broker.advance(6)
    assert objects() == 2
    assert _rows(s3_broker, Table.ARCHIVE) == 2, "the URLs"
    s3_broker.clock.advance(86_400)
    s3_broker.advance(6)
    s3_broker.loop.run_until(lambda: not _rows(s3_broker, Table.ARCHIVE))
    assert objects() == 0


def test_store_that_fails_delays_only_its_readers(
    s3_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clients send, and read what is on the disk. Uploads continue when the store works again, and nothing is lost."""
    with monkeypatch.context() as environment:
        environment.setenv("AWS_ENDPOINT_URL", NEVER)
        broker = ArchivingBroker(archive=s3_url)
        client = _box(broker)
        for _ in range(4):
            client.send("box", b"m")
        broker.upload()
    objects = broker.broker.objects
    assert objects is not None
    assert objects.problem
    assert not objects.is_ready()
    assert client.send("box", b"m")["msg_id"] == 5
    assert _ids(client.command("MSG.QUERY.box")) == [1, 2, 3, 4, 5]
    broker.close()


def test_unreachable_messages_are_a_retryable_error(
    s3_url: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    broker = ArchivingBroker(tmp_path, archive=s3_url)
    client = _box(broker)
    for _ in range(4):
        client.send("box", b"m")
    broker.upload()
    client.send("box", b"on the disk")
    with monkeypatch.context() as environment:
        environment.setenv("AWS_SECRET_ACCESS_KEY", "")
        environment.setenv("AWS_ENDPOINT_URL", NEVER)
        broker.restart()
        client = broker.client()
        for command, body in (
            ("MSG.QUERY.box", {}),
            ("MSG.FETCH.box", ALL),
            ("MSG.DELETE.box.1", {}),
        ):
            reply = broker.call(client, command, body)
            assert (reply["code"], "127.0.0.1" in reply["error"]) == ("UNAVAILABLE", False)
        assert _ids(client.command("MSG.QUERY.box", {"from_id": 5})) == [5]
    broker.restart()
    assert _fetch_all(broker, broker.client(), {**ALL}) == [1, 2, 3, 4, 5]
    broker.close()


def test_corrupt_object_is_rejected(s3_broker: ArchivingBroker, s3_url: str) -> None:
    """The broker reads no more bytes than the object had, and does not decompress them."""
    client = _box(s3_broker)
    for _ in range(4):
        client.send("box", b"m")
    s3_broker.upload()
    s3: Any = boto3.client("s3")
    for found in s3.list_objects_v2(Bucket=BUCKET, Prefix=s3_url.rpartition("/")[2])["Contents"]:
        s3.put_object(Bucket=BUCKET, Key=found["Key"], Body=b"\0" * 1_000_000)
    assert "damaged" in s3_broker.call(client, "MSG.QUERY.box")["error"]
    assert client.send("box", b"m")["msg_id"] == 5


def test_large_message_is_a_block(broker: ArchivingBroker) -> None:
    client = _box(broker)
    payload = b"large" * 100_000
    client.send("box", payload)
    client.send("box", b"small")
    broker.archive()
    assert _rows(broker, Table.MESSAGE) == 1
    assert client.command("MSG.QUERY.box")["messages"][0]["payload"].encode() == payload


def test_corrupt_block_hides_only_its_messages(broker: ArchivingBroker) -> None:
    client = _box(broker)
    for _ in range(6):
        client.send("box", b"m")
    broker.archive()
    store = broker.broker.store
    contents = [
        key
        for key in store.keys(Table.ARCHIVE, b"", b"\xff" * 64, 1000)
        if len(key) == 17 and key[8] >= TIERS
    ]
    batch = Batch()
    batch.put(Table.ARCHIVE, contents[1], b"damaged")
    store.commit(batch)
    assert _ids(client.command("MSG.QUERY.box")) == [1, 2, 5, 6]
    assert _ids(client.command("MSG.FETCH.box", ALL)) == [1, 2, 5, 6]
    assert broker.broker.counters.damaged_records


def test_verify_counts_archived_messages(tmp_path: Any) -> None:
    broker = ArchivingBroker(tmp_path)
    client = _box(broker)
    for _ in range(5):
        client.send("box", b"m")
    broker.archive()
    client.command("MSG.DELETE.box.1")
    broker.close()
    assert verify_directory(tmp_path).ok
