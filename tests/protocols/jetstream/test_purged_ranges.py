"""Large removals hide their messages at once, from all readers, and delete the rows later."""

import json
import random
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from broker_node.protocols.jetstream.streams.streams import Streams
from broker_node.storage.interface import Table
from broker_node.storage.verify import verify_directory
from mq9.common.config.limits import STREAM_REMOVED_ROWS, STREAM_STEP_ROWS
from mq9.testing.broker import InProcessBroker
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.protocols.jetstream.brokers import Brokers
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.stream_model import SUBJECTS, Run
from tests.protocols.jetstream.streams import CONFIG, create, fill, put, state

BYTES = 34  # of a message of `fill`


def rows(broker: InProcessBroker, table: Table) -> int:
    return len(
        next(iter(broker.broker.cluster.partitions())).durable.store.keys(
            table, b"", b"\xff" * 9, 10**6
        )
    )


@pytest.mark.parametrize(
    ("call", "body", "kept", "calls_max"),
    [
        ("PURGE", {}, 0, 2000),
        *(
            pytest.param(*each, marks=pytest.mark.slow)
            for each in (
                ("PURGE", {"filter": "s.*"}, 0, 2000),
                ("PURGE", {"keep": 3}, 3, 2000),
                ("PURGE", {"seq": 7991}, 10, 2000),
                ("UPDATE", CONFIG | {"max_msgs": 5}, 5, 40_000),
                ("UPDATE", CONFIG | {"max_bytes": 7 * BYTES + 1}, 7, 40_000),
                ("PURGE", {"seq": 5001}, 3000, 100_000),
                ("PURGE", {"keep": 2500}, 2500, 100_000),
                ("UPDATE", CONFIG | {"max_bytes": 2600 * BYTES}, 2600, 150_000),
            )
        ),
    ],
)
def test_a_large_removal_needs_little_work(
    js: JsClient, call: str, body: dict[str, Any], kept: int, calls_max: int
) -> None:
    create(js, "S", **CONFIG)
    fill(js, "s.a", 1000)
    fill(js, "s.b", 7000)
    with WorkCounter(js.broker.loop) as work:
        assert js.api(f"STREAM.{call}.S", body).get("purged") == (
            8000 - kept if call == "PURGE" else None
        )
    assert work.total <= calls_max
    assert state(js) == (8001 - kept, kept * BYTES, {"s.b": kept} if kept else {})
    js.broker.advance(3)
    assert (rows(js.broker, Table.MESSAGE), rows(js.broker, Table.SUBJECT)) == (
        kept,
        1 + bool(kept) + kept,
    )


def test_no_reader_gets_a_hidden_message(js: JsClient) -> None:
    create(js, "S", allow_msg_ttl=True, **CONFIG)
    js.put("s.t", b"m", {"Nats-TTL": "1h"})
    fill(js, "s.a", 750)
    fetch = {"group_name": "g", "deliver": "earliest", "config": {"ack_wait_ms": 100}}
    assert js.command("MSG.FETCH.$js.S", fetch)["messages"]
    js.api(
        "CONSUMER.CREATE.S.old",
        {"stream_name": "S", "config": {"durable_name": "old", "ack_policy": "explicit"}},
    )
    js.request("$JS.API.CONSUMER.MSG.NEXT.S.old")
    js.api("STREAM.PURGE.S", {"keep": 1})
    js.broker.advance(0.5)
    config = {"durable_name": "new", "deliver_policy": "last_per_subject", "filter_subject": "s.*"}
    js.api("CONSUMER.CREATE.S.new", {"stream_name": "S", "config": config})
    assert [
        (each["num_pending"], each["num_ack_pending"])
        for each in js.api("CONSUMER.LIST.S")["consumers"]
    ] == [(1, 0)] * 2
    for command, body in (("FETCH", fetch), ("FETCH", {"deliver": "earliest"}), ("QUERY", {})):
        assert [
            each["msg_id"] for each in js.command(f"MSG.{command}.$js.S", body)["messages"]
        ] == [751]
    for get in (
        {"seq": 750},
        {"last_by_subj": "s.t"},
        {"next_by_subj": "s.t"},
        {"multi_last": ["s.a"], "up_to_seq": 750},
    ):
        assert js.api("DIRECT.GET.S", get)["status"].startswith("404")
    assert js.api("STREAM.MSG.DELETE.S", {"seq": 5})["error"]
    partition = js.broker.broker.partition
    # as Kafka clients ask
    assert partition.reader.first_id_at(partition.parts[Streams].find("S").mailbox, 0) == 751
    assert (
        js.put("s.t", b"m", {"Nats-Expected-Last-Subject-Sequence": 0})["seq"]
        == rows(js.broker, Table.MESSAGE)
        == 752
    )
    js.broker.advance(3)
    assert (state(js)[2], rows(js.broker, Table.MESSAGE), rows(js.broker, Table.EXPIRY)) == (
        {"s.a": 1, "s.t": 1},
        2,
        0,
    )


def test_a_subject_stays_visible_until_its_cut(js: JsClient) -> None:
    create(js, "S", **CONFIG)
    fill(js, "s.a", 750)
    stream, seen = js.broker.broker.partition.parts[Streams].find("S"), []
    stream.remove([1], lambda _: seen.append(stream.summary(b"s.a")))
    assert (js.api("STREAM.PURGE.S")["purged"], seen, stream.summary(b"s.a")) == (
        749,
        [(750, 749)],
        (0, 0),
    )


@pytest.mark.slow
def test_a_lower_age_and_a_rollup_hide_their_messages(js: JsClient) -> None:
    create(js, "S", **CONFIG)
    fill(js, "s.a", 1500)
    js.broker.advance(200)
    fill(js, "s.a", 1500)
    js.api("STREAM.UPDATE.S", CONFIG | {"max_age": 150 * 10**9})
    js.broker.advance(0.1)
    assert state(js) == (1501, 1500 * BYTES, {"s.a": 1500})
    js.put("s.b", b"", {"Nats-Rollup": "all"})
    # One step of aging and one of deleting have removed rows. The others are only hidden.
    rows_left = 3001 - STREAM_STEP_ROWS - STREAM_REMOVED_ROWS
    assert (state(js)[2], rows(js.broker, Table.MESSAGE)) == ({"s.b": 1}, rows_left)


@pytest.mark.slow
def test_hidden_rows_pass_verify_and_are_deleted_after_a_restart(tmp_path: Path) -> None:
    js = JsClient(InProcessBroker(tmp_path, embedding="none"))
    create(js, "S", **CONFIG)
    put(js, *(f"s.{number % 2500}" for number in range(4400)))
    with WorkCounter(js.broker.loop) as work:
        js.api("STREAM.PURGE.S", {"seq": 2201})
    before = state(js)
    assert (before[2], work.most <= ITERATION_CALLS_MAX) == (
        {f"s.{number % 2500}": 1 for number in range(2200, 4400)},
        True,
    )
    js.broker.close()
    assert verify_directory(tmp_path).ok
    js = JsClient(InProcessBroker(tmp_path, embedding="none"))
    assert (state(js), rows(js.broker, Table.MESSAGE)) == (before, 4200)
    with WorkCounter(js.broker.loop) as work:
        js.broker.advance(3)
    assert (state(js), rows(js.broker, Table.SUBJECT), work.most <= ITERATION_CALLS_MAX) == (
        before,
        4401,
        True,
    )
    js.broker.close()


@pytest.mark.slow
def test_the_next_leader_deletes_the_rows() -> None:
    cluster = Brokers()
    (name, slot), js = cluster.create("a", "s.*"), cluster.clients["c"]
    fill(cluster.clients["a"], "s.a", 750)
    assert js.api(f"STREAM.PURGE.{name}", {"keep": 2})["purged"] == 748
    cluster.move(slot, "b")
    assert (state(js, name), rows(cluster["b"], Table.MESSAGE)) == (
        (749, 2 * BYTES, {"s.a": 2}),
        750,
    )
    js.broker.advance(3)
    assert (state(js, name)[2], rows(cluster["b"], Table.MESSAGE)) == ({"s.a": 2}, 2)
    cluster.close()


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.slow if seed < 3 else pytest.mark.long)
        for seed in range(24)
    ],
)
def test_a_cut_among_other_changes_and_failures(seed: int) -> None:
    run, choose = Run(9 * seed + 8), random.Random(seed)  # a stream without limits
    for _ in range(3):
        for subject in choose.choices(SUBJECTS, k=choose.choice([4, 14])):
            fill(run.js, subject, 250)
            run.model.messages |= dict.fromkeys(
                range(run.model.last + 1, run.model.last + 251), subject
            )
            run.model.last += 250
        seqs = list(run.model.messages)
        until = seqs[choose.choice([900, -1, -30])]
        run.store.fails = True
        assert run.js.api("STREAM.PURGE.S", {"seq": until})["error"]
        run.broker.advance(choose.choice([0.3, 1.5]))
        changes = [run.change() for _ in range(choose.randrange(3))]
        purged = run.model.drop([seq for seq in run.model.messages if seq < until])
        changes.append((run.js.begin("$JS.API.STREAM.PURGE.S", {"seq": until}), {"purged": purged}))
        changes += (
            [*run.run_of_messages(), *(run.change() for _ in range(4))]
            if run.stream.writer.floor >= until - 1
            else []
        )
        run.broker.loop.run()
        assert all(
            wanted.items() <= json.loads(reply.payload).items() for [reply], wanted in changes
        )
        assert state(run.js)[2] == Counter(run.model.messages.values())
    run.broker.advance(3)
    run.compare()
    run.broker.close()
