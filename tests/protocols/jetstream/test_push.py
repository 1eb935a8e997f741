"""Push consumers, among them the ordered ones with which clients watch buckets."""

from typing import Any

import pytest

from mq9.common.config.limits import CONSUMER_FLOW_BYTES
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
)

ORDERED: dict[str, Any] = {
    "durable_name": None,
    "ack_policy": "none",
    "deliver_subject": "out",
    "mem_storage": True,
}


def test_delivery_begins_with_the_subscription(js: JsClient) -> None:
    make_stream(js, "a b a")
    js.listen("*")  # a client that observes all subjects does not start it
    created = create(js, **ORDERED)
    assert (created["num_pending"], "push_bound" in created) == (3, False)
    got = js.listen("out")
    publish(js, "c")
    assert [(each.subject, numbers(each).pending) for each in got] == [
        ("s.a", 2),
        ("s.b", 1),
        ("s.a", 0),
        ("s.c", 0),
    ]
    assert info(js)["push_bound"]
    assert statuses(pull(js)) == ["409 Consumer is push based"]


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"deliver_policy": "last"}, [5, 6]),
        ({"deliver_policy": "last", "filter_subject": "s.a"}, [3, 6]),
        ({"deliver_policy": "new"}, [6]),
        ({"deliver_policy": "by_start_sequence", "opt_start_seq": 4}, [4, 5, 6]),
        ({"deliver_policy": "by_start_sequence", "opt_start_seq": 7}, []),
        (
            {"deliver_policy": "by_start_time", "opt_start_time": "2000-01-01T00:00:00Z"},
            [1, 2, 3, 4, 5, 6],
        ),
        (
            {
                "deliver_policy": "by_start_time",
                "opt_start_time": "2999-01-01T00:00:00.123456789+02:00",
            },
            [6],
        ),
        ({"deliver_policy": "last_per_subject", "filter_subject": "s.>"}, [3, 4, 5, 6]),
        ({"deliver_policy": "last_per_subject", "filter_subjects": ["s.a", "s.*.d"]}, [3, 5, 6]),
        ({"filter_subject": "s.*"}, [1, 2, 3, 4, 6]),
    ],
)
def test_policies_and_filters_select_messages(
    js: JsClient, config: dict[str, Any], expected: list[int]
) -> None:
    make_stream(js, "a b a b c.d")
    got = js.listen("out")
    create(js, **ORDERED, **config)
    publish(js, "a")
    assert seqs(got) == expected


def test_pending_is_exact_while_keys_are_replaced(js: JsClient) -> None:
    make_stream(js, " ".join(f"k{number}" for number in range(2500)), max_msgs_per_subject=1)
    config = {**ORDERED, "deliver_policy": "last_per_subject", "filter_subject": "s.*"}
    reply = js.begin("$JS.API.CONSUMER.CREATE.S.C", {"stream_name": "S", "config": config})
    for step in range(10):
        js.post(f"s.k{step}", b"new")
        js.post(f"s.k{999 - step}", b"new")
        js.broker.loop.turn()
    js.broker.loop.run()
    got = js.listen("out")
    assert b'"num_pending":2500' in reply[0].payload
    assert [numbers(each).pending for each in got] == list(reversed(range(2500)))
    assert len({each.subject for each in got}) == 2500


def test_headers_only_names_the_size(js: JsClient) -> None:
    make_stream(js, "a")
    js.put("s.b", b"12345", {"Colour": "red"})
    got = js.listen("out")
    create(js, **ORDERED, headers_only=True)
    assert [each.headers for each in got] == [
        {"Nats-Msg-Size": "1"},
        {"Colour": "red", "Nats-Msg-Size": "5"},
    ]
    assert not any(each.payload for each in got)


def test_flow_control_waits_and_heartbeats_say_so(js: JsClient) -> None:
    make_stream(js)
    publish(js, "a " * 6, bytes(CONSUMER_FLOW_BYTES // 4))
    got = js.listen("out")
    create(js, **ORDERED, flow_control=True, idle_heartbeat=SECOND)
    js.broker.advance(1.5)
    assert (seqs(got), statuses(got)) == (
        [1, 2, 3, 4],
        ["100 FlowControl Request", "100 Idle Heartbeat"],
    )
    assert got[-1].headers == {
        "Nats-Last-Consumer": "4",
        "Nats-Last-Stream": "4",
        "Nats-Consumer-Stalled": got[2].reply,
    }
    js.post(got[2].reply)
    js.broker.loop.run()
    assert seqs(got) == [1, 2, 3, 4, 5, 6]


def test_a_slow_client_and_a_rate_limit_delay_messages(js: JsClient) -> None:
    make_stream(js)
    publish(js, "a a a", bytes(950))
    got = js.listen("out")
    js.stall()
    create(js, **ORDERED, rate_limit_bps=8000)
    assert not got
    js.unstall()
    js.broker.advance(1.5)
    assert seqs(got) == [1, 2]


def test_a_consumer_without_subscribers_is_removed(js: JsClient) -> None:
    make_stream(js)
    js.listen("out")
    create(js, **ORDERED)
    js.broker.advance(62)
    js.stop_listening("out")
    js.broker.advance(4.5)
    assert "error" not in info(js)
    js.broker.advance(1)
    assert info(js)["error"]["err_code"] == 10014


def test_a_group_shares_up_to_max_ack_pending(js: JsClient) -> None:
    make_stream(js, "a " * 50)
    first, second = js.listen("out", "workers"), JsClient(js.broker).listen("out", "workers")
    create(js, deliver_subject="out", deliver_group="workers", max_ack_pending=40)
    assert first
    assert second
    assert sorted(seqs(first + second)) == list(range(1, 41))
    ack(js, first[0])
    assert sorted(seqs(first + second)) == list(range(1, 42))
