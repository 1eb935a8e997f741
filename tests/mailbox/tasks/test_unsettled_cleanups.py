"""No retry repeats work whose compensation has neither succeeded nor been waived."""

from collections.abc import Callable

import pytest

from mq9.common.config.features import SETTLED_CLEANUPS
from mq9.common.config.limits import SUBTASK_CHECK_S
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.journals import REFUND, cleanup_of
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes

REFUSED = "NOT_COMPENSATED"
# For each state of a compensation: what happens to its running task.
ENDS: dict[str, Callable[[TaskMailboxes, Reply], object]] = {
    "failed": lambda desk, run: good(desk.ack(run, "dead")),
    "canceled": lambda desk, run: good(desk.call("CANCEL", run, "boss")),
    "lost": lambda desk, run: (desk.update(run, "failed"), good(desk.call("DELETE", run, "boss"))),
}


def charge_and_cancel(desk: TaskMailboxes, run: Reply) -> Reply:
    """Cancel a task after its charge, and return the run of its compensation."""
    good(desk.store(run, "look", REFUND, "charge", "ship"))
    desk.park_for(run, 600)
    good(desk.call("CANCEL", run, "boss"))
    return cleanup_of(desk, run)


def waive(desk: TaskMailboxes, task: Reply, user: str = "boss") -> Reply:
    generation = desk.status(task)["generation"]
    return desk.call("DECIDE", task, user, decision="waive", if_generation=generation)


def compensation(desk: TaskMailboxes, task: Reply) -> str | None:
    return desk.status(task, why=True).get("compensation")


def set_level(desk: TaskMailboxes, level: int) -> None:
    for each in desk.brokers:
        each.feature_level = level


@pytest.mark.parametrize("state", ENDS)
def test_no_way_starts_over_until_a_waiver(desk: TaskMailboxes, state: str) -> None:
    ENDS[state](desk, charge_and_cancel(desk, run := desk.start()))
    desk.restart()
    listed = good(desk.boss.command("TASK.LIST.box", {"id": run["task"], "why": True}))["tasks"]
    assert [compensation(desk, run), listed[0]["compensation"]] == [state, state]

    for from_step in (None, "", 1, "look", "refund", "charge", 3):
        reply = desk.call("RETRY", run, from_step=from_step)
        assert reply["code"] == REFUSED, from_step
    assert "mq9 task compensate" in reply["error"]
    assert "mq9 task waive" in reply["error"]
    header = header_block(retry='{"from_step":""}')
    assert desk.call("CORRECT", run, header=header)["code"] == REFUSED
    bulk = {"action": "retry", "from_step": "", "filter": {"id": run["task"], "state": "canceled"}}
    reply = good(desk.boss.command("TASK.BULK.box", bulk))
    while "next" in reply:
        reply = good(desk.boss.command("TASK.BULK.box", bulk | {"after": reply["next"]}))
    assert [each["code"] for each in reply["failures"]] == [REFUSED]

    assert waive(desk, run, "eve")["code"] == "FORBIDDEN"
    good(waive(desk, run))
    assert "is waived" in waive(desk, run)["error"]
    desk.restart()
    assert compensation(desk, run) == "waived"
    good(desk.call("RETRY", run))
    assert desk.steps(run)["count"] == 0
    assert [each["by"] for each in desk.status(run, details=True)["waivers"]] == ["boss"]
    assert "waivers" not in desk.call("GET", run, details=True)

    ENDS[state](desk, charge_and_cancel(desk, desk.take()))
    assert desk.call("RETRY", run)["code"] == REFUSED  # A waiver is for one end.


def test_later_step_stays_possible(desk: TaskMailboxes) -> None:
    ENDS["failed"](desk, charge_and_cancel(desk, run := desk.start()))
    good(desk.call("RETRY", run, from_step="ship"))
    good(desk.store(desk.take(), REFUND, "book", "mail", state="failed"))
    ENDS["failed"](desk, cleanup_of(desk, run))
    assert desk.call("RETRY", run, from_step="book")["code"] == REFUSED
    good(desk.call("RETRY", run, from_step="mail"))


def test_open_compensation_is_canceled_before_a_waiver(desk: TaskMailboxes) -> None:
    cleanup = charge_and_cancel(desk, run := desk.start())
    assert compensation(desk, run) == "open"
    assert desk.call("RETRY", run, from_step="ship")["code"] == "UNAVAILABLE"
    assert "cancel it first" in waive(desk, run)["error"]
    ENDS["canceled"](desk, cleanup)
    good(waive(desk, run))


def test_success_outlasts_the_compensation_task(desk: TaskMailboxes) -> None:
    ENDS["canceled"](desk, cleanup := charge_and_cancel(desk, run := desk.start()))
    good(desk.call("RETRY", cleanup, "boss"))
    good(desk.update(cleanup_of(desk, run), "completed"))
    good(desk.call("DELETE", cleanup, "boss"))
    assert "is completed" in waive(desk, run)["error"]
    good(desk.call("RETRY", run))
    assert compensation(desk, run) is None
    good(desk.update(desk.take(), "completed"))
    desk.check_nothing_stays()


def parent_of_uncompensated_child(desk: TaskMailboxes) -> tuple[Reply, Reply, Reply]:
    child = desk.child(parent := desk.start())
    good(desk.store(parent, {"kind": "subtask", "name": "pay"}, "mail"))
    ENDS["canceled"](desk, cleanup := charge_and_cancel(desk, child))
    good(desk.update(parent, "failed"))
    desk.wait(1)
    return parent, child, cleanup


@pytest.mark.parametrize("remedy", ["compensate", "waive child", "waive parent"])
def test_parent_does_not_start_over(desk: TaskMailboxes, remedy: str) -> None:
    parent, child, cleanup = parent_of_uncompensated_child(desk)
    assert desk.tree(parent)[1]["compensation"] == "canceled"
    for from_step in ("", "pay"):
        assert "subtask in talk" in desk.call("RETRY", parent, from_step=from_step)["error"]
    if remedy == "compensate":
        good(desk.call("RETRY", cleanup, "boss"))
        assert desk.call("RETRY", parent, from_step="")["code"] == "UNAVAILABLE"
        good(desk.update(cleanup_of(desk, child), "completed"))
    else:
        good(waive(desk, child if remedy == "waive child" else parent))
    good(desk.call("RETRY", parent, from_step=""))


def test_restarted_subtask_fails_until_a_waiver(desk: TaskMailboxes) -> None:
    parent, child, _ = parent_of_uncompensated_child(desk)
    good(desk.call("RETRY", parent, from_step="mail"))
    good(desk.submit(parent := desk.take()))
    assert desk.ready("talk") == []
    assert "mq9 task waive" in desk.status(child)["reason"]
    good(waive(desk, child))
    good(desk.call("RETRY", child, "boss"))
    assert (desk.take("talk")["task"], desk.steps(child)["count"]) == (child["task"], 0)


def test_restarted_subtask_respects_its_own_subtasks(desk: TaskMailboxes) -> None:
    child = desk.child(parent := desk.start())
    ENDS["failed"](desk, charge_and_cancel(desk, desk.child(child, "other")))
    good(desk.store(child, REFUND, state="failed"))
    good(desk.update(cleanup_of(desk, child), "completed"))
    good(desk.update(parent, "failed"))
    good(desk.call("RETRY", parent))
    good(desk.submit(desk.take()))
    assert desk.ready("talk") == []
    assert "subtask in other has failed" in desk.status(child)["reason"]


@pytest.mark.parametrize("is_removed", [False, True])
def test_subtask_of_the_earlier_release_is_asked(is_removed: bool) -> None:
    with TaskMailboxes(is_cluster=True) as desk:
        set_level(desk, SETTLED_CLEANUPS - 1)
        parent, child, _ = parent_of_uncompensated_child(desk)
        assert "compensation" not in desk.tree(parent)[1]
        assert desk.call("RETRY", child, "boss", from_step="")["code"] == REFUSED
        assert waive(desk, child)["code"] == "UNAVAILABLE"
        if is_removed:
            good(desk.boss.command("MAILBOX.REMOVE.talk"))

        set_level(desk, SETTLED_CLEANUPS)
        assert desk.call("RETRY", parent, from_step="")["code"] == "UNAVAILABLE"
        desk.host.loop.advance(0.1)
        reply = desk.call("RETRY", parent, from_step="")
        assert reply.get("code") == (None if is_removed else REFUSED)


def test_parent_without_compensations_starts_over(desk: TaskMailboxes) -> None:
    desk.child(parent := desk.start())
    good(desk.call("CANCEL", parent))
    desk.wait(1)
    assert "it has no compensation" in waive(desk, parent)["error"]
    good(desk.call("RETRY", parent, from_step=""))


@pytest.mark.parametrize("end", ["completed", "failed"])
def test_released_descendant_reports_its_compensation(desk: TaskMailboxes, end: str) -> None:
    child = desk.child(parent := desk.start())
    good(desk.store(grandchild := desk.child(child, "other"), REFUND, "charge", state="failed"))
    good(desk.update(child, "completed"))  # It has caught the failure, and releases its subtask.
    good(desk.update(parent, "failed"))
    cleanup = cleanup_of(desk, grandchild)
    desk.wait(1)
    good(desk.update(cleanup, end))
    reply = desk.call("RETRY", parent, from_step="")
    assert reply.get("code") == (None if end == "completed" else REFUSED)


def test_compensation_that_vanishes_while_open_is_lost(desk: TaskMailboxes) -> None:
    charge_and_cancel(desk, desk.child(parent := desk.start()))
    good(desk.update(parent, "failed"))
    good(desk.boss.command("MAILBOX.REMOVE.talk"))
    desk.call("RETRY", parent, from_step="")  # In a cluster, the reply of the mailbox comes later.
    desk.wait(1)
    assert desk.call("RETRY", parent, from_step="")["code"] == REFUSED


def test_failed_compensation_lives_as_long_as_its_task(desk: TaskMailboxes) -> None:
    parent, child, cleanup = parent_of_uncompensated_child(desk)
    desk.wait(3 * SUBTASK_CHECK_S)
    good(desk.call("RETRY", cleanup, "boss"))
    good(desk.update(cleanup_of(desk, child), "failed"))
    assert desk.tree(parent)[1]["compensation"] == "failed"
    desk.check_nothing_stays()
