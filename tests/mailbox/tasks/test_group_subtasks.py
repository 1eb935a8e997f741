"""The caller of a task group sees the questions of the subtasks of its tasks."""

from typing import Any

from broker_node.storage.interface import Table
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes


def begin(desk: TaskMailboxes) -> tuple[str, list[Reply]]:
    """The subject of TASKGROUP.GET for a group of two tasks, and their runs."""
    group = good(desk.eve.command("TASKGROUP.CREATE.box", {"count": 2}))["group"]
    for index in range(2):
        good(send(desk.eve, task_group=f"{group}.{index}"))
    return f"TASKGROUP.GET.box.{group}", desk.ready()


def questions(desk: TaskMailboxes, subject: str, **body: Any) -> list[Reply]:
    """Those in all pages."""
    found, after = [], 0
    while (
        reply := good(desk.eve.command(subject, {"questions_after": after, "limit": 2, **body}))
    )["next_question"] != after:
        found += reply["questions"]
        after = reply["next_question"]
    return found


def test_each_open_question_of_a_descendant_is_listed_once(desk: TaskMailboxes) -> None:
    subject, (parent, single) = begin(desk)
    child = desk.child(parent)
    good(desk.ask(desk.child(child, "other"), "deep?"))
    good(desk.ask(single, "own?"))
    good(desk.ask(child, "child?", choices=["yes"]))
    desk.restart()
    deep, own, near = questions(desk, subject, subtasks=True)
    assert (
        questions(desk, subject) == [own] == [{"index": 1, "task": single["task"], "generation": 3}]
    )
    assert (deep["index"], deep["task"], "generation" in deep) == (0, parent["task"], False)
    assert (deep["question"]["question"], near["question"]["choices"]) == ("deep?", ["yes"])
    good(desk.answer(parent, "yes", id=near["question"]["id"]))
    assert questions(desk, subject, subtasks=True) == [deep, own]
    good(desk.update(parent, "failed"))
    assert questions(desk, subject, subtasks=True) == [own]
    good(desk.call("CANCEL", single))
    desk.check_nothing_stays()
    assert not desk.host.broker.store.keys(Table.TASK_GROUP, b"", b"\xff" * 9, 1)


def test_question_of_a_descendant_ends_only_a_wait_for_it(desk: TaskMailboxes) -> None:
    subject, (parent, _) = begin(desk)
    caller, body = desk.eve, {"questions_after": 0, "max_wait_ms": 10_000}
    child = desk.child(parent)
    plain, wide = caller.publish(subject, body), caller.publish(subject, body | {"subtasks": True})
    good(desk.ask(child))
    assert (caller.decode(plain), len(caller.decode(wide)["questions"])) == ({}, 1)
