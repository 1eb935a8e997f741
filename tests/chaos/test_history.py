"""The control tests of all tests with faults: `compare` detects each kind of violation, and reports none
without a violation."""

import pytest

from tests.chaos.history import (
    Ack,
    Content,
    Delete,
    FirstFetch,
    History,
    KeyedSend,
    Register,
    Send,
    body_of,
    compare,
)


@pytest.fixture
def history() -> History:
    """Three messages in `box`, the third without a reply; an acknowledgement, a key, a delete, an agent."""
    history = History()
    for number in (1, 2, 3):
        history.on_request(b"send%d" % number, Send("box", f"m{number}"))
    history.on_request(b"ack", Ack("box", "group", (1,)))
    history.on_request(b"key", KeyedSend("notes", "key", 7))
    history.on_request(b"plain", Send("notes", "plain"))
    history.on_request(b"delete", Delete("notes", "plain"))
    history.on_request(b"agent", Register("agent", is_unregister=False))
    history.on_request(b"fetch", FirstFetch("late", "group"))
    for reply_subject, body in {
        b"send1": b'{"error":"","msg_id":1}',
        b"send2": b'{"error":"","msg_id":2}',
        b"ack": b'{"error":""}',
        b"key": b'{"error":"","msg_id":1}',
        b"plain": b'{"error":"","msg_id":2}',
        b"delete": b'{"error":"","deleted":true}',
        b"agent": b'{"error":""}',
        b"fetch": b'{"error":"","messages":[{"msg_id":5}]}',
    }.items():
        history.on_reply(reply_subject, body)
    return history


def correct_content() -> Content:
    """The content of a server that keeps every guarantee."""
    return Content(
        messages={"box": [(1, text("m1")), (2, text("m2"))], "notes": [(1, text("key#7"))]},
        offered={"box group": [2], "late group": [5, 6]},
        agents=["agent"],
        resent={"box m1": 1},
    )


def text(name: str) -> str:
    return body_of(name).decode()


def test_correct_content_has_no_errors(history: History) -> None:
    result = compare(history.guarantees(), correct_content())
    assert not result.has_errors, str(result)
    assert (result.attempted, result.acknowledged, result.found, result.unknown) == (4, 3, 3, 1)


def test_message_without_reply_may_exist(history: History) -> None:
    content = correct_content()
    content.messages["box"].append((3, text("m3")))
    content.offered["box group"].append(3)
    assert not compare(history.guarantees(), content).has_errors


@pytest.mark.parametrize(
    ("column", "place", "value"),
    [
        ("lost", "box", [(1, text("m1"))]),
        ("lost", "notes", []),
        ("lost", "notes", [(1, text("key#6"))]),
        ("duplicated", "box", [(1, text("m1")), (2, text("m2")), (9, text("m2"))]),
        ("duplicated", "box", [(1, text("m1")), (4, text("m2"))]),
        ("duplicated", "notes", [(1, text("key#7")), (2, text("key#7"))]),
        ("unexpected", "box", [(1, text("m1")), (2, text("m2")[:-1] + "!")]),
        ("unexpected", "box", [(1, text("m1")), (2, text("m2")), (8, text("m8"))]),
        ("unexpected", "notes", [(1, text("key#7")), (2, text("plain"))]),
    ],
)
def test_violation_in_mailbox_is_detected(
    history: History, column: str, place: str, value: list[tuple[int, str]]
) -> None:
    content = correct_content()
    content.messages[place] = value
    assert getattr(compare(history.guarantees(), content), column) >= 1


@pytest.mark.parametrize(
    ("column", "place", "value"),
    [
        ("redelivered", "box group", [1, 2]),
        ("missed", "box group", []),
        ("redelivered", "late group", [4, 5]),
    ],
)
def test_violation_in_group_is_detected(
    history: History, column: str, place: str, value: list[int]
) -> None:
    content = correct_content()
    content.offered[place] = value
    assert getattr(compare(history.guarantees(), content), column) == 1


def test_lost_and_unknown_agents_are_detected(history: History) -> None:
    content = correct_content()
    content.agents = ["stranger"]
    result = compare(history.guarantees(), content)
    assert (result.lost, result.unexpected) == (1, 1)


def test_second_send_with_another_id_is_detected(history: History) -> None:
    content = correct_content()
    content.resent = {"box m1": 3}
    assert compare(history.guarantees(), content).duplicated == 1


def test_guarantees_follow_from_earlier_replies_only(history: History) -> None:
    """After a power cut, the replies that clients received before it count."""
    guarantees = history.guarantees({b"send1": {"msg_id": 1}})
    content = Content(messages={"box": [(1, text("m1"))]}, offered={"box group": [1]})
    result = compare(guarantees, content)
    assert not result.has_errors
    assert (result.acknowledged, result.unknown) == (1, 2)
