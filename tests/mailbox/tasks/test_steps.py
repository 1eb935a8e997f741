"""The steps of a task: how a worker stores and reads them, and what a retry keeps."""

import json
from typing import Any

import pytest

from broker_node.storage.interface import Table
from mq9.common.config.limits import DELAY_S_MAX, STEP_PAGE_BYTES, STEPS_MAX, TASK_STEPS_MAX
from mq9.testing.broker import header_block
from mq9.testing.work import WorkCounter
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes
from tests.mailbox.unreliable import OneBroker
from tests.mailbox.writing.large_files import File
from tests.support.stored_keys import data_keys


def names(desk: TaskMailboxes, task: Reply, **body: Any) -> list[str]:
    """The names in all pages."""
    pages = [desk.steps(task, **body)]
    while "next" in pages[-1]:
        pages.append(desk.steps(task, **body, after=pages[-1]["next"]))
    found = [step["name"] for page in pages for step in page["steps"]]
    assert len(found) == pages[-1]["count"]
    return found


def fill(desk: TaskMailboxes, run: Reply, count: int) -> None:
    for start in range(0, count, STEPS_MAX):
        good(
            desk.store(
                run, *[f"s{number}" for number in range(start, min(start + STEPS_MAX, count))]
            )
        )


def test_worker_reads_steps_and_a_caller_only_their_names(desk: TaskMailboxes) -> None:
    run = desk.start()
    draft = {
        "kind": "step",
        "name": "draft",
        "key": "k.1",
        "place": 0,
        "ref": 7,
        "value": None,
        "duration_ms": 5,
    }
    failure = {"kind": "failure", "name": "send", "error": "no route", "delay_ms": 3000}
    generation = desk.status(run)["generation"]
    for _ in range(2):  # the reply is lost
        reply = good(desk.store(run, draft, failure, header=header_block(msg_id="once")))
        assert (reply["last_step"], reply["generation"]) == (2, generation)
    good(desk.ack(run, "retry"))
    desk.restart()
    again = desk.take()
    assert desk.store(run, "late")["code"] == "DELIVERY_LOST"
    assert desk.status(again, fence=again["fence"])["steps"] == 2
    added = {"time_ms": reply["now_ms"], "attempt": 1}
    due_ms = reply["now_ms"] + failure.pop("delay_ms")
    assert desk.steps(again)["steps"] == [
        draft | added | {"number": 1},
        failure | added | {"number": 2, "due_ms": due_ms},
    ]
    good(desk.store(again, "last", state="completed", result=1))
    shown = good(desk.call("STEPS", run, values=True))["steps"]
    assert [step["attempt"] for step in shown] == [1, 1, 2]
    assert shown[0].keys() == {"kind", "name", "number", "time_ms", "attempt", "duration_ms"}
    desk.check_nothing_stays()


def test_step_and_its_messages_are_stored_together_or_not_at_all(desk: TaskMailboxes) -> None:
    run = desk.start()
    assert desk.store(run, "mail", sends=[{"to": "nowhere"}])["code"] == "MAILBOX_NOT_FOUND"
    assert (
        desk.store(run, {"kind": "step", "name": ""}, sends=[{"to": "talk"}])["code"]
        == "INVALID_REQUEST"
    )
    assert (names(desk, run), desk.info("talk")["messages"]) == ([], 0)
    good(desk.store(run, "mail", sends=[{"to": "talk"}]))
    assert (names(desk, run), desk.info("talk")["messages"]) == (["mail"], 1)


def test_wrong_step_is_refused_with_its_cause() -> None:
    wrong = {
        "kind of a step": {"kind": "nap"},
        "1 to 256 bytes": {"name": "é" * 129},
        "64 bytes": {"key": "k" * 65},
        "$.steps[0].place": {"place": -1},
        "365 days": {"delay_ms": DELAY_S_MAX * 1000 + 1},
        "not both": {"delay_ms": 1, "at_ms": 1},
    }
    with TaskMailboxes() as desk:
        run = desk.start()
        for cause, fields in wrong.items():
            assert cause in desk.store(run, {"kind": "step", "name": "x"} | fields)["error"]
        assert "100 steps" in desk.store(run, *["x"] * (STEPS_MAX + 1))["error"]
        assert (
            "fence"
            in desk.call(
                "UPDATE", run, "boss", if_generation=2, steps=[{"kind": "step", "name": "x"}]
            )["error"]
        )
        body = (
            b'{"fence":"%b","steps":[{"kind":"step","name":"x","value":"\xff"}]}'
            % run["fence"].encode()
        )
        assert "UTF-8" in desk.boss.command(f"TASK.UPDATE.box.{run['task']}", body)["error"]
        assert names(desk, run) == []


def test_times_of_steps_follow_a_corrected_clock() -> None:
    with TaskMailboxes() as desk:
        run = desk.start()
        now_ms = good(
            desk.store(run, {"kind": "sleep", "name": "nap", "delay_ms": 500, "value": [1]})
        )["now_ms"]
        desk.host.broker.clock.shift_ms = 7000
        page = desk.steps(run)
        assert [(each["due_ms"], each["value"]) for each in page["steps"]] == [(now_ms + 7500, [1])]
        assert page["now_ms"] == now_ms + 7000


def test_pages_end_at_their_number_and_at_their_size(desk: TaskMailboxes) -> None:
    run = desk.start()
    for name in "abc":
        good(desk.store(run, {"kind": "step", "name": name, "value": "x" * (STEP_PAGE_BYTES // 2)}))
    assert desk.steps(run)["next"] == 2
    assert names(desk, run) == names(desk, run, limit=1) == list("abc")
    assert desk.steps(run, after=9)["steps"] == []


def test_large_value_is_an_object_that_lives_as_long_as_its_step(desk: TaskMailboxes) -> None:
    run, file = desk.start(), File(parts=(b'{"result":', b'"long"}')).put(desk.boss)
    large, header = (
        {"kind": "step", "name": "large", "value": file.reference()},
        header_block(object=file.header),
    )
    assert desk.store(run, large, "small", header=header)["code"] == "INVALID_REQUEST"
    good(desk.store(run, "small", large, header=header))
    assert [each.get("object") for each in desk.steps(run)["steps"]] == [None, True]
    good(desk.update(run, "failed"))
    desk.wait(7200)
    assert file.exists(desk.boss)
    good(desk.call("RETRY", run, from_step="large"))
    desk.wait(1)
    assert not file.exists(desk.boss)
    good(desk.update(desk.take(), "completed"))
    desk.check_nothing_stays()


def test_retry_keeps_the_steps_or_drops_them_from_a_name(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.store(run, "a", "b", "c", "b", state="failed"))
    good(desk.call("RETRY", run))
    assert (desk.steps(run)["round"], desk.steps(run)["retried_at"], names(desk, run)) == (
        0,
        4,
        list("abcb"),
    )
    good(desk.update(desk.take(), "failed"))
    assert "'z'" in desk.call("RETRY", run, from_step="z")["error"]
    for _ in range(2):  # the reply is lost
        good(desk.call("RETRY", run, header=header_block(msg_id="once"), from_step="b"))
    assert desk.store(desk.take(), "d", "e", state="failed")["last_step"] == 6
    desk.restart()
    assert names(desk, run) == names(desk, run, limit=1) == list("ade")
    assert [each["number"] for each in desk.steps(run)["steps"]] == [1, 5, 6]
    good(desk.call("RETRY", run, from_step=""))
    assert (desk.steps(run)["round"], desk.steps(run)["retried_at"], names(desk, run)) == (2, 6, [])
    good(desk.update(desk.take(), "completed"))
    desk.check_nothing_stays()


def test_task_with_the_id_of_a_deleted_one_has_none_of_its_steps(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.store(run, "old", state="completed"))
    good(desk.call("DELETE", run, "boss"))
    good(desk.call("UPDATE", run, "boss", if_generation=0))
    good(desk.eve.send("box", b"new", task=run["task"]))
    good(desk.store(desk.take(), "new"))
    desk.wait(1)
    assert names(desk, run) == ["new"]


def test_failed_deletion_of_steps_leaves_the_size_of_the_mailbox() -> None:
    with TaskMailboxes() as desk:
        assert isinstance(desk.system, OneBroker)
        run = desk.start()
        good(desk.store(run, "a", state="completed"))
        good(desk.call("DELETE", run, "boss"))
        with desk.system.full_disk():
            desk.wait(1)
        desk.check_nothing_stays()


@pytest.mark.slow
def test_long_list_has_even_costs_and_leaves_in_short_iterations() -> None:
    def calls_for_one() -> int:
        with WorkCounter(desk.host.loop) as work:
            good(desk.store(run, "one"))
        return work.most

    with TaskMailboxes() as desk:
        run = desk.start()
        first = max(calls_for_one() for _ in range(3))
        fill(desk, run, TASK_STEPS_MAX - 4)
        assert calls_for_one() <= first * 1.1
        assert str(TASK_STEPS_MAX) in desk.store(run, "too many")["error"]
        good(desk.update(run, "failed"))
        with desk.short_iterations():
            assert len(json.dumps(desk.steps(run))) < STEP_PAGE_BYTES
            good(desk.call("RETRY", run, from_step=f"s{TASK_STEPS_MAX - 1000}"))
            good(desk.update(desk.take(), "completed"))
            good(desk.call("DELETE", run, "boss"))
            desk.host.loop.advance(60)
        assert not data_keys(desk.host.broker.store, Table.STEP)
        desk.check_nothing_stays()


def test_removed_mailbox_leaves_no_steps_and_signals(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.store(run, "a"))
    good(desk.signal(run, "paid", "once"))
    desk.park_for(run, 60)
    good(desk.boss.command("MAILBOX.REMOVE.box"))
    desk.check_nothing_stays()
