"""Only a reader of the mailbox gets the text of an exception."""

import json

import pytest

from broker_node.mailbox.model import TaskOpening
from broker_node.mailbox.reading.attempts import OVERDUE
from broker_node.mailbox.state.task_record import TaskEvent, TaskRecord
from broker_node.mailbox.tasks.redaction import (
    is_reported_as_raised,
    redacted,
    redacted_event,
    redacted_record,
)
from mq9.protocol.task_states import TaskState
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes
from tests.mailbox.writing.sends import stored

KEY = "key-93f1"
IN_PYTHON = f"ReadTimeout: https://weather.example/?key={KEY}"
IN_GO = f'Get "https://weather.example/?key={KEY}": EOF'
LAST_TRY = "the step forecast has failed in try 3: "
NOT_STORED = "the function has ended, but its result cannot be stored: "
OF_CHILD = "subtask of box is failed: "
CLEAN_UP = "the clean-up is not complete: undo: "
DELIBERATE = "ValidationError: no stock"
READS: list[tuple[str, Reply]] = [
    ("GET", {"limit": 0}),
    ("GET", {"why": True}),
    ("GET", {"details": True}),
    ("TREE", {}),
    ("STEPS", {"values": True}),
]


def read_all(desk: TaskMailboxes, task: Reply, user: str, **more: bool) -> list[str]:
    return [
        json.dumps(good(desk.call(verb, task, user, b"", **body | more))) for verb, body in READS
    ]


@pytest.mark.parametrize(
    ("raised", "shown"),
    [
        (IN_PYTHON, "ReadTimeout"),
        (f"Timeout: {KEY}", "Timeout"),
        (f"TypeError [ERR_INVALID_URL]: {KEY}", "TypeError"),
        (f"java.net.http.HttpTimeoutException: {KEY}", "java.net.http.HttpTimeoutException"),
        (f"com.shop.Pay$Declined: {KEY}", "com.shop.Pay$Declined"),
        (f"S3Error:\n{KEY}", "S3Error"),
        ("ValueError", "ValueError"),
        (IN_GO, "Error"),
        ("Sk9aB3xQ7: invalid key", "Error"),
        ("the lease expired", "the lease expired"),
        (LAST_TRY + IN_PYTHON, LAST_TRY + "ReadTimeout"),
        (f"{IN_GO}: {LAST_TRY}{IN_GO}", "Error"),
        (OF_CHILD + "the lease expired", OF_CHILD + "the lease expired"),
        (OF_CHILD + OVERDUE, OF_CHILD + OVERDUE),
        (f"{CLEAN_UP}{OF_CHILD}{OVERDUE}; refund: {IN_PYTHON}", f"{CLEAN_UP}{OF_CHILD}Error"),
    ],
)
def test_raised_reason_becomes_its_class(raised: str, shown: str) -> None:
    assert redacted(raised, is_raised=True) == shown
    assert redacted(shown, is_raised=True) == shown


@pytest.mark.parametrize(
    ("chosen", "shown"),
    [
        ("Sorry: no forecast for Paris", ""),
        ("PayPal: card declined", ""),
        ("Error: no stock", ""),
        ("Payment Error: card declined", ""),
        ("invalid input: `city` is missing", ""),
        (LAST_TRY + IN_PYTHON, LAST_TRY + "ReadTimeout"),
        (LAST_TRY + IN_GO, LAST_TRY + "Error"),
        (f"the clean-up is not complete: a: {LAST_TRY}{IN_GO}; b", f"the clean-up is not complete: a: {LAST_TRY}Error"),
        (f"Timeout: {KEY}; the function has reacted to this error of 'pay'", "Timeout"),
        (f"{IN_GO}: the function has continued after this error, so", "Error"),
        (f"AuthenticationError: {KEY}", "AuthenticationError"),
        (f"java.io.IOException: {KEY}", "java.io.IOException"),
        (f"{NOT_STORED}Timeout: {KEY}", NOT_STORED + "Timeout"),
        (NOT_STORED + IN_GO, NOT_STORED + "Error"),
        (f"paused: the function cannot use a stored value: {KEY}", "paused: the function cannot use a stored value: Error"),
        (f"the order is refused: {DELIBERATE}", ""),
        (OF_CHILD + "no stock", ""),
    ],
)  # fmt: skip
def test_words_decide_only_if_nobody_has_said(chosen: str, shown: str) -> None:
    assert redacted(chosen, is_raised=None) == (shown or chosen)
    assert redacted(chosen, is_raised=False) == chosen


@pytest.mark.parametrize(("raised", "shown"), [(IN_PYTHON, "ReadTimeout"), (IN_GO, "Error")])
def test_only_a_reader_gets_the_text(desk: TaskMailboxes, raised: str, shown: str) -> None:
    desk.grant("eve may send box", "eve may send talk")
    run = desk.start(session="talk")
    good(desk.store(run, {"kind": "failure", "name": "forecast", "error": raised}))
    for state in ("submitted", "failed"):
        good(desk.ack(run, "retry", reason=raised))
        desk.restart()
        assert desk.status(run)["state"] == state
        assert all(KEY in each for each in read_all(desk, run, "boss"))
        for each in read_all(desk, run, "eve") + read_all(desk, run, "boss", redact=True):
            assert (KEY in each, f'"{shown}"' in each) == (False, True)
        if state == "submitted":
            run = desk.take()
    desk.host.advance(1)
    copies = json.dumps(stored(desk.boss, "talk"))
    assert (KEY in copies, shown in copies) == (False, True)


def test_caller_gets_the_text_that_a_function_chooses(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.ack(run, "release", reason="the quota is used up"))
    assert desk.call("GET", run)["reason"] == "the quota is used up"
    good(desk.ack(desk.take(), "retry", reason=IN_GO))
    good(desk.update(desk.take(), "failed", reason="no forecast"))
    assert all("no forecast" in each for each in read_all(desk, run, "eve")[:-1])


def test_worker_says_that_its_final_reason_is_raised(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.update(run, "failed", reason=IN_PYTHON, raised=True))
    assert [desk.call("GET", run, user)["reason"] for user in ("eve", "boss")] == [
        "ReadTimeout",
        IN_PYTHON,
    ]


@pytest.mark.parametrize("way", ["failed", "release", "pause"])
@pytest.mark.parametrize(
    ("reason", "said", "shown"),
    [
        (DELIBERATE, {"raised": False}, DELIBERATE),
        (IN_GO, {"raised": True}, "Error"),
        (f"ValueError: {KEY}", {}, "ValueError"),
        ("no stock", {}, "no stock"),
    ],
)
def test_stated_origin_decides(
    desk: TaskMailboxes, way: str, reason: str, said: Reply, shown: str
) -> None:
    run = desk.start()
    if way == "failed":
        good(desk.update(run, "failed", reason=reason, **said))
    elif way == "release":
        good(desk.ack(run, "release", reason=reason, **said))
    else:
        good(desk.call("UPDATE", run, "boss", fence=run["fence"], pause={"reason": reason}, **said))
    desk.restart()
    assert desk.call("GET", run, "boss")["reason"].endswith(reason)
    for each in read_all(desk, run, "eve")[:-1]:
        assert (KEY in each, f'{shown}"' in each) == (False, True)


def test_reply_says_that_it_has_an_error_text(desk: TaskMailboxes) -> None:
    raised, deliberate = desk.start(), desk.start()
    good(desk.update(raised, "failed", reason=IN_GO, raised=True))
    good(desk.update(deliberate, "failed", reason=DELIBERATE, raised=False))
    for limit in (0, 1):
        assert desk.call("GET", raised, "boss", limit=limit)["raised"] is True
        assert "raised" not in desk.call("GET", raised, "eve", limit=limit)
        assert "raised" not in desk.call("GET", deliberate, "boss", limit=limit)


def test_old_journal_can_have_the_error_of_a_child() -> None:
    old = TaskRecord(TaskState.WORKING, 1, 3, TaskOpening(b"t"))
    new = TaskRecord(TaskState.SUBMITTED, 1, 0, TaskOpening(b"t"))
    for record, is_raised in ((old, True), (new, False)):
        for _ in range(2):
            record.apply_event(TaskEvent(TaskState.WORKING), record.state, 1)
        assert is_reported_as_raised(OF_CHILD + IN_GO, record, stated=False) is is_raised
        assert not is_reported_as_raised(DELIBERATE, record, stated=False)


def test_pause_has_no_error_text(desk: TaskMailboxes) -> None:
    run = desk.start()
    words = "the function fails before the end of its journal: "
    good(desk.call("UPDATE", run, "boss", fence=run["fence"], pause={"reason": words + IN_GO}))
    assert all(KEY in each for each in read_all(desk, run, "boss")[:-1])
    for each in read_all(desk, run, "eve")[:-1]:
        assert (KEY in each, f"{words}Error" in each) == (False, True)


def test_parent_and_its_caller_get_no_text_of_a_child(desk: TaskMailboxes) -> None:
    root = desk.start()
    child = desk.child(root)
    good(desk.ack(child, "dead", reason=IN_GO))
    desk.host.advance(1)
    assert desk.status(child, limit=0)["reason"] == "Error"
    assert desk.status(child, limit=0, why=True)["reason"] == IN_GO
    assert [desk.tree(root, user)[1]["reason"] for user in ("eve", "boss")] == ["Error", IN_GO]


def test_live_output_has_no_error_text_of_a_tool(desk: TaskMailboxes) -> None:
    run = desk.start()
    parts = [{"name": "forecast", "error": IN_PYTHON}, {"name": "clock", "output": "noon"}]
    labels = [{"type": "tool_result", "value": each} for each in parts]
    good(
        desk.call("EMIT", run, "boss", fence=run["fence"], number=1, parts=["", ""], labels=labels)
    )

    def values(user: str, **more: bool) -> list[Reply]:
        reply = good(desk.call("STREAM", run, user, b"", typed=True, **more))
        return [each["value"] for each in reply["parts"]]

    assert values("boss") == parts
    assert values("eve") == [{"name": "forecast", "error": "ReadTimeout"}, parts[1]]
    assert values("boss", redact=True) == values("eve")


@pytest.mark.parametrize(
    ("state", "failed_attempts", "reason", "shown"),
    [
        (TaskState.SUBMITTED, 1, IN_GO, "Error"),
        (TaskState.FAILED, 4, IN_GO, "Error"),
        (TaskState.FAILED, 0, f"BadRequestError: {KEY}", "BadRequestError"),
        (TaskState.FAILED, 0, "no forecast", "no forecast"),
        (TaskState.FAILED, 0, OF_CHILD + IN_PYTHON, OF_CHILD + "ReadTimeout"),
        (TaskState.FAILED, 4, "the deadline has passed", "the deadline has passed"),
        (TaskState.CANCELED, 4, "too late", "too late"),
    ],
)
def test_reason_that_was_stored_without_its_origin(
    state: TaskState, failed_attempts: int, reason: str, shown: str
) -> None:
    record = TaskRecord(
        state, 1, 3, TaskOpening(b"t"), attempt=1, reason=reason, failed_attempts=failed_attempts
    )
    assert (redacted_record(record).reason, record.reason) == (shown, reason)
    assert redacted_event(TaskEvent(state, reason=reason), record).reason == shown
