"""Inputs and results with fields and files (mq9-files)."""

import json

from mq9.common.config.limits import SUBTASK_CHECK_S, TASK_FILES_MAX
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes
from tests.mailbox.writing.large_files import File


def listed(*files: File) -> str:
    return ",".join(f"{each.header} {each.mailbox}" for each in files)


def test_files_pass_down_and_up_without_a_copy(desk: TaskMailboxes) -> None:
    first, second = (File().put(desk.eve) for _ in range(2))
    parent = desk.start(files=listed(first, second))
    child = desk.child(parent, headers={"mq9-files": listed(second)})
    assert child["headers"]["mq9-files"] == listed(second)
    report = File("talk").put(desk.boss)
    done = f"MSG.DONE.talk.{child['fence']}-{child['msg_id']}"
    good(
        desk.boss.command(done, {"report": report.reference()}, header_block(files=listed(report)))
    )
    for _ in range(2):  # the reply is lost
        good(
            desk.update(
                parent,
                "completed",
                header_block(files=listed(report), msg_id="one"),
                result=[report.reference()],
            )
        )
    desk.restart()
    desk.wait(3 * SUBTASK_CHECK_S)
    assert desk.status(child)["code"] == "TASK_NOT_FOUND"
    assert desk.status(parent)["result_files"]
    assert all(each.exists(desk.eve) for each in (first, second, report))
    desk.check_nothing_stays()


def test_files_follow_a_task_to_the_next_agent(desk: TaskMailboxes) -> None:
    file = File().put(desk.boss)
    good(send(desk.boss, files=listed(file), alternatives="talk", start_within=1))
    desk.wait(2)
    good(desk.boss.command("MAILBOX.REMOVE.box"))
    desk.wait(4000)
    assert file.exists(desk.boss)
    good(desk.update(desk.take("talk"), "completed"))
    desk.check_nothing_stays()


def test_invalid_lists_of_files_are_refused(desk: TaskMailboxes) -> None:
    file = File().put(desk.eve)
    for value in (listed(File()), listed(file, File("talk")), f"{file.id} 2 box"):
        assert send(desk.eve, files=value)["code"] == "OBJECT_NOT_FOUND"
    for value in (
        "x",
        listed(file) + "~token",
        listed(*[File() for _ in range(TASK_FILES_MAX + 1)]),
    ):
        assert send(desk.eve, files=value)["code"] == "INVALID_HEADER"
    assert desk.eve.send("box", b"no task", files=listed(file))["code"] == "INVALID_HEADER"
    desk.check_nothing_stays()


def test_content_policy_reads_each_file(desk: TaskMailboxes) -> None:
    desk.grant("eve may send box", "check box card=reject")
    clean, card = File().put(desk.eve), File("talk", (b"4111 1111 1111 1111",)).put(desk.boss)
    assert send(desk.eve, files=listed(clean, card))["code"] == "POLICY_VIOLATION"
    assert (
        "must name each"
        in send(desk.eve, json.dumps([card.reference()]).encode(), files=listed(clean))["error"]
    )
    run = desk.start(json.dumps([clean.reference()]).encode(), files=listed(clean))
    assert (
        desk.update(run, "completed", header_block(files=listed(card)), result=1)["code"]
        == "POLICY_VIOLATION"
    )
    assert (
        "must name each"
        in desk.update(
            run, "completed", header_block(files=listed(clean)), result=card.reference()
        )["error"]
    )
