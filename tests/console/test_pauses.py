"""Pause, Resume and Run now apply only to the state that the page has shown."""

import pytest

from tests.broker.console_tasks import BOX, DOCUMENT, boss
from tests.console.pages import plan, tab, visit
from tests.support.console import checked_command, click, confirm, refresh

__all__ = ["DOCUMENT", "boss", "tab"]  # fixtures, and the access document of `server`

pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]


def _confirm_in_vain(tab, cause):
    """Confirm the dialog, expect its refusal, and close it."""
    tab.run(confirm())
    tab.wait_for("dialog.innerText.includes('Your action had no effect')")
    assert cause in tab.run("dialog.innerText")
    tab.press("Escape")
    refresh(tab)


def _pause_of(boss):
    return checked_command(boss, f"MAILBOX.INFO.{BOX}").get("delivery_pause")


def test_pause_of_a_colleague_stays(tab, boss):
    visit(tab, f"mailbox/{BOX}")
    tab.wait_for(click("Pause delivery"))
    checked_command(boss, f"MAILBOX.PAUSE.{BOX}", {"reason": "fraud"})
    _confirm_in_vain(tab, "until somebody resumes it: fraud")
    assert _pause_of(boss)["reason"] == "fraud"

    tab.wait_for(click("Resume delivery"))
    checked_command(boss, f"MAILBOX.RESUME.{BOX}")
    checked_command(boss, f"MAILBOX.PAUSE.{BOX}", {"reason": "audit"})
    _confirm_in_vain(tab, "audit")
    assert _pause_of(boss)["reason"] == "audit"

    tab.wait_for("main.querySelector('.verdict').innerText.includes('audit')")
    tab.run(click("Resume delivery"))
    tab.run(confirm())
    tab.wait_for("notice.innerText === 'Delivery resumed.'")
    assert _pause_of(boss) is None


def test_changed_schedule_is_neither_run_nor_paused(tab, boss):
    plan(boss, "nightly")
    visit(tab, "schedules", "nightly")
    tab.run(click("Run now"))
    plan(boss, "nightly", every=7200)
    _confirm_in_vain(tab, "Somebody changed “nightly” first")
    assert checked_command(boss, f"MAILBOX.INFO.{BOX}")["messages"] == 0

    tab.wait_for("main.innerText.includes('every 2 h')")
    tab.run(click("Pause"))
    checked_command(boss, f"SCHEDULE.PAUSE.{BOX}", {"name": "nightly", "paused": True})
    _confirm_in_vain(tab, "Somebody paused “nightly” first")
