"""A task waits without a worker: for a time, or for its children. test_signals.py has the waits for signals."""

import pytest

from mq9.common.config.limits import CHILD_PAUSE_S, CHILD_PROBE_S_MIN, DELAY_S_MAX
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import fetch, send, update
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes, payloads
from tests.mailbox.writing.large_files import File

DAY_S = 86_400


def children(
    desk: TaskMailboxes, parent: Reply, count: int, to: str = "talk"
) -> tuple[list[str], list[Reply]]:
    """Their nodes, and their runs."""
    return [
        good(desk.submit(parent, to, f"k{number}"))["node"] for number in range(count)
    ], desk.ready(to)


def test_sleep_has_no_worker_and_continues_with_the_input(desk: TaskMailboxes) -> None:
    run = desk.start(b"topic", priority="urgent", tags="a", attempt_timeout=60)
    until_ms = desk.park_for(run, DAY_S, name="follow-up")["now_ms"] + DAY_S * 1000
    assert desk.update(run, "completed")["code"] == "DELIVERY_LOST"
    desk.restart()
    desk.wait(DAY_S - 60)
    status = desk.status(run, details=True)
    assert (status["state"], status["attempts"][0]["outcome"]) == ("working", "waiting")
    assert status["waiting"] | {"text": ""} == {
        "code": "sleep",
        "at_ms": until_ms,
        "name": "follow-up",
        "text": "",
    }
    assert desk.ready() == []
    assert [(group["lag"], group["unacked"]) for group in desk.info()["groups"]] == [(0, 0)]
    desk.wait(60)
    (again,) = desk.ready()
    assert again["headers"] == run["headers"] | {"mq9-attempt": "2", "mq9-continued": "true"}
    assert (again["payload"], again["priority"], again["deliveries"]) == ("topic", "urgent", 1)
    assert again["msg_id"] != run["msg_id"]
    good(desk.ack(again, "done"))
    assert [each["outcome"] for each in desk.status(run, details=True)["attempts"]] == [
        "waiting",
        "completed",
    ]
    assert desk.info()["messages"] == 1
    desk.check_nothing_stays()


def test_sleep_ends_within_a_third_of_a_second(desk: TaskMailboxes) -> None:
    run = desk.start()
    for pause_s in (0.4, 0.7, 1.1, 1.3):
        desk.park_for(run, pause_s)
        desk.host.loop.advance(pause_s - 0.01)
        assert desk.status(run)["state"] == "working"
        desk.host.loop.advance(0.3)
        (run,) = desk.ready()


def test_waits_use_no_attempt_and_the_dead_letter_has_the_input(desk: TaskMailboxes) -> None:
    run = desk.start(b"topic")
    for _ in range(3):
        assert good(desk.park(run, until_ms=1))["state"] == "submitted"
        good(desk.ack(desk.take(), "retry"))
        run = desk.take()
    good(desk.ack(run, "retry"))
    (letter,) = desk.ready("letters")
    assert letter["payload"] == "topic"
    assert "mq9-continued" not in letter["headers"]


def test_sender_cannot_claim_that_a_task_continues(desk: TaskMailboxes) -> None:
    run = desk.start(b"", continued="true", cleanup="other")
    assert not run["headers"].keys() & {"mq9-continued", "mq9-cleanup"}


@pytest.mark.parametrize("retention", ["until_acked", "until_full"])
def test_input_with_its_file_stays_for_a_waiting_task(desk: TaskMailboxes, retention: str) -> None:
    good(desk.boss.command("MAILBOX.REMOVE.box"))
    good(desk.boss.command("MAILBOX.CREATE", {"name": "box", "retention": retention}))
    file = File().put(desk.eve)
    good(file.send(desk.eve, task="new"))
    first = run = desk.take()
    for is_deleted in (False, True):
        desk.park_for(run, 7200)
        if is_deleted:
            good(desk.boss.command(f"MSG.DELETE.box.{first['msg_id']}"))
        desk.wait(7200)
        run = desk.take()
        assert run["payload"] == first["payload"]
        assert file.exists(desk.boss)
    good(desk.ack(run, "done", sends=[file.item("talk")]))
    assert desk.take("talk")["payload"] == first["payload"]
    desk.check_nothing_stays()


def test_task_that_has_lost_its_input_cannot_begin_to_wait(desk: TaskMailboxes) -> None:
    run = desk.start()
    good(desk.ask(run))
    good(desk.boss.command(f"MSG.DELETE.box.{run['msg_id']}"))
    good(desk.answer(run, "yes"))
    assert "first message" in desk.park(desk.take(), until_ms=1)["error"]


def test_other_group_gets_the_input_once_and_can_take_over(desk: TaskMailboxes) -> None:
    run = desk.start(b"topic")
    good(desk.park(run, until_ms=1))
    assert payloads(fetch(desk.boss, "audit")) == ["topic"]
    desk.park_for(desk.take(), 10)
    good(desk.boss.command("GROUP.REMOVE.box", {"group_name": "g"}))
    desk.wait(10)
    assert [(each["task"], each["payload"]) for each in fetch(desk.boss, "new")] == [
        (run["task"], "topic")
    ]


def test_later_messages_wait_behind_the_one_that_continues(desk: TaskMailboxes) -> None:
    run = desk.start(b"topic")
    good(send(desk.eve, b"before", task=run["task"]))
    desk.park_for(run, 60)
    good(send(desk.eve, b"during", task=run["task"]))
    assert desk.ready() == []
    desk.restart()
    assert desk.ready() == []
    assert desk.status(run, details=True)["attempts"][0]["outcome"] == "waiting"
    desk.wait(60)
    for payload in ("topic", "before", "during"):
        (again,) = desk.ready()
        assert again["payload"] == payload
        good(desk.ack(again, "done"))
    assert desk.status(run)["state"] == "completed"


def test_deadline_cancellation_and_purge_end_a_wait(desk: TaskMailboxes) -> None:
    late, canceled, purged = desk.start(ttl=30), desk.start(), desk.start()
    for run in (late, canceled, purged):
        desk.park_for(run, 60)
    good(desk.call("CANCEL", canceled))
    desk.wait(30)
    good(desk.boss.command("MAILBOX.PURGE.box", {"what": "messages"}))
    desk.wait(60)
    assert [desk.status(run)["state"] for run in (late, canceled, purged)] == [
        "failed",
        "canceled",
        "canceled",
    ]
    assert desk.ready() == []
    desk.check_nothing_stays()


def test_time_closes_a_question_that_is_still_open(desk: TaskMailboxes) -> None:
    open_one, answered, late = runs = [desk.start(name) for name in (b"open", b"answered", b"late")]
    wait = {"until_ms": desk.steps(open_one)["now_ms"] + 30_000, "children": ["0" * 16]}
    for run, timeout_ms in zip(runs, (40_000, 40_000, 20_000), strict=True):
        good(
            desk.update(
                run, "input-required", event="why?", ask={"timeout_ms": timeout_ms}, wait=wait
            )
        )
    question = desk.tree(open_one)[0]["question"]["id"]
    good(desk.answer(answered, "because"))
    desk.host.loop.clock.advance(100)
    desk.wait(1)
    assert payloads(desk.ready()) == ['"because"', "open"]
    assert desk.answer(open_one, "too late", id=question)["code"] == "TASK_CHANGED"
    assert desk.status(late)["state"] == "failed"


def test_wrong_wait_is_refused_with_its_cause() -> None:
    with TaskMailboxes() as desk:
        run = desk.start()
        too_late_ms = desk.steps(run)["now_ms"] + DELAY_S_MAX * 1000 + 1
        assert "needs until_ms" in desk.park(run, name="nap")["error"]
        assert "365 days" in desk.park(run, until_ms=too_late_ms)["error"]
        assert "TASK.SUBMIT" in desk.park(run, children=[run["task"]])["error"]
        assert "name of a signal" in desk.park(run, signals=[""])["error"]
        assert "completed" in desk.update(run, "completed", wait={"until_ms": 1})["error"]
        for _ in range(2):  # the reply is lost
            reply = good(
                desk.update(
                    run, "working", header_block(msg_id="once"), wait={"until_ms": too_late_ms - 1}
                )
            )
        assert (
            "waits"
            in desk.call(
                "UPDATE", run, "boss", if_generation=reply["generation"], state="submitted"
            )["error"]
        )


# --- Children ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("to", ["talk", "box"])
def test_parent_continues_once_when_all_children_have_completed(
    desk: TaskMailboxes, to: str
) -> None:
    parent = desk.start(b"parent")
    nodes, runs = children(desk, parent, 3, to)
    good(desk.park(parent, children=nodes))
    for count, run in enumerate(runs):
        assert desk.status(parent, why=True)["waiting"]["children"] == 3 - count
        good(desk.update(run, "completed"))
    assert payloads(desk.ready()) == ["parent"]
    desk.wait(60)
    assert desk.ready() == []


def test_slow_child_does_not_hold_up_its_siblings(desk: TaskMailboxes) -> None:
    parent = desk.start()
    nodes, runs = children(desk, parent, 4)
    good(desk.park(parent, children=nodes))
    good(desk.update(runs[0], "completed"))
    desk.host.loop.advance(3 * CHILD_PAUSE_S - 0.5)
    assert desk.ready() == []
    desk.host.loop.advance(1)
    good(desk.park(desk.take(), children=nodes[1:]))
    good(desk.update(runs[1], "failed"))
    for ended in (nodes[0], "7" * 16):
        assert good(desk.park(desk.take(), children=[nodes[2], ended]))["state"] == "submitted"


def test_parent_continues_if_the_mailbox_of_its_child_is_gone(desk: TaskMailboxes) -> None:
    parent = desk.start()
    nodes, _ = children(desk, parent, 20)
    good(desk.park(parent, children=nodes))
    desk.wait(CHILD_PROBE_S_MIN)
    assert desk.ready() == []
    good(desk.boss.command("MAILBOX.REMOVE.talk"))
    desk.wait(CHILD_PROBE_S_MIN)
    assert len(desk.ready()) == 1
    assert {each.get("reason") for each in desk.tree(parent)} == {None, "the task was deleted"}


def test_sleeping_subtask_is_visible_and_ends_with_its_parent(desk: TaskMailboxes) -> None:
    parent = desk.start()
    (node,), (child,) = children(desk, parent, 1)
    good(desk.park(parent, children=[node]))
    desk.park_for(child, 7200)  # it also looks for its parent at this time
    assert [each.get("waiting") for each in desk.tree(parent)] == ["children", "sleep"]
    desk.wait(7200)
    desk.park_for(desk.take("talk"), DAY_S)
    good(desk.call("CANCEL", parent))
    desk.wait(1)
    assert desk.status(child)["state"] == "canceled"
    desk.check_nothing_stays()


# --- `queue` in TASK.GET ----------------------------------------------------------------------------------------------


def queue(desk: TaskMailboxes, run: Reply) -> tuple[bool, bool]:
    status = desk.status(run, queue=True, limit=0)
    return status["backlog"], status["blocked"]


def test_worker_learns_that_its_subtask_blocks_other_tasks(desk: TaskMailboxes) -> None:
    parent = desk.start()
    child = desk.child(parent)
    good(desk.ask(child))
    assert queue(desk, parent) == (False, False)
    good(send(desk.eve))
    assert queue(desk, parent) == (True, True)
    assert "backlog" not in desk.call("GET", parent, queue=True)
    good(desk.answer(parent, "yes"))
    child = desk.take("talk")
    assert queue(desk, parent) == (True, False)
    desk.park_for(child, 60)
    assert queue(desk, parent) == (True, True)


def test_workers_of_two_agents_learn_that_they_block_each_other(desk: TaskMailboxes) -> None:
    here = desk.start()
    good(send(desk.boss, to="talk"))
    there = desk.take("talk")
    good(send(desk.eve))
    good(desk.submit(here, "talk"))
    assert queue(desk, here) == (True, False)
    good(desk.submit(there, "box"))
    assert queue(desk, here) == queue(desk, there) == (True, True)


# --- Many tasks -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_many_tasks_continue_in_slices_and_stay_on_disk() -> None:
    count = 5000
    with TaskMailboxes() as desk:
        caller, worker = desk.eve, desk.boss
        until_ms = desk.host.loop.clock.wall_ms() + DAY_S * 1000
        for _ in range(count // 100):
            for _ in range(100):
                send(caller)
            for run in fetch(worker, num_msgs=100):
                good(update(worker, run, wait={"until_ms": until_ms}))
        desk.restart()
        desk.wait(DAY_S - 60)
        assert desk.ready() == []
        with desk.short_iterations():
            desk.wait(60)
        assert len(desk.ready(count=10)) == 10
        assert desk.info()["groups"][0]["lag"] == count
        assert desk.info()["groups"][0]["unacked"] <= 100
