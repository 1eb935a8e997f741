"""A bulk operation with `tasks` changes only what a dry run has listed, and accounts for all."""

import pytest

from broker_node.mailbox.reports.task_search import error_group
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.journals import MISMATCH, REFUND, V1, V2, begin, cleanup_of, report, submit
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes
from tests.mailbox.tasks.test_bulk import failed, replies


def counted(desk, action, wanted):
    pages = replies(desk, "BULK", action=action, filter=wanted, dry_run=True, with_tasks=True)
    return [
        {name: each[name] for name in ("task", "generation", "retries", "created_ms")}
        for page in pages
        for each in page["tasks"]
    ]


def confirm(desk, action, tasks, wanted=None, **options):
    *_, last = replies(desk, "BULK", action=action, filter=wanted or {}, tasks=tasks, **options)
    return last["done"], last["failed"], last["skipped"]


def test_cancel_spares_later_tasks_but_not_busy_ones(desk):
    old = [submit(desk) for _ in range(3)]
    tasks = counted(desk, "cancel", {"state": "open"})
    later = submit(desk)  # in the same millisecond
    desk.wait(1)
    good(desk.update(desk.take(), "working", event="progress"))
    desk.restart()
    assert confirm(desk, "cancel", tasks, {"state": "open"}, rate=10) == (3, 0, {})
    assert [desk.status(each)["state"] for each in (*old, later)] == [
        *["canceled"] * 3,
        "submitted",
    ]


@pytest.mark.parametrize("action", ["retry", "delete"])
def test_older_task_that_fails_later_stays(desk, action):
    failed(desk, 1)
    older = desk.start(tags="shop")
    tasks = counted(desk, action, {"state": "failed"})
    good(desk.update(older, "failed"))
    assert confirm(desk, action, tasks, {"state": "failed"}) == (1, 0, {})
    assert desk.status(older)["state"] == "failed"


def test_task_that_has_stopped_matching_is_skipped(desk):
    submit(desk)
    wanted = {"waiting": "no_worker"}
    tasks = counted(desk, "cancel", wanted)
    desk.take()
    assert confirm(desk, "cancel", tasks, wanted) == (0, 0, {"working": 1})


def test_actions_of_a_colleague_are_not_counted(desk):
    again, deleted, _ = failed(desk, 3)
    tasks = counted(desk, "retry", {"state": "failed"})
    good(desk.call("RETRY", again))
    good(desk.update(desk.take(), "failed", reason="another error"))
    good(desk.call("DELETE", deleted, "boss"))
    assert confirm(desk, "retry", tasks) == (1, 0, {"failed": 1, "deleted": 1})

    [retried] = tasks = counted(desk, "cancel", {"state": "open"})
    good(desk.call("CANCEL", retried | {"mail_address": "box"}))
    assert confirm(desk, "cancel", tasks) == (0, 0, {"canceled": 1})
    [reply] = replies(desk, "BULK", action="cancel", tasks=tasks)
    assert reply["acted_first"] == ["eve"]
    good(desk.call("RETRY", retried | {"mail_address": "box"}))
    assert confirm(desk, "cancel", tasks) == (0, 0, {"submitted": 1})


def test_retry_reports_a_failed_compensation(desk):
    run = desk.start()
    good(desk.store(run, "charge", REFUND))
    good(desk.call("CANCEL", run))
    desk.wait(601)
    good(desk.update(cleanup_of(desk, run), "failed"))
    tasks = counted(desk, "retry", {"state": "canceled"})
    [reply] = replies(desk, "BULK", action="retry", tasks=tasks)
    assert (reply["done"], [each["code"] for each in reply["failures"]]) == (0, ["NOT_COMPENSATED"])


@pytest.mark.parametrize("action", ["resume", "accept"])
def test_later_pause_of_a_counted_task_stays(desk, action):
    pause = MISMATCH | {"call": "c"}
    for run in (begin(desk), begin(desk)):
        good(report(desk, run, pause=pause))
    tasks = counted(desk, action, {"state": "open"})
    good(report(desk, desk.take(**V2), pause=pause))
    assert confirm(desk, action, tasks) == (1, 0, {"working": 1})
    assert desk.take(**V1)


def test_new_task_with_the_id_of_a_counted_one_stays(desk):
    submit(desk)
    [task] = counted(desk, "cancel", {"state": "open"})
    earlier = task | {"created_ms": task["created_ms"] - 1}
    assert confirm(desk, "cancel", [earlier]) == (0, 0, {"deleted": 1})


@pytest.mark.parametrize("action", ["retry", "delete"])
def test_repetition_knows_its_own_changes(desk, action):
    failed(desk, 3)
    tasks = counted(desk, action, {"state": "failed"})

    def run(part, key):
        body = {"action": action, "tasks": part}
        reply = good(desk.boss.command("TASK.BULK.box", body, header_block(msg_id=key)))
        return reply["done"], sum(reply["skipped"].values())

    assert run(tasks[:2], "mine") == (2, 0)  # as if the leader had failed within the batch
    desk.restart()
    assert (run(tasks, "mine"), run(tasks, "other")) == ((3, 0), (0, 3))


def test_list_of_a_dry_run_has_pages():
    with TaskMailboxes(max_payload=1024) as desk:  # a page holds five tasks
        submitted = sorted(submit(desk)["task"] for _ in range(12))
        tasks = counted(desk, "cancel", {"state": "open"})
        assert [each["task"] for each in tasks] == submitted


def test_tasks_need_the_grant_and_a_sound_request(desk):
    failed(desk, 1)
    tasks = counted(desk, "retry", {"state": "failed"})
    assert confirm(desk, "retry", [], {"state": "failed"}) == (0, 0, {})
    for body in (
        {"tasks": tasks * 2},
        {"tasks": tasks, "dry_run": True},
        {"tasks": [tasks[0] | {"task": "a.b"}]},
        {"filter": {"state": "failed"}, "with_tasks": True},
    ):
        reply = desk.boss.command("TASK.BULK.box", {"action": "retry", **body})
        assert reply["code"] == "INVALID_REQUEST"
    desk.grant("eve may receive box")
    reply = desk.eve.command("TASK.BULK.box", {"action": "delete", "tasks": tasks})
    assert reply["code"] == "FORBIDDEN"


@pytest.mark.parametrize(
    "text",
    [
        "the bank answered {} for order 4007",
        "ApiError({}, 'no')",
        "{} from the provider",
        "it returned {}.",
        '{{"result": {}, "order": 7}}',
        "order 407: HTTP {}",
    ],
)
def test_statuses_have_their_own_groups(text):
    assert error_group(text.format(503)) != error_group(text.format(402))


@pytest.mark.parametrize(
    "text",
    ["order-{} is gone", "order #{}", "GET /orders/{}", "order 4{}", "1,{} euros", "{}: HTTP 500"],
)
def test_ids_that_look_like_statuses_share_a_group(text):
    assert error_group(text.format(503)) == error_group(text.format(402))


def test_count_shows_different_texts_and_pauses(desk):
    for number in (1, 1, 2):
        failed(desk, 1, f"exit {number}")
    good(report(desk, begin(desk), pause=MISMATCH))
    [count] = replies(desk, "COUNT", filter={})
    assert (sorted(count["examples"]["exit *"]), count["paused"]) == (["exit 1", "exit 2"], 1)


def test_search_finds_a_worker_and_states_in_any_case(desk):
    for name in ("Host:1", "Host:12"):
        submit(desk)
        run = desk.take(worker=name, **V1)
    good(report(desk, run, pause=MISMATCH))
    submit(desk)
    [page] = replies(desk, "LIST", worker="host:1", state="Open")
    assert [each["worker"] for each in page["tasks"]] == ["Host:1"]
    [page] = replies(desk, "LIST", waiting="Paused")
    assert [each["task"] for each in page["tasks"]] == [run["task"]]


@pytest.mark.parametrize("text", ["prüf", "PRÜFER.KÖ", "pru\u0308fer k", "rechnung"])
def test_mailbox_is_found_by_a_part_of_its_agent(desk, text):
    desk.grant("boss may manage $mailboxes.>", "boss may receive $mailboxes")
    good(desk.boss.command("MAILBOX.CREATE", {"name": "checks", "agent": "Rechnungsprüfer Köln"}))
    found = good(desk.boss.command("MAILBOX.LS", {"all": True, "contains": text}))
    assert [each["mail_address"] for each in found["mailboxes"]] == ["checks"]
