"""What happens to delivered messages when time passes, the configuration changes, or the stream loses them."""

from typing import Any

import msgspec
import pytest

from broker_node.protocols.jetstream.streams.config import timestamp
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.protocols.jetstream.clients import JsClient, Message
from tests.protocols.jetstream.consumers.conftest import StreamBrokers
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


def fields(events: list[Message], *names: str) -> list[tuple[Any, ...]]:
    return [tuple(map(msgspec.json.decode(each.payload).get, names)) for each in events]


@pytest.mark.parametrize(("answer", "left_s"), [(b"+ACK", 5), (b"+WPI", 35), (b"-NAK 60s", 65)])
def test_consumer_stays_while_its_worker_has_a_job(
    world: StreamBrokers, answer: bytes, left_s: int
) -> None:
    make_stream(js := world.js(), retention="interest")
    create(js, durable_name="")
    publish(js, "a a a")
    [job] = take(js, 1)
    world.host.advance(8)
    world.reload()
    world.host.advance(8)
    assert ack(js, job, answer)
    world.host.advance(left_s - 1)
    assert info(js)["num_pending"] == 2
    world.host.advance(2)
    assert (info(js)["error"]["err_code"], stored(js)) == (10014, 0)


@pytest.mark.parametrize("is_reloaded", [False, True])
@pytest.mark.parametrize(
    ("change", "wait_s"), [({"ack_wait": 5 * SECOND}, 5), ({"backoff": [40 * SECOND]}, 40)]
)
def test_new_time_applies_to_messages_that_are_out(
    world: StreamBrokers, change: dict[str, Any], wait_s: int, is_reloaded: bool
) -> None:
    make_stream(js := world.js(), "a a")
    create(js)
    ack(js, take(js)[1], b"-NAK 50s")
    world.host.advance(2)
    create(js, **change)
    if is_reloaded:
        world.reload()
    world.host.advance(wait_s - 3)
    assert not take(js)
    world.host.advance(2)
    assert seqs(take(js)) == [1]


def test_new_deliver_subject_and_rate_apply_at_once(world: StreamBrokers) -> None:
    make_stream(js := world.js(), "a a")
    old, new = js.listen("old"), js.listen("new")
    create(js, deliver_subject="old", rate_limit_bps=1)
    assert seqs(old) == [1]
    create(js, deliver_subject="old")
    js.stop_listening("old")
    create(js, deliver_subject="new")
    assert seqs(old) == seqs(new) == [1, 2]


def test_new_filter_ends_the_interest_in_messages_that_are_out(world: StreamBrokers) -> None:
    make_stream(js := world.js(), retention="interest")
    create(js, max_ack_pending=1)
    publish(js, "a b")
    take(js)
    create(js, max_ack_pending=1, filter_subject="s.b")
    assert (stored(js), seqs(take(js))) == (1, [2])


def test_waiting_request_continues_after_a_reset(world: StreamBrokers) -> None:
    make_stream(js := world.js(), "a a")
    create(js)
    got = pull(js, batch=3, expires=SECOND)
    js.api("CONSUMER.RESET.S.C")
    assert (seqs(got), statuses(got)) == ([1, 2, 1], [])


def test_crash_after_a_confirmation_skips_no_message(world: StreamBrokers) -> None:
    make_stream(js := world.js(), "a " * 40)
    create(js)
    assert ack(js, take(js)[1])
    world.reload()
    world.host.advance(31)
    assert seqs(take(js)) == [1, *range(3, 41)]


def test_advisories_name_the_delivery_and_the_lost_job(world: StreamBrokers) -> None:
    make_stream(js := world.js(), "a a", retention="workqueue", max_age=4 * SECOND)
    create(js, sample_freq="100%")
    events = js.listen("$JS.EVENT.>")
    for job in take(js):
        ack(js, job, b"-NAK")
    ack(js, take(js)[1])
    world.host.advance(5)
    assert [each.subject.split(".")[4] for each in events] == [
        "MSG_NAKED",
        "MSG_NAKED",
        "ACK",
        "MSG_TERMINATED",
    ]
    assert fields(events, "stream_seq", "consumer_seq", "deliveries") == [
        (1, 1, 1),
        (2, 2, 1),
        (2, 4, 2),
        (1, 1, 2),
    ]


def test_start_and_end_of_a_pause_are_reported(world: StreamBrokers) -> None:
    make_stream(js := world.js())
    events = js.listen("$JS.EVENT.ADVISORY.CONSUMER.PAUSE.>")
    create(js, pause_until=timestamp(world.host.broker.clock.real_ms() + 2000))
    world.host.advance(3)
    assert fields(events, "paused") == [(True,), (False,)]


def test_unknown_fields_are_refused(js: JsClient) -> None:
    make_stream(js, "a")
    assert "error" not in create(js, direct=False)
    replies = [create(js, "D", filter_subjcet="s.b"), create(js, "D", direct=True)]
    calls = (
        "CREATE.S.C",
        "PAUSE.S.C",
        "RESET.S.C",
        "UNPIN.S.C",
        "NAMES.S",
        "LIST.S",
        "INFO.S.C",
        "DELETE.S.C",
    )
    replies += [js.api(f"CONSUMER.{call}", {"wrong": 1}) for call in calls]
    assert [each["error"]["err_code"] for each in replies] == [10025] * 8 + [10038] * 2
    assert statuses(pull(js, "C", **{"ba\r\nch": 5})) == [
        '400 Bad Request - invalid JSON: unknown field "ba ch"'
    ]
    assert seqs(pull(js, later=0)) == [1]


@pytest.mark.slow
def test_many_messages_change_in_short_iterations(js: JsClient) -> None:
    make_stream(js, "a " * 6000)
    create(js, max_ack_pending=-1)
    got = pull(js, batch=12_000)
    js.broker.advance(1)
    events = js.listen("$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.>")
    with WorkCounter(js.broker.loop) as work:
        create(js, max_ack_pending=-1, ack_wait=60 * SECOND)
        js.broker.advance(31)
        js.api("STREAM.UPDATE.S", {"subjects": ["s.>"], "max_msgs": 1})
    assert (len(got), len(events), info(js)["num_ack_pending"]) == (6000, 5999, 1)
    assert work.most <= ITERATION_CALLS_MAX
