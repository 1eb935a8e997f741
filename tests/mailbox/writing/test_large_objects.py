"""Files that messages and results refer to: they are readable exactly as long as something refers to them."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.object_rows import ObjectRow
from broker_node.storage.verify import verify_directory
from mq9.common.config.limits import OBJECT_PART_BYTES_MAX, OBJECT_UNUSED_S
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.mailbox.archiving_broker import ArchivingBroker
from tests.mailbox.tasks.commands import fetch, get, update
from tests.mailbox.unreliable import OneBroker, UnreliableSystem, rows
from tests.mailbox.writing.large_files import File, ack, create_mailboxes, world

__all__ = ["world"]  # a fixture


@pytest.fixture
def broker() -> Iterator[OneBroker]:
    broker = OneBroker(max_mailbox_bytes=100_000)
    create_mailboxes(broker)
    yield broker
    broker.close()


def size_of(client: InProcessClient, box: str = "box") -> int:
    size: int = client.command(f"MAILBOX.INFO.{box}")["bytes"]
    return size


def assert_gone(world: UnreliableSystem, file: File) -> None:
    world.advance(1)
    assert not file.exists(world.client())
    world.advance(1)
    assert rows(world, Table.OBJECT) == 0


def test_file_is_readable_until_its_message_is_deleted(world: UnreliableSystem) -> None:
    file = File(parts=(b"a", b"", b"c")).put(world.client())
    world.restart()
    client = world.client()
    file.put(client)
    assert file.send(client, msg_id="once")["msg_id"] == 1
    assert file.send(client, msg_id="once") == {"error": "", "msg_id": 1, "duplicate": True}
    assert file.send(client)["code"] == "OBJECT_NOT_FOUND"
    assert file.put_part(client, 3, b"more")["code"] == "INVALID_REQUEST"
    world.restart()
    client = world.client()
    assert [each["headers"]["mq9-object"] for each in fetch(client)] == [file.header]
    assert file.exists(client)
    assert client.command("MSG.DELETE.box.1")["deleted"]
    assert not file.exists(client)
    assert size_of(client) == 0
    assert_gone(world, file)


@pytest.mark.parametrize("way", ["ttl", "key", "delay", "cancel", "mailbox"])
def test_file_is_removed_with_its_message(broker: OneBroker, way: str) -> None:
    client = broker.client()
    file = File().put(client)
    options: dict[str, dict[str, Any]] = {
        "ttl": {"ttl": 3},
        "key": {"key": "k"},
        "delay": {"delay": 1, "ttl": 2},
    }
    sent = file.send(client, **options.get(way, {"delay": 60}))
    broker.advance(2)
    assert file.exists(client)
    if way == "key":
        client.send("box", b"newer", key="k")
    elif way == "cancel":
        client.command(f"MSG.MOVE.box.{sent['delay_id']}", {"delay": 100})
        client.command(f"MSG.CANCEL.box.{sent['delay_id']}")
    elif way == "mailbox":
        File().put(client)
        client.command("MAILBOX.REMOVE.box")
    broker.advance(1)
    assert_gone(broker, file)


def test_only_unused_parts_expire(broker: OneBroker) -> None:
    client = broker.client()
    used, unused = File().put(client), File(parts=(b"x",) * 150)
    used.send(client)
    unused.put_part(client, 0, b"x")
    broker.clock.advance(OBJECT_UNUSED_S - 10)
    unused.put(client)
    broker.clock.advance(OBJECT_UNUSED_S - 10)
    broker.advance(1)
    assert unused.exists(client)
    broker.advance(11)
    assert used.exists(client)
    client.command("MSG.DELETE.box.1")
    assert_gone(broker, unused)
    assert size_of(client) == 0


def test_files_need_space_and_acknowledged_ones_give_it(broker: OneBroker) -> None:
    client = broker.client()
    old, new = File(parts=(bytes(30_000),) * 2).put(client), File(parts=(bytes(50_000),) * 3)
    old.send(client)
    assert size_of(client) > 60_000
    assert new.put_part(client, 0, new.parts[0])["code"] == "MAILBOX_FULL"
    ack(client, fetch(client)[0])
    assert new.put_part(client, 0, new.parts[0]) == {"error": ""}
    assert not old.exists(client)
    assert "--max-mailbox-bytes" in new.put_part(client, 1, bytes(50_001))["error"]


def test_failed_commit_changes_nothing(broker: OneBroker) -> None:
    client = broker.client()
    file = File().put(client)
    size = size_of(client)
    with broker.full_disk():
        assert file.send(client)["code"] == "STORAGE_FULL"
    assert size_of(client) == size
    msg_id = file.send(client)["msg_id"]
    with broker.full_disk():
        assert client.command(f"MSG.DELETE.box.{msg_id}")["code"] == "STORAGE_FULL"
    assert file.exists(client)
    client.command(f"MSG.DELETE.box.{msg_id}")
    assert_gone(broker, file)


def test_mailbox_in_memory_has_files(broker: OneBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "quick", "storage": "memory"})
    file = File("quick").put(client)
    file.send(client, ttl=1)
    assert file.exists(client)
    assert rows(broker, Table.OBJECT) == 0
    broker.advance(2)
    assert not file.exists(client)
    assert broker.broker.partition.memory.store.keys(Table.OBJECT, b"", b"\xff" * 9, 1) == []


def test_mistakes_get_errors_that_name_them(broker: OneBroker) -> None:
    client = broker.client()
    file = File()
    assert "put its parts" in file.send(client)["error"]
    file.put_part(client, 0, file.parts[0])
    file.put_part(client, 2, file.parts[2])
    assert "the mailbox has 2" in file.send(client)["error"]
    assert "other bytes" in file.put_part(client, 0, b"other")["error"]
    assert "mq9-part" in file.put_part(client, -1, b"")["error"]
    assert "mq9-object" in File(id="report.pdf").put_part(client, 0, b"")["error"]
    assert file.put_part(client, 1, bytes(OBJECT_PART_BYTES_MAX + 1))["code"] == "PAYLOAD_TOO_LARGE"
    assert File("missing").put_part(client, 0, b"")["code"] == "MAILBOX_NOT_FOUND"
    assert not File("missing").exists(client)
    file.put(client)
    for wrong in (
        {"id": "0" * 32},
        {"mailbox": "other"},
        {"size": 1},
        {"parts": 2},
        {"sha256": "x"},
        {"note": "text"},
    ):
        reply = client.send("box", json.dumps(file.reference(**wrong)).encode(), object=file.header)
        assert (reply["code"], next(iter(wrong)) in reply["error"]) == ("INVALID_REQUEST", True)
    assert client.send("box", b"{}", object=file.id)["code"] == "INVALID_HEADER"
    assert file.send(client)["msg_id"] == 1


def test_no_other_way_stores_the_header(broker: OneBroker) -> None:
    client = broker.client()
    file = File().put(client)
    payload, header = json.dumps(file.reference()).encode(), header_block(object=file.header)
    message = {name: value for name, value in file.item().items() if name != "to"}
    schedule = {"name": "daily", "every": 60, "message": message}
    assert client.command("SCHEDULE.SET.box", schedule)["code"] == "INVALID_REQUEST"
    assert (
        client.command("AGENT.SEND", payload, header_block(object=file.header, capability="x"))[
            "code"
        ]
        == "INVALID_REQUEST"
    )
    assert (
        "mq9-object" in broker.client().command("MAILBOX.MSG.box.normal", payload, header)["error"]
    )
    assert [each.get("code") for each in client.send_run("other", [(header, payload)] * 3)] == [
        "OBJECT_NOT_FOUND"
    ] * 3
    for line in (b" MQ9-Object : %b", b"a: b\nmq9-object: %b", b"mq9-object:\r\nmq9-object: %b"):
        client.command(
            "MSG.SEND.other", payload, b"NATS/1.0\r\n%b\r\n\r\n" % (line % file.header.encode())
        )
    assert [each["headers"] for each in fetch(client, box="other")] == [{"a": "b"}]


def test_dead_letter_keeps_its_file_also_without_the_origin(world: UnreliableSystem) -> None:
    client = world.client()
    file = File().put(client)
    file.send(client)
    ack(client, fetch(client)[0], outcome="dead")
    world.advance(1)
    assert size_of(client) == 0 < size_of(client, "letters")
    client.command("MAILBOX.REMOVE.box")
    world.restart()
    world.advance(1)
    client = world.client()
    assert [each["headers"]["mq9-object"] for each in fetch(client, box="letters")] == [file.header]
    assert file.exists(client)
    client.command("MAILBOX.REMOVE.letters")
    assert_gone(world, file)


@pytest.mark.parametrize("to", ["box", "other"])
def test_acknowledged_message_passes_its_file_on(world: UnreliableSystem, to: str) -> None:
    client = world.client()
    file = File().put(client)
    file.send(client)
    ack(client, fetch(client)[0], outcome="dead")
    world.advance(1)
    assert ack(client, fetch(client, box="letters")[0], "letters", sends=[file.item(to)]) == {
        "error": ""
    }
    client.command("MSG.DELETE.letters.1")
    world.advance(1)
    [returned] = fetch(client, box=to)
    assert file.exists(client)
    client.command(f"MSG.DELETE.{to}.{returned['msg_id']}")
    assert_gone(world, file)


def test_sends_take_an_upload_of_another_mailbox(world: UnreliableSystem) -> None:
    client = world.client()
    client.send("box", b"job")
    [job], file, once = fetch(client), File("other"), header_block(msg_id="once")
    assert ack(client, job, sends=[file.item()])["code"] == "OBJECT_NOT_FOUND"
    file.put(client)
    assert ack(client, job, sends=[file.item()] * 2)["code"] == "OBJECT_NOT_FOUND"
    for _ in range(2):
        assert ack(client, job, header=once, sends=[file.item(session="talk")]) == {"error": ""}
        world.advance(1)
    assert file.send(client)["code"] == "OBJECT_NOT_FOUND"
    assert client.command("MSG.DELETE.other.1")["deleted"]
    world.advance(1)
    assert file.exists(client)
    assert client.command("MSG.DELETE.talk.1")["deleted"]
    assert_gone(world, file)


def test_duplicate_in_sends_keeps_no_file(world: UnreliableSystem) -> None:
    client = world.client()
    client.send("box", b"job")
    client.send("other", b"earlier", msg_id="known")
    assert ack(
        client, fetch(client)[0], sends=[File("other").item(msg_id="known", session="talk")]
    ) == {"error": ""}
    world.advance(1)
    assert ["mq9-object" in each["headers"] for each in fetch(client, box="talk")] == [False]
    assert rows(world, Table.OBJECT) == 0


def test_session_and_next_agent_keep_the_file(world: UnreliableSystem) -> None:
    client = world.client()
    file = File().put(client)
    file.send(client, task="new", session="talk", alternatives="other", start_within=1)
    world.advance(3)
    assert [each["headers"]["mq9-object"] for each in fetch(client, box="other")] == [file.header]
    for name in ("box", "talk", "other"):
        assert file.exists(client)
        client.command(f"MAILBOX.REMOVE.{name}")
        world.advance(1)
    assert_gone(world, file)


def test_result_stays_as_long_as_its_task(world: UnreliableSystem) -> None:
    client = world.client()
    task = client.send("box", b"job", task="new", session="talk")["task"]
    [job], file = fetch(client), File()
    assert file.complete(client, job)["code"] == "OBJECT_NOT_FOUND"
    file.put(client)
    assert [file.complete(client, job, msg_id="once")["state"] for _ in range(2)] == [
        "completed"
    ] * 2
    assert file.complete(client, job)["code"] == "TASK_ENDED"
    client.command("MSG.DELETE.box.1")
    world.restart()
    client = world.client()
    found = get(client, task)
    assert (found["result"], found["result_object"]) == (file.reference(type="bytes"), True)
    assert client.command("TASK.LIST.box")["tasks"][0]["result_object"] is True
    assert file.exists(client)
    events = client.command("MSG.QUERY.talk", {"encoding": "text"})["messages"]
    assert json.loads(events[-1]["payload"])["result_bytes"] == len(b"".join(file.parts))
    world.advance(5)
    assert_gone(world, file)


def test_later_result_replaces_the_file(broker: OneBroker) -> None:
    client = broker.client()
    task = client.send("box", b"job", task="new")["task"]
    [job], file = fetch(client), File().put(client)
    body = {"fence": job["fence"], "result": file.reference()}
    assert (
        client.command(f"TASK.UPDATE.box.{task}", body, header_block(object=file.header))["state"]
        == "working"
    )
    update(client, job, state="completed", result=file.reference())
    assert "result_object" not in get(client, task)
    assert_gone(broker, file)


def test_reply_subject_of_a_window_takes_a_reference(broker: OneBroker) -> None:
    client = broker.client()
    task = client.send("box", b"job", task="new")["task"]
    [job], file = fetch(client), File().put(client)
    header, result = header_block(object=file.header, type="text"), file.reference(type="text")
    assert client.command(f"MSG.DONE.box.{job['fence']}-1", result, header) == {"error": ""}
    assert (get(client, task)["result"], get(client, task)["result_object"]) == (result, True)
    client.command(f"TASK.DELETE.box.{task}")
    assert_gone(broker, file)


def test_open_task_keeps_the_file_of_its_first_message(broker: OneBroker) -> None:
    client = broker.client()
    file = File().put(client)
    task = file.send(client, task="new")["task"]
    update(client, fetch(client)[0], state="input-required")
    assert client.command("MSG.DELETE.box.1")["deleted"]
    broker.restart()
    client = broker.client()
    client.send("box", b"answer", task=task)
    [answer] = fetch(client)
    assert file.exists(client)
    update(client, answer, state="completed")
    assert_gone(broker, file)


def test_full_mailbox_takes_a_file_with_the_same_key() -> None:
    broker = OneBroker(max_mailbox_messages=1)
    create_mailboxes(broker)
    client = broker.client()
    old, new = File().put(client), File().put(client)
    assert [file.send(client, key="k")["msg_id"] for file in (old, new)] == [1, 2]
    assert (old.exists(client), new.exists(client)) == (False, True)
    broker.close()


def test_archived_message_keeps_its_file() -> None:
    broker = ArchivingBroker(embedding="none")
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box", "storage": "archive"})
    files = [File().put(client) for _ in range(2)]
    for file in files:
        file.send(client)
    broker.archive()
    assert broker.broker.counters.archived == 2
    assert client.command("MSG.DELETE.box.1")["deleted"]
    assert [file.exists(client) for file in files] == [False, True]
    broker.close()


def test_context_contains_no_reference(broker: OneBroker) -> None:
    client = broker.client()
    client.send("box", b"the report follows", session="talk")
    File().put(client).send(client, session="talk")
    reply = client.publish(
        "MSG.SEND.other", b"where is the report?", header_block(session="talk", context=2000)
    )
    broker.loop.run_until(lambda: any(subject == reply for subject, _, _ in client.received))
    context = json.loads(fetch(client, box="other")[0]["headers"]["mq9-context"])
    assert [each["text"] for each in context["messages"]] == ["the report follows"]


def test_holds_of_many_slots_can_arrive_in_any_order(broker: OneBroker) -> None:
    client = broker.client()
    file = File().put(client)
    file.send(client)
    objects, backend = (
        broker.broker.partition.mailboxes.large_objects,
        broker.broker.partition.durable,
    )
    mailbox = broker.broker.partition.mailboxes.find(b"box", None)
    link = objects.of_message(mailbox, 1)
    assert link is not None
    letter = objects.hold(mailbox, link)
    client.command("MSG.DELETE.box.1")
    copy = replace(letter, hold=letter.hold ^ 2)
    for each, change in ((copy, -1), (copy, 1), (letter, -1)):
        assert file.exists(client)
        objects.on_hold(backend, each, change)
    assert_gone(broker, file)


@pytest.mark.slow
def test_verify_finds_a_missing_part(tmp_path: Path) -> None:
    broker = InProcessBroker(tmp_path, sync=False, embedding="none")
    broker.client().command("MAILBOX.CREATE", {"name": "box"})
    File().put(broker.client()).send(broker.client())
    broker.close()
    store, batch = LmdbStore(tmp_path, ballast_bytes=0), Batch()
    batch.delete(
        Table.OBJECT,
        next(key for key in store.keys(Table.OBJECT, b"", b"\xff", 9) if key[8] == ObjectRow.PART),
    )
    store.commit(batch)
    store.close()
    assert [(each.address, each.detail) for each in verify_directory(tmp_path).findings] == [
        ("box", "1 parts of an object are missing")
    ]
