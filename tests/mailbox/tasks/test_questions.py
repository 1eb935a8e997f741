"""Questions with choices, a type or a deadline, also those of descendants."""

from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes


def test_wrong_answer_leaves_the_question_open(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.ask(run, choices=[True, 2, "no"]))
    desk.restart()
    assert desk.status(run)["events"][-1]["ask"] == {"choices": [True, 2, "no"]}
    for wrong in (1, "true", None):
        assert 'must be one of true, 2, "no"' in desk.answer(run, wrong)["error"]
    assert send(desk.eve, b"no", task=run["task"], type="bytes")["code"] == "INVALID_REQUEST"
    good(send(desk.eve, b"no", task=run["task"], default="true"))
    run = desk.take()
    assert "mq9-default" not in run["headers"]
    good(desk.ask(run, type="boolean"))
    assert "of the type boolean" in send(desk.eve, b"false", task=run["task"])["error"]
    good(desk.approve(run, False))
    assert desk.answer(run, True)["code"] == "TASK_CHANGED"
    assert desk.take()["payload"] == "false"


def test_invalid_forms_are_refused(desk: TaskMailboxes) -> None:
    run = desk.start()
    forms = [
        {"choices": []},
        {"choices": [0] * 101},
        {"choices": ["x" * 20_000]},
        {"type": "date"},
        {"default": None},
    ]
    for form in (
        *forms,
        {"timeout_ms": 0},
        {"timeout_ms": 1 << 70},
        {"type": "string", "choices": [1]},
    ):
        assert desk.ask(run, **form)["code"] == "INVALID_REQUEST"
    assert desk.update(run, "completed", ask={})["code"] == "INVALID_REQUEST"


def test_deadline_gives_the_default_or_fails_the_task(desk: TaskMailboxes) -> None:
    run = desk.start(priority="urgent")
    good(desk.ask(run, type="boolean", timeout_ms=30_000, default=None))
    desk.restart()
    desk.wait(20)
    assert desk.status(run)["state"] == "input-required"
    desk.wait(10)
    run = desk.take()
    assert (run["payload"], run["headers"]["mq9-default"], run["priority"]) == (
        "null",
        "true",
        "urgent",
    )
    good(desk.ask(run, timeout_ms=1000))
    good(desk.answer(run, "in time"))
    desk.wait(2)
    good(desk.ask(desk.take(), timeout_ms=1000))
    desk.wait(2)
    assert desk.status(run)["reason"] == "nobody has answered the question in time"


def test_stream_reports_each_open_question_once(desk: TaskMailboxes) -> None:
    parent, reader = desk.start(), desk.eve
    child = desk.child(parent)
    grandchild = desk.child(child, "other")
    waiting = reader.publish(
        f"TASK.STREAM.box.{parent['task']}", {"questions": True, "max_wait_ms": 9000}
    )
    good(desk.ask(grandchild, "refund?", choices=["yes", "no"]))
    (item,) = reader.decode(waiting)["parts"]
    question = item["value"]
    assert (item["kind"], question["question"], question["choices"]) == (
        "question",
        "refund?",
        ["yes", "no"],
    )
    assert desk.tree(parent)[2]["question"] == question
    good(desk.ask(parent, "sure?"))
    desk.restart()
    assert desk.call("STREAM", parent)["parts"] == []
    (own,) = desk.call("STREAM", parent, questions=True, after=item["cursor"])["parts"]
    assert own["value"]["question"] == "sure?"
    assert "must be one of" in desk.answer(parent, "maybe", id=question["id"])["error"]
    for _ in range(2):  # the reply is lost
        good(desk.answer(parent, "no", "one"))
    late = desk.answer(parent, "yes", id=question["id"])
    assert (late["code"], grandchild["task"] in late["error"]) == ("TASK_CHANGED", False)
    assert desk.take("other")["payload"] == '"no"'
    assert desk.call("STREAM", parent, questions=True)["parts"] == [own]


def test_answer_needs_the_grant_of_the_submitter(desk: TaskMailboxes) -> None:
    desk.grant("eve may send, receive box", "eve may send talk")
    parent = desk.start()
    first, second = (desk.child(parent, key=key, user="eve") for key in "ab")
    good(desk.ask(first))
    desk.grant("eve may send box")
    good(desk.ask(second))
    assert desk.answer(parent, 1)["code"] == "FORBIDDEN"
    assert ["question" in each for each in desk.tree(parent)] == [False, True, False]
    assert (
        desk.answer(desk.start(), 1, id=desk.tree(parent)[1]["question"]["id"])["code"]
        == "INVALID_REQUEST"
    )


def test_content_policy_applies_in_both_directions(desk: TaskMailboxes) -> None:
    card, parent = "4111 1111 1111 1111", desk.start()
    first, second = (desk.child(parent, key=key) for key in "ab")
    desk.grant("eve may send box", "check box card=reject")
    good(desk.ask(first, card))
    good(desk.ask(second))
    assert ["question" in each for each in desk.tree(parent)] == [False, False, True]
    assert desk.ask(parent, choices=[card])["code"] == "POLICY_VIOLATION"
    for box in ("box", "talk"):
        desk.grant("eve may send box", f"check {box} card=reject")
        assert desk.answer(parent, card)["code"] == "POLICY_VIOLATION"
    good(desk.answer(parent, "fine"))


def test_each_cursor_continues_behind_its_item(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.call("EMIT", run, "boss", fence=run["fence"], number=1, parts=["a", "b"]))
    good(desk.ask(desk.child(run)))
    items = desk.call("STREAM", run, questions=True)["parts"]
    assert [each["kind"] for each in items] == ["part", "part", "question"]
    for count, item in enumerate(items, 1):
        assert (
            desk.call("STREAM", run, questions=True, after=item["cursor"])["parts"] == items[count:]
        )
    assert desk.call("STREAM", run, cursors=True)["parts"] == items[:2]


def test_schema_is_stored_unless_it_is_unusable(desk: TaskMailboxes) -> None:
    run, schema = desk.start(), {"required": ["verdict"], "maximum": 2**60 + 1}
    good(desk.ask(run, schema=schema))
    desk.restart()
    assert desk.status(run)["events"][-1]["ask"] == {"schema": schema}
    for unusable in ("text", {"description": "x" * 20_000}):
        good(desk.answer(run, {}))
        good(desk.ask(run := desk.take(), type="object", schema=unusable))
        assert desk.status(run)["events"][-1]["ask"] == {"type": "object"}
