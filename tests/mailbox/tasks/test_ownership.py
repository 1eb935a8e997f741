"""Tasks belong to the groups of a mailbox's workers. A reader decides nothing about them."""

from typing import Any

import pytest

from mq9.common.config.features import FEATURE_LEVEL, GROUP_ROLES
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import fetch, send
from tests.mailbox.tasks.task_mailboxes import Reply, TaskMailboxes

WORKER: Reply = {"worker": "host:1", "journal": 2, "version": "v1"}  # as `client.work` sends it
AGENT: Reply = WORKER | {"agent": True}  # `agent.work`
GUEST: Reply = WORKER | {"agent": False}  # `client.work`, in a client that has `agent.work`


def submit(desk: TaskMailboxes, box: str = "box", **headers: Any) -> Reply:
    return good(send(desk.boss, to=box, **headers)) | {"mail_address": box}


def get(desk: TaskMailboxes, group: str, box: str = "box", **config: Any) -> list[Reply]:
    return [each | {"mail_address": box} for each in fetch(desk.boss, group, box, **config)]


def report(desk: TaskMailboxes, group: str, message: Reply, outcome: str = "done") -> None:
    body = {"group_name": group, "msg_id": message["msg_id"], "outcome": outcome, "delay": 0}
    good(desk.boss.command(f"MSG.ACK.{message['mail_address']}", body))


def run(desk: TaskMailboxes, task: Reply, group: str, **config: Any) -> None:
    """A worker of this group gets the task and nothing else, and completes it."""
    (message,) = get(desk, group, task["mail_address"], **config)
    assert message["task"] == task["task"]
    good(desk.update(message, "completed", result=group))


def read(
    desk: TaskMailboxes, task: Reply, group: str, outcome: str = "done", **config: Any
) -> None:
    """A reader gets the task as an ordinary message, and its outcome changes nothing."""
    before = desk.status(task)
    *_, message = get(desk, group, task["mail_address"], **config)
    assert not message.get("task")
    report(desk, group, message, outcome)
    assert desk.status(task) == before


def create_for_agent(desk: TaskMailboxes) -> None:
    body = {"name": "desk", "agent": "desk", "dead_letter": "letters"}
    good(desk.boss.command("MAILBOX.CREATE", body))


def set_level(desk: TaskMailboxes, level: int) -> None:
    for broker in desk.brokers:
        broker.feature_level = level


@pytest.mark.parametrize("config", [WORKER, {}], ids=["client", "raw"])
def test_reader_takes_no_task_while_the_worker_is_away(desk: TaskMailboxes, config: Reply) -> None:
    run(desk, submit(desk), "mine", **config)
    desk.restart()
    task = submit(desk)
    for outcome in ("done", "retry", "dead"):
        read(desk, task, f"audit-{outcome}", outcome)
    read(desk, task, "default")
    run(desk, task, "mine", **config)


@pytest.mark.parametrize(
    ("group", "config"), [("mine", WORKER), ("mine", {"worker": "a"}), ("workers", {})], ids=str
)
def test_task_waits_for_the_first_worker_of_an_agent(
    desk: TaskMailboxes, group: str, config: Reply
) -> None:
    create_for_agent(desk)
    task = submit(desk, "desk")
    read(desk, task, "audit", "dead")  # The only group of a mailbox usually removes the message.
    assert desk.status(task, why=True)["waiting"]["code"] == "no_worker"
    run(desk, task, group, **config)


def test_declared_reader_takes_no_task_in_any_group(desk: TaskMailboxes) -> None:
    task = submit(desk)
    read(desk, task, "audit", reader=True)
    good(desk.boss.send("box", b"plain"))
    (plain,) = get(desk, "default", reader=True)
    report(desk, "default", plain)
    desk.wait(1)
    run(desk, task, "default")


def test_reader_stays_one_when_the_workers_group_is_gone(desk: TaskMailboxes) -> None:
    task = submit(desk)
    run(desk, task, "old", **WORKER)
    read(desk, task, "audit")
    good(desk.boss.command("GROUP.REMOVE.box", {"group_name": "old"}))
    desk.restart()
    task = submit(desk)
    read(desk, task, "audit")
    run(desk, task, "new")


def test_worker_is_refused_in_a_group_that_has_passed_tasks(desk: TaskMailboxes) -> None:
    create_for_agent(desk)
    task = submit(desk, "desk")
    read(desk, task, "mine")
    refusal = desk.boss.command("MSG.FETCH.desk", {"group_name": "mine", "config": WORKER})
    assert "mq9 mailbox rm-group" in refusal["error"]
    good(desk.boss.command("GROUP.REMOVE.desk", {"group_name": "mine"}))
    run(desk, task, "mine", **WORKER)


def test_renamed_group_repeats_nothing_and_continues(desk: TaskMailboxes) -> None:
    run(desk, submit(desk), "old", **WORKER)
    begun = submit(desk)
    (message,) = get(desk, "old", **WORKER)
    desk.park_for(message, 5)
    desk.wait(5)
    run(desk, submit(desk), "new", **AGENT)
    good(desk.boss.command("GROUP.REMOVE.box", {"group_name": "old"}))
    desk.wait(1)
    run(desk, begun, "new", **AGENT)


@pytest.mark.parametrize(
    ("group", "config", "auditors"),
    [
        ("default", WORKER, "audit"),
        ("mine", WORKER, "audit"),
        ("workers", {}, "audit"),
        ("mine", AGENT, "default"),
        ("mine", WORKER, "default"),
        ("mine", {}, "audit"),
        ("workers", {}, "default"),
    ],
    ids=str,
)
def test_auditors_function_gets_a_task_after_its_end(
    desk: TaskMailboxes, group: str, config: Reply, auditors: str
) -> None:
    first = submit(desk)
    run(desk, first, group, **config)
    read(desk, first, auditors, **WORKER)
    desk.restart()
    task = submit(desk)
    assert get(desk, auditors, **WORKER) == []
    waiting = desk.status(task, why=True)["waiting"]
    assert waiting["code"] == "no_worker"
    assert f"remove the group {group!r}" in waiting["text"]
    run(desk, task, group, **config)
    desk.wait(1)
    read(desk, task, auditors, **WORKER)


def test_auditors_function_waits_for_an_agents_first_start(desk: TaskMailboxes) -> None:
    create_for_agent(desk)
    task = submit(desk, "desk")
    assert get(desk, "audit", "desk", **GUEST) == []
    assert "'audit' only read tasks" in desk.status(task, why=True)["waiting"]["text"]
    run(desk, task, "mine", **AGENT)
    desk.wait(1)
    read(desk, task, "audit", **GUEST)


def test_usual_group_beats_one_that_has_run_no_task(desk: TaskMailboxes) -> None:
    assert get(desk, "audit", **WORKER) == get(desk, "default", **WORKER) == []
    task = submit(desk)
    assert get(desk, "audit", **WORKER) == []
    run(desk, task, "default", **WORKER)


def test_waiting_function_takes_over_from_a_removed_group(desk: TaskMailboxes) -> None:
    assert get(desk, "old", **WORKER) == []
    task = submit(desk)
    assert get(desk, "new", **WORKER) == []
    good(desk.boss.command("GROUP.REMOVE.box", {"group_name": "old"}))
    desk.wait(1)
    run(desk, task, "new", **WORKER)


@pytest.mark.parametrize(("group", "config"), [("mine", AGENT), ("default", WORKER)], ids=str)
def test_worker_takes_over_from_a_reader_that_came_first(
    desk: TaskMailboxes, group: str, config: Reply
) -> None:
    first = submit(desk)
    (held,) = get(desk, "early", ack_wait_ms=1000)
    assert get(desk, group, **config) == []
    desk.wait(1)
    (message,) = get(desk, group, **config)
    report(desk, "early", held)
    assert desk.status(first)["state"] == "working"
    good(desk.update(message, "completed"))
    read(desk, submit(desk), "early")


def test_agent_takes_over_from_the_default_group(desk: TaskMailboxes) -> None:
    create_for_agent(desk)
    run(desk, submit(desk, "desk"), "default", **GUEST)
    assert get(desk, "mine", "desk", **AGENT) == []
    task = submit(desk, "desk")
    assert get(desk, "default", "desk", **GUEST) == []
    run(desk, task, "mine", **AGENT)


def test_log_says_once_why_a_worker_gets_no_tasks(
    desk: TaskMailboxes, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "mq9.tasks")
    for _ in range(2):
        task = submit(desk)
        run(desk, task, "early")
        read(desk, task, "late", **WORKER)
    (text,) = (each for each in caplog.messages if "only read" in each)
    assert "'late'" in text
    assert "remove the group 'early' with `mq9 mailbox rm-group`" in text


def test_unnamed_member_leaves_tasks_to_the_agent(desk: TaskMailboxes) -> None:
    run(desk, submit(desk), "default", **AGENT)
    desk.restart()
    task = submit(desk)
    good(desk.boss.send("box", b"plain"))
    (plain,) = get(desk, "default")
    assert not plain.get("task")
    report(desk, "default", plain)
    assert "`worker`" in desk.status(task, why=True)["waiting"]["text"]
    run(desk, task, "default", **AGENT)  # It need not wait for a delay to end.

    task = submit(desk)
    assert get(desk, "default") == []
    desk.wait(1)
    run(desk, task, "default", worker="lambda")


def test_unnamed_worker_follows_an_agent_in_a_new_group(desk: TaskMailboxes) -> None:
    create_for_agent(desk)
    run(desk, submit(desk, "desk"), "default", **AGENT)
    task = submit(desk, "desk")
    assert get(desk, "default", "desk") == []
    good(desk.boss.command("GROUP.REMOVE.desk", {"group_name": "default"}))
    run(desk, task, "default")


def get_tagged(desk: TaskMailboxes, group: str, tag: str) -> list[Reply]:
    body = {"group_name": group, "tags": [tag], "config": WORKER | {"max_wait_ms": 0}}
    return list(good(desk.boss.command("MSG.FETCH.box", body))["messages"])


@pytest.mark.parametrize("config", [WORKER, {}], ids=["client", "raw"])
def test_filter_takes_no_task_from_workers_of_all(desk: TaskMailboxes, config: Reply) -> None:
    run(desk, submit(desk), "mine", **config)
    task = submit(desk, tags="vip")
    assert get_tagged(desk, "audit", "vip") == []
    run(desk, task, "mine", **config)


def test_groups_can_divide_tasks_by_filters(desk: TaskMailboxes) -> None:
    for tag in ("default", "eu", "us"):
        task = submit(desk, tags=tag)
        assert [each["task"] for each in get_tagged(desk, tag, tag)] == [task["task"]]


@pytest.mark.parametrize("config", [WORKER, {}], ids=["client", "raw"])
def test_groups_can_divide_tasks_by_fixed_tags(desk: TaskMailboxes, config: Reply) -> None:
    for tag in ("eu", "us"):
        task = submit(desk, tags=tag)
        body = {"group_name": tag, "tags": {"fixed": [tag]}, "config": config}
        (message,) = desk.boss.command("MSG.FETCH.box", body)["messages"]
        assert message["task"] == task["task"]


@pytest.mark.parametrize("config", [WORKER, {}], ids=["client", "raw"])
def test_workers_of_an_earlier_release_keep_their_tasks(config: Reply) -> None:
    with TaskMailboxes(is_cluster=True) as desk:
        create_for_agent(desk)
        set_level(desk, GROUP_ROLES - 1)
        run(desk, submit(desk, "desk"), "mine", **config)
        backlog = [submit(desk, "desk") for _ in range(2)]
        set_level(desk, FEATURE_LEVEL)
        # A function that connects first after the upgrade does not replace them.
        (ended,) = get(desk, "workers" if config else "audit", "desk", **WORKER)
        assert not ended.get("task")
        read(desk, backlog[0], "default")
        taken = get(desk, "mine", "desk", **config)
        assert [each["task"] for each in taken] == [each["task"] for each in backlog]
