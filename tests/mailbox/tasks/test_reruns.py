"""TASK.RETRY, and what the broker keeps of a task that has failed."""

import json

from mq9.common.config.limits import SUBTASK_CHECK_S, TASK_ATTEMPTS_KEPT, TRACEBACK_BYTES_MAX
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import fetch, send
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes
from tests.mailbox.writing.large_files import File


def test_failed_task_runs_again_without_its_dead_letter(desk: TaskMailboxes) -> None:
    file = File().put(desk.eve)
    good(file.send(desk.eve, task="new", priority="urgent"))
    for name in ("one", "two"):
        good(desk.ack(desk.take(), "retry"))
        good(desk.ack(run := desk.take(), "retry"))
        desk.restart()
        assert (desk.status(run)["state"], desk.info("letters")["messages"]) == ("failed", 1)
        assert desk.call("RETRY", run, if_generation=1)["code"] == "TASK_CHANGED"
        for _ in range(2):  # the reply is lost
            assert desk.call("RETRY", run, header=header_block(msg_id=name))["state"] == "submitted"
        assert desk.call("RETRY", run)["code"] == "TASK_CHANGED"
        assert desk.info("letters")["messages"] == 0
    again = desk.take()
    assert (again["task"], again["payload"], again["priority"]) == (
        run["task"],
        run["payload"],
        "urgent",
    )
    assert file.exists(desk.boss)
    good(desk.update(again, "completed", result=1))
    assert desk.call("RETRY", run)["code"] == "TASK_ENDED"
    desk.check_nothing_stays()


def test_rerun_has_a_new_deadline_and_no_old_state(desk: TaskMailboxes) -> None:
    run = desk.start(ttl=60)
    good(desk.update(run, "input-required", snapshot=1, result="so far"))
    desk.wait(60)
    good(desk.call("RETRY", run))
    run = desk.take()
    status = desk.status(run, fence=run["fence"])
    assert (run["payload"], status.keys() & {"snapshot", "result"}) == ("work", set())
    assert status["deadline_ms"] - status["updated_ms"] == 60_000
    desk.wait(60)
    desk.check_nothing_stays()


def test_rerun_reuses_only_completed_children(desk: TaskMailboxes) -> None:
    parent = desk.start()
    children = {
        key: desk.child(parent, key=key) for key in ("completed", "failed", "working", "deleted")
    }
    for key, child in children.items():
        good(desk.update(child, "completed" if key == "deleted" else key))
    good(desk.call("DELETE", children["deleted"], "boss"))
    assert desk.submit(parent, key="failed")["duplicate"]
    good(desk.call("CANCEL", parent))
    desk.wait(2 * SUBTASK_CHECK_S)
    good(desk.call("RETRY", parent))
    parent = desk.take()
    ids = [each["task"] for each in children.values()]
    assert [desk.submit(parent, key=key)["task"] for key in [*children] * 2] == ids * 2
    assert [each["task"] for each in fetch(desk.boss, box="talk")] == ids[1:]
    good(desk.call("CANCEL", parent))
    desk.check_nothing_stays()


def test_tasks_that_cannot_run_again(desk: TaskMailboxes) -> None:
    group = good(desk.eve.command("TASKGROUP.CREATE.box", {"count": 1}))["group"]
    for headers, cause in (
        ({"task_group": f"{group}.0"}, "task group is canceled"),
        ({"delay": 60}, "input"),
    ):
        task = send(desk.eve, **headers) | {"mail_address": "box"}
        good(desk.eve.command(f"TASKGROUP.CANCEL.box.{group}"))
        good(desk.call("CANCEL", task))
        assert cause in desk.call("RETRY", task)["error"]


def test_only_receivers_get_workers_and_tracebacks(desk: TaskMailboxes) -> None:
    good(desk.boss.command("MAILBOX.UPDATE.box", {"max_deliver": 100}))
    good(send(desk.eve))
    for number in range(TASK_ATTEMPTS_KEPT):
        run = desk.take(worker=f"host:{number}")
        good(
            desk.ack(
                run,
                "retry",
                reason="broken",
                traceback=f"begin {'é' * 9000} end" if number != 1 else "",
            )
        )
    last = desk.take()
    assert desk.ack(run, "retry", traceback="too late")["code"] == "DELIVERY_LOST"
    good(desk.update(last, "failed"))
    desk.restart()
    first, second, *_, final = attempts = desk.status(run, details=True)["attempts"]
    assert (len(attempts), first["worker"], first["outcome"], first["reason"]) == (
        TASK_ATTEMPTS_KEPT,
        "host:1",
        "returned",
        "broken",
    )
    assert (second["traceback"][:5], second["traceback"][-3:]) == ("begin", "end")
    assert len(second["traceback"].encode()) <= TRACEBACK_BYTES_MAX
    assert ("traceback" in first | final, final["outcome"]) == (False, "failed")
    shown = json.dumps(good(desk.call("GET", run, details=True)))
    assert ("broken" in shown, "begin" in shown, "host:" in shown) == (False, False, False)
    assert '"reason": "Error"' in shown
    desk.check_nothing_stays()


def test_present_conditions_apply_to_the_input(desk: TaskMailboxes) -> None:
    run = desk.start(b"4111 1111 1111 1111".ljust(2000))
    good(desk.update(run, "failed"))
    desk.grant("eve may send box max-bytes=1KiB")
    assert desk.call("RETRY", run)["code"] == "FORBIDDEN"
    desk.grant("eve may send box", "check box card=reject")
    assert desk.call("RETRY", run)["code"] == "POLICY_VIOLATION"
