"""Who may answer a question, and the record of who has."""

from __future__ import annotations

import json
from typing import Any

from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes


def answered(run: Reply) -> dict[str, Any]:
    """The record that the worker gets, without its time."""
    record: dict[str, Any] = json.loads(run["headers"]["mq9-answered"])
    assert record.pop("time_ms") > 0
    return record


def users(desk: TaskMailboxes, task: Reply) -> list[str]:
    return [each.get("user", "") for each in desk.status(task, answers=True)["answers"]]


def test_only_an_approver_answers_and_the_task_names_her(desk: TaskMailboxes) -> None:
    run = desk.start()
    assert desk.status(run, answers=True)["answers"] == []
    good(desk.ask(run, approvers=["boss"], refusal="amount is no number"))
    desk.restart()
    form = {"approvers": ["boss"], "refusal": "amount is no number"}
    assert desk.status(run)["events"][-1]["ask"] == form
    assert desk.answer(run, True, on_behalf_of="boss")["code"] == "FORBIDDEN"
    assert send(desk.eve, b"yes", task=run["task"])["code"] == "FORBIDDEN"
    good(desk.call("ANSWER", run, "boss", answer=True, on_behalf_of="Zoë"))
    desk.restart()
    run = desk.take()
    assert run["headers"]["mq9-answered"].isascii()
    assert answered(run) == {"user": "boss", "on_behalf_of": "Zoë"}
    (record,) = desk.status(run, why=True)["answers"]
    assert record == json.loads(run["headers"]["mq9-answered"]) | {"generation": 4}


def test_earlier_message_waits_behind_the_approval_and_answers_an_open_question(
    desk: TaskMailboxes,
) -> None:
    run = desk.start()
    good(send(desk.eve, b"early", task=run["task"], on_behalf_of="Bob"))
    good(desk.ask(run, approvers=["boss"]))
    assert (desk.ready(), users(desk, run)) == ([], [])
    good(desk.call("ANSWER", run, "boss", answer=True))
    run = desk.take()
    assert (run["payload"], answered(run)) == ("true", {"user": "boss"})
    good(desk.ask(run))
    run = desk.take()
    assert (run["payload"], answered(run)) == ("early", {"user": "eve", "on_behalf_of": "Bob"})
    assert users(desk, run) == ["boss", "eve"]
