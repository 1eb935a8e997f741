"""Why a task waits, and when it is a problem for the first page of the console."""

from pathlib import Path
from typing import Any

import pytest

from broker_node.mailbox.reports.lag_reporter import LagReporter
from mq9.common.config.limits import SLOTS
from mq9.testing.broker import InProcessBroker
from tests.mailbox.reports.waiting_tasks import backlog, create, fail, why
from tests.mailbox.tasks.commands import fetch, get, send, update
from tests.support.later import BrokersWithUsers


def stuck(scene: BrokersWithUsers) -> list[tuple[str, int]]:
    found = backlog(scene)
    return [(found.causes[mailbox], count) for mailbox, count in found.stuck.items()]


def test_reason_follows_the_life_of_a_task(scene: BrokersWithUsers) -> None:
    client = create(scene.host.client(), retry_delay=[60])
    first, second = send(client)["task"], send(client)["task"]
    assert "waiting" not in get(client, first)
    assert why(client, first)["code"] == "no_worker"
    (message,) = fetch(client, num_msgs=1)
    assert "waiting" not in get(client, first, why=True)
    assert why(client, second) == {
        "code": "workers_busy",
        "text": "all workers are busy (1 in process)",
        "working": 1,
    }
    fail(client, message)
    assert why(client, first)["at_ms"] == scene.host.clock.wall_ms() + 60_000
    assert why(client, first)["text"].startswith("attempt 1 has failed (boom); next attempt at 20")
    update(client, fetch(client)[0], state="input-required")
    third = send(client, delay=60)["task"]
    listed = {
        each["task"]: each["waiting"]["code"]
        for each in client.command("TASK.LIST.box", {"why": True})["tasks"]
    }
    assert listed == {first: "retry", second: "answer", third: "delayed"}
    scene.host.advance(3)
    assert stuck(scene) == [("retry", 1)]


def test_only_receivers_learn_which_task_has_the_key(scene: BrokersWithUsers) -> None:
    scene.grant("eve may send box")
    boss, eve = create(scene.client("boss"), key_limit=1), scene.client()
    holder, task = send(boss, fair_key="acme")["task"], send(eve, fair_key="acme")["task"]
    fetch(boss)
    assert why(boss, task)["text"] == f"its key acme is in use by task {holder}"
    assert why(eve, task) == {
        "code": "key_in_use",
        "text": "its key acme is in use by other work",
        "key": "acme",
    }
    scene.host.advance(3)
    assert stuck(scene) == [("key_in_use", 1)]


def test_key_is_in_use_after_a_restart(tmp_path: Path) -> None:
    broker, owned = InProcessBroker(tmp_path, sync=False), "box~" + "t" * 32
    client = create(broker.client(), owned, key_limit=1)
    holder, task = send(client, fair_key="acme")["task"], send(client, fair_key="acme")["task"]
    fetch(client, box=owned)
    broker.restart()
    assert why(broker.client(), task, owned)["task"] == holder
    assert "task" not in why(broker.client(), task)
    assert why(broker.client(), holder)["code"] == "no_worker"
    broker.close()


def test_rate_limit_is_a_reason_but_no_problem(scene: BrokersWithUsers) -> None:
    client = create(scene.host.client(), rate_limit=0.1)
    send(client)
    task = send(client)["task"]
    fetch(client)
    scene.host.advance(3)
    assert (why(client, task)["code"], stuck(scene)) == ("rate_limit", [])


def test_tasks_without_a_worker_become_one_problem(scene: BrokersWithUsers) -> None:
    client = create(scene.host.client())
    for _ in range(20):
        send(client)
    assert stuck(scene) == []
    scene.host.advance(3)
    assert stuck(scene) == [("no_worker", 20)]
    fetch(client)
    assert stuck(scene) == []


def test_dead_letter_without_a_grant_is_a_reason(scene: BrokersWithUsers) -> None:
    scene.grant("eve may send, receive, manage >")
    task = send(create(scene.client(), max_deliver=1, dead_letter="letters"))["task"]
    scene.grant("eve may send box")
    boss = scene.client("boss")
    # a task that has not asked would end at once
    update(boss, fetch(boss)[0], state="input-required")
    send(boss, task=task)
    fail(boss, fetch(boss)[0])
    assert "eve may not" in why(boss, task)["text"]
    assert why(scene.client(), task) == {
        "code": "missing_grant",
        "text": "it has failed, and its dead letter lacks a grant",
    }
    scene.host.advance(3)
    assert stuck(scene) == [("missing_grant", 1)]


def test_task_that_waits_as_planned_needs_no_attention(scene: BrokersWithUsers) -> None:
    client = create(scene.host.client())
    later, sleeping, listening = (send(client)["task"] for _ in range(3))
    first, second, third = fetch(client)
    fail(client, first, outcome="release", delay=3600, reason="the bank is closed")
    update(client, second, wait={"until_ms": scene.host.clock.wall_ms() + 3_600_000})
    update(client, third, wait={"signals": ["paid"]})
    scene.host.advance(60)
    assert [why(client, each)["code"] for each in (later, sleeping, listening)] == [
        "sleep",
        "sleep",
        "signal",
    ]
    assert why(client, later)["text"].startswith("waits (the bank is closed) until 20")
    assert [
        get(client, each, details=True)["attempts"][0]["outcome"]
        for each in (later, sleeping, listening)
    ] == ["waiting"] * 3
    assert (stuck(scene), backlog(scene).oldest_ms) == ([], 0)
    scene.host.advance(3600)
    assert backlog(scene).oldest_ms
    fail(client, next(each for each in fetch(client) if each["task"] == later), delay=60)
    assert why(client, later)["code"] == "retry"


@pytest.mark.parametrize(
    ("change", "is_problem"),
    [
        (lambda _: {}, True),
        (lambda number: {"steps": [{"kind": "answer", "name": f"question {number}"}]}, True),
        (
            lambda number: {"steps": [{"kind": "step", "name": "pay"}] if number == 2 else None},
            False,
        ),
        (lambda number: {"event": f"Pay {number // 3}?"}, False),
    ],
    ids=["same", "only answers", "a step", "another question"],
)
def test_same_question_after_each_answer_is_a_problem(
    scene: BrokersWithUsers, change: Any, is_problem: bool
) -> None:
    client = create(scene.host.client())
    task = send(client)["task"]
    for number in range(4):
        assert stuck(scene) == []
        if number:
            send(client, b"again", task=task)
        scene.host.advance(1)
        assert not update(
            client,
            fetch(client)[0],
            **{"state": "input-required", "event": "Pay?", **change(number)},
        )["error"]
    assert ("repeated" in why(client, task), stuck(scene)) == (
        is_problem,
        [("repeated_question", 1)] * is_problem,
    )


NOTICE = {"kind": "warning", "name": "card", "key": "kept error", "error": "name the error"}


def defer(client: Any, *steps: dict[str, Any]) -> None:
    (message,) = fetch(client, num_msgs=1)
    if steps:
        assert not update(client, message, steps=list(steps))["error"]
    fail(client, message, outcome="release", delay=60)


def test_kept_error_is_found_among_planned_delays(scene: BrokersWithUsers) -> None:
    client = create(scene.host.client())
    tasks = [send(client)["task"] for _ in range(19)]
    for number in range(19):
        scene.host.advance(0.01)
        defer(client, NOTICE if number == 9 else NOTICE | {"key": "reaction"})
    reason = why(client, tasks[9])
    assert (reason["code"], reason["kept_error"]) == ("sleep", True)
    assert all(each in reason["text"] for each in ("name the error", "cancel"))
    assert "kept_error" not in why(client, tasks[0])
    assert (stuck(scene), backlog(scene).kept_error) == ([("kept_error", 1)], 1)
    assert not client.command(f"TASK.CANCEL.box.{tasks[9]}")["error"]
    assert (stuck(scene), backlog(scene).kept_error) == ([], 0)


def test_kept_error_counts_until_its_call_runs_again(scene: BrokersWithUsers) -> None:
    client = create(scene.host.client())
    send(client)
    defer(client, NOTICE)
    for name, count in (("reminder", 1), ("card", 0)):
        scene.host.advance(61)
        (message,) = fetch(client)
        assert backlog(scene).kept_error == 1
        assert not update(client, message, steps=[{"kind": "step", "name": name}] * 9)["error"]
        fail(client, message, outcome="release", delay=60)
        assert backlog(scene).kept_error == count


def test_kept_error_is_found_after_a_restart(broker: InProcessBroker) -> None:
    send(broker.client())
    defer(broker.client(), NOTICE)
    broker.restart()
    reporter = LagReporter(broker.broker.store, broker.clock, broker.broker.cluster.partitions)
    reporter.step(range(SLOTS))
    assert reporter.report().kept_error == 1
