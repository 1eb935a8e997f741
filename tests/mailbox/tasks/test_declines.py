"""A task that one worker cannot open goes to the others, and fails when all have refused it."""

from mq9.testing.broker import InProcessClient
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import fetch, send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes


def refuse(worker: InProcessClient, reason: str = "NOT_SEALED: no key") -> Reply:
    (run,) = fetch(worker)
    ack = {"group_name": "g", "msg_id": run["msg_id"], "fence": run["fence"]}
    good(worker.command("MSG.ACK.box", ack | {"outcome": "dead", "reason": reason}))
    return run | {"mail_address": "box"}


def submit_sealed(desk: TaskMailboxes) -> None:
    good(send(desk.eve, b"\4envelope", sealed="1 0123456789abcdef"))


def test_task_waits_for_a_busy_worker(desk: TaskMailboxes) -> None:
    desk.start()
    submit_sealed(desk)
    outdated = desk.client("boss")
    task = refuse(outdated)
    for _ in range(3):
        assert not fetch(outdated)
        desk.wait(10)
    assert not desk.status(task).get("failed_attempts")
    assert desk.take()["task"] == task["task"]


def test_refusal_of_the_last_worker_is_final(desk: TaskMailboxes) -> None:
    last = desk.client("boss")
    good(send(desk.eve, b"work"))
    assert fetch(last)
    submit_sealed(desk)
    refuse(desk.client("boss"))
    task = refuse(last)
    assert "mq9-restarted" in task["headers"]
    assert desk.status(task)["state"] == "failed"


def test_task_fails_if_the_other_worker_stays_away(desk: TaskMailboxes) -> None:
    good(desk.update(desk.start(), "completed"))
    submit_sealed(desk)
    outdated = desk.client("boss")
    refuse(outdated)
    assert not fetch(outdated)
    desk.wait(1)
    assert desk.status(refuse(outdated))["state"] == "failed"


def test_other_reasons_are_final_at_once(desk: TaskMailboxes) -> None:
    desk.start()
    submit_sealed(desk)
    assert desk.status(refuse(desk.client("boss"), "nonsense"))["state"] == "failed"
