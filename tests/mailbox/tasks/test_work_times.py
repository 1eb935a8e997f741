"""A tree says how long workers have had each task, without its waits and pauses."""

from mq9.common.config.limits import TASK_ATTEMPTS_KEPT
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.journals import MISMATCH, V1, V2, report
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes


def test_waits_and_pauses_are_no_work(desk: TaskMailboxes) -> None:
    good(desk.submit(parent := desk.start()))
    good(desk.park(parent, signals=["never"]))
    waits = TASK_ATTEMPTS_KEPT + 2
    for _ in range(waits):
        child = desk.take("talk", **V1)
        desk.host.loop.advance(0.5)
        desk.park_for(child, 60)
        desk.wait(60)
    good(report(desk, desk.take("talk", **V1), pause=MISMATCH))
    desk.wait(60)
    node = desk.tree(parent)[1]
    assert (node["worked_ms"], len(node["runs"])) == (500 * waits, TASK_ATTEMPTS_KEPT)
    assert "ended_ms" in node["runs"][-1]

    desk.take("talk", **V2)
    assert "ended_ms" not in desk.tree(parent)[1]["runs"][-1]
