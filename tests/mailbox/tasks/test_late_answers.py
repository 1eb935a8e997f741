"""No answer counts for a question that was asked after it was sent."""

from typing import Any

import pytest

from mq9.protocol.consent import QuestionForm, is_approval
from mq9.protocol.shown_questions import ShownQuestions
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes, payloads

NEEDS_ID = "an approval needs the id of its question"


def second_question(desk: TaskMailboxes, question: Any = "why?", **form: Any) -> Reply:
    run = desk.start()
    good(desk.ask(run, type="boolean"))
    good(desk.answer(run, True, msg_id="first"))
    run = desk.take()
    good(desk.ask(run, question, **form))
    return run


def form_with(field: dict[str, Any]) -> QuestionForm:
    return QuestionForm("object", schema={"type": "object", "properties": {"genehmigt": field}})


def test_earlier_message_answers_no_question(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(send(desk.eve, b"yes", task=run["task"]))
    good(desk.ask(run))
    assert desk.ready() == []
    desk.restart()
    assert (desk.ready(), desk.status(run)["state"]) == ([], "input-required")
    generation = desk.status(run)["generation"]
    skipped = desk.call("UPDATE", run, "boss", if_generation=generation, state="working")
    assert "waits for an answer" in skipped["error"]
    good(desk.answer(run, "no"))
    (run,) = desk.ready()
    assert run["payload"] == '"no"'
    good(desk.update(run, "completed"))
    desk.check_nothing_stays()


def test_second_yes_waits_while_the_default_answers(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.ask(run, type="boolean"))
    for _ in range(2):
        good(send(desk.eve, b"true", task=run["task"], type="json"))
    good(desk.ask(desk.take(), type="boolean", timeout_ms=1000, default=False))
    assert desk.ready() == []
    desk.host.advance(3)
    assert payloads(desk.ready()) == ["false"]


def test_later_approval_needs_its_id_on_each_way(desk: TaskMailboxes) -> None:
    run = second_question(desk, type="boolean")
    desk.restart()
    generation = desk.status(run)["generation"]
    headers: dict[str, Any] = {"task": run["task"], "type": "json"}
    refusals = [
        desk.answer(run, True),
        desk.answer(run, False, msg_id="second"),
        send(desk.eve, b"true", **headers),
        send(desk.eve, b"true", **headers, if_generation=generation, unseen="true"),
    ]
    assert [NEEDS_ID in each["error"] for each in refusals] == [True] * 4
    good(desk.answer(run, True, msg_id="first"))  # A repetition succeeds, and has no effect.
    assert desk.ready() == []
    good(desk.answer(run, False, msg_id="second", id=f".{generation}"))
    assert payloads(desk.ready()) == ["false"]


def test_later_text_needs_no_id_unless_it_says_yes(desk: TaskMailboxes) -> None:
    run = second_question(desk)
    assert NEEDS_ID in desk.answer(run, "Yes.")["error"]
    assert NEEDS_ID in send(desk.eve, b"x", task=run["task"], sealed="1 0123456789abcdef")["error"]
    good(desk.answer(run, "Oslo"))
    good(desk.ask(desk.take(), type="string"))
    good(desk.answer(run, "yes"))


def test_later_choice_needs_its_id_in_any_language(desk: TaskMailboxes) -> None:
    run = second_question(desk, choices=["ja", "nein"])
    assert NEEDS_ID in desk.answer(run, "ja")["error"]
    good(desk.answer(run, "ja", id=f".{desk.status(run)['generation']}"))


def test_review_of_a_tool_call_needs_its_id(desk: TaskMailboxes) -> None:
    run = second_question(desk, {"action_requests": []})
    answer = b'{"decisions":[{"type":"approve"}]}'
    assert NEEDS_ID in send(desk.eve, answer, task=run["task"], type="json")["error"]


def test_repeated_yes_approves_no_other_subtask(desk: TaskMailboxes) -> None:
    root = desk.start()
    for box in ("talk", "other"):
        good(desk.ask(desk.child(root, box, key=box), type="boolean"))
    first, second = desk.status(root, questions_mark="")["questions"]
    good(desk.answer(root, True, msg_id="once", id=first["id"]))
    assert NEEDS_ID in desk.answer(root, True)["error"]
    # A gateway repeats a request with the id of the question that it has shown meanwhile.
    good(desk.answer(root, True, msg_id="once", id=second["id"]))
    assert (payloads(desk.ready("talk")), desk.ready("other")) == (["true"], [])
    good(desk.answer(root, False, id=second["id"]))
    assert payloads(desk.ready("other")) == ["false"]


@pytest.mark.parametrize(
    ("form", "answer", "expected"),
    [
        (QuestionForm("boolean"), False, True),
        (QuestionForm(schema={"type": "boolean"}), None, True),
        (QuestionForm("string", approvers=["ana"]), "red", True),
        (QuestionForm(choices=["approve", "later"]), "later", True),
        (QuestionForm("object"), {"approved": True}, True),
        (QuestionForm(), '{"approve": "yes"}', True),
        (QuestionForm(), "no", False),
        (QuestionForm("string"), "yes", False),
        (QuestionForm(choices=["pay", "reject"]), "pay", True),
        (QuestionForm("string", choices=["ja", "nein"]), "ja", True),
        (QuestionForm(schema={"enum": [1, 2]}), None, True),
        (form_with({"type": "boolean"}), None, True),
        (form_with({"type": ["boolean", "null"]}), None, True),
        (form_with({"anyOf": [{"enum": ["ja", "nein"]}, {"type": "null"}]}), None, True),
        (form_with({"type": "string", "default": {"type": "boolean"}}), None, False),
        (QuestionForm("object", schema={"$defs": {"Wahl": {"enum": ["ja"]}}}), None, True),
        (QuestionForm("object", schema={"properties": {"enum": {"type": "string"}}}), None, False),
        (QuestionForm("object"), {"urgent": True}, False),
    ],
)
def test_what_counts_as_an_approval(form: QuestionForm, answer: object, expected: bool) -> None:
    assert is_approval("Refund?", form, answer) is expected


def test_gateway_knows_only_the_questions_that_it_has_shown() -> None:
    shown, child = ShownQuestions(), "0123456789abcdef"
    for each in (".7", ".3", f"{child}.4", "1800000000000"):
        shown.add("t", each)
    assert all(shown.has("t", each) for each in (".7", f"{0:016}.7", f"{child}.4"))
    assert not any(shown.has("t", each) for each in (".8", f"{child}.5", "f" * 16 + ".1", ""))
    assert not shown.has("other", ".3")
