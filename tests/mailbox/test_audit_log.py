"""The audit log of one broker in this process: events of each command, offsets, retention, failed commits."""

from pathlib import Path

import msgspec
import pytest

from broker_node.storage.interface import Batch, Table
from mq9.testing.broker import InProcessBroker, header_block
from tests.mailbox.audit_events import DAY_S, RecordingStore, audited, brief, events, log_of

FETCH = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0}}


def test_each_command_has_one_event() -> None:
    broker = audited()
    client = broker.client("anna")
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"hello")
    client.send("box", b"later", delay=3600)
    client.command("MSG.FETCH.box", FETCH)
    client.command("MSG.ACK.box", {"group_name": "g", "msg_id": 1})
    client.command("MSG.QUERY.box", {})
    client.command("MSG.DELETE.box.1")
    client.command("MSG.DELETE.box.1")
    client.command("MAILBOX.REMOVE.box")
    client.command("MSG.SEND.box", b"hello")
    client.command("NO.SUCH.command")
    assert brief(broker) == [
        ("MAILBOX.CREATE", "box", [], "ok"),
        ("MSG.SEND", "box", [[1, 1]], "ok"),
        ("MSG.SEND", "box", [], "ok"),
        ("MSG.FETCH", "box", [[1, 1]], "ok"),
        ("MSG.ACK", "box", [[1, 1]], "ok"),
        ("MSG.QUERY", "box", [[1, 1]], "ok"),
        ("MSG.DELETE", "box", [[1, 1]], "ok"),
        ("MSG.DELETE", "box", [[1, 1]], "MESSAGE_NOT_FOUND"),
        ("MAILBOX.REMOVE", "box", [], "ok"),
        ("MSG.SEND", "box", [], "MAILBOX_NOT_FOUND"),
        ("UNKNOWN", "", [], "UNKNOWN_COMMAND"),
    ]
    broker.close()


def test_messages_and_outcomes_of_windows_have_events() -> None:
    broker = audited()
    client = broker.client("anna")
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.publish("MSG.FETCH.box", {"group_name": "g", "config": {"window": 3}})
    broker.loop.run()
    client.send("box", b"one")
    client.send("box", b"two", task="new")
    for outcome in client.outcomes:
        broker.broker.on_command(client, outcome, b"", b"", b"")
    changes = [each for each in brief(broker) if each[0] not in ("MAILBOX.CREATE", "MSG.SEND")]
    assert changes == [
        ("MSG.FETCH", "box", [[1, 1]], "ok"),
        ("MSG.FETCH", "box", [[2, 2]], "ok"),
        ("MSG.DONE", "box", [[1, 1]], "ok"),
        ("MSG.DONE", "box", [[2, 2]], "ok"),
    ]
    broker.close()


def test_event_has_the_client_the_size_and_the_trace() -> None:
    broker = audited()
    client = broker.client("anna")
    client.command("MAILBOX.CREATE", {"name": "box"})
    trace_id = "4bf92f3577b34da6a3ce929d0e0e4736"
    header = b"NATS/1.0\r\ntraceparent: 00-%b-00f067aa0ba902b7-01\r\n\r\n" % trace_id.encode()
    client.command("MSG.SEND.box", b"hello", header)
    sent = events(broker)[1]
    assert sent.pop("time").endswith("+00:00")
    assert sent == {
        "user": "anna",
        "method": "none",
        "address": "127.0.0.1",
        "command": "MSG.SEND",
        "mailbox": "box",
        "msg_ids": [[1, 1]],
        "count": 1,
        "bytes": 5,
        "result": "ok",
        "trace_id": trace_id,
    }
    broker.close()


def test_event_is_in_the_commit_of_its_change() -> None:
    """Also if the handler waits before it changes anything: the second DELETE waits for the commit of a SEND."""
    store = RecordingStore()
    broker = audited(store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"one")
    client.send_run("box", [(b"", b"two"), (b"", b"three")])
    client.command("MSG.FETCH.box", FETCH)
    client.command("MSG.ACK.box", {"group_name": "g", "msg_id": 2, "mode": "single"})
    client.command("MSG.DELETE.box.1")
    client.publish("MSG.SEND.box", b"four")
    client.publish("MSG.DELETE.box.2")
    broker.loop.run()
    client.command("AGENT.REGISTER", {"name": "anna"})
    client.command("MAILBOX.REMOVE.box")
    changes = Table.MESSAGE, Table.MAILBOX, Table.ACKED, Table.AGENT
    assert [Table.AUDIT in tables for tables in store.commits if tables.intersection(changes)] == [
        True
    ] * 9
    broker.close()


def test_run_of_sends_is_one_event() -> None:
    broker = audited()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"x")
    replies = client.send_run(
        "box", [(b"", b"a"), (header_block(msg_id="x1"), b"bb"), (b"", b"ccc")]
    )
    assert [reply["msg_id"] for reply in replies] == [2, 3, 4]
    sent = events(broker)[2]
    assert (sent["msg_ids"], sent["count"], sent["bytes"]) == ([[2, 4]], 3, 6)
    assert client.send("box", b"bb", msg_id="x1")["duplicate"]
    repeated = events(broker)[3]
    assert (repeated["msg_ids"], repeated["detail"]) == ([[3, 3]], "duplicate")
    broker.close()


def test_run_of_acks_is_one_event() -> None:
    broker = audited()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send_run("box", [(b"", b"x")] * 3)
    client.command("MSG.FETCH.box", FETCH)
    body = b'{"group_name":"g","mode":"single","msg_id":%d}'
    assert (
        client.send_run("box", [(b"", body % msg_id) for msg_id in (1, 2, 3)], "ACK")
        == [{"error": ""}] * 3
    )
    event = events(broker)[3]
    assert (event["command"], event["msg_ids"], event["group"], event["detail"]) == (
        "MSG.ACK",
        [[1, 3]],
        "g",
        "single",
    )
    broker.close()


def test_no_secret_is_in_the_log() -> None:
    """Neither the owner token nor the payload nor the id of a task, whichever command contains them."""
    broker = audited()
    client = broker.client()
    address = client.command("MAILBOX.CREATE", {})["mail_address"]
    public, token = address.split("~")
    task = client.send(address, b"the payload", task="new")["task"]
    client.command(f"MSG.FETCH.{address}", {**FETCH, "config": {"max_wait_ms": 0, "fence": True}})
    client.command(f"TASK.GET.{address}.{task}", {})
    client.command(f"TASK.CANCEL.{address}.{task}", {"reason": "a reason"})
    client.command(f"MSG.DELETE.{address}.1")
    client.command(f"MSG.FETCH.{public}", FETCH)
    client.command(f"NO.SUCH.{address}")
    client.command(f"AUDIT.READ.{address}")
    found = msgspec.json.encode(events(broker)).decode()
    assert public in found
    assert not [secret for secret in (token, task, "the payload", "a reason") if secret in found]
    broker.close()


def test_offsets_continue_after_a_restart(tmp_path: Path) -> None:
    broker = InProcessBroker(tmp_path, audit_retention_s=DAY_S, embedding="none")
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    for _ in range(3):
        client.send("box", b"x")
        client.command("MSG.FETCH.box", FETCH)
        before = events(broker)
        broker.restart()
        client = broker.client()
        assert events(broker) == before
    broker.close()


def test_failed_commit_leaves_only_the_error() -> None:
    store = RecordingStore()
    broker = audited(store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"stored")
    store.is_full = True
    assert client.send("box", b"rejected")["code"] == "STORAGE_FULL"
    store.is_full = False
    broker.advance(2)
    client.send("box", b"stored")
    sent = [
        (each.get("count", 0), each["result"])
        for each in events(broker)
        if each["command"] == "MSG.SEND"
    ]
    assert sent == [(1, "ok"), (0, "STORAGE_FULL"), (1, "ok")]
    broker.close()


@pytest.mark.slow
def test_retention_deletes_old_events() -> None:
    broker = audited(audit_retention_s=3600)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    for _ in range(10):
        client.send("box", b"x")
        broker.advance(600)
    log = log_of(broker)
    assert log.next_offset == 11
    assert log.first_offset == 6, "the sixth event is younger than an hour"
    broker.advance(2 * 3600)
    assert (log.first_offset, log.next_offset) == (10, 11), (
        "the newest event stays, so that no offset is used twice"
    )
    broker.close()


def test_full_log_deletes_its_oldest_events() -> None:
    broker = audited(audit_max_bytes=10_000)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    for _ in range(1000):
        client.send("box", b"x")
    broker.advance(1)
    log = log_of(broker)
    assert log.next_offset == 1001
    assert 10 < log.next_offset - log.first_offset < 200
    assert log.size_bytes <= 10_000
    assert (
        sum(
            len(key) + len(row)
            for key, row in broker.broker.store.scan(Table.AUDIT, b"", b"\xff", 10_000)
        )
        <= 10_000
    )
    broker.close()


def test_reader_finds_events_by_offset_and_time() -> None:
    broker = audited()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    for _ in range(20):
        broker.advance(1)
        for _ in range(5):
            client.publish("MSG.SEND.box", b"x")
        broker.loop.run()
    log = log_of(broker)
    records = log.read(0, 1000)
    assert len(records) == 101
    for record in records:
        assert log.read(record.offset, 3) == records[record.offset : record.offset + 3]
        first = next(each.offset for each in records if each.time_ms >= record.time_ms)
        assert log.offset_at(record.time_ms) == first
    assert log.offset_at(records[-1].time_ms + 1) == log.next_offset == 101
    assert log.offset_at(0) == 0
    assert log.read(101, 10) == []
    assert len(log.read(0, 1000, 1)) == 1, "at least one event, however long it is"
    assert sum(len(record.value) for record in log.read(0, 1000, 1000)) <= 1000
    broker.close()


def test_refusals_of_a_hostile_client_are_limited() -> None:
    broker = audited()
    client = broker.client("mallory")
    for _ in range(5000):
        client.command("MSG.SEND.nowhere", b"x")
    found = events(broker)
    broker.advance(61)
    omitted = events(broker)[len(found) :]
    assert len(found) == 600
    assert [(each["command"], each["count"]) for each in omitted] == [("OMITTED", 4400)]
    client.command("MSG.SEND.nowhere", b"x")
    assert events(broker)[-1]["result"] == "MAILBOX_NOT_FOUND"
    broker.close()


def test_messages_of_other_requests_have_events() -> None:
    """An ACK can send messages to other mailboxes. The client that has caused them is known."""
    broker = audited()
    client = broker.client("worker")
    client.command("MAILBOX.CREATE", {"name": "jobs"})
    client.command("MAILBOX.CREATE", {"name": "results"})
    client.send("jobs", b"job")
    job = client.command("MSG.FETCH.jobs", {**FETCH, "config": {"max_wait_ms": 0, "fence": True}})[
        "messages"
    ][0]
    ack = {
        "group_name": "g",
        "msg_id": 1,
        "fence": job["fence"],
        "sends": [{"to": "results", "payload": "done"}],
    }
    assert not client.command("MSG.ACK.jobs", ack)["error"]
    [transfer] = [each for each in events(broker) if each["command"] == "TRANSFER"]
    assert (transfer["user"], transfer["mailbox"], transfer["msg_ids"]) == (
        "worker",
        "results",
        [[1, 1]],
    )
    broker.close()


def test_without_the_setting_there_is_no_log() -> None:
    store = RecordingStore()
    broker = InProcessBroker(store=store, embedding="none")
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.send("box", b"x")
    assert broker.broker.partition.audit is None
    assert not [tables for tables in store.commits if Table.AUDIT in tables]
    broker.close()


def test_fetch_of_a_task_has_its_event_in_the_same_commit() -> None:
    """Other FETCH requests change nothing in the store. This one stores that a worker has the task."""
    store = RecordingStore()
    broker = audited(store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "jobs"})
    client.command("MSG.FETCH.jobs", FETCH)  # creates the group
    broker.advance(2)
    client.send("jobs", b"job", task="new")
    commits = len(store.commits)
    waiting = broker.client("worker")
    waiting.command("MSG.FETCH.jobs", {**FETCH, "config": {"max_wait_ms": 0, "fence": True}})
    [tables] = store.commits[commits:]
    assert {Table.TASK, Table.AUDIT} <= tables
    fetched = events(broker)[-1]
    assert (fetched["user"], fetched["group"], fetched["msg_ids"]) == ("worker", "g", [[1, 1]])
    broker.close()


def test_mailbox_in_memory_has_events() -> None:
    broker = audited()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box", "storage": "memory"})
    client.send("box", b"x")
    client.send_run("box", [(b"", b"x"), (b"", b"x")])
    assert [ids for command, _, ids, _ in brief(broker) if command == "MSG.SEND"] == [
        [[1, 1]],
        [[2, 3]],
    ]
    broker.close()


def test_registration_and_subscription_have_events() -> None:
    broker = audited()
    client = broker.client("anna")
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.command("AGENT.REGISTER", {"name": "Anna", "payload": "translates"})
    client.subscribe(b"MAILBOX.MSG.box.*")
    client.command("AGENT.UNREGISTER", {"name": "Anna"})
    found = [
        (each["command"], each.get("agent") or each["mailbox"], each["user"])
        for each in events(broker)[1:]
    ]
    assert found == [
        ("AGENT.REGISTER", "Anna", "anna"),
        ("MAILBOX.SUBSCRIBE", "box", "anna"),
        ("AGENT.UNREGISTER", "Anna", "anna"),
    ]
    broker.close()


def test_reader_skips_a_corrupt_row() -> None:
    store = RecordingStore()
    broker = audited(store)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    for _ in range(3):
        client.send("box", b"x")
    rows = store.scan(Table.AUDIT, b"", b"\xff", 10)
    for number, expected in ((1, [0, 2, 3]), (3, [0, 2])):
        batch = Batch()
        batch.put(Table.AUDIT, rows[number][0], rows[number][1][:-1] + b"?")
        store.commit(batch)
        broker.restart()
        assert [record.offset for record in log_of(broker).read(0, 10)] == expected
    broker.client().send("box", b"x")
    assert log_of(broker).read(3, 10)[0].offset == 4, (
        "the next event does not use the offset of a damaged one"
    )
    broker.close()


def test_long_texts_of_clients_do_not_fill_the_log() -> None:
    broker = audited()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.command(
        "MSG.ACK.box", {"group_name": "g" * 100_000, "msg_id": 1, "reason": "r" * 100_000}
    )
    client.command("AGENT.REGISTER", {"name": "a" * 100_000})
    client.command("MSG.FETCH.box", {**FETCH, "group_name": "g" * 100_000})
    assert max(len(msgspec.json.encode(event)) for event in events(broker)) < 1000
    broker.close()


def test_impossible_ids_do_not_stop_the_commits() -> None:
    """JSON numbers have no limit, but those in a row do: one such ACK ended all commits of the broker."""
    broker = audited()
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    client.command("MSG.ACK.box", b'{"group_name":"g","msg_ids":[-5,18446744073709551616,1,2]}')
    assert client.send("box", b"x")["msg_id"] == 1
    [acknowledged] = [each for each in events(broker) if each["command"] == "MSG.ACK"]
    assert acknowledged["msg_ids"] == [[1, 2]]
    broker.close()
