"""A webhook announces each new question once. The clock is simulated."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from mq9.common.net.http_post import Outcome
from tests.features.webhooks.recorded_calls import FAILED, RecordingSender, Seen
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes

QUESTIONS = {
    "events": ["task.question_asked"],
    "console_url": "https://mq9.example/console/#/tasks",
}


class AnnouncedMailboxes(TaskMailboxes):
    def __init__(self, is_cluster: bool) -> None:
        self.sender = RecordingSender(())
        super().__init__(is_cluster)

    def restart(self) -> None:
        super().restart()
        for broker in self.brokers:
            self.sender.attach(broker)

    def set_webhook(self, **fields: Any) -> Reply:
        return self.boss.command("WEBHOOK.SET.box", {"url": "https://chat.example/", **fields})

    def calls_in(self, seconds: float) -> list[Seen]:
        self.host.advance(seconds)
        return self.sender.take()


@pytest.fixture(params=["server", pytest.param("cluster", marks=pytest.mark.slow)])
def site(request: pytest.FixtureRequest) -> Iterator[AnnouncedMailboxes]:
    with AnnouncedMailboxes(request.param == "cluster") as site:
        yield site


def test_new_question_is_announced_once_without_its_content(site: AnnouncedMailboxes) -> None:
    good(site.ask(site.start(), "earlier"))
    site.calls_in(0.1)
    webhook = good(site.set_webhook(**QUESTIONS))["webhook"]
    assert webhook["console_url"] == "https://mq9.example"
    run = site.start()
    good(site.ask(run, "secret", choices=["secret"]))

    (call,) = site.calls_in(1)
    assert json.loads(call.call.body)["type"] == "task.question_asked"
    link = f"https://mq9.example/console/#/question/box/{run['task']}"
    assert call.data == {"mail_address": "box", "task": run["task"], "id": ".3", "url": link}
    site.restart()
    good(site.answer(run, "secret", id=call.data["id"]))
    assert site.calls_in(2) == []  # Work waits, but this webhook is only for questions.
    good(site.ask(site.take()))
    assert [each.call_id != call.call_id for each in site.calls_in(1)] == [True]


def test_link_names_the_tenant_of_a_short_address() -> None:
    with AnnouncedMailboxes(is_cluster=False) as site:
        site.grant("tenant acme prefix=always", "boss may send, receive, manage acme.>")
        good(site.boss.command("MAILBOX.CREATE", {"name": "acme.jobs"}))
        good(site.boss.command("WEBHOOK.SET.acme.jobs", {"url": "https://a.example/", **QUESTIONS}))
        task = "t" * 26
        asking = {"if_generation": 0, "state": "input-required"}
        good(site.boss.command(f"TASK.UPDATE.acme.jobs.{task}", asking))
        (call,) = site.calls_in(1)
        assert call.data["url"] == f"https://mq9.example/console/#/question/jobs/{task}/acme"


def test_failed_call_for_an_open_question_survives_a_restart(
    site: AnnouncedMailboxes,
) -> None:
    good(site.set_webhook(**QUESTIONS))
    site.sender.outcome = FAILED
    first, second = site.start(), site.start()
    good(site.ask(first))
    (failed,) = site.calls_in(1)
    good(site.ask(second))
    good(site.answer(second, "soon"))
    site.sender.outcome = Outcome("", 204)
    site.restart()
    assert [each.call_id for each in site.calls_in(6)] == [failed.call_id]


def test_keyed_question_is_not_announced_for_each_run(site: AnnouncedMailboxes) -> None:
    good(site.set_webhook(**QUESTIONS))
    run = site.start()
    for _ in range(3):
        wait = {"until_ms": site.steps(run, limit=1)["now_ms"] + 1000}
        good(site.update(run, "input-required", event="why?", question_key="k", wait=wait))
        site.host.advance(2)
        run = site.take()
    assert len(site.sender.take()) == 1


def test_questions_of_subtasks_are_announced_once(site: AnnouncedMailboxes) -> None:
    good(site.set_webhook(**QUESTIONS))
    parent = site.start()
    far, near = site.child(parent), site.child(parent, "box", "near")
    good(site.ask(far))
    good(site.ask(near))
    tasks = [each.data["task"] for each in site.calls_in(1)]
    assert sorted(tasks) == sorted([parent["task"], near["task"]])


def test_questions_need_their_event_and_the_console(site: AnnouncedMailboxes) -> None:
    invalid: list[dict[str, Any]] = [
        {"events": []},
        {"events": ["question"]},
        {"events": QUESTIONS["events"]},
        {"console_url": "https://mq9.example"},
        QUESTIONS | {"console_url": "javascript:alert(1)"},
    ]
    for fields in invalid:
        assert site.set_webhook(**fields)["code"] == "INVALID_REQUEST"
    run = site.start()
    assert "events" not in good(site.set_webhook())["webhook"]
    good(site.ask(run))
    assert site.calls_in(1) == []
