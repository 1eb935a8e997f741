"""A late answer learns what came first, and a client learns in advance that it may not answer."""

from typing import Any

import pytest

from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes
from tests.mailbox.tasks.test_keyed_questions import asked

__all__ = ["asked"]  # a fixture
type Asked = tuple[Reply, Reply, str]
NO_EFFECT = "this answer had no effect: "


def ask(desk: TaskMailboxes, root: Reply, run: Reply, text: str = "why?", **form: Any) -> str:
    """Returns the id of the question."""
    good(desk.ask(run, text, **form))
    (question,) = desk.status(root, questions_mark="")["questions"]
    return str(question["id"])


def late(desk: TaskMailboxes, root: Reply, question: str | None) -> tuple[str, str]:
    reply = desk.answer(root, "late", id=question)
    assert reply["error"].startswith(NO_EFFECT), reply
    return reply["code"], reply["error"].removeprefix(NO_EFFECT)


def test_late_answer_names_who_answered_its_question(desk: TaskMailboxes) -> None:
    run = desk.start()
    first = ask(desk, run, run)
    good(desk.approve(run, "so", "boss"))
    assert late(desk, run, first) == ("TASK_CHANGED", "boss has answered first")
    assert late(desk, run, None)[1] == "the task asks nothing, and boss has given the last answer"
    second = ask(desk, run, desk.take())
    good(desk.approve(run, "so", "eve"))
    good(desk.update(desk.take(), "completed"))
    desk.restart()
    assert late(desk, run, first) == ("TASK_ENDED", "boss has answered first")
    assert late(desk, run, second) == ("TASK_ENDED", "eve has answered first")
    by_send = send(desk.eve, b"late", task=run["task"], if_generation=first[1:])
    assert (by_send["code"], by_send["error"]) == (
        "TASK_ENDED",
        f"{NO_EFFECT}boss has answered first",
    )


def test_message_that_is_no_answer_keeps_its_error(desk: TaskMailboxes) -> None:
    run = desk.start()
    ask(desk, run, run)
    assert "has changed" in send(desk.eve, b"x", task=run["task"], if_generation=1)["error"]
    good(desk.call("CANCEL", run))
    assert "has ended: canceled" in send(desk.eve, b"x", task=run["task"])["error"]


@pytest.mark.parametrize(
    ("default", "cause"),
    [
        ({}, "the question has expired"),
        ({"default": 1}, "the deadline's default has answered first"),
    ],
)
def test_late_answer_names_the_deadline(desk: TaskMailboxes, default: Reply, cause: str) -> None:
    run = desk.start()
    question = ask(desk, run, run, timeout_ms=1000, **default)
    desk.wait(2)
    assert late(desk, run, question)[1] == cause


def test_answer_after_a_retry_is_not_taken_for_the_first(desk: TaskMailboxes) -> None:
    run = desk.start()
    question = ask(desk, run, run)
    good(desk.call("CANCEL", run))
    good(desk.call("RETRY", run))
    ask(desk, run, desk.take())
    good(desk.approve(run, "so", "boss"))
    assert late(desk, run, question)[1] == "the task has ended without an answer, as canceled"


def test_late_answer_hides_the_id_of_a_subtask(desk: TaskMailboxes) -> None:
    parent = desk.start()
    question = ask(desk, parent, desk.child(parent))
    good(desk.approve(parent, "a secret", "boss"))
    good(desk.update(desk.take("talk"), "completed"))
    assert late(desk, parent, question) == ("TASK_CHANGED", "boss has answered first")
    assert "boss has given the last answer" in late(desk, parent, None)[1]


def test_late_answer_to_a_keyed_question(desk: TaskMailboxes, asked: Asked) -> None:
    root, _, question = asked
    good(desk.call("ANSWER", root, "boss", answer=True, id=question))
    assert late(desk, root, question) == ("TASK_CHANGED", "boss has answered first")


def test_late_answer_to_a_withdrawn_question(desk: TaskMailboxes, asked: Asked) -> None:
    root, run, question = asked
    desk.park_for(run, 60)
    assert late(desk, root, question)[1] == "the question is closed"


def test_late_answer_to_a_replaced_question(desk: TaskMailboxes, asked: Asked) -> None:
    root, run, question = asked
    ask(desk, root, run, "Something else?")
    good(desk.approve(root, "so", "boss"))
    assert late(desk, root, question)[1] == "the task has asked another question instead"


def test_refusal_for_an_anonymous_client_has_no_name(desk: TaskMailboxes) -> None:
    run = desk.start()
    question = ask(desk, run, run)
    good(desk.approve(run, "so", "boss"))
    desk.grant("anonymous may send box")
    body = {"answer": "late", "id": question}
    reply = desk.client("anonymous").command(f"TASK.ANSWER.box.{run['task']}", body)
    assert reply["error"] == f"{NO_EFFECT}somebody has answered first"


def test_client_without_a_grant_learns_nothing(desk: TaskMailboxes) -> None:
    run = desk.start()
    question = ask(desk, run, run)
    good(desk.approve(run, "so", "boss"))
    desk.grant("eve may send talk")
    by_send = send(desk.eve, b"late", task=run["task"], if_generation=question[1:])
    for reply in (desk.answer(run, "late", id=question), by_send):
        assert (reply["code"], "boss" in reply["error"]) == ("FORBIDDEN", False)


def rights(desk: TaskMailboxes, run: Reply, user: str) -> set[bool]:
    """What TASK.GET and TASK.TREE say about the user's right to answer."""
    replies = good(desk.call("GET", run, user, why=True)), desk.tree(run, user)[0]["question"]
    return {each.get("may_answer", True) for each in replies}


def test_replies_say_who_may_not_answer(desk: TaskMailboxes) -> None:
    run = desk.start()
    ask(desk, run, run, approvers=["boss"])
    assert (rights(desk, run, "eve"), rights(desk, run, "boss")) == ({False}, {True})
    good(desk.approve(run, "so", "boss"))
    ask(desk, run, desk.take())
    assert rights(desk, run, "eve") == {True}
    desk.grant("eve may receive box")
    assert rights(desk, run, "eve") == {False}
    assert desk.approve(run)["code"] == "FORBIDDEN"
