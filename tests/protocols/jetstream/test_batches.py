"""Atomic batches, fast batches, counters and schedules."""

import json
from pathlib import Path
from typing import Any

import pytest

from broker_node.protocols.jetstream.streams.config import timestamp
from mq9.common.config.limits import STREAM_ATOMIC_BATCHES_MAX, STREAM_BATCH_IDLE_S
from mq9.testing.broker import InProcessBroker
from tests.policy.samples import CARD
from tests.protocols.jetstream.batches import EVERY, create, part, stored
from tests.protocols.jetstream.clients import JsClient, eve


@pytest.mark.parametrize("pattern", ["@every 10s", "*/10 * * * * *"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_schedule_continues_after_a_clock_that_was_far_ahead(
    js: JsClient, pattern: str, restarts: bool
) -> None:
    create(js, allow_msg_schedules=True, allow_rollup_hdrs=True)
    js.put("s.plan", b"x", EVERY | {"Nats-Schedule": pattern})
    js.put(
        "s.once",
        b"x",
        {"Nats-Schedule": "@at 2040-01-01T00:00:00Z", "Nats-Schedule-Target": "s.late"},
    )
    broker = js.broker
    broker.clock.shift_ms = 400 * 86_400_000
    broker.advance(11)
    before = len(stored(js))
    broker.clock.shift_ms = 0
    if restarts:
        broker.restart()
    broker.advance(35)
    subjects = [subject for subject, _ in stored(JsClient(broker))[before:]]
    assert subjects in (["s.out"] * 2, ["s.out"] * 3)


@pytest.mark.parametrize("storage", ["file", "memory"])
def test_a_batch_is_stored_at_its_end(js: JsClient, storage: str) -> None:
    create(js, allow_atomic=True, max_msgs_per_subject=1, storage=storage)
    js.put("s.a", b"old")
    for number, subject in enumerate(("s.a", "s.b", "s.a"), 1):
        assert js.put(subject, b"%d" % number, part(number)) == {"status": ""}
    assert stored(js) == [("s.a", b"old")]
    assert js.put("s.a", b"", part(4, "eob")) == {"stream": "S", "seq": 4, "batch": "b", "count": 3}
    assert stored(js) == [("s.b", b"2"), ("s.a", b"3")]


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({"Nats-Batch-Sequence": 3}, 10176),
        ({"Nats-Msg-Id": "m"}, 10201),
        ({"Nats-Expected-Last-Subject-Sequence": 7}, 10071),
        ({"Nats-Batch-Commit": "yes"}, 10200),
        ({}, 10077),
    ],
)
def test_one_error_rejects_the_batch(js: JsClient, headers: dict[str, object], code: int) -> None:
    create(js, allow_atomic=True, discard="new", max_msgs=1)
    js.put("s.a", b"", part(1) | {"Nats-Msg-Id": "m"})
    assert js.put("s.b", b"", part(2, "1") | headers)["error"]["err_code"] == code
    assert stored(js) == []


def test_open_batches_are_limited_and_end(js: JsClient) -> None:
    create(js, allow_atomic=True)
    advisories = js.listen("$JS.EVENT.ADVISORY.STREAM.BATCH_ABANDONED.S")
    replies = [
        js.put("s.a", b"", part(1, batch=str(each)))
        for each in range(STREAM_ATOMIC_BATCHES_MAX + 1)
    ]
    assert replies[-1]["error"]["err_code"] == 10210
    js.broker.advance(STREAM_BATCH_IDLE_S + 1)
    assert [json.loads(each.payload)["reason"] for each in advisories] == [
        "timeout"
    ] * STREAM_ATOMIC_BATCHES_MAX
    assert js.put("s.a", b"", part(1, "1"))["count"] == 1


def test_counters_add(js: JsClient) -> None:
    create(js, allow_msg_counter=True, allow_atomic=True, max_msgs_per_subject=1)
    js.post("s.a", b"", {"Nats-Incr": 10**30})
    assert js.put("s.a", b"", {"Nats-Incr": "-1"})["val"] == "9" * 30
    js.put("s.b", b"", part(1) | {"Nats-Incr": "+2"})
    js.put("s.b", b"", part(2, "1") | {"Nats-Incr": "+3"})
    assert stored(js)[1:] == [("s.b", b'{"val":"5"}')]
    refused = [
        js.put("s.a"),
        js.put("s.a", b"x", {"Nats-Incr": 1}),
        js.put("s.a", b"", {"Nats-Incr": "1.5"}),
    ]
    assert [each["error"]["err_code"] for each in refused] == [10169, 10170, 10171]


@pytest.mark.parametrize(("gaps", "seq", "count"), [("ok", 4, 5), ("fail", 2, 2)])
def test_a_fast_batch_reports_gaps(js: JsClient, gaps: str, seq: int, count: int) -> None:
    create(js, allow_batched=True)
    received = js.listen("_INBOX.f.>")
    for number, operation in ((1, 0), (2, 1), (4, 1), (5, 2)):
        js.post("s.a", b"x", reply=f"_INBOX.f.2.{gaps}.{number}.{operation}.$FI")
    js.broker.loop.run()
    replies: list[dict[str, Any]] = [json.loads(each.payload) for each in received]
    assert [(each["type"], each["seq"]) for each in replies[:3]] == [
        ("ack", 0),
        ("ack", 2),
        ("gap", 4),
    ]
    assert {"stream": "S", "seq": seq, "batch": "f", "count": count} in replies
    assert len(stored(js)) == seq


def test_schedules_survive_restarts(js: JsClient) -> None:
    create(js, allow_msg_schedules=True)
    at = timestamp(js.broker.clock.real_ms() + 15_000)
    js.put("s.once", b"once", EVERY | {"Nats-Schedule": f"@at {at}"})
    js.put("s.every", b"tick", EVERY)
    for _ in range(2):
        js.broker.advance(11)
        js.broker.restart()
    assert stored(js) == [
        ("s.every", b"tick"),
        ("s.out", b"tick"),
        ("s.out", b"once"),
        ("s.out", b"tick"),
    ]
    js.put("s.out", b"end", {"Nats-Scheduler": "s.every", "Nats-Schedule-Next": "purge"})
    js.broker.restart()
    js.broker.advance(30)
    assert [payload for _, payload in stored(js)] == [b"tick", b"once", b"tick", b"end"]


def test_each_run_needs_grant_and_policy(tmp_path: Path) -> None:
    (tmp_path / "grants").write_text("")
    broker = InProcessBroker(
        access_file=str(tmp_path / "grants"), embedding="none", audit_retention_s=3600
    )
    operator = JsClient(broker)
    create(operator, allow_msg_schedules=True)
    assert eve(broker, "publish s.in").put("s.in", b"", EVERY)["error"]["code"] == 403
    assert eve(broker, "publish s.>").put("s.in", CARD.encode(), EVERY)["seq"] == 1
    for grant, count in (
        ("publish s.in", 1),
        ("publish s.>\ncheck $js.S card=reject", 1),
        ("publish s.>", 2),
    ):
        eve(broker, grant)
        broker.advance(10.5)
        assert len(stored(operator)) == count
    broker.close()
