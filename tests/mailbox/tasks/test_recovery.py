"""A retry repeats no finished work: in a task group, after a clean-up, and from a dead letter."""

import random

import pytest

from broker_node.storage.interface import Table
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_groups import fill, status
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes

REFUND = {"kind": "cleanup", "name": "refund"}


def read_to_the_end(
    desk: TaskMailboxes, group: str, *, after: int = 0, limit: int = 100
) -> list[tuple[str, str]]:
    """The ends of a group that has ended. It stops where the clients of all releases stop."""
    ends = []
    while True:
        page = good(status(desk.eve, group, after=after, limit=limit))
        ends += [(each["task"], each["state"]) for each in page["tasks"]]
        if page["ended"] and (not page["tasks"] or page["next"] >= page["sent"]):
            return ends
        assert page["next"] > after
        after = page["next"]


def check_no_group_stays(desk: TaskMailboxes) -> None:
    desk.check_nothing_stays()
    assert not desk.host.broker.store.keys(Table.TASK_GROUP, b"", b"\xff" * 64, 1)


@pytest.mark.slow
def test_group_lists_the_latest_end_of_each_task(desk: TaskMailboxes) -> None:
    group, chance = fill(desk.eve, 6), random.Random(1)
    latest: dict[str, str] = {}
    cursor = 0
    while runs := desk.ready():
        assert not status(desk.eve, group, limit=0)["ended"]
        chance.shuffle(runs)
        for run in runs:
            latest[run["task"]] = chance.choice(("failed", "rejected", "completed"))
            good(desk.update(run, latest[run["task"]]))
        assert status(desk.eve, group, limit=0)["ended"]
        assert read_to_the_end(desk, group, after=cursor) == list(latest.items())[-len(runs) :]
        for limit in (1, 4, 100):
            assert read_to_the_end(desk, group, limit=limit) == list(latest.items())
        cursor = status(desk.eve, group)["next"]
        for run in [each for each in runs if latest[each["task"]] != "completed"]:
            good(desk.call("RETRY", run))
            del latest[run["task"]]
        assert [each["task"] for each in status(desk.eve, group)["tasks"]] == list(latest)
    desk.restart()
    assert cursor > 6
    assert status(desk.eve, group)["states"] == {"completed": 6}
    check_no_group_stays(desk)


@pytest.mark.slow
def test_many_retries_leave_no_row_of_a_group() -> None:
    with TaskMailboxes() as desk:
        group = fill(desk.eve, 1)
        for _ in range(410):  # more than one step of the deletion
            good(desk.update(run := desk.take(), "failed"))
            good(desk.call("RETRY", run))
        desk.wait(8 * 86_400)
        good(desk.eve.command(f"TASKGROUP.CANCEL.box.{group}"))
        assert read_to_the_end(desk, group) == [(run["task"], "canceled")]
        check_no_group_stays(desk)


def test_restart_begins_a_round_also_without_steps(desk: TaskMailboxes) -> None:
    good(desk.update(run := desk.start(), "failed"))
    good(desk.call("RETRY", run, from_step=""))
    run = desk.take()
    assert (desk.status(run, fence=run["fence"])["steps"], desk.steps(run)["round"]) == (1, 1)
    good(desk.store(run, {"kind": "subtask", "name": "review"}, "publish", state="failed"))
    good(desk.call("RETRY", run, from_step="publish"))
    assert (desk.steps(run)["round"], [row["round"] for row in desk.steps(run)["steps"]]) == (
        2,
        [1],
    )


def fail_with_its_cleanup(desk: TaskMailboxes, run: Reply) -> Reply:
    good(desk.store(run, REFUND, "charge", state="failed"))
    good(desk.update(cleanup := desk.take(run["mail_address"]), "failed"))
    return cleanup


def test_task_does_not_start_over_after_a_failed_cleanup(desk: TaskMailboxes) -> None:
    cleanup = fail_with_its_cleanup(desk, run := desk.start())
    assert "compensation task has failed" in desk.call("RETRY", run)["error"]
    good(desk.call("RETRY", cleanup))
    good(desk.update(desk.take(), "completed"))
    good(desk.call("RETRY", run))
    cleanup = fail_with_its_cleanup(desk, desk.take())
    generation = desk.status(run)["generation"]
    good(desk.call("DECIDE", run, "boss", decision="waive", if_generation=generation))
    good(desk.call("RETRY", run, from_step=""))
    assert "has run again" in desk.call("RETRY", cleanup)["error"]


def test_subtask_does_not_start_over_after_a_failed_cleanup(desk: TaskMailboxes) -> None:
    child = desk.child(parent := desk.start())
    fail_with_its_cleanup(desk, child)
    good(desk.update(parent, "failed"))
    good(desk.call("RETRY", parent))
    good(desk.submit(desk.take()))
    assert not desk.ready("talk")
    assert "compensation task has failed" in desk.status(child)["reason"]
    assert desk.steps(child)["count"] == 2


@pytest.mark.parametrize("work", ["step", "subtask", None])
def test_letter_with_stored_work_needs_allow_new(desk: TaskMailboxes, work: str | None) -> None:
    run = desk.start()
    if work:
        good(desk.store(run, "charge") if work == "step" else desk.submit(run))
    good(desk.ack(run, "dead"))
    desk.wait(1)
    letter, sends = (
        desk.take("letters"),
        [{"to": "box", "payload": "work", "headers": {"mq9-task": "new"}}],
    )
    if work:
        assert "would repeat the finished steps" in desk.ack(letter, "done", sends=sends)["error"]
    assert good(desk.ack(letter, "done", sends=sends, allow_new=bool(work)))["tasks"] != [
        run["task"]
    ]
