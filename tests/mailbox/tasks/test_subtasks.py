"""Subtasks: the same child for the same call, cancellation, the tree, rights and limits."""

import pytest

from mq9.common.config.limits import SUBTASK_CHECK_S, SUBTASK_DEPTH_MAX, SUBTASKS_MAX
from tests.cluster.in_process_cluster import SLOTS
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import fetch, send
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes


def test_same_call_finds_a_child_that_has_long_ended(desk: TaskMailboxes) -> None:
    parent = desk.start()
    assert desk.call(
        "SUBMIT", parent, "boss", fence=parent["fence"], key="k", sends=[{"to": "talk"}], probe=True
    ) == {"error": ""}
    child = desk.child(parent)
    good(desk.update(child, "completed", result=42))
    good(desk.ask(parent))
    desk.restart()
    desk.wait(3 * SUBTASK_CHECK_S)
    good(desk.answer(parent, "go"))
    assert desk.submit(parent)["code"] == "DELIVERY_LOST"
    parent = desk.take()
    again = desk.submit(parent)
    assert (again["task"], again["duplicate"], desk.status(again)["result"]) == (
        child["task"],
        True,
        42,
    )
    assert fetch(desk.boss, box="talk") == []
    good(desk.update(parent, "completed"))
    desk.wait(2 * SUBTASK_CHECK_S)
    assert desk.status(child)["code"] == "TASK_NOT_FOUND"
    assert desk.tree(parent)[1]["state"] == "completed"
    desk.check_nothing_stays()


def test_calls_at_the_same_time_start_one_child(desk: TaskMailboxes) -> None:
    parent, worker = desk.start(), desk.boss
    body = {"fence": parent["fence"], "key": "k", "sends": [{"to": "talk"}]}
    replies = [worker.publish(f"TASK.SUBMIT.box.{parent['task']}", body) for _ in range(2)]
    desk.host.loop.run()
    assert [worker.decode(each)["task"] for each in replies] == [
        each["task"] for each in fetch(worker, box="talk")
    ] * 2


@pytest.mark.parametrize("end", ["canceled", "completed", "deadline", "removed"])
def test_end_of_the_parent_cancels_all_descendants(desk: TaskMailboxes, end: str) -> None:
    parent = desk.start(ttl=60)
    good(desk.boss.command("MAILBOX.CREATE", {"name": "kept"}))
    child = desk.child(parent, "kept")
    grandchild = desk.child(child, "kept")
    good(desk.ask(child))
    if end == "removed":
        good(desk.boss.command("MAILBOX.REMOVE.box"))
        desk.wait(SUBTASK_CHECK_S)
    elif end == "deadline":
        desk.wait(60)
    else:
        good(desk.call("CANCEL", parent) if end == "canceled" else desk.update(parent, end))
    assert [desk.status(each)["state"] for each in (child, grandchild)] == ["canceled"] * 2
    assert desk.submit(grandchild)["code"] == "TASK_ENDED"
    desk.check_nothing_stays()


def test_cancellation_continues_after_a_restart() -> None:
    with TaskMailboxes() as desk:
        parent = desk.start()
        child = desk.child(parent)
        desk.eve.publish(f"TASK.CANCEL.box.{parent['task']}")
        desk.host.broker.close()  # it commits, and runs no timer
        desk.restart()
        assert desk.status(child)["state"] == "working"
        desk.host.advance(2)
        assert desk.status(child)["state"] == "canceled"


def test_tree_survives_a_merge_and_a_split() -> None:
    with TaskMailboxes(is_cluster=True) as desk:
        parent = desk.start()
        child = desk.child(parent)
        desk.system.reshape({range(SLOTS): "a"})
        good(desk.ask(desk.child(child, "other")))
        desk.system.reshape({range(slot, slot + 1): "ab"[slot % 2] for slot in range(SLOTS)})
        good(desk.answer(parent, 1))
        good(desk.call("CANCEL", parent))
        assert [each["state"] for each in desk.tree(parent)] == ["canceled"] * 3


def test_caller_reads_the_tree_without_the_ids(desk: TaskMailboxes) -> None:
    parent = desk.start()
    child = desk.child(parent)
    good(
        desk.update(
            desk.child(child, "other", "deep"), "failed", reason="broken", traceback="line 7"
        )
    )
    root, first, second = desk.tree(parent)
    assert (root["node"], first["parent"], second["parent"]) == ("", "", first["node"])
    assert (second["mail_address"], second["key"], second["reason"]) == ("other", "deep", "broken")
    assert [each["state"] for each in second["times"]] == ["submitted", "working", "failed"]
    assert ["task" in each for each in (root, first, second)] == [True, False, False]
    assert desk.tree(parent, "boss")[1]["task"] == child["task"]
    assert [each.get("parent") for each in desk.tree(child, "boss")] == [None, ""]
    assert desk.call("TREE", child)["code"] == "FORBIDDEN"
    assert desk.call("TREE", parent, after="x")["code"] == "INVALID_REQUEST"


def test_refused_calls_start_nothing(desk: TaskMailboxes) -> None:
    good(desk.boss.command("MAILBOX.UPDATE.box", {"key_limit": 1}))
    parent = desk.start(fair_key="acme")
    desk.grant("eve may send, receive box")
    assert desk.submit(parent, user="eve")["code"] == "FORBIDDEN"
    assert desk.submit(parent, "missing")["code"] == "MAILBOX_NOT_FOUND"
    assert desk.submit(parent, key="")["code"] == "INVALID_REQUEST"
    assert desk.submit(parent, headers={"mq9-alternatives": "other"})["code"] == "INVALID_HEADER"
    assert (
        "could never start" in desk.submit(parent, "box", headers={"mq9-fair-key": "acme"})["error"]
    )
    assert len(desk.tree(parent)) == 1
    foreign = send(desk.boss, to="talk")["task"]
    assert desk.submit(parent, headers={"mq9-task": foreign})["task"] != foreign


def test_depth_is_limited() -> None:
    with TaskMailboxes() as desk:
        run = desk.start()
        for _ in range(SUBTASK_DEPTH_MAX):
            run = desk.child(run)
        assert desk.submit(run)["code"] == "LIMIT_EXCEEDED"


@pytest.mark.slow
def test_full_tree_is_read_and_canceled_in_short_iterations() -> None:
    with TaskMailboxes() as desk:
        parent = desk.start()
        child = desk.child(parent)
        for number in range(SUBTASKS_MAX - 1):
            good(desk.submit(parent, key=f"{number:0256}"))
        assert desk.submit(parent, key="more")["code"] == "LIMIT_EXCEEDED"
        extra = good(desk.submit(child, "other"))
        assert fetch(desk.boss, box="other") == []
        assert "more than" in desk.status(extra)["reason"]
        with desk.short_iterations():
            good(desk.call("CANCEL", parent))
            first = desk.call("TREE", parent)
            nodes = first["tasks"] + desk.call("TREE", parent, after=first["next"])["tasks"]
        assert [each["state"] for each in nodes] == ["canceled"] * (SUBTASKS_MAX + 1)
        desk.check_nothing_stays()
