"""The recorded level of a cluster can stay below the floor, for example with a dead broker."""

import pytest

from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_groups import fill, status
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes
from tests.mailbox.tasks.test_answerable import inbox


@pytest.mark.slow
@pytest.mark.parametrize("level", [0, 10])
def test_features_up_to_the_floor_need_no_recorded_level(level: int) -> None:
    with TaskMailboxes(is_cluster=True) as desk:
        for broker in desk.brokers:
            broker.feature_level = level
        run = desk.start(msg_id="order-7", tags="urgent")
        good(desk.store(run, "reserve"))
        child = desk.child(run)
        good(desk.update(child, "completed", result=42))
        good(desk.ask(run, approvers=["boss"]))
        desk.restart()

        assert [each["task"] for each in inbox(desk, "boss")] == [run["task"]]
        good(desk.call("ANSWER", run, "boss", answer=1, on_behalf_of="Bob"))
        run = desk.take()
        assert [each["name"] for each in desk.steps(run)["steps"]] == ["reserve"]
        good(desk.update(run, "completed", result=1))
        [found] = good(desk.boss.command("TASK.LIST.box", {"tags": "urgent"}))["tasks"]
        assert (found["task"], found["state"]) == (run["task"], "completed")

        group = fill(desk.boss, 2, box="other")
        assert good(status(desk.boss, group, "other", questions_after=0))["questions"] == []
        delay_id = good(desk.boss.send("other", b"x", delay=60))["delay_id"]
        good(desk.boss.command(f"MSG.CANCEL.other.{delay_id}"))
