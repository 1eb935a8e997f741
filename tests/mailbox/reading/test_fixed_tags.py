"""For a group with fixed tags, other messages count neither for the lag nor for retention."""

from contextlib import closing
from typing import Any

import pytest

from broker_node.mailbox.reading.fixed_tags import CHECK_AFTER_S
from broker_node.mailbox.reports.lag_reporter import REREAD_S, LagReporter
from broker_node.storage.interface import Table
from mq9.common.config.limits import GROUP_LAG_COUNT_MAX, SLOTS, TAG_BYTES_MAX
from mq9.testing.broker import header_block
from tests.access.tenant_clients import call
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.reading.tagged import TaggedBox, box
from tests.mailbox.reading.workers import Worker
from tests.support.later import BrokersWithUsers
from tests.support.tenants import enter, scene, tenant_lines

__all__ = ["box", "scene"]

MINE = {"fixed": ["mine"]}
OTHERS = ["other"] * 200


def test_two_tagged_groups_do_not_fill_their_mailbox() -> None:
    box = TaggedBox(max_mailbox_messages=32)
    with closing(box.broker):
        for name in ("logs", "alerts"):
            box.fetch({"fixed": name}, group=name)
        alert_id = box.send("alerts")
        for number in range(12):  # The group `alerts` has no member meanwhile.
            box.send(*["logs", "for nobody"] * 5)
            assert len(box.drain(group="logs")) == 5
            if number == 6:
                box.restart()
        assert box.drain(group="alerts") == [alert_id]


def test_only_messages_that_no_group_wants_give_way() -> None:
    box = TaggedBox(max_mailbox_messages=16)
    with closing(box.broker):
        box.fetch(MINE)
        for _ in range(60):
            box.send("other")
        msg_ids = [box.send("mine") for _ in range(16)]
        assert box.client.send("box", b"m", tags="mine")["code"] == "MAILBOX_FULL"
        assert box.drain() == msg_ids


def test_full_mailbox_recommends_fixed_tags() -> None:
    box = TaggedBox(max_mailbox_messages=16)
    with closing(box.broker):
        box.send(*["other"] * 16)
        assert box.fetch("mine") == []
        assert "only fixed tags release" in box.client.send("box", b"m")["error"]


def test_position_moves_without_a_member_and_survives_a_restart(box: TaggedBox) -> None:
    box.fetch(MINE)
    last_id = box.send(*OTHERS)
    box.broker.advance(2 * CHECK_AFTER_S)
    box.restart()
    box.take_reads()
    assert box.fetch() == []
    assert (box.take_reads(), max(box.group.floors)) == (0, last_id)
    assert box.summary()["tags"] == ["mine"]


def test_all_groups_share_one_read(box: TaggedBox) -> None:
    for number in range(20):
        box.fetch({"fixed": f"t{number}"}, group=f"g{number}")
    box.take_reads()
    box.send(*OTHERS)
    box.broker.advance(2 * CHECK_AFTER_S)
    assert box.take_reads() == len(OTHERS)


def test_reported_lag_of_an_unloaded_group_omits_others(
    box: TaggedBox,
) -> None:
    box.fetch(MINE)
    box.restart()
    box.send("mine", *OTHERS, "mine", "other")
    reporter = LagReporter(box.store, box.broker.clock, lambda: [box.broker.broker.partition])
    for _ in range(2):
        box.broker.clock.advance(REREAD_S)
        reporter.step(range(SLOTS))
        box.broker.advance(2 * CHECK_AFTER_S)
    assert [each.lag for each in reporter.worst()] == [2]


def test_ranges_merge_behind_an_open_message(box: TaggedBox) -> None:
    box.send("mine")
    assert box.fetch(MINE) == [1]
    for _ in range(20):
        box.send("other", "mine", "other", "mine", "other")
        assert len(box.drain()) == 2
    assert len(box.store.keys(Table.ACKED, b"", b"\xff", 100)) <= 2
    assert box.summary()["lag"] == 1


@pytest.mark.parametrize("headers", [{}, {"task": "new"}], ids=["messages", "tasks"])
def test_window_without_tags_has_those_of_its_group(
    box: TaggedBox, headers: dict[str, str]
) -> None:
    box.fetch(MINE)
    worker = Worker(box.broker)
    box.client.send("box", b"m", **headers)
    msg_id = box.send("other", "mine", **headers)
    assert worker.ids() == [msg_id]


def test_keys_alternate_and_other_messages_take_no_place(box: TaggedBox) -> None:
    box.command("MAILBOX.UPDATE.box", key_limit=2)
    box.send("mine", "mine", "mine", fair_key="a")
    box.send("mine", "other", "other", "mine", fair_key="b")
    assert box.fetch(MINE) == [1, 4, 2, 7]


@pytest.mark.parametrize(
    ("first", "second", "reason"),
    [
        (MINE, {"tags": {"fixed": ["other"]}}, "has the fixed tags 'mine'"),
        (MINE, {"tags": ["mine", "more"]}, "has the fixed tags 'mine'"),
        (MINE, {"tags": ["other"], "force_deliver": True}, "has the fixed tags 'mine'"),
        (["mine"], {"tags": MINE}, "has no fixed tags"),
        (MINE, {"tags": {"fixed": []}}, "at least one tag"),
        (MINE, {"tags": MINE, "group_name": ""}, "need group_name"),
        (MINE, {"tags": {"fixed": "x" * (TAG_BYTES_MAX + 1)}}, "a tag is longer"),
    ],
)
def test_refused_filter_changes_nothing(
    box: TaggedBox, first: object, second: dict[str, Any], reason: str
) -> None:
    box.send("mine", "other", "mine")
    assert box.fetch(first, 1) == [1]
    reply = box.client.command("MSG.FETCH.box", {"group_name": "g", **second})
    assert (reply["code"], reason in reply["error"]) == ("INVALID_REQUEST", True)
    assert box.fetch("mine") == [3]


def test_restart_of_the_group_keeps_or_replaces_its_tags(box: TaggedBox) -> None:
    box.send("mine", "other")
    assert box.drain(MINE) == box.fetch(force_deliver=True) == [1]
    member = box.broker.client()
    waiting = member.publish("MSG.FETCH.box", {"group_name": "g", "tags": MINE})
    box.broker.loop.run()
    assert box.fetch({"fixed": "other"}, force_deliver=True) == [2]
    assert "has the fixed tags 'other'" in member.decode(waiting)["error"]


def test_tags_inside_a_tenant(scene: BrokersWithUsers) -> None:
    scene.grant(*tenant_lines("shop"))
    shop = enter(scene, "shop")
    good(call(shop, "MAILBOX.CREATE", name="orders"))
    for tag in ("other", "mine", "other"):
        good(shop.request("$mq9.AI.MSG.SEND.orders", b"m", header_block(tags=tag)))
    for name, tags in (("fixed", MINE), ("free", ["mine"])):
        reply = call(shop, "MSG.FETCH.orders", group_name=name, tags=tags)
        assert [each["msg_id"] for each in reply["messages"]] == [2]
    groups = call(shop, "MAILBOX.INFO.orders")["groups"]
    assert [(each["lag"], each["unacked"]) for each in groups] == [(1, 1), (3, 1)]


@pytest.mark.long
def test_long_backlog_holds_back_no_other_message() -> None:
    wanted = 2 * GROUP_LAG_COUNT_MAX
    box = TaggedBox(max_mailbox_messages=wanted + 4000)
    with closing(box.broker):
        box.fetch(MINE)
        for sent in range(500, wanted + 1, 500):
            box.send(*["other", "mine"] * 500)
            box.broker.advance(1)
            assert box.summary()["lag"] == min(sent, GROUP_LAG_COUNT_MAX)
        assert max(len(each.ranges) for each in box.group.tiers) < GROUP_LAG_COUNT_MAX + 200
        assert box.drain() == list(range(2, 2 * wanted + 1, 2))
