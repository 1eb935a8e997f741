"""Finished tasks make space for new ones, in a known order, and a caller learns what is gone."""

import random
from collections.abc import Iterator

import pytest

from mq9.testing.work import ATOMIC_CALLS_MAX
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_groups import create, fill, status
from tests.mailbox.tasks.task_mailboxes import Reply
from tests.mailbox.tasks.tight_mailboxes import SPACE, TightMailboxes, step
from tests.mailbox.writing.large_files import File

EVICTED = "TASK_EVICTED"
_ORDER = (EVICTED, "trimmed", "all")
_SLOW = [("quota", False), ("mailbox", True), ("quota", True)]


@pytest.fixture(
    params=[("mailbox", False), *(pytest.param(each, marks=pytest.mark.slow) for each in _SLOW)],
    ids=str,
)
def desk(request: pytest.FixtureRequest) -> Iterator[TightMailboxes]:
    with TightMailboxes(*request.param) as desk:
        yield desk


def stages(desk: TightMailboxes, tasks: list[Reply]) -> list[str]:
    """What is left of these tasks. An older one never has more than a newer one."""
    left = [desk.left_of(each) for each in tasks]
    assert left == sorted(left, key=_ORDER.index)
    return list(dict.fromkeys(left))


def refusal(desk: TightMailboxes) -> str:
    with pytest.raises(AssertionError, match=desk.refusal):
        desk.flood(steps=20_000)
    return send(desk.boss)["error"]


def test_nothing_gives_way_without_pressure(desk: TightMailboxes) -> None:
    tasks = desk.flood(9, steps=20_000)
    desk.wait(86_400)
    assert stages(desk, tasks) == ["all"]


def test_steps_go_first_and_then_only_read_results(desk: TightMailboxes) -> None:
    failed = desk.finish(desk.begin(), steps=20_000, state="failed")
    unread = desk.finish(desk.begin(), steps=20_000, is_read=False)
    tasks = desk.flood(20, steps=20_000)
    assert stages(desk, tasks) == ["trimmed", "all"]
    assert (desk.status(tasks[0])["result"], desk.call("STEPS", tasks[0])["code"]) == ("r", EVICTED)
    if desk.refusal == "MAILBOX_FULL":  # a crash loses the latest MiB in the sum of an account
        desk.restart()
    tasks += desk.flood(20, result=20_000)
    assert stages(desk, tasks) == [EVICTED, "all"]
    assert (desk.steps(failed)["count"], desk.left_of(unread)) == (1, "trimmed")
    desk.wait(60)
    assert "task_keep_s" in desk.fill_with_results()
    assert stages(desk, tasks) == [EVICTED]
    assert (desk.steps(failed)["count"], desk.status(unread)["result"]) == (1, "r")
    assert {
        desk.call(verb, tasks[0], "boss")["code"]
        for verb in ("GET", "RETRY", "STREAM", "TREE", "CANCEL")
    } == {EVICTED}
    assert desk.status(failed | {"task": "unknown"})["error"] == "task unknown does not exist"
    assert desk.info()["bytes"] < SPACE + 21_000
    desk.check_nothing_stays()


def test_output_signals_and_files_give_way(desk: TightMailboxes) -> None:
    run, file = desk.begin(), File().put(desk.boss)
    good(desk.call("EMIT", run, "boss", fence=run["fence"], number=1, parts=["text"]))
    good(desk.signal(run, "paid", "once"))
    good(file.complete(desk.boss, run))
    desk.flood(15, steps=20_000)
    desk.wait(60)
    assert [desk.call(verb, run).get("code") for verb in ("STREAM", "SIGNALS", "GET")] == [
        EVICTED,
        EVICTED,
        None,
    ]
    assert file.exists(desk.eve)
    desk.flood(15, result=20_000)
    assert not file.exists(desk.eve)
    desk.check_nothing_stays()


def test_result_stays_while_its_caller_may_download_it(desk: TightMailboxes) -> None:
    run = desk.finish(desk.begin(), result=SPACE - 10_000)
    desk.wait(30)
    assert desk.left_of(run) == "all"
    desk.wait(30)
    desk.flood(2, result=20_000)
    assert desk.left_of(run) == EVICTED


def test_backlog_does_not_push_out_unread_results(desk: TightMailboxes) -> None:
    tasks = desk.flood(5, result=10_000, is_read=False)
    desk.wait(3600)
    reply = desk.fill()
    assert stages(desk, tasks) == ["all"]
    assert "Open tasks use the space" in reply["error"]


def test_repeated_submit_finds_its_evicted_task(desk: TightMailboxes) -> None:
    run = desk.finish(desk.begin(msg_id="order-1"))
    desk.flood(15, result=20_000)
    desk.restart()
    again = good(send(desk.boss, msg_id="order-1"))
    assert (again["task"], again["duplicate"], desk.left_of(run), desk.ready()) == (
        run["task"],
        True,
        EVICTED,
        [],
    )
    desk.check_nothing_stays()


def test_subtask_stays_until_its_parent_has_completed(desk: TightMailboxes) -> None:
    parent = desk.begin("talk")
    child = desk.finish(desk.child(parent, "box"), steps=20_000, result=20_000, is_read=False)
    desk.flood(15, result=20_000)
    desk.wait(60)
    assert desk.left_of(child) == "trimmed"
    desk.finish(parent)
    desk.wait(60)
    desk.flood(2, result=20_000)
    desk.wait(1)
    assert desk.left_of(child) == EVICTED
    desk.check_nothing_stays()


def test_completed_parent_frees_a_full_mailbox_at_once(desk: TightMailboxes) -> None:
    parent = desk.begin("talk")
    for number in range(15):
        desk.finish(desk.child(parent, "box", key=f"part{number}"), result=20_000)
        desk.tick()
    desk.wait(20)
    assert "parents that have failed" in send(desk.boss, b"work")["error"]
    desk.finish(parent)
    desk.tick()
    desk.flood(1)
    desk.check_nothing_stays()


def test_full_quota_does_not_blame_a_small_mailbox() -> None:
    with TightMailboxes("quota") as desk:
        desk.flood(1, result=5000)
        desk.fill("other")
        text = send(desk.boss, b"t" * 20_000)["error"]
        assert "for the others" in text
        assert "finished tasks" not in text


def test_failed_task_outlives_its_compensation(desk: TightMailboxes) -> None:
    run = desk.begin()
    good(desk.store(run, step(20_000, "cleanup"), state="failed"))
    cleanup = desk.take()
    desk.flood(15, result=20_000)
    desk.finish(cleanup, is_read=False)
    desk.flood(15, result=20_000)
    assert (desk.steps(run)["count"], desk.left_of(cleanup)) == (1, EVICTED)
    desk.check_nothing_stays()


def test_latest_turn_of_a_conversation_keeps_its_history(desk: TightMailboxes) -> None:
    turns = []
    for count in (2, 1):  # before the mailbox has a ledger, and afterwards
        for _ in range(count):
            turns.append(desk.begin(session="talk"))
            good(desk.store(turns[-1], step(5000, "checkpoint")))
            desk.finish(turns[-1])
        desk.flood(15, result=20_000)
        assert [desk.left_of(each) for each in turns] == [EVICTED] * (len(turns) - 1) + ["all"]
    desk.fill_with_results()
    assert desk.left_of(turns[-1]) == "all"
    desk.check_nothing_stays()


def test_batch_deduplicates_after_its_tasks_are_evicted(desk: TightMailboxes) -> None:
    group = fill(desk.boss, 5)
    members = [desk.finish(run, result=20_000) for run in desk.ready()]
    desk.flood(15, result=20_000)
    desk.wait(3600)
    assert stages(desk, members) == [EVICTED]
    assert (create(desk.boss, 5)["group"], status(desk.boss, group)["states"]) == (
        group,
        {"completed": 5},
    )
    desk.wait(86_400)
    assert status(desk.boss, group)["code"] == "TASK_NOT_FOUND"
    desk.check_nothing_stays()


@pytest.mark.parametrize("remedy", ["shorten", "default", "purge"])
def test_explicit_task_keep_holds_until_the_owner_acts(desk: TightMailboxes, remedy: str) -> None:
    assert desk.keep(3600)["task_keep"] == 3600
    first, running = desk.finish(desk.begin(), steps=20_000), desk.begin()
    text = refusal(desk)
    assert "finished tasks use about" in text
    assert "task_keep holds them for 3600 s" in text
    assert desk.left_of(first) == "all"
    if remedy == "purge":
        assert good(desk.boss.command("MAILBOX.PURGE.box", {"what": "tasks"}))["removed"] > 10
    else:
        desk.keep(1 if remedy == "shorten" else -1)
    desk.wait(1)
    desk.flood(10, steps=20_000)
    assert desk.left_of(first) == ("trimmed" if remedy == "default" else "TASK_NOT_FOUND")
    desk.finish(running)
    desk.check_nothing_stays()


def test_new_task_keep_applies_to_finished_tasks_and_batches(desk: TightMailboxes) -> None:
    desk.keep(100)
    group = fill(desk.boss, 2)
    tasks = [*map(desk.finish, desk.ready()), *desk.flood(101)]
    desk.keep(1000)
    desk.wait(500)
    assert stages(desk, tasks) == ["all"]
    desk.keep(100)
    desk.restart()
    desk.wait(1)
    assert (
        {desk.left_of(each) for each in tasks}
        == {status(desk.boss, group)["code"]}
        == {"TASK_NOT_FOUND"}
    )


@pytest.mark.parametrize("sizes", [{"steps": 10_000}, {"result": 10_000}], ids=str)
def test_idle_agent_leaves_space_in_the_quota_for_another_one(sizes: Reply) -> None:
    with TightMailboxes("quota") as desk:
        desk.flood(30, "other", **sizes)
        desk.wait(1)
        for _ in range(3):
            good(send(desk.boss, b"t" * 4000))
        for run in desk.ready():
            desk.finish(run)
        desk.check_nothing_stays()
        assert not desk.host.broker.partition.pressure.has_work


def test_agent_continues_on_a_full_disk() -> None:
    with TightMailboxes("disk") as desk:
        for _ in range(60):
            desk.flood(1, steps=20_000)
            desk.tick()
        assert desk.info()["bytes"] < 2 * SPACE


@pytest.mark.slow
def test_tombstones_are_bounded_and_iterations_stay_short() -> None:
    with TightMailboxes() as desk:
        tasks = desk.flood(400)
        with desk.short_iterations(ATOMIC_CALLS_MAX):  # An eviction is one atomic change.
            desk.flood(2, result=50_000)
            desk.wait(1)
        desk.flood(600)
        assert "evicted more tasks than it remembers" in desk.status(tasks[0])["error"]
        assert desk.info()["bytes"] < SPACE + 1000
        desk.check_nothing_stays()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_failed_commits_give_the_whole_answer_or_an_error(seed: int) -> None:
    rng = random.Random(seed)
    with TightMailboxes(rng.choice(["mailbox", "quota"])) as desk:
        tasks = []
        for _ in range(80):
            run, count = desk.begin(msg_id=str(rng.random())), rng.choice([0, 1, 1, 2, 3])
            for _ in range(count):
                good(desk.store(run, step(rng.choice([10, 3000, 3000, 30_000]))))
            # Failed tasks and unread results stay, so there must be few of them.
            stays = len(tasks) % 20 == 0
            state = "failed" if stays and count < 2 else "completed"
            size = rng.choice([1, 9000])
            desk.finish(run, result=size, state=state, is_read=not stays)
            tasks.append((run, count, size))
            if rng.random() < 0.2:
                with desk.system.full_disk():
                    send(desk.boss, b"t" * 30_000)
                    desk.tick(1)
            rng.choice([desk.restart, desk.tick, desk.tick, list, list, list])()
            task, count, size = rng.choice(tasks)
            found, steps = desk.status(task), desk.call("STEPS", task)
            assert found.get("code") == EVICTED or found["result"] == "r" * size
            assert steps.get("code") == EVICTED or len(steps["steps"]) == count
        desk.check_nothing_stays()
