"""The page of a task: its compensation, its times, late actions, and staying current."""

import json
import re
from typing import Any

import pytest

from tests.broker.console_tasks import BOX, DOCUMENT, boss, see, submit, tab, take, update
from tests.support.browser import Browser
from tests.support.console import checked_command, click, confirm, control, fill_in, refresh
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

__all__ = ["DOCUMENT", "boss", "tab"]  # fixtures, and the access document of `server`

pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]

STEPS = [{"kind": "cleanup", "name": "refund"}, {"kind": "step", "name": "charge"}]
PAUSE = {"reason": "it differs", "expected": "step a", "actual": "step b", "call": "token"}
PROBLEM = "document.querySelector('dialog[open] .problem')?.innerText"


@pytest.fixture
def anna(server: ServerProcess) -> RawClient:
    """A colleague of the person at the browser."""
    login: dict[str, Any] = {"user": "anna", "pass": "a secret"}
    return server.raw(**login)


def call(client: RawClient, verb: str, task: str, **body: Any) -> dict[str, Any]:
    return checked_command(client, f"TASK.{verb}.{BOX}.{task}", body)


def show(tab: Browser, task: str, *texts: str) -> None:
    tab.run(f"location.hash = '#/task/{BOX}/{task}'")
    see(tab, task, *texts)


def open_dialog(tab: Browser, button: str) -> None:
    """Press a button with the keyboard."""
    tab.wait_for(f"Boolean({control(button, 'main .actions')})")
    tab.run(f"{control(button, 'main .actions')}.focus()")
    tab.press("Enter")
    tab.wait_for("document.querySelector('dialog').open")


def refusal(tab: Browser) -> str:
    """Confirm the open dialog with the keyboard, and return why it has had no effect."""
    tab.run("document.querySelector('dialog[open] .primary').focus()")
    tab.press("Enter")
    tab.wait_for(PROBLEM)
    text = str(tab.run(PROBLEM))
    tab.press("Escape")
    return text


def act(tab: Browser, button: str) -> None:
    tab.wait_for(click(button, "main .actions"))
    tab.run(confirm())
    tab.wait_for("!document.querySelector('dialog').open")


def pause(boss: RawClient) -> int:
    """Let the next worker pause its task, and return the generation."""
    config = {"fence": True, "journal": 2, "version": "v1", "num_msgs": 1, "max_wait_ms": 9000}
    request = {"group_name": "g", "deliver": "earliest", "config": config}
    (run,) = checked_command(boss, f"MSG.FETCH.{BOX}", request)["messages"]
    return int(call(boss, "UPDATE", run["task"], fence=run["fence"], pause=PAUSE)["generation"])


def cancel_with_failed_refund(boss: RawClient) -> str:
    task = submit(boss)
    call(boss, "UPDATE", task, fence=take(boss)["fence"], steps=STEPS, wait={"signals": ["go"]})
    call(boss, "CANCEL", task)
    update(boss, take(boss), "failed", reason="the bank is down")
    return task


def test_failed_compensation_is_shown_and_runs_again(tab: Browser, boss: RawClient) -> None:
    task = cancel_with_failed_refund(boss)
    tab.run(f"location.hash = '#/tasks/{BOX}/all'")
    see(tab, "compensation failed")
    show(tab, task, "The compensation has failed", "the bank is down")
    open_dialog(tab, "Retry")
    assert re.search("not undone.*compensation again.*or waive it", refusal(tab))
    assert call(boss, "GET", task)["state"] == "canceled"

    act(tab, "Run the compensation again")
    see(tab, "The compensation has not finished")
    update(boss, take(boss), "completed")
    refresh(tab)
    see(tab, "compensated")
    act(tab, "Retry")
    assert take(boss)["task"] == task


def test_waiver_names_its_user(tab: Browser, boss: RawClient, anna: RawClient) -> None:
    show(tab, task := cancel_with_failed_refund(boss))
    open_dialog(tab, "Waive the compensation")
    call(anna, "RETRY", call(anna, "GET", task, details=True)["cleanup"])
    assert "anna retried the compensation task first" in refusal(tab)
    update(boss, take(boss), "failed")
    refresh(tab)
    act(tab, "Waive the compensation")
    see(tab, "boss waived the compensation")

    show(tab, task := cancel_with_failed_refund(boss))
    open_dialog(tab, "Waive the compensation")
    call(anna, "DECIDE", task, decision="waive", if_generation=3)
    assert "anna waived the compensation first" in refusal(tab)


def test_late_cancel_retry_and_delete_say_who(
    tab: Browser, boss: RawClient, anna: RawClient
) -> None:
    show(tab, task := submit(boss))
    open_dialog(tab, "Cancel task")
    call(anna, "CANCEL", task)
    call(anna, "RETRY", task)
    assert re.search("anna canceled the task first.*had no effect", refusal(tab))
    assert call(boss, "GET", task)["state"] == "submitted"

    for button in ("Retry", "Delete task"):
        call(anna, "CANCEL", task)
        refresh(tab)
        open_dialog(tab, button)
        call(anna, "RETRY", task)
        call(anna, "CANCEL", task)
        assert re.search("anna retried the task first.*had no effect", refusal(tab))
    refresh(tab)  # An earlier refresh can still show the task as open, without this button.
    open_dialog(tab, "Delete task")
    call(anna, "DELETE", task)
    assert re.search("deleted the task first.*had no effect", refusal(tab))


def test_decision_is_only_for_the_pause_shown(
    tab: Browser, boss: RawClient, anna: RawClient
) -> None:
    task, generation = submit(boss), pause(boss)
    show(tab, task)
    for button in ("Accept the recorded outcome", "Resume"):
        refresh(tab)
        open_dialog(tab, button)
        call(anna, "DECIDE", task, decision="run", if_generation=generation)
        generation = pause(boss)
        assert re.search("anna resumed the task first.*runs as a new one.*no effect", refusal(tab))
        assert call(boss, "GET", task)["generation"] == generation


def test_late_signal_is_not_kept_for_a_later_wait(
    tab: Browser, boss: RawClient, anna: RawClient
) -> None:
    task = submit(boss)
    call(boss, "UPDATE", task, fence=take(boss)["fence"], wait={"signals": ["go"]})
    show(tab, task)
    open_dialog(tab, "Send a signal")
    call(anna, "SIGNAL", task, name="go")
    assert re.search("anna sent the signal “go” first.*had no effect", refusal(tab))
    assert len(call(boss, "SIGNALS", task)["signals"]) == 1


def test_timeline_counts_only_the_runs_as_work(tab: Browser, boss: RawClient) -> None:
    task = submit(boss)
    sends = [{"to": BOX, "payload": "part"}]
    fence = take(boss)["fence"]
    call(boss, "SUBMIT", task, fence=fence, key="k", sends=sends)
    call(boss, "UPDATE", task, fence=fence, wait={"signals": ["go"]})
    child = take(boss)
    call(boss, "UPDATE", child["task"], fence=child["fence"], wait={"signals": ["go"]})
    show(tab, task, "Timeline")
    nodes = call(boss, "TREE", task)["tasks"]
    see(tab, f"worked {nodes[1]['worked_ms']} ms")

    # Ten minutes later, the subtask is still suspended.
    later_ms = nodes[1]["created_ms"] + nodes[1]["worked_ms"] + 600_000
    view = f"module.treeView({json.dumps(nodes)}, {later_ms})"
    text = tab.run(f"import('./tree.js').then((module) => {view}.textContent)")
    assert f"waited 10 min, worked {nodes[1]['worked_ms']} ms" in text


def test_page_recovers_after_a_restart(
    tab: Browser, boss: RawClient, server: ServerProcess
) -> None:
    show(tab, task := submit(boss))
    open_dialog(tab, "Cancel task")
    tab.run(fill_in("reason", "half typed"))
    server.stop()
    refresh(tab)
    see(tab, "not up to date")

    server.restart()
    login: dict[str, Any] = {"user": "boss", "pass": "b secret"}
    boss = server.raw(**login)
    update(boss, take(boss), "working", event="back at work")
    refresh(tab)
    see(tab, "back at work")
    assert "not up to date" not in tab.run("document.querySelector('main').innerText")
    tab.run(confirm())
    see(tab, "Why it was canceled", "half typed", "by boss")
    assert call(boss, "GET", task)["reason"] == "half typed"


def test_ended_task_follows_a_retry_in_place(
    tab: Browser, boss: RawClient, anna: RawClient
) -> None:
    task = submit(boss)
    update(boss, take(boss), "failed")
    show(tab, task, "Why it failed")
    call(anna, "RETRY", task)
    see(tab, "by anna")  # by the page's own timer

    button = control("Cancel task")
    tab.run(f"(window.kept = {button}).focus()")
    place = tab.place_of(button)
    update(boss, take(boss), "working", event="half done", steps=STEPS)
    see(tab, "half done")
    assert tab.run("document.activeElement === window.kept")
    assert tab.place_of(button) == place
