"""Streams and their clients continue when shards merge, split and move."""

from collections.abc import Iterator
from typing import Any

import pytest

from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.streams import Streams
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.cluster.shard_layouts import ALL
from tests.protocols.jetstream.brokers import WATCH, Brokers, Moves, apart, body
from tests.protocols.jetstream.consuming import SECOND, ack, numbers, seqs, statuses


def create(cluster: Brokers, name: str, **config: Any) -> dict[str, Any]:
    return cluster.clients["b"].api(f"STREAM.CREATE.{name}", {"name": name, **config})


@pytest.fixture
def cluster(caplog: pytest.LogCaptureFixture) -> Iterator[Moves]:
    brokers = Moves()
    yield brokers
    brokers.close()
    assert [record.message for record in caplog.get_records("call") if record.exc_info] == []


@pytest.mark.parametrize(("storage", "last"), [("file", "c"), ("memory", "a")])
def test_a_watch_a_pull_and_a_mirror_continue(cluster: Moves, storage: str, last: str) -> None:
    js, name = cluster.clients["b"], cluster.name
    assert js.api(f"STREAM.DELETE.{name}")["success"]
    create(cluster, name, subjects=["x"], storage=storage)
    create(cluster, "M", mirror={"name": name})
    watched = cluster.clients["c"].listen("out")
    js.api(f"CONSUMER.CREATE.{name}.W", {"stream_name": name, "config": WATCH})
    cluster.consumer(durable_name="C", ack_policy="explicit")
    pulled = cluster.pull("b", batch=9, expires=30 * SECOND)
    js.put("x", b"m", {"Nats-Msg-Id": "id-0"})
    for count, shards in enumerate(({ALL: "a"}, apart("a"), {ALL: last}), 1):
        cluster.reshape(shards)
        cluster.advance(0.2)
        assert ack(js, pulled[-1])
        assert js.put("x", b"m", {"Nats-Msg-Id": f"id-{count - 1}"})["duplicate"]
        js.put("x", b"m", {"Nats-Msg-Id": f"id-{count}"})
    cluster.advance(2)
    assert (
        [numbers(each).consumer_seq for each in watched if not each.status]
        == seqs(watched)
        == seqs(pulled)
        == [1, 2, 3, 4]
    )
    assert statuses(pulled) == []
    assert js.api(f"CONSUMER.INFO.{name}.C")["num_ack_pending"] == 1
    assert js.api("STREAM.INFO.M")["state"]["messages"] == 4


def test_subjects_and_expiry_stay_with_the_slot_of_their_stream(cluster: Moves) -> None:
    js, names = cluster.clients["b"], [f"T{number}" for number in range(6)]
    cluster.reshape({ALL: "a"})
    for name in names:
        create(cluster, name, allow_msg_ttl=True)
        js.put(name, b"m", {"Nats-TTL": "1s"})
    assert js.api(f"STREAM.DELETE.{cluster.name}")["success"]
    cluster.reshape(apart("cab"))
    assert [cluster.clients["c"].put(name, b"m")["seq"] for name in names] == [2] * 6
    assert create(cluster, "other", subjects=names[-1:])["error"]["err_code"] == 10065
    cluster.advance(3)
    listed = {
        each["config"]["name"]: each["state"]["messages"]
        for each in js.api("STREAM.LIST")["streams"]
    }
    assert listed == dict.fromkeys(names, 1)


def test_one_of_two_slots_of_a_shard_gets_a_subject(cluster: Moves) -> None:
    cluster.reshape({ALL[:-1]: "a", ALL[-1:]: "c"})
    names = {cluster.slot(f"$js.T{number}"): f"T{number}" for number in range(50)}
    begin = cluster.clients["b"].begin
    replies = [
        begin(f"$JS.API.STREAM.CREATE.{names[slot]}", {"name": names[slot], "subjects": ["y"]})
        for slot in (1, 2)
    ]
    cluster.advance(1)
    assert sorted(body(each).get("error", {}).get("err_code", 0) for each in replies) == [0, 10065]


def close_slot_during(cluster: Moves, call: str, name: str, config: Any = b"") -> list[Any]:
    """Return the replies to a change whose shard closes between its staging and its commit."""
    slot = cluster.slot(f"$js.{name}")
    replies = cluster.clients["b"].begin(f"$JS.API.STREAM.{call}.{name}", config)

    def close_if_staged() -> None:
        assert not replies
        if cluster["a"].commits[slot].staged_bytes:
            cluster.remove_leader(slot)
        else:
            cluster.loop.call_soon(close_if_staged)

    close_if_staged()
    cluster.run()
    return replies


@pytest.mark.parametrize("next_leader", ["a", "c"])
def test_stream_of_a_closing_shard_gets_publications(cluster: Moves, next_leader: str) -> None:
    name = cluster.name_at("a", "T")
    assert body(close_slot_during(cluster, "CREATE", name, {"name": name}))["did_create"]
    stored = [cluster.clients[node].begin(name, b"m") for node in "abc"]
    cluster.run()
    assert stored == [[], [], []]
    cluster.elect(cluster.slot(f"$js.{name}"), next_leader)
    cluster.advance(1)
    assert sorted(body(each)["seq"] for each in stored) == [1, 2, 3]
    assert create(cluster, "other", subjects=[name])["error"]["err_code"] == 10065


def test_stream_updated_in_a_closing_shard_gets_its_new_subject(cluster: Moves) -> None:
    config = {"name": cluster.name, "subjects": ["new"]}
    replies = close_slot_during(cluster, "UPDATE", cluster.name, config)
    cluster.elect(cluster.stream_slot, "c")
    cluster.advance(1)
    assert body(replies)["config"]["subjects"] == ["new"]
    assert cluster.clients["b"].put("new", b"m")["stream"] == cluster.name
    assert create(cluster, "other", subjects=["x"])["did_create"]


def test_stream_deleted_in_a_closing_shard_frees_its_subject(cluster: Moves) -> None:
    assert body(close_slot_during(cluster, "DELETE", cluster.name))["success"]
    assert not cluster["b"].broker.parts[Directory].stream_of(b"x")
    cluster.elect(cluster.stream_slot, "c")
    assert create(cluster, "other", subjects=["x"])["did_create"]


def test_a_request_loads_its_stream(cluster: Moves) -> None:
    cluster.reshape({ALL: "a"})
    for number in range(10, 30):
        create(cluster, f"T{number}")
    cluster["a"].close_slot(0)
    cluster["a"].open_slot(0)
    js, partition = cluster.clients["a"], cluster["a"].partition(0)
    assert partition is not None
    assert not partition.parts[Streams].streams.keys() & {"T27", "T28", "T29"}
    stored, deleted = js.begin("T27", b"m"), js.begin("$JS.API.STREAM.DELETE.T28")
    assert js.api("STREAM.CREATE.T29", {"name": "T29", "max_msgs": 1})["error"]["err_code"] == 10058
    assert (body(stored)["seq"], body(deleted)["success"]) == (1, True)
    assert len(partition.parts[Streams].streams) == js.api("STREAM.NAMES")["total"] == 20


@pytest.mark.slow
def test_a_shard_with_many_streams_moves_in_short_iterations(cluster: Moves) -> None:
    js, names = cluster.clients["a"], [f"T{number}" for number in range(600)]
    cluster.reshape({ALL: "a"})
    for name in names:
        create(cluster, name)
        js.api(f"CONSUMER.CREATE.{name}.C", {"stream_name": name, "config": {"durable_name": "C"}})
    with WorkCounter(cluster.loop) as work:
        cluster.reshape({ALL: "c"})
    assert work.most <= 2 * ITERATION_CALLS_MAX, "the old and the new leader share this loop"
    assert js.api("INFO")["consumers"] == len(names)
