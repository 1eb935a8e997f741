"""The lists of tasks in the console: filters, searches, error groups and bulk actions."""

import json

import pytest

from tests.broker.console_tasks import BOX, DOCUMENT, boss, see, submit, tab, take, update
from tests.support.browser import Browser
from tests.support.console import (
    checked_command,
    click,
    confirm,
    control,
    fill_in,
    refresh,
    text_has,
)
from tests.support.raw import RawClient

__all__ = ["DOCUMENT", "boss", "tab"]  # fixtures, and the access document of `server`
pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]

PAUSE = {"reason": "amount differs", "expected": "charge", "actual": "bill", "call": "c"}
LISTED = "[...document.querySelectorAll('.selectable a')].map(each => each.innerText).sort().join()"
# The pause after a task at 0.01 tasks per second ends only when the test calls it.
HOLD_PAUSES = """{
    const start = window.setTimeout;
    window.pauses = [];
    window.setTimeout = (end, ms) => (ms === 100_000 ? pauses.push(end) : start(end, ms));
}"""


def states(boss: RawClient, address: str = BOX) -> dict[str, int]:
    return dict(checked_command(boss, f"TASK.COUNT.{address}", {})["states"])


def fail(boss: RawClient, reason: str, **headers: str) -> str:
    task = submit(boss, **headers)
    update(boss, take(boss), "failed", reason=reason)
    return task


def open_dialog(tab: Browser, button: str, title: str) -> None:
    tab.wait_for(click(button))
    tab.wait_for(f"document.querySelector('dialog[open] h2').innerText === {json.dumps(title)}")


def see_report(tab: Browser, *texts: str) -> None:
    shown = "[...document.querySelectorAll('#notice, dialog[open] .problem')]"
    for text in texts:
        tab.wait_for(f"{shown}.some(each => each.innerText.includes({json.dumps(text)}))")


def see_filters(tab: Browser, *texts: str) -> None:
    shown = "[...document.querySelectorAll('.totals .in-force b')].map(each => each.innerText)"
    tab.wait_for(f"{shown}.join() === {json.dumps(','.join(texts))}")


def search(tab: Browser, name: str, text: str) -> None:
    """Type into one field of the search, and press Enter."""
    tab.wait_for("document.querySelector('.filters') && !document.querySelector('main').inert")
    tab.run("document.querySelector('.filters').open = true")
    tab.run(f"document.querySelector('.filters [name={name}]').select()")
    tab.type(text)
    tab.press("Enter")


def test_cancel_all_spares_tasks_submitted_later(tab: Browser, boss: RawClient) -> None:
    checked_command(boss, "MAILBOX.CREATE", {"name": "other"})
    for address in (BOX, BOX, "other"):
        checked_command(boss, f"MSG.SEND.{address}", b"x", mq9_task="new")
    tab.run("location.hash = '#/tasks//open'")
    tab.wait_for(control("Cancel all"))
    tab.run(f"{control('Cancel all')}.focus()")
    tab.press("Enter")
    tab.wait_for("document.querySelector('dialog[open] h2').innerText === 'Cancel 3 tasks'")
    for address in (BOX, "other") * 10:
        checked_command(boss, f"MSG.SEND.{address}", b"x", mq9_task="new")
    take(boss)  # a counted task stays counted when it starts
    tab.run("document.querySelector('dialog .primary').focus()")
    tab.press("Enter")
    see_report(tab, "3 tasks canceled.")
    assert states(boss) == {"canceled": 2, "submitted": 10}
    assert states(boss, "other") == {"canceled": 1, "submitted": 10}


@pytest.mark.parametrize(("verb", "left"), [("Delete", {}), ("Retry", {"submitted": 1})])
def test_action_spares_an_older_task_that_fails_later(
    tab: Browser, boss: RawClient, verb: str, left: dict[str, int]
) -> None:
    fail(boss, "down")
    submit(boss)
    running = take(boss)
    tab.run(f"location.hash = '#/tasks/{BOX}'")
    open_dialog(tab, f"{verb} all", f"{verb} 1 task")
    update(boss, running, "failed", reason="down")
    tab.run(confirm())
    see_report(tab, "1 task ")
    assert states(boss) == {"failed": 1, **left}


@pytest.mark.parametrize("button", ["Cancel all", "selected"])
def test_report_says_that_a_colleague_acted_first(
    tab: Browser, boss: RawClient, button: str
) -> None:
    first, retried = submit(boss), submit(boss)
    checked_command(boss, f"TASK.CANCEL.{BOX}.{retried}", {})
    checked_command(boss, f"TASK.RETRY.{BOX}.{retried}", {})
    tab.run(f"location.hash = '#/tasks/{BOX}'")
    see(tab, "Cancel all")
    if button == "selected":
        tab.run("document.querySelector('.selection input').focus()")
        tab.press(" ")
        submit(boss)
        refresh(tab)
        tab.run(click("Cancel", ".selection"))
    else:
        tab.run(click(button))
    tab.wait_for("document.querySelector('dialog[open] h2').innerText === 'Cancel 2 tasks'")
    checked_command(boss, f"TASK.CANCEL.{BOX}.{first}", {})
    tab.run(confirm())
    see_report(tab, "1 task canceled.", "1 not canceled: somebody else acted first (boss)")
    assert states(boss)["canceled"] == 2


def test_rate_delays_the_next_mailbox_but_not_the_report(tab: Browser, boss: RawClient) -> None:
    checked_command(boss, "MAILBOX.CREATE", {"name": "other"})
    for address in (BOX, "other"):
        checked_command(boss, f"MSG.SEND.{address}", b"x", mq9_task="new")
    tab.run("location.hash = '#/tasks//open'")
    open_dialog(tab, "Cancel all", "Cancel 2 tasks")
    tab.run(HOLD_PAUSES)
    tab.run(f"{fill_in('rate', '0.01')}; {confirm()}")
    tab.wait_for("pauses.length === 1")
    assert {*states(boss), *states(boss, "other")} == {"canceled", "submitted"}
    tab.run("pauses.pop()()")
    see_report(tab, "2 tasks canceled.")


def test_tick_does_not_pass_to_the_next_failure(tab: Browser, boss: RawClient) -> None:
    again = fail(boss, "down")
    fail(boss, "down")
    tab.run(f"location.hash = '#/tasks/{BOX}/failed'")
    see(tab, "Retry these")
    tab.run("document.querySelector('.selection input').click()")
    see(tab, "2 selected")
    checked_command(boss, f"TASK.RETRY.{BOX}.{again}", {})
    update(boss, take(boss), "failed", reason="declined")
    refresh(tab)
    see(tab, "1 selected", "declined")


def test_links_tabs_and_searches_keep_the_filters(tab: Browser, boss: RawClient) -> None:
    fail(boss, "down", mq9_tags="eu", mq9_msg_id="a")
    fail(boss, "declined", mq9_tags="eu", mq9_msg_id="b")
    fail(boss, "down", mq9_tags="us", mq9_msg_id="c")
    tab.run("location.hash = '#/tasks//failed'")
    search(tab, "agent", "office")
    see_filters(tab, "State: Failed", "Agent: office")
    search(tab, "tags", "eu")
    kept = ("State: Failed", "Agent: office", "Tags: eu")
    see_filters(tab, *kept)
    tab.wait_for(click("down", ".totals"))
    see_filters(tab, *kept, "Error group: down")
    search(tab, "error", "d")
    see_filters(tab, *kept, "Error group: down", "Error contains: d")
    tab.wait_for(f"{LISTED} === 'a' && {click('Show all errors')}")
    see_filters(tab, *kept, "Error contains: d")
    tab.wait_for(f"{LISTED} === 'a,b' && {click('All', '.choice')}")
    see_filters(tab, *kept[1:], "Error contains: d")
    open_dialog(tab, "Delete all", "Delete 2 tasks")
    assert "Agent: office; Tags: eu" in tab.run("document.querySelector('dialog').innerText")


def test_statuses_have_their_own_retry_buttons(tab: Browser, boss: RawClient) -> None:
    for order, status in ((4007, 503), (4008, 503), (4009, 402)):
        fail(boss, f"the bank answered {status} for order {order}")
    tab.run(f"location.hash = '#/tasks/{BOX}/failed'")
    see(tab, "answered 503 for order *", "answered 402 for order *", "The texts differ")
    marked = tab.run("[...document.querySelectorAll('.totals mark')].map(each => each.innerText)")
    assert sorted(marked) == ["4007", "4008"]
    open_dialog(tab, "Retry these", "Retry 2 tasks")
    tab.run(confirm())
    see_report(tab, "2 tasks retried.")
    [left] = checked_command(boss, f"TASK.LIST.{BOX}", {"state": "failed"})["tasks"]
    assert "402" in left["reason"]


@pytest.mark.parametrize("verb", ["Resume", "Accept the recorded outcome for"])
def test_see_why_offers_the_end_of_a_pause(tab: Browser, boss: RawClient, verb: str) -> None:
    submit(boss)
    update(boss, take(boss), "", pause=PAUSE)
    submit(boss)
    later = take(boss)
    tab.run(f"location.hash = '#/tasks/{BOX}/open'")  # where "See why" leads
    open_dialog(tab, f"{verb} all", f"{verb} 1 task")
    update(boss, later, "", pause=PAUSE)
    tab.run(confirm())
    see_report(tab, "1 task ")
    [left] = checked_command(boss, f"TASK.LIST.{BOX}", {"waiting": "paused"})["tasks"]
    assert left["task"] == later["task"]


def test_searches_take_what_people_type(tab: Browser, boss: RawClient) -> None:
    checked_command(boss, "MAILBOX.CREATE", {"name": "shop", "agent": "Rechnungsprüfer"})
    checked_command(boss, "MSG.SEND.shop", b"x", mq9_task="new", mq9_msg_id="order-4007")
    fail(boss, "down", mq9_msg_id="order-4007")
    submit(boss, mq9_msg_id="held")
    update(boss, take(boss), "", pause=PAUSE)
    for address, name, text, expected in (
        ("", "waiting", "Paused", "held"),
        ("", "waiting", "FAILED", "order-4007"),
        ("", "waiting", "No worker", "order-4007"),
        ("", "waiting", "asleep", ""),
        ("", "worker", "HOST:7", "held,order-4007"),
        ("", "agent", "PRÜF", "order-4007"),
        (BOX, "id", "shop/order-4007", ""),
        ("shop", "id", "shop/order-4007", "order-4007"),
        ("", "id", "rechnungsprüfer/order-4007", "order-4007"),
        ("", "id", "shop/order-4007", "order-4007"),
    ):
        tab.run(f"location.hash = '#/tasks/{address}'")
        tab.wait_for("!document.querySelector('.filters').open")
        search(tab, name, text)
        tab.wait_for(f"{text_has(f': {text}')} && {LISTED} === {json.dumps(expected)}")
    tab.wait_for("document.querySelector('.totals .bar b').innerText === '1 task'")
    tab.run("location.hash = '#/search/sprüf'")
    see(tab, "1 mailbox", "Rechnungsprüfer")
