"""A task keeps its place of `key_limit` during a backoff, and with `hold_key` through all waits."""

import random

import pytest

from tests.mailbox.scenes import good
from tests.mailbox.tasks.test_tasks import send


def test_backoff_holds_the_key_and_a_sleep_does_not(desk):
    good(desk.boss.command("MAILBOX.UPDATE.box", {"key_limit": 1}))
    run = desk.start(fair_key="ann")
    second = send(desk.eve, fair_key="ann") | {"mail_address": "box"}
    good(desk.store(run, {"kind": "failure", "name": "check", "delay_ms": 30_000}))
    desk.park_for(run, 30.05)
    desk.restart()
    assert desk.ready() == []
    assert desk.status(second, why=True)["waiting"]["task"] == run["task"]
    desk.wait(30)
    [again] = desk.ready()
    desk.park_for(again, 5)
    assert [each["task"] for each in (again, *desk.ready())] == [run["task"], second["task"]]


def test_hold_key_needs_a_limit(desk):
    assert "needs key_limit" in desk.boss.command("MAILBOX.UPDATE.box", {"hold_key": True})["error"]


def suspend(desk, run, kind):
    """Returns what lets the task continue."""
    if kind == "sleep":
        desk.park_for(run, 1)
    elif kind == "early answer":
        good(send(desk.eve, task=run["task"]))
        desk.wait(0)
        good(desk.ask(run))
    elif kind == "question":
        good(desk.ask(run))
        return lambda: good(desk.answer(run, "yes"))
    else:
        good(desk.park(run, signals=["go"], signals_after=1000))
        return lambda: good(desk.signal(run, "go") if kind == "signal" else desk.call("CANCEL", run))
    return lambda: desk.wait(1)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 2])
def test_only_the_oldest_open_tasks_of_a_key_run(desk, limit):
    rng, later = random.Random(limit), []
    good(desk.boss.command("MAILBOX.UPDATE.box", {"key_limit": limit, "hold_key": True}))
    keys = {send(desk.eve, fair_key=key)["task"]: key for key in rng.choices("abc", k=24)}
    while (runs := desk.ready()) or later:
        still_open = {each["task"] for each in desk.boss.command("TASK.LIST.box", {"state": "open"})["tasks"]}
        for run in runs:
            assert run["task"] in [task for task in keys if task in still_open and keys[task] == keys[run["task"]]][:limit]
            kind = rng.choice(["sleep", "early answer", "question", "signal", "cancel", "end"])
            if kind == "end":
                good(desk.update(run, "completed"))
            else:
                later.append(suspend(desk, run, kind))
        if rng.random() < 0.15:
            desk.restart()
        if later and rng.random() < 0.7:
            later.pop(rng.randrange(len(later)))()
    assert desk.boss.command("TASK.LIST.box", {"state": "open"})["tasks"] == []
    desk.check_nothing_stays()
