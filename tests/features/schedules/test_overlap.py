"""A schedule can skip its runs while its latest task is open."""

from typing import Any

import pytest

from broker_node.features.schedules.extension import ScheduleExtension
from tests.mailbox.mailbox_with_users import MailboxWithUsers, good, on_both
from tests.mailbox.tasks.commands import fetch, update

TASKS = {"every": 10, "message": {"headers": {"mq9-task": "new"}}}


def outcome(office: MailboxWithUsers) -> tuple[int, int, str]:
    [schedule] = office.boss.command("SCHEDULE.LIST.box")["schedules"]
    return schedule["runs"], schedule.get("skipped", 0), schedule["last_state"]


@on_both
def test_runs_are_skipped_until_the_task_ends(is_cluster: bool) -> None:
    with MailboxWithUsers(is_cluster) as office:
        good(office.boss.command("SCHEDULE.SET.box", TASKS | {"overlap": "skip"}))
        office.system.advance(21)
        office.restart()
        worker = office.boss
        good(worker.command("SCHEDULE.SET.box", TASKS | {"overlap": "skip"}))
        [message] = fetch(worker)
        office.system.advance(10)
        assert outcome(office) == (1, 2, "working")
        good(update(worker, message, state="completed"))
        assert outcome(office) == (1, 2, "completed")
        office.system.advance(10)
        assert outcome(office) == (2, 2, "submitted")
        good(worker.command("SCHEDULE.SET.box", TASKS | {"name": "default"}))
        office.system.advance(10)
        assert outcome(office) == (3, 2, "submitted")


def count_skipping(office: MailboxWithUsers) -> float:
    return sum(
        extension.measure("schedules_skipping")
        for host in office.brokers
        for extension in host.broker.extensions
        if isinstance(extension, ScheduleExtension)
    )


@pytest.mark.slow
@on_both
@pytest.mark.parametrize(
    "remedy", ["TASK.CANCEL.box.{}", "SCHEDULE.PAUSE.box", "MAILBOX.REMOVE.box"]
)
def test_schedule_that_keeps_skipping_is_counted(is_cluster: bool, remedy: str) -> None:
    with MailboxWithUsers(is_cluster) as office:
        good(office.boss.command("SCHEDULE.SET.box", TASKS | {"overlap": "skip"}))
        office.system.advance(31)
        assert (outcome(office)[1], count_skipping(office)) == (2, 0)
        office.restart()
        office.system.advance(10)
        assert (outcome(office)[1], count_skipping(office)) == (3, 1)
        [schedule] = office.boss.command("SCHEDULE.LIST.box")["schedules"]
        good(office.boss.command(remedy.format(schedule["last_task"]), {}))
        assert count_skipping(office) == 0


@pytest.mark.parametrize("body", [TASKS | {"overlap": "queue"}, {"every": 10, "overlap": "skip"}])
def test_option_without_an_effect_is_refused(body: dict[str, Any]) -> None:
    with MailboxWithUsers() as office:
        assert "overlap" in office.boss.command("SCHEDULE.SET.box", body)["error"]
