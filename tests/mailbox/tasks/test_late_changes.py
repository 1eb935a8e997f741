"""A request can name the task that its sender has seen, and the task says who has changed it."""

from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.journals import MISMATCH, V1, begin, report
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes


def test_cancellation_reaches_only_the_try_that_was_seen(desk: TaskMailboxes) -> None:
    run = desk.start()
    assert desk.status(run, details=True)["retries"] == 0
    good(desk.update(run, "working", event="progress"))
    good(desk.call("CANCEL", run, if_retries=0))
    assert desk.call("CANCEL", run, "boss", if_retries=0)["code"] == "TASK_ENDED"
    good(desk.call("CANCEL", run, "boss"))
    good(desk.call("RETRY", run, "boss"))
    assert desk.call("CANCEL", run, if_retries=0)["code"] == "TASK_CHANGED"
    assert desk.signal(run, "go", if_retries=0)["code"] == "TASK_CHANGED"

    events = desk.status(run, details=True)["events"]
    assert [each.get("by") for each in events] == [None, None, None, "eve", "boss"]
    assert not any("by" in each for each in desk.call("GET", run, details=True)["events"])


def test_signal_ends_only_the_wait_that_was_seen(desk: TaskMailboxes) -> None:
    good(desk.park(run := desk.start(), signals=["go"]))
    seen = desk.status(run)["generation"]
    good(desk.signal(run, "go", "first", if_generation=seen))
    assert good(desk.signal(run, "go", "first", if_generation=seen))["duplicate"]
    assert desk.signal(run, "go", if_generation=seen)["code"] == "TASK_CHANGED"
    assert [each["by"] for each in desk.call("SIGNALS", run, "boss")["signals"]] == ["eve"]
    assert "by" not in desk.call("SIGNALS", run)["signals"][0]


def test_resume_and_delete_name_their_generation(desk: TaskMailboxes) -> None:
    seen = good(report(desk, run := begin(desk), pause=MISMATCH))["generation"]
    good(desk.call("RESUME", run, if_generation=seen))
    good(report(desk, desk.take(**V1), pause=MISMATCH))
    assert desk.call("RESUME", run, if_generation=seen)["code"] == "TASK_CHANGED"
    good(desk.call("CANCEL", run))
    assert desk.call("DELETE", run, "boss", if_generation=seen)["code"] == "TASK_CHANGED"
    good(desk.call("DELETE", run, "boss", if_generation=desk.status(run)["generation"]))
