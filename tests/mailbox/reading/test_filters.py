"""Messages that a reader with tags does not want take no memory, and are read once."""

from typing import Any

import pytest

from broker_node.mailbox.state.filters import FILTERS_KEPT
from mq9.common.config.limits import FAIR_GAPS_MAX, SCAN_ROWS, UNACKED_PER_GROUP_MAX
from tests.mailbox.reading.tagged import TaggedBox, box

__all__ = ["box"]

OTHERS = ["other"] * 200
FEW_READS = 10


@pytest.mark.parametrize(
    ("options", "others", "mine"),
    [
        ({}, {}, {}),
        ({}, {"priority": "urgent"}, {"priority": "low"}),
        ({}, {"task": "new"}, {"task": "new"}),
        ({"overtake_limit": 2}, {}, {}),
        ({"key_limit": 1}, {"fair_key": "a"}, {"fair_key": "b"}),
    ],
    ids=["plain", "priorities", "tasks", "overtake limit", "key limit"],
)
def test_other_messages_take_no_memory_and_are_read_once(
    box: TaggedBox, options: dict[str, Any], others: dict[str, Any], mine: dict[str, Any]
) -> None:
    box.command("MAILBOX.UPDATE.box", **options)
    box.send(*OTHERS, **others)
    assert box.fetch("mine") == []
    for _ in range(3):
        box.take_reads()
        msg_id = box.send("mine", **mine)
        assert box.drain("mine") == [msg_id]
        assert box.take_reads() < FEW_READS
    assert (box.summary()["unacked"], box.summary()["lag"]) == (0, len(OTHERS))
    assert box.fetch("other", 1) == [1]


def test_reader_without_a_group_reads_other_messages_once(box: TaggedBox) -> None:
    first_id = box.send(*OTHERS, "mine")
    box.send(*OTHERS)
    assert box.fetch("mine", group="", from_id=1) == [first_id]
    box.take_reads()
    assert box.fetch("mine", group="", from_id=first_id + 1) == []
    last_id = box.send("mine")
    assert box.fetch("mine", group="", from_id=1) == [first_id, last_id]
    assert box.take_reads() < FEW_READS


def test_returned_messages_of_other_members_are_read_once(box: TaggedBox) -> None:
    box.send("mine", *OTHERS)
    box.ack(box.fetch("other"), nack=True)
    assert box.fetch("mine") == [1]
    box.take_reads()
    box.ack([1], nack=True)
    assert box.fetch("mine") == [1]
    assert box.take_reads() < FEW_READS


def test_filter_finds_many_messages_that_return_behind_it(box: TaggedBox) -> None:
    box.send(*OTHERS)
    for _ in range(3):
        msg_ids = box.fetch("other")
        assert msg_ids == list(range(1, len(OTHERS) + 1))
        box.ack(msg_ids[::-1], nack=True)


def test_restart_does_not_load_the_backlog_of_other_tags(box: TaggedBox) -> None:
    msg_id = box.send(*OTHERS, "mine")
    box.ack(box.fetch("mine"), outcome="retry", delay=5)
    box.restart()
    assert box.fetch("mine") == []
    assert box.summary()["unacked"] == 1
    box.broker.advance(6)
    assert box.fetch("mine") == [msg_id]


def test_members_with_different_tags_raise_the_floor_together(box: TaggedBox) -> None:
    last_id = box.send(*"ab" * 20)
    assert len(box.drain("b")) == len(box.drain("a")) == 20
    assert max(box.group.floors) == last_id
    assert not any(cursor.ranges for cursor in box.group.tiers)


@pytest.mark.slow
def test_search_keeps_its_position_among_many_filters(box: TaggedBox) -> None:
    msg_id = box.send(*["other"] * 2 * SCAN_ROWS, "mine")
    assert box.fetch("other", 1) == [1]
    box.take_reads()
    reply = box.client.publish("MSG.FETCH.box", {"group_name": "g", "tags": "mine"})
    for number in range(FILTERS_KEPT):
        box.group.ensure_filters().position_of((b"%d" % number,))
    box.broker.loop.run()
    assert [each["msg_id"] for each in box.client.decode(reply)["messages"]] == [msg_id]
    assert box.take_reads() < msg_id + FEW_READS


@pytest.mark.long
def test_reader_continues_past_the_limits_of_a_group(box: TaggedBox) -> None:
    for _ in range(max(UNACKED_PER_GROUP_MAX, FAIR_GAPS_MAX) // 500 + 2):
        box.send(*["other", "mine"] * 500)
        assert len(box.drain("mine")) == 500
    box.restart()
    msg_id = box.send("mine")
    assert box.drain("mine") == [msg_id]
    assert box.fetch(count=2) == [1, 3]
