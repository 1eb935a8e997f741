"""Consumers are created, changed, listed and removed; and they decide which messages stay in some streams."""

from typing import Any

from broker_node.storage.interface import Table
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
    stored,
    take,
)

REFUSED: list[tuple[dict[str, Any], int]] = [
    ({"durable_name": "other"}, 10017),
    ({"ack_wait": "long"}, 10025),
    ({"ack_wait": 1 << 63}, 10025),
    ({"ack_policy": "some"}, 10025),
    ({"pause_until": "tomorrow"}, 10025),
    ({"ack_wait": -1}, 10183),
    ({"backoff": [1, 2], "max_deliver": 1}, 10116),
    ({"deliver_subject": "out.*"}, 10079),
    ({"deliver_subject": "s.loop"}, 10081),
    ({"deliver_subject": "out", "max_waiting": 1}, 10080),
    ({"deliver_subject": "out", "idle_heartbeat": 1}, 10083),
    ({"deliver_subject": "out", "flow_control": True}, 10108),
    ({"idle_heartbeat": SECOND}, 10088),
    ({"filter_subject": "s..a"}, 10052),
    ({"filter_subject": "s.a", "filter_subjects": ["s.b"]}, 10136),
    ({"filter_subjects": ["s.a", "s.*"]}, 10138),
    ({"filter_subjects": [""]}, 10139),
    ({"opt_start_seq": 3}, 10094),
    ({"deliver_policy": "by_start_time"}, 10094),
    ({"metadata": {"a": "b" * 20_000}}, 10135),
    ({"max_ack_pending": 51}, 10121),
    ({"num_replicas": 3}, 10074),
    ({"replay_policy": "original"}, 10182),
    ({"priority_policy": "overflow"}, 10159),
    ({"priority_groups": ["a b"], "priority_policy": "overflow"}, 10162),
]


def test_wrong_configurations_get_their_error_codes(js: JsClient) -> None:
    make_stream(js, consumer_limits={"max_ack_pending": 50})
    assert [(config, create(js, **config)["error"]["err_code"]) for config, _ in REFUSED] == REFUSED
    assert js.api("CONSUMER.NAMES.S")["consumers"] == []


def test_all_forms_of_create_and_their_defaults(js: JsClient) -> None:
    make_stream(js, max_consumers=3)
    unnamed = js.api("CONSUMER.CREATE.S", {"stream_name": "S", "config": {}})
    js.api(
        "CONSUMER.DURABLE.CREATE.S.y",
        {"stream_name": "S", "config": {"durable_name": "y", "ack_policy": "all"}},
    )
    js.api("CONSUMER.CREATE.S.z.s.>", {"stream_name": "S", "config": {"filter_subject": "s.>"}})
    assert js.api("CONSUMER.NAMES.S")["consumers"] == [unnamed["name"], "y", "z"]
    assert unnamed["config"]["inactive_threshold"] == 5 * SECOND
    assert js.api("CONSUMER.LIST.S", {"offset": 1})["consumers"][0]["config"] == {
        "name": "y",
        "durable_name": "y",
        "deliver_policy": "all",
        "ack_policy": "all",
        "ack_wait": 30 * SECOND,
        "max_deliver": -1,
        "replay_policy": "instant",
        "max_waiting": 512,
        "max_ack_pending": 1000,
        "num_replicas": 0,
        "metadata": {"_nats.level": "4", "_nats.req.level": "0"},
    }
    assert create(js)["error"]["err_code"] == 10026
    assert js.api("STREAM.INFO.S")["state"]["consumer_count"] == 3


def test_an_update_keeps_the_position(js: JsClient) -> None:
    make_stream(js, "b a b a")
    assert create(js, action="update")["error"]["err_code"] == 10149
    create(js, filter_subject="s.a")
    take(js, 1)
    assert "error" not in create(js, action="create", filter_subject="s.a")
    assert create(js, action="create")["error"]["err_code"] == 10148
    assert create(js, ack_policy="all")["error"]["description"] == "ack policy can not be updated"
    assert create(js, filter_subject="s.b")["num_pending"] == 1
    js.broker.restart()
    assert seqs(take(js)) == [3]


def test_a_reset_begins_again_and_is_durable(js: JsClient) -> None:
    make_stream(js, "a a a a a")
    create(js, deliver_policy="by_start_sequence", opt_start_seq=2)
    ack(js, take(js)[0])
    assert js.api("CONSUMER.RESET.S.C", {"seq": 1})["error"]["err_code"] == 10204
    reply = js.api("CONSUMER.RESET.S.C")
    assert (reply["reset_seq"], reply["num_pending"], reply["num_ack_pending"]) == (3, 3, 0)
    js.api("CONSUMER.RESET.S.C", {"seq": 5})
    js.broker.restart()
    assert len(js.broker.broker.store.keys(Table.CONSUMER, b"", b"\xff" * 9, 1000)) == 2
    assert seqs(take(js)) == [5]


def test_changes_on_a_full_disk_have_no_effect() -> None:
    world = OneBroker()
    js = JsClient(world)
    make_stream(js, "a a b", retention="interest")
    create(js, filter_subject="s.a")
    publish(js, "a a b")
    ack(js, take(js, 1)[0])
    for call, body in (
        ("DELETE.S.C", {}),
        ("RESET.S.C", {"seq": 9}),
        (
            "CREATE.S.C",
            {"stream_name": "S", "config": {"ack_policy": "explicit", "filter_subject": "s.b"}},
        ),
        ("CREATE.S.D", {"stream_name": "S", "config": {"durable_name": "D"}}),
    ):
        with world.full_disk():
            assert js.api(f"CONSUMER.{call}", body)["error"]["err_code"] == 10023
        assert (js.api("CONSUMER.NAMES.S")["consumers"], info(js)["num_pending"], stored(js)) == (
            ["C"],
            1,
            1,
        )
    world.close()


def test_a_removed_consumer_leaves_no_rows(js: JsClient) -> None:
    make_stream(js, "a " * 700)
    create(js, inactive_threshold=10 * SECOND)
    pull(js, batch=700)
    js.broker.advance(1)
    assert len(js.broker.broker.store.keys(Table.CONSUMER, b"", b"\xff" * 9, 1000)) == 702
    js.broker.advance(40)
    assert js.broker.broker.store.keys(Table.CONSUMER, b"", b"\xff" * 9, 1000) == []
    assert info(js)["error"]["err_code"] == 10014


def test_a_work_queue_has_one_consumer_for_a_subject(js: JsClient) -> None:
    make_stream(js, "a a b", retention="workqueue")
    create(js, filter_subject="s.a", max_deliver=1)
    wrong: list[dict[str, Any]] = [
        {},
        {"filter_subject": "s.*"},
        {"ack_policy": "all"},
        {"deliver_policy": "new"},
    ]
    assert [create(js, "D", **config)["error"]["err_code"] for config in wrong] == [
        10099,
        10100,
        10098,
        10101,
    ]
    first, second = take(js)
    ack(js, first)
    js.broker.advance(60)
    js.broker.restart()
    assert stored(js) == 2
    ack(js, second)
    assert stored(js) == 1


def test_interest_keeps_what_some_consumer_needs(js: JsClient) -> None:
    make_stream(js, "a", retention="interest")
    create(js, filter_subject="s.a")
    create(js, "D", filter_subjects=["s.a", "s.b"], ack_policy="none")
    publish(js, "a a b c")
    assert stored(js) == 3
    ack(js, take(js)[0])
    js.broker.restart()
    assert stored(js) == 3
    take(js, name="D")
    assert stored(js) == 1
    js.api("CONSUMER.DELETE.S.C")
    assert stored(js) == 0
