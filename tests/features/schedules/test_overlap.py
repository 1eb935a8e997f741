"""A schedule can skip its runs while its latest task is open."""

from __future__ import annotations

from typing import Any

import pytest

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
        good(worker.command("SCHEDULE.SET.box", TASKS))
        office.system.advance(10)
        assert outcome(office) == (3, 2, "submitted")


@pytest.mark.parametrize("body", [TASKS | {"overlap": "queue"}, {"every": 10, "overlap": "skip"}])
def test_option_without_an_effect_is_refused(body: dict[str, Any]) -> None:
    with MailboxWithUsers() as office:
        assert "overlap" in office.boss.command("SCHEDULE.SET.box", body)["error"]
