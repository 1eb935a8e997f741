"""A task that continues goes before the new tasks of its priority."""

import random

import pytest

from tests.fuzz.seeds import seeds
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import fetch, send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes, payloads


def drain(desk: TaskMailboxes) -> list[str]:
    """The payloads in the order in which one worker gets them."""
    order = []
    while runs := desk.ready(count=1):
        order += payloads(runs)
        good(desk.update(runs[0], "completed"))
    return order


@pytest.mark.parametrize("restarts", [False, True])
def test_continued_tasks_pass_new_ones_of_their_priority(
    desk: TaskMailboxes, restarts: bool
) -> None:
    sleeper, asker = desk.start(b"sleeper"), desk.start()
    desk.park_for(sleeper, 5)
    good(desk.ask(asker))
    for payload in (b"new 1", b"new 2"):
        good(send(desk.eve, payload))
    desk.wait(5)
    good(desk.answer(asker, 7))
    good(send(desk.eve, b"urgent", priority="urgent"))
    if restarts:
        desk.restart()
    assert drain(desk) == ["urgent", "sleeper", "7", "new 1", "new 2"]
    assert payloads(fetch(desk.boss, "audit")) == [
        "urgent",
        "sleeper",
        "work",
        "new 1",
        "new 2",
        "7",
    ]
    desk.check_nothing_stays()


def test_restart_does_not_load_the_passed_backlog(desk: TaskMailboxes) -> None:
    run = desk.start(b"old")
    for _ in range(5):
        good(send(desk.eve, b"new"))
    good(desk.park(run, until_ms=1))
    run = desk.take()
    desk.restart()
    assert [(group["lag"], group["unacked"]) for group in desk.info()["groups"]] == [(6, 1)]
    good(desk.ack(run, "retry"))
    assert drain(desk) == ["old"] + ["new"] * 5


def test_keys_keep_their_positions_and_a_wait_frees_its_key(desk: TaskMailboxes) -> None:
    good(desk.boss.command("MAILBOX.UPDATE.box", {"key_limit": 1}))
    for payload in (b"a1", b"a2"):
        desk.park_for(desk.start(payload, fair_key="a"), int(payload[1:]))
    for payload in (b"a3", b"b1", b"b2"):
        good(send(desk.eve, payload, fair_key=payload[:1].decode()))
    desk.wait(5)
    runs = desk.ready()
    assert payloads(runs) == ["a1", "b1"]
    for run in runs:
        good(desk.update(run, "completed"))
    order = drain(desk)
    assert (sorted(order[:2]), order[2:]) == (["a2", "b2"], ["a3"])


@pytest.mark.parametrize("seed", seeds(1, slow=4))
def test_each_run_is_delivered_once_in_any_order_of_events(seed: int) -> None:
    rng = random.Random(seed)
    held: list[Reply] = []
    ready: set[str] = set()
    with TaskMailboxes() as desk:
        good(
            desk.boss.command(
                "MAILBOX.UPDATE.box", {"max_deliver": 0, "rate_limit": 1e6 if seed == 3 else 0}
            )
        )
        for _ in range(150):
            choice = rng.random()
            if choice < 0.25:
                ready.add(
                    good(
                        send(desk.eve, tags="t", priority=rng.choice(["normal", "normal", "low"]))
                    )["task"]
                )
            elif choice < 0.55:
                config = {
                    "num_msgs": rng.randint(1, 2),
                    "max_wait_ms": 0,
                    "hold": True,
                    "fence": True,
                    "ack_wait_ms": 600_000,
                }
                body = {
                    "group_name": "g",
                    "deliver": "earliest",
                    "tags": rng.choice([None, None, "t"]),
                    "config": config,
                }
                desk.host.loop.advance(0.01)
                runs = good(desk.boss.command("MSG.FETCH.box", body))["messages"]
                assert len(runs) == min(config["num_msgs"], len(ready))
                for run in runs:
                    ready.remove(run["task"])
                    held.append(run | {"mail_address": "box"})
            elif choice < 0.6:
                desk.restart()
                for run in held:
                    good(desk.update(run, "working", ack_wait_ms=600_000))
            elif held:
                run = held.pop(rng.randrange(len(held)))
                if choice < 0.85:
                    good(desk.park(run, until_ms=1) if choice < 0.8 else desk.ack(run, "release"))
                    ready.add(run["task"])
                else:
                    good(desk.update(run, "completed"))
            assert sum(group["lag"] for group in desk.info()["groups"]) in (
                0,
                len(ready) + len(held),
            )
        for run in held:
            good(desk.update(run, "completed"))
        desk.host.loop.advance(0.01)
        while runs := desk.ready():
            for run in runs:
                ready.remove(run["task"])
                good(desk.update(run, "completed"))
            desk.host.loop.advance(0.01)
        assert not ready
        desk.check_nothing_stays()
