"""Details on which the official clients rely, and which their test suites have shown."""

import msgspec
import pytest

from broker_node.protocols.jetstream.streams.api_levels import API_LEVEL
from tests.mailbox.unreliable import OneBroker
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.consuming import (
    SECOND,
    ack,
    create,
    info,
    make_stream,
    publish,
    pull,
    seqs,
    statuses,
    stored,
    take,
)

WATCH = {
    "durable_name": "",
    "name": "C",
    "ack_policy": "none",
    "deliver_subject": "out",
    "inactive_threshold": 60 * SECOND,
}


def watch(js: JsClient, **config: object) -> dict[str, object]:
    return js.api("CONSUMER.CREATE.S.C", {"stream_name": "S", "config": WATCH | config})


@pytest.mark.parametrize(("mem_storage", "expected"), [(False, [1]), (True, [])])
def test_a_watch_without_mem_storage_survives_a_crash(
    mem_storage: bool, expected: list[int]
) -> None:
    world = OneBroker()
    js = JsClient(world)
    make_stream(js)
    watch(js, mem_storage=mem_storage)
    world.restart()
    received = js.listen("out")
    publish(js, "a")
    assert seqs(received) == expected
    world.close()


def test_a_watch_begins_while_the_disk_is_full() -> None:
    world = OneBroker()
    js = JsClient(world)
    make_stream(js, "a")
    received = js.listen("out")
    with world.full_disk():
        assert "error" in js.put("s.a")
        assert "error" not in watch(js)
        assert seqs(received) == [1]
    world.close()


def test_a_fetch_without_waiting_ends_at_max_ack_pending(js: JsClient) -> None:
    make_stream(js, "a a a")
    create(js, max_ack_pending=2)
    received = pull(js, batch=10, no_wait=True, expires=SECOND)
    assert (seqs(received), statuses(received)) == ([1, 2], ["404 No Messages"])


def test_a_consumer_without_acks_confirms_none(js: JsClient) -> None:
    make_stream(js, "a")
    create(js, ack_policy="none")
    assert not ack(js, take(js)[0])


def test_an_invalid_subject_has_no_last_message(js: JsClient) -> None:
    make_stream(js, "a")
    assert js.api("STREAM.MSG.GET.S", {"last_by_subj": "s."})["error"]["err_code"] == 10037


def test_a_rollup_replaces_all_subjects_that_match(js: JsClient) -> None:
    make_stream(js, "a.1 a.2 b.1", allow_rollup_hdrs=True)
    assert js.put("s.a.*", b"", {"Nats-Rollup": "sub"})["seq"] == 4
    create(js)
    assert (stored(js), seqs(take(js))) == (2, [3, 4])


def test_consumers_keep_to_the_limits_of_their_stream(js: JsClient) -> None:
    make_stream(js, consumer_limits={"max_ack_pending": 20})
    assert create(js, ack_policy="none")["config"]["max_ack_pending"] == 20
    updates = [
        js.api(
            "STREAM.UPDATE.S", {"subjects": ["s.>"], "consumer_limits": {"max_ack_pending": limit}}
        )
        for limit in (19, 21)
    ]
    assert [update.get("error", {}).get("err_code") for update in updates] == [10069, None]


def test_pedantic_refuses_what_would_be_corrected(js: JsClient) -> None:
    make_stream(js, consumer_limits={"max_ack_pending": 20})
    changes: list[dict[str, object]] = [
        {"max_ack_pending": 0},
        {"max_deliver": -2},
        {"max_batch": -1},
        {"backoff": [5]},
        {},
    ]
    bodies = [
        {"stream_name": "S", "config": {"max_ack_pending": 5} | each, "pedantic": True}
        for each in changes
    ]
    codes = [
        js.api("CONSUMER.CREATE.S.C", body).get("error", {}).get("err_code") for body in bodies
    ]
    assert codes == [10157, 10157, 10157, 10157, None]


def test_changes_are_reported_as_advisories(js: JsClient) -> None:
    received = js.listen("$JS.EVENT.ADVISORY.>")
    make_stream(js)
    make_stream(js)
    js.api("STREAM.UPDATE.S", {"subjects": ["t.>"]})
    create(js)
    js.api("CONSUMER.PAUSE.S.C", {"pause_until": "2999-01-01T00:00:00Z"})
    assert info(js)["paused"]
    js.api("CONSUMER.DELETE.S.C")
    js.api("STREAM.DELETE.S")
    bodies = [msgspec.json.decode(each.payload) for each in received]
    assert [
        (each.subject.split(".", 3)[3], body.get("action", body.get("paused")))
        for each, body in zip(received, bodies, strict=True)
    ] == [
        ("STREAM.CREATED.S", "create"),
        ("STREAM.UPDATED.S", "modify"),
        ("CONSUMER.CREATED.S.C", "create"),
        ("CONSUMER.PAUSE.S.C", True),
        ("CONSUMER.DELETED.S.C", "delete"),
        ("STREAM.DELETED.S", "delete"),
    ]


def test_a_request_can_demand_a_level_of_the_api(js: JsClient) -> None:
    assert js.api("INFO")["api"] == {"level": API_LEVEL, "total": 0, "errors": 0}
    levels = (API_LEVEL + 1, "high", "9" * 5000, API_LEVEL)
    replies = [
        js.put(
            "$JS.API.STREAM.CREATE.S", {"allow_msg_ttl": True}, {"Nats-Required-Api-Level": each}
        )
        for each in levels
    ]
    assert [reply["error"]["err_code"] for reply in replies[:-1]] == [10185] * 3
    assert replies[-1]["config"]["metadata"]["_nats.req.level"] == "1"
