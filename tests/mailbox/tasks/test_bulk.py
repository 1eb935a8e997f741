"""Searches, totals and bulk operations. The oracle is a list of what the test has submitted."""

import random
from collections import Counter

import pytest

from broker_node.mailbox.reports.task_search import error_group
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.journals import MISMATCH, V1, begin, report
from tests.mailbox.tasks.task_mailboxes import TaskMailboxes


def replies(desk, verb, **body):
    reply = {"next": None}
    while "next" in reply:
        reply = good(desk.boss.command(f"TASK.{verb}.box", {**body, "after": reply["next"]}))
        yield reply


def bulk(desk, action, wanted, **options):
    *_, last = replies(desk, "BULK", action=action, filter=wanted, **options)
    return last["total"], last["done"], last["failed"]


def failed(desk, count, reason="the bank is down"):
    runs = [desk.start(tags="shop") for _ in range(count)]
    for run in runs:
        good(desk.store(run, "model", "model", "ship", state="failed", reason=reason))
    return runs


@pytest.mark.slow
def test_lists_and_totals_agree_with_a_model(desk):
    rng, model = random.Random(5), {}
    for number in range(300):
        tags = [tag for tag, share in (("a", 0.9), ("b", 0.6), ("c", 0.05)) if rng.random() < share]
        run, fate = (
            desk.start(tags=",".join(tags)),
            rng.choice(["signal", "declined", "timeout", "completed"]),
        )
        if fate == "signal":
            good(desk.park(run, signals=["paid"]))
        else:
            good(
                desk.update(
                    run, fate if fate == "completed" else "failed", reason=f"order {number}: {fate}"
                )
            )
        model[run["task"]] = set(tags), fate
    conditions = {
        "signal": {"waiting": "signal"},
        "declined": {"error": " DECLINED"},
        "completed": {"state": "completed"},
    }
    conditions |= {"timeout": {"error_group": "order *: timeout"}, "": {}}
    for tags in ([], ["a"], ["a", "b"], ["c", "a"], ["d"]):
        for fate, condition in conditions.items():
            wanted = {"tags": tags, **condition}
            expected = sorted(
                task for task, (has, own) in model.items() if has >= set(tags) and fate in ("", own)
            )
            pages = replies(desk, "LIST", limit=rng.randint(5, 150), why=True, **wanted)
            assert sorted(each["task"] for page in pages for each in page["tasks"]) == expected
            *_, count = replies(desk, "COUNT", filter=wanted)
            errors = Counter(
                f"order *: {model[task][1]}"
                for task in expected
                if model[task][1] in ("declined", "timeout")
            )
            assert (count["total"], {each["group"]: each["count"] for each in count["errors"]}) == (
                len(expected),
                errors,
            )


def test_error_groups_ignore_ids_but_not_status_codes():
    assert (
        error_group("S3Error: HTTP 503 for ann@example.com, order-7 after 1.5 s.\nmore")
        == "S3Error: HTTP 503 for *, * after * s."
    )


@pytest.mark.parametrize(
    "reason",
    ["status_code: 503, model: x", "HTTPError: 503 for url", "HTTP/1.1 503", '{"statusCode":503}'],
)
def test_error_groups_keep_each_spelling_of_a_status(reason):
    assert error_group(reason) == reason


def test_tasks_without_a_reason_have_a_group_that_is_not_empty(desk):
    failed(desk, 1)
    failed(desk, 2, "")
    [count] = replies(desk, "COUNT", filter={})
    assert bulk(desk, "retry", {"error_group": count["errors"][0]["group"]}) == (2, 2, 0)


def test_list_shows_the_start_of_the_input(desk):
    for payload, preview in (
        (b'{"a":\r\n 1}', '{"a": 1}'),
        ("€".encode() * 999, "€" * 119 + "…"),
        (b"\xff\0", None),
    ):
        [page] = replies(desk, "LIST", id=send(desk.eve, payload)["task"], why=True)
        assert page["tasks"][0].get("input_preview") == preview


def test_task_shows_its_running_steps(desk):
    run = desk.start()
    good(report(desk, run, running=["model", "model", "search"]))
    good(desk.store(run, "model"))
    assert desk.status(run)["running"] == ["model", "search"]
    good(desk.ack(run, "release"))
    assert "running" not in desk.status(run)
    assert "running" not in desk.status(desk.take())


def test_retry_starts_at_a_step_by_its_number(desk):
    [run] = failed(desk, 1)
    assert {desk.call("RETRY", run, from_step=number)["code"] for number in (0, 4)} == {
        "INVALID_REQUEST"
    }
    good(desk.call("RETRY", run, from_step=2))
    assert desk.steps(run)["count"] == 1


@pytest.mark.parametrize(
    "wanted", [{"error": "bank"}, {"error": "bank", "tags": "shop"}], ids=["scan", "index"]
)
def test_each_task_is_retried_once_although_replies_get_lost(desk, wanted):
    runs, retried = failed(desk, 5), Counter()
    failed(desk, 1, "another error")
    assert bulk(desk, "retry", wanted, dry_run=True) == (5, 0, 0)
    body = {"action": "retry", "filter": wanted, "rate": 10, "from_step": "ship"}
    for reply in replies(desk, "BULK", **body):
        desk.wait(1)
        if "next" in reply:
            assert good(desk.boss.command("TASK.BULK.box", {**body, "after": reply["next"]}))[
                "pause_ms"
            ] in (0, 100)
        for run in desk.ready():
            retried[run["task"], desk.steps(run)["count"]] += 1
            good(desk.update(run, "failed", reason="the bank is still down"))
        desk.restart()
    assert retried == {(run["task"], 2): 1 for run in runs}


@pytest.mark.parametrize(
    "wanted", [{"state": "canceled"}, {"state": "canceled", "tags": "shop"}], ids=["scan", "index"]
)
def test_retry_keeps_the_order_of_a_fair_key(wanted):
    with TaskMailboxes(max_payload=1024) as desk:  # the cursor holds five tasks
        good(desk.boss.command("MAILBOX.UPDATE.box", {"key_limit": 1}))
        tasks = [good(send(desk.eve, fair_key="ann", tags="shop"))["task"] for _ in range(12)]
        assert bulk(desk, "cancel", {"state": "open"}) == (12, 12, 0)
        desk.wait(1)
        assert bulk(desk, "retry", wanted, rate=20) == (12, 12, 0)
        for task in tasks:
            run = desk.take()
            assert run["task"] == task
            good(desk.update(run, "completed"))


def test_ordered_retry_passes_tasks_that_it_cannot_change():
    with TaskMailboxes(max_payload=1024) as desk:
        good(desk.boss.command("MAILBOX.UPDATE.box", {"key_limit": 1}))
        for _ in range(2):
            good(desk.update(desk.start(), "failed"))
        failed(desk, 5)
        assert bulk(desk, "retry", {"state": "failed"}, from_step="ship") == (7, 5, 2)


def test_retry_spares_canceled_tasks_unless_it_names_them(desk):
    failed(desk, 1)
    good(desk.call("CANCEL", desk.start(tags="shop", msg_id="order-1")))
    filters = (
        {"tags": "shop"},
        {"since": 0},
        {"state": ["failed", "canceled"]},
        {"msg_id": "order-1"},
    )
    assert [bulk(desk, "retry", each, dry_run=True)[0] for each in filters] == [1, 1, 2, 1]


def test_cancel_finds_tasks_that_change_but_no_newer_ones(desk):
    runs = [desk.start() for _ in range(4)]
    for _ in replies(
        desk, "BULK", action="cancel", filter={"state": "open"}, rate=10, reason="recall"
    ):
        desk.wait(1)
        good(send(desk.eve))
        for run in runs:
            desk.update(run, "working", event="progress")
    [page] = replies(desk, "LIST", state="canceled", error="recall")
    assert {each["task"] for each in page["tasks"]} == {run["task"] for run in runs}


def test_resume_applies_to_paused_tasks(desk):
    paused, _ = begin(desk), begin(desk)
    good(report(desk, paused, pause=MISMATCH))
    desk.restart()
    assert bulk(desk, "resume", {"waiting": "paused"}, dry_run=True) == (1, 0, 0)
    assert bulk(desk, "resume", {"state": "open"}) == (1, 1, 0)
    assert desk.take(**V1)["task"] == paused["task"]


def test_delete_reports_open_tasks(desk):
    failed(desk, 2)
    desk.start(tags="shop")
    assert [bulk(desk, action, {"tags": "shop"}) for action in ("delete", "cancel", "delete")] == [
        (3, 2, 1),
        (1, 1, 0),
        (1, 1, 0),
    ]
    desk.wait(1)
    assert desk.info()["bytes"] == 0


def test_bulk_needs_a_sound_filter_and_the_grant(desk):
    [run] = failed(desk, 1)
    for wanted in (
        {},
        {"tag": "x"},
        {"tags": []},
        {"tags": ","},
        {"tags": ["shop", ""]},
        {"id": " "},
        {"waiting": "pause"},
    ):
        assert (
            desk.boss.command("TASK.BULK.box", {"action": "delete", "filter": wanted})["code"]
            == "INVALID_REQUEST"
        )
    desk.grant("eve may receive box")
    for action in ("retry", "cancel", "resume", "delete"):
        assert (
            desk.eve.command("TASK.BULK.box", {"action": action, "filter": {"tags": "shop"}})[
                "code"
            ]
            == "FORBIDDEN"
        )
    assert desk.status(run)["state"] == "failed"


@pytest.mark.slow
def test_sums_continue_across_requests(desk):
    for _ in range(1100):
        good(send(desk.eve))
    first, last = replies(desk, "COUNT", filter={"waiting": "no_worker"})
    assert (first["total"] < 1100, last["states"]) == (True, {"submitted": 1100})
    assert bulk(desk, "cancel", {"waiting": "no_worker"}) == (1100, 1100, 0)


@pytest.mark.slow
def test_total_includes_tasks_that_change_between_requests():
    with TaskMailboxes() as desk:
        run = desk.start(fair_key="ann")
        desk.wait(1)
        for _ in range(1030):
            good(send(desk.eve, fair_key="ann"))
        for last in replies(desk, "COUNT", filter={"key": "ann"}):  # noqa: B007  # the last one has the total
            desk.wait(1)
            good(desk.update(run, "working", event="progress"))
        assert last["total"] == 1031


def test_mistaken_filter_is_an_error_and_no_total(desk):
    for wanted in (
        {"tags": [""]},
        {"tags": " "},
        {"since": 3600},
        {"until": 86_400},
        {"since": 2e9, "until": 1.9e9},
    ):
        assert desk.boss.command("TASK.COUNT.box", {"filter": wanted})["code"] == "INVALID_REQUEST"
        assert (
            desk.boss.command("TASK.BULK.box", {"action": "delete", "filter": wanted})["code"]
            == "INVALID_REQUEST"
        )
    assert desk.boss.command("TASK.LIST.box", {"tags": ["shop", ""]})["code"] == "INVALID_REQUEST"


def test_missing_order_selects_no_other_task(desk):
    task = desk.start(msg_id="order-1")["task"]
    assert [
        bulk(desk, "cancel", {"id": each}, dry_run=True)[0] for each in (task[:2], task, "order-1")
    ] == [0, 1, 1]
    reply = desk.boss.command(
        "TASK.BULK.box", {"action": "cancel", "filter": {"state": "open", "msg_id": None}}
    )
    assert "msg_id is empty" in reply["error"]


def test_filter_reads_a_comma_as_the_submission_does(desk):
    for name in ("Doe, John", "Doe, Jane"):
        desk.start(tags=name)
    assert bulk(desk, "cancel", {"tags": ["Doe, John"]}) == (1, 1, 0)


@pytest.mark.parametrize("wanted", [{"state": "failed"}, {"error": "bank"}])
def test_delete_spares_a_task_that_fails_after_the_start(desk, wanted):
    failed(desk, 1)
    later = desk.start()
    operation = replies(desk, "BULK", action="delete", filter=wanted)
    next(operation)
    desk.wait(1)
    good(desk.update(later, "failed", reason="the bank is down"))
    *_, last = operation
    assert (last["total"], last["done"], desk.status(later)["state"]) == (1, 1, "failed")
