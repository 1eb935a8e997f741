"""New work never evicts a result that nobody has got, or a task that has failed."""

from collections.abc import Iterator

import pytest

from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.tight_mailboxes import SPACE, TightMailboxes
from tests.mailbox.writing.large_files import File

EVICTED = "TASK_EVICTED"
_SLOW = [("quota", False), ("disk", False), ("mailbox", True), ("quota", True)]


@pytest.fixture(
    params=[("mailbox", False), *(pytest.param(each, marks=pytest.mark.slow) for each in _SLOW)],
    ids=str,
)
def desk(request: pytest.FixtureRequest) -> Iterator[TightMailboxes]:
    with TightMailboxes(*request.param) as desk:
        yield desk


@pytest.fixture
def box() -> Iterator[TightMailboxes]:
    with TightMailboxes() as desk:
        yield desk


def test_new_work_is_refused_until_the_results_are_read(desk: TightMailboxes) -> None:
    failed = desk.finish(desk.begin(), steps=1000, state="failed")
    assert "task_keep_s" in desk.fill_with_results()
    desk.wait(3600)
    assert send(desk.boss, b"t" * 30_000)["code"] == desk.refusal
    assert desk.steps(failed)["count"] == 1
    listed = good(desk.boss.command("TASK.LIST.box", {"state": "completed"}))["tasks"]
    assert len(listed) * 20_000 > SPACE // 2
    for task in listed:
        assert desk.status(task | {"mail_address": "box"})["result"] == "r" * 20_000
    desk.wait(60)
    good(send(desk.boss, b"t" * 30_000))


def test_short_task_keep_lets_an_agent_run_for_ever(desk: TightMailboxes) -> None:
    assert "task_keep_s" in desk.fill_with_results()
    desk.keep(2)
    desk.wait(2)
    for _ in range(3 * SPACE // 20_000):
        desk.finish(desk.begin(), steps=1000, result=20_000, is_read=False)
        desk.tick(1)


def test_full_quota_names_task_keep_to_another_mailbox() -> None:
    with TightMailboxes("quota") as desk:
        desk.fill_with_results("other")
        assert "task_keep_s" in send(desk.boss, b"t" * 30_000)["error"]


def test_lists_and_inspections_deliver_nothing(box: TightMailboxes) -> None:
    run = box.finish(box.begin(msg_id="order-1"), is_read=False)
    good(box.boss.command("TASK.LIST.box", {}))
    for verb in ("STREAM", "TREE", "STEPS"):
        good(box.call(verb, run))
    good(box.status(run, details=True))
    good(box.status(run | {"task": "order-1"}))
    box.flood(20, result=20_000)
    assert box.status(run)["result"] == "r"


def test_results_of_a_schedule_give_way(box: TightMailboxes) -> None:
    message = {"payload": "go", "headers": {"mq9-task": "new"}}
    good(box.boss.command("SCHEDULE.SET.box", {"every": 10, "message": message}))
    runs = []
    for state in ("failed", *["completed"] * 20):
        box.tick(10)
        runs.append(box.finish(box.take(), result=20_000, state=state, is_read=False))
    assert [box.left_of(each) for each in runs[:2]] == ["all", EVICTED]


def test_sender_cannot_pose_as_a_schedule(box: TightMailboxes) -> None:
    good(send(box.boss, scheduled="true"))
    run = box.finish(box.take(), is_read=False)
    box.flood(20, result=20_000)
    assert box.left_of(run) == "all"


def test_result_gives_way_if_its_session_has_it(box: TightMailboxes) -> None:
    copied = box.finish(box.begin(session="talk"), is_read=False)
    too_large = box.finish(box.begin(session="talk"), result=70_000, is_read=False)
    box.flood(20, result=20_000)
    assert (box.left_of(copied), box.left_of(too_large)) == (EVICTED, "all")


def test_files_of_the_input_go_before_an_unread_result(box: TightMailboxes) -> None:
    file = File().put(box.boss)
    run = box.finish(box.begin(files=f"{file.header} box"), is_read=False)
    assert file.exists(box.eve)
    box.flood(20, result=20_000)
    assert (file.exists(box.eve), box.status(run)["result"]) == (False, "r")
    box.check_nothing_stays()
