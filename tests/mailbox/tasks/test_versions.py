"""Journal formats, paused tasks, and what counts as an attempt."""

import pytest

from mq9.common.config.limits import PAUSED_VERSIONS_KEPT, STICKY_STEPS_MIN
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.journals import MISMATCH, REFUND, V1, V2, begin, report
from tests.support.growth import check_no_growth


def test_paused_task_keeps_its_answer_for_a_rollback(desk):
    run = begin(desk, REFUND)
    good(desk.ask(run))
    good(desk.answer(run, "yes"))
    good(report(desk, desk.take(**V2), pause=MISMATCH))
    desk.restart()
    desk.wait(7200)
    assert desk.ready(**V2) == []
    status = desk.status(run, details=True)
    assert (status["state"], status["attempts"][-1]["outcome"]) == ("working", "paused")
    assert [status["waiting"][name] for name in ("code", "version", "expected", "actual")] == [
        "paused",
        "v2",
        "step charge",
        "step bill",
    ]
    assert set(desk.call("GET", run, why=True)["waiting"]) == {"code", "text"}
    healed = desk.take(**V1)
    assert (healed["payload"], healed["deliveries"]) == ('"yes"', 1)
    assert not {"waiting", "failed_attempts", "cleanup"} & set(desk.status(run, details=True))


def test_pauses_use_no_attempt_and_resume_forgets_them(desk):
    run = begin(desk)
    for number in range(PAUSED_VERSIONS_KEPT):
        good(report(desk, run, pause=MISMATCH))
        run = desk.take(journal=2, version=str(number))
    assert not desk.call("RESUME", run)["resumed"]
    good(report(desk, run, pause=MISMATCH))
    assert report(desk, run, state="completed")["code"] == "DELIVERY_LOST"
    assert desk.ready(**V1) == []
    assert desk.call("RESUME", run)["resumed"]
    assert desk.take(**V1)["deliveries"] == 1


def test_paused_task_holds_its_key_until_it_is_canceled(desk):
    good(desk.boss.command("MAILBOX.UPDATE.box", {"key_limit": 1}))
    run = begin(desk, fair_key="a")
    good(send(desk.eve, b"second", fair_key="a"))
    good(report(desk, run, pause=MISMATCH))
    desk.restart()
    assert desk.ready(**V1) == []
    good(desk.call("CANCEL", run))
    assert [each["payload"] for each in desk.ready(**V2)] == ["second"]


def test_old_worker_gets_neither_the_task_nor_its_cleanup(desk):
    run = begin(desk, REFUND)
    good(desk.ack(run, "release"))
    assert desk.start(b"new")["payload"] == "new"
    assert desk.status(run, why=True)["waiting"]["code"] == "old_worker"
    good(desk.update(desk.take(**V1), "failed"))
    assert desk.ready() == []
    assert desk.take(**V1)["headers"]["mq9-cleanup"] == run["task"]


def test_long_task_prefers_its_previous_worker(desk):
    good(send(desk.eve, b"work"))
    run = desk.take(worker="warm", **V1)
    good(desk.store(run, *["page"] * STICKY_STEPS_MIN, wait={"signals": ["go"]}))
    for worker in ("cold", "warm"):
        config = {"worker": worker, "fence": True, "hold": True, "max_wait_ms": 20_000, **V1}
        desk.boss.publish("MSG.FETCH.box", {"group_name": "g", "config": config})
    good(desk.signal(run, "go"))
    assert [each["worker"] for each in desk.status(run, details=True)["attempts"]] == [
        "warm",
        "warm",
    ]


@pytest.mark.parametrize(
    ("kind", "worker", "state"),
    [("step", V1, "submitted"), ("failure", V1, "failed"), ("step", {}, "failed")],
)
def test_only_progress_resets_the_attempts(desk, kind, worker, state):
    good(send(desk.eve, b"work"))
    for _ in range(2):
        run = desk.take(**worker)
        good(desk.store(run, {"kind": kind, "name": "page"}))
        good(desk.ack(run, "retry"))
    assert desk.status(run)["state"] == state


def test_waits_and_hand_overs_are_no_failed_attempts(desk):
    run = begin(desk)
    desk.park_for(run, 0)
    for outcome in ("release", "retry"):
        good(desk.ack(desk.take(**V1), outcome))
    status = desk.status(desk.take(**V1), details=True)
    assert [each.get("failed_attempts", 0) for each in (*status["attempts"], status)] == [
        0,
        0,
        0,
        1,
        1,
    ]


@pytest.mark.parametrize("is_alive", [True, False])
def test_cleanup_waits_for_the_running_step(desk, is_alive):
    run = begin(desk, REFUND)
    good(desk.call("CANCEL", run))
    for _ in range(2):
        desk.wait(500)
        assert desk.ready(**V1) == []
        good(report(desk, run, stopping=True))
    if is_alive:
        good(report(desk, run, stopping=False))
    else:
        desk.wait(600)
    assert len(desk.ready(**V1)) == 1


def wait_for_task(desk, **config):
    config |= {"fence": True, "hold": True, "max_wait_ms": 20_000}
    desk.boss.publish("MSG.FETCH.box", {"group_name": "g", "config": config})


def test_paused_task_makes_idle_workers_no_dearer(desk):
    run = begin(desk)
    good(report(desk, run, pause=MISMATCH))

    def serve_next():
        wait_for_task(desk, **V1)
        good(desk.eve.send("box", b"m"))

    check_no_growth(lambda _: wait_for_task(desk, **V1), serve_next)


def test_reserved_task_finds_its_worker_behind_many(desk):
    good(send(desk.eve, b"work"))
    run = desk.take(worker="warm", **V1)
    good(desk.store(run, *["page"] * STICKY_STEPS_MIN, wait={"signals": ["go"]}))
    for worker in (*"abcde", "warm", "f"):
        wait_for_task(desk, worker=worker, **V1)
    good(desk.signal(run, "go"))
    assert [each["worker"] for each in desk.status(run, details=True)["attempts"]] == ["warm"] * 2


def test_paused_task_finds_another_version_behind_many(desk):
    run = begin(desk)
    for release in (*[V1] * 5, V2):
        wait_for_task(desk, **release)
    good(report(desk, run, pause=MISMATCH))
    assert desk.status(run, details=True)["attempts"][-1]["version"] == "v2"
