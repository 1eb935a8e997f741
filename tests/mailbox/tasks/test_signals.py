"""Signals: named values for a task that has not ended."""

import pytest

from mq9.common.config.limits import (
    STEP_PAGE_MAX,
    TASK_EVENT_BYTES_MAX,
    TASK_MESSAGES_MAX,
    TASK_SIGNALS_MAX,
)
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.journals import signals, submit
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes


def test_early_signal_is_kept_and_a_repeated_one_counts_once(desk: TaskMailboxes) -> None:
    task = submit(desk, delay=7200)
    assert desk.signal(task, "paid", "once", value={"sum": 5}) == {"error": "", "number": 1}
    desk.restart()
    desk.wait(7200)
    run = desk.take()
    generation = desk.status(run)["generation"]
    assert desk.signal(task, "paid", "once", value={"sum": 5}) == {
        "error": "",
        "number": 1,
        "duplicate": True,
    }
    good(desk.signal(task, "stop"))
    assert signals(desk, task) == [(1, "paid", {"sum": 5}), (2, "stop", True)]
    assert signals(desk, task, "eve", after=1) == [(2, "stop", None)]
    status = desk.status(run, details=True)
    assert (status["generation"], status["signals"]) == (generation, 2)
    good(desk.update(run, "failed"))
    assert desk.signal(task, "paid", "once")["duplicate"]
    assert desk.signal(task, "paid", "other")["code"] == "TASK_ENDED"
    good(desk.call("RETRY", run, from_step=""))
    assert len(signals(desk, task)) == 2
    good(desk.update(desk.take(), "completed"))
    desk.check_nothing_stays()


def test_only_a_signal_with_its_name_continues_a_waiting_task(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.signal(run, "other"))
    # the worker has not read the first signal
    assert good(desk.park(run, signals=["paid"]))["state"] == "submitted"
    desk.park_for(desk.take(), 60, signals=["paid", "stop"], signals_after=1)
    good(desk.signal(run, "other"))
    waiting = desk.status(run, why=True)["waiting"]
    assert (waiting["code"], waiting["signals"], "at_ms" in waiting) == (
        "signal",
        ["paid", "stop"],
        True,
    )
    desk.restart()
    for _ in range(2):
        good(desk.signal(run, "stop"))
    (again,) = desk.ready()
    good(
        desk.update(
            again, "input-required", event="why?", wait={"signals": ["paid"], "signals_after": 4}
        )
    )
    desk.wait(60)
    assert desk.ready() == []
    good(desk.signal(run, "paid"))
    assert [each["payload"] for each in desk.ready()] == ["work"]


def test_request_for_signals_waits_for_the_next_one_or_the_end(desk: TaskMailboxes) -> None:
    run, worker = desk.start(), desk.boss
    for after, cause in enumerate(
        (lambda: desk.signal(run, "paid"), lambda: desk.update(run, "completed"))
    ):
        inbox = worker.publish(
            f"TASK.SIGNALS.box.{run['task']}", {"after": after, "max_wait_ms": 60_000}
        )
        good(desk.update(run, "working", event="no signal"))
        assert worker.replies(inbox) == []
        good(cause())
        reply = worker.decode(inbox)
        assert (len(reply["signals"]), reply["next"]) == (1 - after, 1)


def test_signals_follow_their_task_to_the_next_agent(desk: TaskMailboxes) -> None:
    desk.grant("eve may send box", "eve may send talk")
    task = submit(desk, alternatives="talk", start_within=5)
    for number in range(TASK_MESSAGES_MAX):
        good(desk.signal(task, "paid", f"id{number}", value=number))
    assert desk.signal(task, "paid")["code"] == "LIMIT_EXCEEDED"
    desk.wait(5)
    moved = desk.take("talk")
    assert [value for _, _, value in signals(desk, moved)] == list(range(TASK_MESSAGES_MAX))
    assert desk.signal(moved, "paid", "id0")["duplicate"]


@pytest.mark.parametrize("delay", [0, 60])
def test_sealed_task_accepts_only_sealed_signals(desk: TaskMailboxes, delay: int) -> None:
    task = submit(desk, sealed="v1", delay=delay)
    assert "sealed" in desk.signal(task, "paid", value=1)["error"]
    good(desk.signal(task, "paid", value={"$sealed": "abc"}))


def test_wrong_signal_is_refused_with_its_cause() -> None:
    with TaskMailboxes() as desk:
        task, large = submit(desk), "x" * (TASK_EVENT_BYTES_MAX - 2)
        assert "`name`" in desk.call("SIGNAL", task)["error"]
        assert "1 to 256 bytes" in desk.signal(task, "")["error"]
        assert desk.signal(task | {"task": "unknown"}, "paid")["code"] == "TASK_NOT_FOUND"
        codes = [
            desk.signal(task, "paid", value=value).get("code") for value in (large + "x", large)
        ]
        assert codes == ["PAYLOAD_TOO_LARGE", None]


@pytest.mark.slow
def test_task_has_a_limited_number_of_signals_in_pages() -> None:
    with TaskMailboxes() as desk:
        run, eve = desk.start(), desk.eve
        for _ in range(TASK_SIGNALS_MAX):
            good(eve.command(f"TASK.SIGNAL.box.{run['task']}", {"name": "tick"}))
        assert desk.signal(run, "tick")["code"] == "LIMIT_EXCEEDED"
        first, last = (
            good(desk.call("SIGNALS", run, after=after))
            for after in (0, TASK_SIGNALS_MAX - STEP_PAGE_MAX)
        )
        assert (first["next"], first["more"], last["next"], "more" in last) == (
            STEP_PAGE_MAX,
            True,
            TASK_SIGNALS_MAX,
            False,
        )
        good(desk.update(run, "completed", result=1))
        good(desk.call("DELETE", run, "boss"))
        desk.host.loop.advance(10)
        desk.check_nothing_stays()
