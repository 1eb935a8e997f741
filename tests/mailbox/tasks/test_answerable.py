"""TASK.FIND with `answerable`: the open questions that a user may answer."""

from typing import Any

from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes
from tests.support.asking import Family
from tests.support.later import open_scene
from tests.support.tenants import key_of, tenant_lines, user_line


def inbox(desk: TaskMailboxes, user: str = "eve", **body: Any) -> list[Reply]:
    tasks: list[Reply] = []
    pages = [None]
    for after in pages:
        page = good(
            desk.client(user).command("TASK.FIND", {"answerable": True, "after": after, **body})
        )
        tasks += page["tasks"]
        pages += [page["next"]] if "next" in page else []
    return tasks


def texts(tasks: list[Reply]) -> list[str]:
    return sorted(each["question"] for task in tasks for each in task["questions"])


def ask_as_task_of_boss(desk: TaskMailboxes, question: str, **form: Any) -> Reply:
    good(send(desk.boss, b"work"))
    run = desk.take()
    good(desk.ask(run, question, **form))
    return run


def test_sender_finds_her_questions_and_no_other_task(desk: TaskMailboxes) -> None:
    hers = ask_as_task_of_boss(desk, "for eve", approvers=["eve"], type="boolean")
    others = ask_as_task_of_boss(desk, "for boss", approvers=["boss"])
    for_all = ask_as_task_of_boss(desk, "for all")
    good(desk.ask(desk.start(), "of her task"))
    desk.restart()

    assert texts(inbox(desk)) == texts(inbox(desk, limit=1)) == ["for eve", "of her task"]
    assert texts(inbox(desk, "boss")) == ["for all", "for boss", "of her task"]
    assert texts(inbox(desk, id=for_all["task"])) == ["for all"]
    assert inbox(desk, id=for_all["task"][:-1]) == inbox(desk, id=others["task"]) == []
    assert desk.eve.command("TASK.FIND", {})["code"] == "FORBIDDEN"
    assert desk.eve.command("TASK.LIST.box", {"answerable": True})["code"] == "FORBIDDEN"
    refused = desk.eve.command("TASK.FIND", {"answerable": True, "state": "failed"})
    assert refused["code"] == "INVALID_REQUEST"

    (task,) = inbox(desk, id=hers["task"])
    (question,) = task["questions"]
    assert (question["approvers"], question["type"]) == (["eve"], "boolean")
    good(desk.answer(task, True, id=question["id"]))
    assert texts(inbox(desk)) == ["of her task"]
    desk.grant("eve may receive box")
    assert inbox(desk) == []


def test_question_of_a_subtask_appears_once(desk: TaskMailboxes) -> None:
    good(send(desk.boss, b"work"))
    parent = desk.take()
    child = desk.child(parent)
    good(desk.ask(child, approvers=["eve"]))
    assert [each["task"] for each in inbox(desk)] == [parent["task"]]
    desk.grant("eve may send box", "eve may send talk")
    assert [each["task"] for each in inbox(desk)] == [child["task"]]
    good(desk.call("CANCEL", parent, "boss"))
    desk.wait(1)
    assert inbox(desk) == []
    desk.check_nothing_stays()


def test_member_of_a_tenant_gets_short_names() -> None:
    with open_scene("server") as scene:
        sender = user_line("ana", "acme").replace("groups=", "groups=finance,")
        scene.grant(*tenant_lines("acme", "other"), sender, "ana never receive, manage >")
        for address in ("acme.jobs", "other.jobs"):
            boss = scene.client("boss")
            good(boss.command("MAILBOX.CREATE", {"name": address}))
            good(send(boss, to=address))
            family = Family(boss.command, address, f"{address}.children")
            family.ask(address, approvers=["group:finance"])
        ana = scene.connect(key_of("ana"))
        (task,) = good(ana.request("$mq9.AI.TASK.FIND", b'{"answerable":true}'))["tasks"]
        (question,) = task["questions"]
        assert (task["mail_address"], question["mail_address"]) == ("jobs.children",) * 2
        good(ana.request(f"$mq9.AI.TASK.ANSWER.jobs.children.{task['task']}", b'{"answer":1}'))
