"""Tasks that a guard has quarantined."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from broker_node.access.rules.policy import OPERATOR
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import Reply, payloads
from tests.policy.guards import ScriptedGuard
from tests.policy.policy_mailboxes import PolicyMailboxes, desk
from tests.policy.samples import CARD

__all__ = ["desk"]  # a fixture

TEXT = "please quarantine"
GUARD = "guard=shield into=review"
LINE = f"{GUARD} unless=boss"
GENERATED_ID = "1" + "0" * 31


@pytest.fixture(autouse=True)
def guard(desk: PolicyMailboxes) -> Iterator[ScriptedGuard]:
    with closing(ScriptedGuard(desk.host)) as running:
        desk.use(LINE, "eve may receive >")
        yield running


def submit(desk: PolicyMailboxes, **headers: Any) -> Reply:
    return good(desk.offer(TEXT, header_block(task="new", **headers))) | {"mail_address": "box"}


def messages(desk: PolicyMailboxes, address: str) -> list[Reply]:
    desk.host.advance(0.1)
    return list(desk.request("boss", f"MSG.QUERY.{address}", {"encoding": "text"})["messages"])


@pytest.mark.parametrize("msg_id", ["order-7", GENERATED_ID])
def test_held_task_runs_once_after_its_release(desk: PolicyMailboxes, msg_id: str) -> None:
    task = submit(desk, msg_id=msg_id, tags="please", priority="urgent")
    again = submit(desk, msg_id=msg_id)
    assert (again["task"], again["quarantined"], task["quarantined"]) == (task["task"], True, True)
    status = desk.status(task, details=True, why=True)
    assert (status["state"], status["waiting"]["code"]) == ("submitted", "quarantined")
    assert "please" not in f"{status} {desk.request('boss', 'TASK.LIST.box', {'why': True})}"
    assert desk.ready() == messages(desk, "box") == []
    [letter] = messages(desk, "review")
    assert (letter["payload"], letter["headers"]["mq9-dead-letter-task"]) == (TEXT, task["task"])

    good(desk.call("RETRY", task, "boss"))
    assert desk.call("RETRY", task, "boss")["code"] == "TASK_CHANGED"
    assert submit(desk, msg_id=msg_id)["task"] == task["task"]
    [run] = desk.ready()
    assert (run["task"], run["payload"], run["priority"]) == (task["task"], TEXT, "urgent")
    assert desk.status(task, details=True)["input"]["payload"] == TEXT
    good(desk.update(run, "completed", result=1))
    assert desk.tags(task) == ["please", "policy:guard"]
    assert desk.ready() == messages(desk, "review") == []


def test_caller_cannot_release_its_task(desk: PolicyMailboxes) -> None:
    task = submit(desk, alternatives="talk", start_within=1)
    replies = [
        desk.call("RETRY", task),
        desk.call("MOVE", task, delay=1),
        desk.call("CORRECT", task),
        desk.call("UPDATE", task, if_generation=1, state="input-required"),
        desk.offer("fine", header_block(task=task["task"])),
    ]
    codes = ["FORBIDDEN", "TASK_CHANGED", "TASK_CHANGED", "INVALID_REQUEST", "INVALID_REQUEST"]
    assert [each.get("code") for each in replies] == codes
    good(desk.signal(task, "go"))
    desk.wait(2)
    assert desk.status(task)["generation"] == 1
    assert desk.ready() == desk.ready("talk") == []


def test_reviewer_needs_the_quarantine(desk: PolicyMailboxes) -> None:
    task = submit(desk)
    desk.use(f"{GUARD} unless=eve")
    assert desk.call("RETRY", task)["code"] == "FORBIDDEN"
    desk.use(f"{GUARD} unless=eve,boss", "eve may receive review")
    letter = desk.take("review")
    refusal = desk.ack(letter, "done", sends=[{"to": "box", "payload": TEXT}])
    assert "release it with TASK.RETRY" in refusal["error"]
    good(desk.call("RETRY", task))
    assert payloads(desk.ready()) == [TEXT]


@pytest.mark.parametrize("state", ["canceled", "rejected", "failed"])
def test_task_that_ends_unreleased_leaves_nothing(desk: PolicyMailboxes, state: str) -> None:
    task = submit(desk, ttl=3)
    [letter] = messages(desk, "review")
    if state == "canceled":
        good(desk.call("CANCEL", task))
    elif state == "rejected":
        good(desk.boss.command(f"MSG.DELETE.review.{letter['msg_id']}"))
    desk.wait(1)
    assert desk.status(task)["state"] == state
    assert "does not have the input" in desk.call("RETRY", task)["error"]
    assert desk.ready() == messages(desk, "review") == []
    good(desk.call("DELETE", task, "boss"))
    assert desk.info("box")["bytes"] == 0


def test_purge_of_the_quarantine_rejects_its_tasks(desk: PolicyMailboxes) -> None:
    tasks = [submit(desk), submit(desk)]
    assert len(messages(desk, "review")) == 2
    good(desk.boss.command("MAILBOX.PURGE.review", {"what": "messages"}))
    assert messages(desk, "review") == []
    assert [desk.status(each)["state"] for each in tasks] == ["rejected"] * 2


def test_concurrent_repeats_hold_one_task(desk: PolicyMailboxes) -> None:
    eve, header = desk.eve, header_block(task="new", msg_id=GENERATED_ID)
    subjects = [eve.publish("MSG.SEND.box", TEXT.encode(), header) for _ in range(3)]
    [letter] = messages(desk, "review")
    task_id = letter["headers"]["mq9-dead-letter-task"]
    assert [eve.decode(each)["task"] for each in subjects] == [task_id] * 3


def test_conversation_gets_the_input_at_the_release(desk: PolicyMailboxes) -> None:
    desk.grant("eve may send, receive >", f"check > {LINE}")
    good(desk.eve.send("talk", b"an earlier text"))
    task = submit(desk, session="talk", context=1024)
    assert TEXT not in str(messages(desk, "talk"))
    good(desk.call("RETRY", task, "boss"))
    assert payloads(messages(desk, "talk")).count(TEXT) == 1
    assert "earlier" in desk.take()["headers"]["mq9-context"]


def test_task_group_waits_for_the_review(desk: PolicyMailboxes) -> None:
    group = good(desk.eve.command("TASKGROUP.CREATE.box", {"count": 2}))["group"]
    first, second, again = (submit(desk, task_group=f"{group}.{each}") for each in (0, 1, 1))
    assert again["task"] == second["task"]
    good(desk.call("RETRY", first, "boss"))
    good(desk.update(desk.take(), "completed"))
    good(desk.eve.command(f"TASKGROUP.CANCEL.box.{group}"))
    desk.wait(1)
    assert [desk.status(each)["state"] for each in (first, second)] == ["completed", "canceled"]
    assert messages(desk, "review") == []


def test_outage_holds_a_task_for_the_operator(desk: PolicyMailboxes) -> None:
    desk.use("guard=absent guard-down=quarantine into=review")
    task = submit(desk)
    operator = desk.host.client()
    operator.access = desk.host.broker.access.access_of(OPERATOR, "127.0.0.1")
    good(operator.command(f"TASK.RETRY.box.{task['task']}", {}))
    assert [each["tags"] for each in desk.ready()] == [["policy:unguarded"]]


def test_other_tasks_are_rejected(desk: PolicyMailboxes) -> None:
    desk.use(f"{GUARD} card=quarantine")
    run = desk.start()
    item = {"to": "box", "payload": TEXT, "headers": {"mq9-task": "new"}}
    replies = [
        desk.offer(CARD, header_block(task="new")),
        desk.offer(TEXT, header_block(task="new", delay=5)),
        desk.offer(TEXT, header_block(task="new", msg_id="a", signal='{"name": "go"}')),
        desk.offer(TEXT, header_block(task=run["task"])),
        desk.submit(run, "box", payload=TEXT),
        desk.update(run, "completed", sends=[item]),
    ]
    assert [each.get("code") for each in replies] == ["POLICY_VIOLATION"] * len(replies)


def test_held_task_survives_a_restart(desk: PolicyMailboxes, guard: ScriptedGuard) -> None:
    task = submit(desk, msg_id=GENERATED_ID)
    guard.close()
    desk.restart()
    assert submit(desk, msg_id=GENERATED_ID)["task"] == task["task"]
    assert desk.ready() == []
    good(desk.call("RETRY", task, "boss"))
    assert payloads(desk.ready()) == [TEXT]
