"""Pull requests, their statuses, and all kinds of acknowledgements."""

from typing import Any

import msgspec
import pytest

from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.consuming import (
    SECOND,
    ack,
    create,
    info,
    make_stream,
    numbers,
    publish,
    pull,
    seqs,
    statuses,
    take,
)


def test_requests_alternate_until_they_expire(js: JsClient) -> None:
    make_stream(js)
    create(js)
    first, second = (
        pull(js, batch=2),
        pull(js, batch=5, expires=5 * SECOND, idle_heartbeat=2 * SECOND),
    )
    publish(js, "a a a a a")
    assert (seqs(first), seqs(second), info(js)["num_waiting"]) == ([1, 3], [2, 4, 5], 1)
    js.broker.advance(6)
    assert (statuses(first), statuses(second)) == (
        [],
        ["100 Idle Heartbeat", "100 Idle Heartbeat", "408 Request Timeout"],
    )
    assert second[-1].headers == {"Nats-Pending-Messages": "2", "Nats-Pending-Bytes": "0"}


@pytest.mark.parametrize(
    ("body", "count", "status"),
    [
        ({"batch": 5, "no_wait": True}, 2, "404 No Messages"),
        ({"batch": 5, "max_bytes": 10}, 0, "409 Message Size Exceeds MaxBytes"),
        ({"batch": 5, "max_bytes": 60}, 1, "409 Message Size Exceeds MaxBytes"),
        ({"batch": 1, "max_bytes": 100}, 1, "409 Batch Completed"),
        ({"batch": 11}, 0, "409 Exceeded MaxRequestBatch of 10"),
        ({"expires": 3 * SECOND}, 0, "409 Exceeded MaxRequestExpires of 2s"),
        ({"max_bytes": 101}, 0, "409 Exceeded MaxRequestMaxBytes of 100"),
        (
            {"expires": SECOND, "idle_heartbeat": SECOND},
            0,
            "400 Bad Request - heartbeat value too large",
        ),
        (
            {"batch": "many"},
            0,
            "400 Bad Request - invalid JSON: Expected `int | null`, got `str` - at `$.batch`",
        ),
        ({"min_pending": 3}, 0, "400 Bad Request - Not a Overflow Priority consumer"),
    ],
)
def test_a_request_ends_with_a_status(
    js: JsClient, body: dict[str, Any], count: int, status: str
) -> None:
    make_stream(js, "a a")
    create(js, max_batch=10, max_expires=2 * SECOND, max_bytes=100)
    got = pull(js, **body)
    assert (len(seqs(got)), statuses(got)) == (count, [status])
    assert info(js)["num_pending"] == 2 - count


def test_abandoned_requests_make_space_and_get_nothing(js: JsClient) -> None:
    make_stream(js)
    create(js, max_waiting=1)
    js.listen("gone")
    js.post("$JS.API.CONSUMER.MSG.NEXT.S.C", b"3", reply="gone")
    assert statuses(pull(js)) == ["409 Exceeded MaxWaiting"]
    js.stop_listening("gone")
    got = pull(js, batch=2)
    publish(js, "a")
    assert js.api("CONSUMER.DELETE.S.C")["success"]
    assert (seqs(got), statuses(got)) == ([1], ["409 Consumer Deleted"])
    assert statuses(pull(js)) == ["503"]


def test_backoff_and_max_deliver_end_with_an_advisory(js: JsClient) -> None:
    make_stream(js, "a")
    create(js, backoff=[SECOND, 10 * SECOND], max_deliver=3)
    events, got = js.listen("$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.S.C"), pull(js, batch=9)
    counts = []
    for seconds in (0.9, 0.2, 9.8, 0.2, 60):
        js.broker.advance(seconds)
        counts.append(len(got))
    assert counts == [1, 2, 2, 3, 3]
    assert [numbers(each)[:3] for each in got] == [(1, 1, 1), (2, 1, 2), (3, 1, 3)]
    assert [msgspec.json.decode(each.payload)["deliveries"] for each in events] == [3]
    assert (info(js)["num_ack_pending"], info(js)["num_redelivered"]) == (0, 1)


def test_each_kind_of_acknowledgement_has_its_effect(js: JsClient) -> None:
    make_stream(js, "a " * 7)
    create(js, ack_wait=10 * SECOND)
    got = take(js, 6)
    js.broker.advance(5)
    for message, body in zip(
        got,
        (b"", b"-NAK", b'-NAK {"delay": 2000000000}', b"-NAK 1m", b"+WPI", b"+TERM bad"),
        strict=True,
    ):
        assert ack(js, message, body)
    again = take(js, 1)
    assert seqs(again) == [2]
    assert not ack(js, again[0], b"thanks")
    [last] = js.request(again[0].reply, b"+NXT")
    assert ack(js, last)
    for seconds, expected in ((1, []), (2, [3]), (6, []), (2, [5]), (50, [4])):
        js.broker.advance(seconds)
        again = take(js)
        assert seqs(again) == expected
        assert all(ack(js, each) for each in again)
    assert info(js)["ack_floor"]["stream_seq"] == 7


def test_ack_policy_all_includes_earlier_messages(js: JsClient) -> None:
    make_stream(js, "a a a a")
    create(js, ack_policy="all")
    ack(js, take(js)[2])
    assert (info(js)["ack_floor"]["stream_seq"], info(js)["num_ack_pending"]) == (3, 1)


def test_overflow_and_priorities_select_the_request(js: JsClient) -> None:
    make_stream(js, "a a a")
    create(js, priority_groups=["g"], priority_policy="overflow")
    assert statuses(pull(js)) == ["400 Bad Request - Priority Group missing"]
    assert seqs(pull(js, group="g", batch=9, min_pending=2)) == [1, 2]
    create(js, "D", deliver_policy="new", priority_groups=["g"], priority_policy="prioritized")
    far, near = (
        pull(js, "D", group="g", batch=9, priority=5),
        pull(js, "D", group="g", batch=2, priority=1),
    )
    publish(js, "a a a")
    assert (seqs(near), seqs(far)) == ([4, 5], [6])


def test_the_pinned_client_changes_when_it_stops(js: JsClient) -> None:
    make_stream(js, "a a a")
    create(js, priority_groups=["g"], priority_policy="pinned_client", priority_timeout=5 * SECOND)
    pin = pull(js, group="g")[0].headers["Nats-Pin-Id"]
    second = pull(js, group="g")
    js.broker.advance(4)
    assert seqs(pull(js, group="g", id=pin)) == [2]
    js.broker.advance(4)
    assert not second
    js.broker.advance(2)
    assert seqs(second) == [3]
    assert statuses(pull(js, group="g", id=pin)) == ["423 Nats-Pin-Id mismatch"]
    assert info(js)["priority_groups"][0]["pinned_client_id"] == second[0].headers["Nats-Pin-Id"]
    js.api("CONSUMER.UNPIN.S.C", {"group": "g"})
    assert info(js)["priority_groups"] == [{"group": "g"}]


def test_a_paused_consumer_waits_also_after_a_restart(js: JsClient) -> None:
    make_stream(js, "a")
    until = create(js)["created"]
    js.broker.advance(1)
    assert not js.api("CONSUMER.PAUSE.S.C", {"pause_until": until})["paused"]
    assert js.api("CONSUMER.PAUSE.S.C", {"pause_until": "9999-01-01T00:00:00Z"})["paused"]
    js.broker.restart()
    got = pull(js)
    assert not got
    assert create(js)["paused"]
    js.api("CONSUMER.PAUSE.S.C")
    assert seqs(got) == [1]
