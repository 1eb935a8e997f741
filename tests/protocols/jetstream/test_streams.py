"""Streams: time, large removals, failed commits, quotas, and the view of a stream as a mailbox."""

import json
from pathlib import Path
from typing import Any

import pytest

from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.stream_keys import subject_key
from broker_node.protocols.jetstream.streams.streams import Streams
from broker_node.protocols.jetstream.streams.subjects import Filter
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import message_key
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.verify import verify_directory
from mq9.nats.subjects import matches, overlap
from mq9.protocol.priority import NORMAL
from mq9.testing.broker import InProcessBroker
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.stream_model import WatchedStore

SECOND = 10**9
MANY = 1200  # more than two steps of a removal


def create(js: JsClient, call: str = "CREATE", **config: Any) -> None:
    assert "error" not in js.api(f"STREAM.{call}.S", {"subjects": ["s.>"], **config})


def subjects(js: JsClient) -> dict[str, int]:
    found: dict[str, int] = js.api("STREAM.INFO.S", {"subjects_filter": ">"})["state"].get(
        "subjects", {}
    )
    return found


def fill(js: JsClient, keys: int, messages: int = MANY) -> None:
    for number in range(messages):
        js.post(f"s.{number % keys}", b"x")
    js.broker.loop.run()


def stream_of(js: JsClient) -> Stream:
    [partition] = js.broker.broker.cluster.partitions()
    return partition.parts[Streams].find("S")


def rows(js: JsClient, table: Table) -> int:
    return len(js.broker.broker.store.keys(table, b"", b"\xff" * 9, 1 << 20))


@pytest.mark.parametrize(
    ("pattern", "other", "includes", "overlaps"),
    [
        ("a.>", "a", False, False),
        ("a.>", "a.b.c", True, True),
        ("a.*", "a.>", False, True),
        ("*.b", "a.*", False, True),
        ("a.*", "a.b.c", False, False),
        ("a*", "ab", False, False),
    ],
)
def test_wildcards_stand_for_whole_tokens(
    pattern: str, other: str, includes: bool, overlaps: bool
) -> None:
    assert (
        matches(pattern.encode(), other.encode()),
        overlap(pattern.encode(), other.encode()),
    ) == (includes, overlaps)


# --- Time -------------------------------------------------------------------------------------------------------------


def test_max_age_applies_also_after_a_change_and_restart(tmp_path: Path) -> None:
    js = JsClient(InProcessBroker(tmp_path, embedding="none"))
    create(js, allow_msg_ttl=True)
    js.put("s.kept", b"", {"Nats-TTL": "never"})
    fill(js, 1)
    js.broker.advance(3)
    js.put("s.new")
    create(js, "UPDATE", allow_msg_ttl=True, max_age=5 * SECOND)
    js.broker.restart()
    js.broker.advance(1.9)
    assert subjects(js) == {"s.kept": 1, "s.0": MANY, "s.new": 1}
    js.broker.advance(0.2)
    assert subjects(js) == {"s.kept": 1, "s.new": 1}
    js.broker.advance(3)
    assert subjects(js) == {"s.kept": 1}
    js.put("s.later")
    js.broker.advance(5.1)
    assert subjects(js) == {"s.kept": 1}
    js.broker.close()


@pytest.mark.parametrize("storage", ["file", "memory"])
def test_an_expired_key_leaves_a_marker_for_some_time(js: JsClient, storage: str) -> None:
    create(
        js,
        subject_delete_marker_ttl=2 * SECOND,
        max_msgs_per_subject=1,
        allow_direct=True,
        storage=storage,
    )
    js.put("s.a", b"value", {"Nats-TTL": "1s"})
    js.broker.advance(1.5)
    [marker] = js.request("$JS.API.DIRECT.GET.S.s.a")
    assert (marker.payload, marker.headers["Nats-Marker-Reason"], marker.headers["Nats-TTL"]) == (
        b"",
        "MaxAge",
        "2s",
    )
    js.broker.advance(2.5)
    assert (subjects(js), stream_of(js).last_seq) == ({}, 2)


def test_a_message_id_is_known_only_in_its_window(js: JsClient) -> None:
    create(js, duplicate_window=SECOND)
    replies = []
    for _ in range(3):
        replies.append(js.put("s.a", b"", {"Nats-Msg-Id": "one"}))
        js.broker.advance(0.6)
    assert [(reply["seq"], "duplicate" in reply) for reply in replies] == [
        (1, False),
        (1, True),
        (2, False),
    ]


# --- Republish --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "destination", "subject"),
    [
        (">", "r.>", "r.s.a.b"),
        ("s.*.*", "r.$2.{{ wildcard(1) }}", "r.b.a"),
        ("s.*.>", "r.{{Wildcard(1)}}.x.>", "r.a.x.b"),
    ],
)
def test_subscribers_get_a_stored_message_again(
    js: JsClient, source: str, destination: str, subject: str
) -> None:
    create(
        js,
        max_msgs_per_subject=1,
        republish={"src": source, "dest": destination, "headers_only": True},
    )
    js.put("s.a.b")
    received = js.listen("r.>")
    js.put("s.a.b", b"four", {"k": "v"})
    [message] = received
    expected = {
        "k": "v",
        "Nats-Subject": "s.a.b",
        "Nats-Sequence": "2",
        "Nats-Last-Sequence": "1",
        "Nats-Msg-Size": "4",
    }
    assert (message.subject, message.payload) == (subject, b"")
    assert expected.items() <= message.headers.items()


@pytest.mark.parametrize(
    "destination", ["", "s.x.>", "r", "r.$1.>", "r.*.>", "r.{{partition(3,1)}}.>", "$mq9.>"]
)
def test_a_wrong_republish_is_refused(js: JsClient, destination: str) -> None:
    reply = js.api(
        "STREAM.CREATE.S", {"subjects": ["s.>"], "republish": {"src": "s.>", "dest": destination}}
    )
    assert reply["error"]["err_code"] == 10052


# --- Many messages ----------------------------------------------------------------------------------------------------


def test_large_removals_are_complete_before_their_reply(js: JsClient) -> None:
    create(js, allow_rollup_hdrs=True)
    fill(js, 2)
    js.put("s.0", b"", {"Nats-Rollup": "sub"})
    assert subjects(js) == {"s.0": 1, "s.1": MANY // 2}
    fill(js, 300)
    create(js, "UPDATE", max_msgs_per_subject=3)
    assert set(subjects(js).values()) == {3}
    assert js.api("STREAM.PURGE.S", {"filter": "s.*", "keep": 600})["purged"] == 300
    create(js, "UPDATE", max_msgs=2)
    assert subjects(js) == {"s.298": 1, "s.299": 1}
    js.api("STREAM.DELETE.S")
    js.broker.advance(1)
    assert rows(js, Table.SUBJECT) == rows(js, Table.MESSAGE) == 0


def test_purges_yield_and_spare_later_messages(js: JsClient) -> None:
    create(js, allow_rollup_hdrs=True)
    fill(js, 2)
    purges = [
        js.begin("$JS.API.STREAM.PURGE.S", {"filter": pattern})
        for pattern in ("s.0", "s.0", "s.none")
    ]
    rollup = js.begin("s.1", b"", {"Nats-Rollup": "sub"})
    js.put("s.0")
    assert [json.loads(reply.payload)["purged"] for [reply] in purges] == [MANY // 2, 0, 0]
    assert (json.loads(rollup[0].payload)["seq"], subjects(js)) == (MANY + 1, {"s.0": 1, "s.1": 1})


def test_a_count_includes_the_changes_between_its_steps(js: JsClient) -> None:
    create(js, max_msgs_per_subject=2)
    fill(js, 600)
    scan = stream_of(js).count(Filter([b"s.*"]), 100)
    steps = total = 0
    try:
        while True:
            next(scan)
            steps += 1
            for subject in ("s.0", "s.99", f"s.0{steps}", f"s.z{steps}"):
                js.put(subject)
    except StopIteration as end:
        total = end.value
    assert steps > 2
    # s.0 and s.99 each had one message that did not count
    assert total == MANY - 100 + 2 + 2 * steps


def test_a_stream_has_no_limits_of_a_mailbox() -> None:
    js = JsClient(
        InProcessBroker(embedding="none", max_mailbox_messages=5, max_mailbox_bytes=2 << 20)
    )
    create(js)
    assert [js.put("s.a", bytes(500_000))["seq"] for _ in range(8)] == list(range(1, 9))


def test_subjects_come_in_pages(js: JsClient) -> None:
    create(js)
    fill(js, 600, 600)
    reply = js.api("STREAM.INFO.S", {"subjects_filter": "s.*", "offset": 300})
    assert (reply["total"], list(reply["state"]["subjects"])) == (
        600,
        sorted(f"s.{key}" for key in range(600))[300:],
    )


def test_a_subject_has_a_limit(js: JsClient) -> None:
    create(js)
    assert js.put("s." + "a" * 491)["seq"] == 1
    assert "493 bytes" in js.put("s." + "a" * 492)["error"]["description"]


def test_a_full_account_can_only_replace_messages(js: JsClient) -> None:
    create(js, max_msgs_per_subject=1)
    js.put("s.a", b"old")
    stream = stream_of(js)
    stream.partition.mailboxes.full_accounts[stream.mailbox.definition.account] = "LIMIT_EXCEEDED"
    assert (
        js.put("s.b", b"new")["error"]["err_code"]
        == js.put("s.a", b"longer")["error"]["err_code"]
        == 10002
    )
    assert js.put("s.a", b"new")["seq"] == 2


# --- Failed commits ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("calls", ["UPDATE", "DELETE", "DELETE CREATE", "PURGE"])
def test_a_failed_commit_leaves_the_stream_as_it_was(calls: str) -> None:
    store = WatchedStore()
    js = JsClient(InProcessBroker(store=store, embedding="none"))
    create(js)
    js.put("s.a")
    store.fails = True
    bodies = {"UPDATE": {"subjects": ["other"]}, "CREATE": {"subjects": ["other"]}}
    replies = [
        js.begin(f"$JS.API.STREAM.{call}.S", bodies.get(call, b"")) for call in calls.split()
    ]
    js.broker.advance(1)
    assert all("error" in json.loads(reply.payload) for [reply] in replies)
    assert (js.put("s.a")["seq"], js.put("other"), subjects(js)) == (
        2,
        {"status": "503"},
        {"s.a": 2},
    )


def test_a_corrupt_message_does_not_stop_a_stream(js: JsClient) -> None:
    create(js, max_msgs=3)
    fill(js, 3, 3)
    batch = Batch()
    batch.put(Table.MESSAGE, message_key(stream_of(js).mailbox.id, NORMAL, 1), bytes(50))
    js.broker.broker.store.commit(batch)
    assert js.api("STREAM.MSG.GET.S", {"seq": 1})["error"]["err_code"] == 10037
    assert [js.put("s.new")["seq"] for _ in range(3)] == [4, 5, 6]
    assert js.api("STREAM.MSG.GET.S", {"next_by_subj": ">"})["message"]["seq"] == 5


# --- The stream as a mailbox ------------------------------------------------------------------------------------------


def test_mailbox_commands_read_a_stream(js: JsClient) -> None:
    create(js, max_msgs_per_subject=1)
    js.put("s.a", b"one")
    js.put("s.b", b"two", {"mq9-task": "forged", "mq9-from": "forged"})
    assert [each["msg_id"] for each in js.command("MSG.QUERY.$js.S", {})["messages"]] == [1, 2]
    fetch = {"group_name": "g", "deliver": "earliest", "config": {"ack_wait_ms": 1000}}
    messages = js.command("MSG.FETCH.$js.S", fetch)["messages"]
    assert [each["msg_id"] for each in messages] == [1, 2]
    assert "mq9-from" not in json.dumps(messages)
    js.put("s.a", b"three")
    js.broker.advance(5)
    assert [each["msg_id"] for each in js.command("MSG.FETCH.$js.S", fetch)["messages"]] == [2, 3]
    assert js.command("MAILBOX.INFO.$js.S")["error"] == ""


def test_mailbox_commands_cannot_change_a_stream(js: JsClient) -> None:
    create(js)
    js.put("s.a")
    js.command("MAILBOX.CREATE", {"name": "box"})
    replies = [
        *(
            js.send("$js.S", b"x", **headers)
            for headers in ({}, {"key": "k"}, {"delay": 1}, {"task": "new"})
        ),
        *js.send_run("$js.S", [(b"", b"x")] * 3),
        *js.send_mixed([("$js.S", b"", b"x"), ("box", b"", b"x"), ("$js.S", b"", b"x")])[::2],
        js.send("box", b"x", session="$js.S"),
        js.command("MSG.DELETE.$js.S.1"),
        js.command("MAILBOX.UPDATE.$js.S", {"ack_wait": 5}),
        js.command("MAILBOX.CREATE", {"name": "$js.T"}),
        js.command("MAILBOX.CREATE", {"name": "$js.T", "public": True, "ttl": 60}),
        js.command("MAILBOX.CREATE", {"name": "other", "max_deliver": 1, "dead_letter": "$js.S"}),
        js.command("SCHEDULE.SET.$js.S", {"name": "n", "every": 1}),
    ]
    assert all(reply["error"] for reply in replies)
    js.broker.advance(5)
    assert (stream_of(js).mailbox.last_id, subjects(js)) == (1, {"s.a": 1})


@pytest.mark.slow
def test_verify_compares_the_index_with_the_messages(tmp_path: Path) -> None:
    js = JsClient(InProcessBroker(tmp_path, embedding="none"))
    create(js, max_msgs_per_subject=2)
    fill(js, 3, 10)
    batch = Batch()
    batch.delete(Table.SUBJECT, subject_key(stream_of(js).mailbox.id, b"s.0", 10))
    js.broker.close()
    assert verify_directory(tmp_path).ok
    store = LmdbStore(tmp_path, ballast_bytes=0)
    store.commit(batch)
    store.close()
    assert [(each.address, each.detail) for each in verify_directory(tmp_path).findings] == [
        ("$js.S", "the index has 5 messages of 6")
    ]
