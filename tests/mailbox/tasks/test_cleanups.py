"""A task with a step of the kind `cleanup` that ends without a result opens a clean-up task."""

from collections.abc import Callable

import pytest

from mq9.common.config.limits import CLEANUP_PAUSE_S, SUBTASK_CHECK_S
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import fetch, send
from tests.mailbox.tasks.journals import REFUND, cleanup_of
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes
from tests.mailbox.writing.large_files import File

ENDS: dict[str, Callable[[TaskMailboxes, Reply], object]] = {
    "worker": lambda desk, run: desk.update(run, "rejected"),
    "dead letter": lambda desk, run: desk.ack(run, "dead"),
    "deadline": lambda desk, _: desk.wait(100),
    "question": lambda desk, run: (desk.ask(run, timeout_ms=1000), desk.wait(1)),
    "cancellation": lambda desk, run: (desk.park_for(run, 50), desk.call("CANCEL", run)),
    "purge": lambda desk, run: (
        desk.park_for(run, 50),
        desk.boss.command("MAILBOX.PURGE.box", {"what": "messages"}),
    ),
}


@pytest.mark.parametrize("end", ENDS)
def test_each_end_without_a_result_opens_one_cleanup(desk: TaskMailboxes, end: str) -> None:
    file = File().put(desk.eve)
    good(file.send(desk.eve, task="new", priority="urgent", ttl=100))
    run = desk.take()
    good(desk.store(run, "pay", REFUND, REFUND))
    ENDS[end](desk, run)
    desk.restart()
    desk.wait(7200)
    cleanup = cleanup_of(desk, run)
    assert (cleanup["priority"], file.exists(desk.boss)) == ("urgent", True)
    assert desk.status(run, details=True)["cleanup"] == cleanup["task"]
    assert desk.status(cleanup, details=True)["cleanup_of"] == run["task"]
    assert "cleanup" not in desk.call("GET", run, details=True)
    good(desk.store(cleanup, REFUND, state="failed"))
    assert desk.ready() == []
    desk.check_nothing_stays()


def test_no_cleanup_with_a_result_or_without_such_a_step(desk: TaskMailboxes) -> None:
    good(desk.store(desk.start(), REFUND, state="completed"))
    good(desk.store(desk.start(), "pay", state="failed"))
    desk.wait(5)
    assert desk.ready() == []


def test_cleanup_lets_the_worker_stop_and_goes_only_to_its_group(desk: TaskMailboxes) -> None:
    run = desk.start()
    assert len(fetch(desk.boss, "audit")) == 1
    good(desk.store(run, REFUND))
    good(desk.call("CANCEL", run))
    assert desk.ready() == []
    desk.host.loop.advance(CLEANUP_PAUSE_S)
    assert fetch(desk.boss, "audit") == []
    cleanup_of(desk, run)


def test_steps_stay_for_the_cleanup_and_a_retry_drops_them(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.store(run, "pay", REFUND, state="failed"))
    desk.park_for(cleanup_of(desk, run), 8 * 86_400)
    assert [desk.call(verb, run, "boss")["code"] for verb in ("RETRY", "DELETE")] == [
        "UNAVAILABLE"
    ] * 2
    desk.wait(8 * 86_400)
    assert desk.steps(run)["count"] == 2
    cleanup = cleanup_of(desk, run)
    good(desk.update(cleanup, "failed"))
    good(desk.call("RETRY", cleanup, "boss"))
    good(desk.update(cleanup_of(desk, run), "completed"))
    good(desk.call("RETRY", run))
    assert (desk.steps(run)["count"], desk.steps(run)["round"]) == (0, 1)
    good(desk.update(desk.take(), "failed"))
    assert desk.ready() == []
    desk.check_nothing_stays()


def test_retry_from_a_later_step_keeps_the_duty_to_clean_up(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.store(run, REFUND, "ship", state="failed"))
    good(desk.update(cleanup_of(desk, run), "completed"))
    good(desk.call("RETRY", run, from_step="ship"))
    good(desk.update(desk.take(), "failed"))
    cleanup_of(desk, run)


def test_full_mailbox_accepts_a_cleanup() -> None:
    with TaskMailboxes(max_mailbox_messages=1) as desk:
        run = desk.start()
        good(desk.store(run, REFUND, state="failed"))
        cleanup_of(desk, run)


def test_subtask_runs_again_only_after_its_cleanup(desk: TaskMailboxes) -> None:
    parent = desk.start()
    child = desk.child(parent)
    good(desk.store(child, "pay", REFUND))
    good(desk.update(parent, "failed"))
    desk.wait(1)
    cleanup = cleanup_of(desk, child)
    good(desk.call("RETRY", parent))
    good(desk.submit(parent := desk.take()))
    assert (desk.ready("talk"), desk.steps(child)["count"]) == ([], 2)
    good(desk.update(cleanup, "completed"))
    desk.wait(1)
    again = desk.take("talk")
    assert (again["task"], desk.steps(child)["count"]) == (child["task"], 0)
    for run in (again, parent):
        good(desk.update(run, "completed"))
    desk.check_nothing_stays()


def test_task_of_a_group_outlives_its_group_for_its_cleanup(desk: TaskMailboxes) -> None:
    group = good(desk.boss.command("TASKGROUP.CREATE.talk", {"count": 1}))["group"]
    good(send(desk.boss, to="talk", task_group=f"{group}.0"))
    run = desk.take("talk")
    good(desk.store(run, REFUND))
    good(desk.boss.command(f"TASKGROUP.CANCEL.talk.{group}"))
    assert desk.boss.command(f"TASKGROUP.GET.talk.{group}")["states"] == {"canceled": 1}
    desk.wait(2 * SUBTASK_CHECK_S)
    assert desk.boss.command(f"TASKGROUP.GET.talk.{group}")["code"] == "TASK_NOT_FOUND"
    assert desk.steps(run)["count"] == 1
    good(desk.update(cleanup_of(desk, run), "completed"))
    desk.check_nothing_stays()


def test_dead_letter_of_a_cleanup_returns_only_as_a_retry(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.store(run, REFUND, state="failed"))
    good(desk.ack(cleanup := cleanup_of(desk, run), "dead"))
    letter = desk.take("letters")
    for headers in ({"mq9-task": "new"}, {"mq9-cleanup": run["task"]}):
        reply = desk.ack(
            letter, "done", sends=[{"to": "box", "payload": letter["payload"], "headers": headers}]
        )
        assert cleanup["task"] in reply["error"]
    good(desk.call("RETRY", cleanup, "boss"))
    cleanup_of(desk, run)
    assert desk.info("letters")["messages"] == 0
