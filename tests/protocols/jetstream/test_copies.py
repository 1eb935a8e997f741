"""Mirrors, sources, and streams that store republished messages."""

import base64
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker_node.protocols.jetstream.streams.host import StreamHost
from mq9.common.config.limits import STREAM_COPY_RETRY_S, STREAM_COPY_WAIT_S
from mq9.testing.broker import InProcessBroker
from tests.policy.samples import CARD
from tests.protocols.jetstream.brokers import Brokers
from tests.protocols.jetstream.clients import JsClient, eve
from tests.protocols.jetstream.streams import create, put, stored


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[InProcessBroker]:
    """A broker with grants and an audit log."""
    (tmp_path / "grants").write_text("")
    broker = InProcessBroker(
        access_file=str(tmp_path / "grants"), embedding="none", audit_retention_s=3600
    )
    yield broker
    broker.close()


def test_a_mirror_has_the_sequences_and_times(js: JsClient) -> None:
    first = 1 << 40
    create(js, "O", subjects=["o.*"], first_seq=first, allow_direct=True)
    put(js, "o.a", "o.b", "o.a")
    js.broker.advance(1)
    assert create(js, "M", mirror={"name": "O", "filter_subject": "o.a"}, max_msgs=2)["config"][
        "mirror_direct"
    ]
    js.api(
        "CONSUMER.CREATE.M.C",
        {"stream_name": "M", "config": {"durable_name": "C", "ack_policy": "explicit"}},
    )
    assert (
        js.api("STREAM.INFO.M")["state"]["last_ts"] == js.api("STREAM.INFO.O")["state"]["last_ts"]
    )
    put(js, "o.b", "o.a")
    assert stored(js, "M") == [(first + 2, "o.a"), (first + 4, "o.a")]
    pulled = js.request("$JS.API.CONSUMER.MSG.NEXT.M.C", {"batch": 2})
    assert [int(each.reply.split(".")[5]) for each in pulled] == [first + 2, first + 4]
    js.broker.advance(1)
    assert js.api("STREAM.INFO.M")["mirror"] == {
        "name": "O",
        "lag": 0,
        "active": pytest.approx(1e9),
        "filter_subject": "o.a",
    }
    assert js.api("STREAM.UPDATE.M", {"mirror": {"name": "O"}})["error"]["err_code"] == 10055
    assert "mirror" not in js.api("STREAM.UPDATE.M", {"subjects": ["m"]})
    put(js, "o.a", "m")
    assert stored(js, "M")[2:] == [(first + 5, "m")]


def test_sources_continue_at_their_positions(js: JsClient) -> None:
    sources = [
        {"name": "A", "opt_start_seq": 2},
        {"name": "B", "subject_transforms": [{"src": "b.*", "dest": "c.$1"}]},
    ]
    create(js, "A", subjects=["a.*"])
    create(js, "S", sources=sources)
    assert js.api("STREAM.INFO.S")["sources"][1]["error"]["err_code"] == 10059
    create(js, "B", subjects=["b.>"])
    put(js, "a.1", "a.2", "b.x.y", "b.1")
    js.broker.advance(STREAM_COPY_RETRY_S)
    assert stored(js, "S") == [(1, "a.2"), (2, "c.1")]
    assert b"Nats-Stream-Source: B 2 b.* c.$1 b.1\r\n" in base64.b64decode(
        js.api("STREAM.MSG.GET.S", {"seq": 2})["message"]["hdrs"]
    )
    js.api("STREAM.PURGE.S")
    js.api("STREAM.UPDATE.S", {"sources": sources[1:]})
    put(js, "a.3")
    js.broker.restart()
    js.api("STREAM.UPDATE.S", {"sources": sources})
    assert stored(js, "S") == [(3, "a.3")]
    js.api("STREAM.DELETE.A")
    js.broker.advance(STREAM_COPY_WAIT_S)
    create(js, "A", subjects=["a.*"])
    put(js, "a.new")
    js.broker.advance(STREAM_COPY_RETRY_S)
    assert stored(js, "S") == [(3, "a.3"), (4, "a.new")]


def test_a_full_stream_waits_and_loses_nothing(js: JsClient) -> None:
    create(js, "O", subjects=["o.*"])
    put(js, "o.1", "o.2", "o.3")
    create(js, "S", sources=[{"name": "O"}], max_msgs=2, discard="new")
    [source] = js.api("STREAM.INFO.S")["sources"]
    assert (source["lag"], source["error"]["err_code"]) == (1, 10077)
    js.api("STREAM.PURGE.S")
    js.broker.advance(STREAM_COPY_RETRY_S)
    assert stored(js, "S") == [(3, "o.3")]


@pytest.mark.parametrize("storage", ["file", "memory"])
def test_a_copy_of_a_bucket_replaces_values(js: JsClient, storage: str) -> None:
    create(js, "O", subjects=["o.*"], allow_rollup_hdrs=True)
    put(js, *["o.a"] * 600, "o.b", "o.b", "o.b")
    create(js, "M", mirror={"name": "O"}, allow_rollup_hdrs=True, storage=storage)
    create(
        js,
        "S",
        sources=[{"name": "O"}],
        allow_rollup_hdrs=True,
        storage=storage,
        max_msgs_per_subject=2,
    )
    js.put("o.a", b"", {"Nats-Rollup": "sub", "mq9-copied-from": "S"})
    assert [seq for seq, _ in stored(js, "M")] == [601, 602, 603, 604]
    assert stored(js, "S") == [(602, "o.b"), (603, "o.b"), (604, "o.a")]


def test_no_message_returns_to_its_stream(js: JsClient) -> None:
    create(js, "A", subjects=["a"], sources=[{"name": "B"}])
    assert (
        js.api("STREAM.CREATE.B", {"mirror": {"name": "A"}})["error"]["description"]
        == "detected cycle"
    )
    js.api(
        "STREAM.UPDATE.A",
        {
            "subjects": ["a"],
            "sources": [{"name": "B", "subject_transforms": [{"src": "x", "dest": "a"}]}],
        },
    )
    create(
        js,
        "B",
        subjects=["b"],
        sources=[{"name": "A", "subject_transforms": [{"src": "a", "dest": "x"}]}],
    )
    put(js, "a")
    js.broker.advance(STREAM_COPY_WAIT_S)
    assert (stored(js, "A"), stored(js, "B")) == ([(1, "a")], [(1, "x")])


def test_each_source_counts_as_a_consumer(js: JsClient) -> None:
    places, sources = (
        js.broker.broker.partition.parts[StreamHost].consumer_places,
        [{"name": name} for name in "ABC"],
    )
    places.limit = 2
    assert js.api("STREAM.CREATE.S", {"sources": sources})["error"]["err_code"] == 10026
    create(js, "S", sources=sources[:2])
    assert js.api("STREAM.UPDATE.S", {"sources": sources})["error"]["err_code"] == 10026
    js.api("STREAM.UPDATE.S", {"sources": sources[2:]})
    assert places.used == 1
    js.api("STREAM.DELETE.S")
    assert places.used == 0


def test_wrong_copies_are_refused(js: JsClient) -> None:
    create(js, "Q", retention="workqueue")
    twice = [{"src": "a.>", "dest": "b.>"}, {"src": "a.b"}]
    for config, err_code in (
        ({"mirror": {"name": "O"}, "subjects": ["s"]}, 10034),
        ({"mirror": {"name": "O.x"}}, 10142),
        ({"mirror": {"name": "O", "filter": "a"}}, 10025),
        ({"mirror": {"name": "O", "external": {"api": "$JS.hub.API"}}}, 10052),
        ({"mirror": {"name": "S"}}, 10052),
        ({"sources": [{"name": "Q"}]}, 10052),
        ({"sources": [{"name": "O"}, {"name": "O", "filter_subject": ">"}]}, 10140),
        ({"sources": [{"name": "O", "subject_transforms": twice}]}, 10147),
        ({"sources": [{"name": "O", "subject_transforms": [{"src": "a", "dest": "$1"}]}]}, 10146),
    ):
        assert js.api("STREAM.CREATE.S", config)["error"]["err_code"] == err_code, config


def test_a_copy_needs_the_grant_for_its_origin(guarded: InProcessBroker) -> None:
    broker = guarded
    operator = JsClient(broker)
    create(operator, "O", subjects=["o"])
    for config in ({"mirror": {"name": "O"}}, {"sources": [{"name": "O"}]}):
        assert eve(broker, "manage $js.M").api("STREAM.CREATE.M", config)["error"]["code"] == 403
    client = eve(broker, "manage $js.M", "receive $js.O")
    create(client, "M", mirror={"name": "O"})
    put(operator, "o")
    broker.broker.access.load("")
    put(operator, "o")
    assert stored(operator, "M") == [(1, "o")]
    assert operator.api("STREAM.INFO.M")["mirror"]["error"]["code"] == 403


def test_copies_follow_changes_of_leaders() -> None:
    cluster = Brokers()
    js, (origin, origin_slot), name = (
        cluster.clients["b"],
        cluster.create("a", "o.*"),
        cluster.name_at("c", "C"),
    )
    create(js, name, sources=[{"name": origin}])
    for number in range(12):
        assert js.put(f"o.{number}", b"m")["seq"] == number + 1
        cluster.move(origin_slot if number % 2 else cluster.slot(f"$js.{name}"), "abc"[number % 3])
        cluster.advance(number % 4 * 0.3)
    cluster.advance(STREAM_COPY_WAIT_S)
    assert stored(js, name) == [(number + 1, f"o.{number}") for number in range(12)]
    assert not any(broker.broker.counters.errors for broker in cluster.brokers.values())
    cluster.close()


def test_streams_store_republished_messages(js: JsClient) -> None:
    create(js, "A", subjects=["a.*"], republish={"src": "a.*", "dest": "b.$1"})
    create(js, "B", subjects=["b.*"], republish={"src": "b.*", "dest": "a.$1"})
    js.put("a.x", b"m", {"Nats-Expected-Stream": "A"})
    assert (stored(js, "A"), stored(js, "B")) == ([(1, "a.x"), (2, "a.x")], [(1, "b.x")])


def test_republish_needs_the_grants_of_its_author(guarded: InProcessBroker) -> None:
    operator, config = (
        JsClient(guarded),
        {"subjects": ["s.*"], "republish": {"src": "s.*", "dest": "r.$1"}},
    )
    received = operator.listen("r.*")
    own = "manage $js.S", "subscribe s.*"
    for grants in (("publish r.*",), ("receive $js.S",), ("receive $js.S", "publish r.a")):
        assert eve(guarded, *own, *grants).api("STREAM.CREATE.S", config)["error"]["code"] == 403
    create(eve(guarded, *own, "receive $js.S", "publish r.*"), "S", **config)
    put(operator, "s.1")
    for grant in ("receive $js.S", "publish r.*"):
        eve(guarded, *own, grant)
        put(operator, "s.2")
    assert [each.subject for each in received] == ["r.1"]


def test_the_content_policy_applies_to_copies(guarded: InProcessBroker) -> None:
    js = JsClient(guarded)
    guarded.broker.access.load("check $js.M card=reject")
    create(js, "O", subjects=["o"])
    create(js, "M", mirror={"name": "O"})
    for payload in (CARD.encode(), b"harmless"):
        js.put("o", payload)
    assert stored(js, "M") == [(2, "o")]
