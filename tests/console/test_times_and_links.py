"""Times are in one zone, which they name. Runs of schedules and workers link to their tasks."""

import re
from datetime import UTC, datetime, timedelta

import pytest

from tests.broker.console_tasks import BOX, DOCUMENT, boss, see, submit, take
from tests.console.pages import plan, shows, tab, visit
from tests.support.browser import Browser
from tests.support.console import checked_command, click, confirm, control, refresh
from tests.support.raw import RawClient

__all__ = ["DOCUMENT", "boss", "tab"]  # fixtures, and the access document of `server`

pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]


def test_run_now_links_to_its_task(tab: Browser, boss: RawClient) -> None:
    plan(boss, "nightly")
    visit(tab, "schedules", "nightly")
    tab.run(f"{control('Run now')}.focus()")
    tab.press("Enter")
    tab.run(confirm())
    see(tab, "See the task of your run")
    page = f"#/task/{BOX}/{take(boss)['task']}"
    assert tab.run("notice.querySelector('a').hash") == page
    refresh(tab)
    tab.press("Tab", shift=True)
    tab.press("Enter")
    tab.wait_for(f"location.hash === '{page}'")


def test_all_times_are_in_the_zone_of_the_browser(tab: Browser, boss: RawClient) -> None:
    tab.call("Emulation.setTimezoneOverride", timezoneId="Asia/Tokyo")
    tab.call("Emulation.setLocaleOverride", locale="en-GB")
    tab.call("Page.reload")
    tab.wait_for("performance.getEntriesByType('navigation')[0].type === 'reload'")
    see(tab, "Asia/Tokyo")  # the charts
    plan(boss, "nightly", cron="0 3 * * *", timezone="Asia/Kolkata")
    visit(tab, "schedules", "6:30:00 GMT+9", "in the schedule's zone, Asia/Kolkata")

    until = (datetime.now(UTC) + timedelta(days=2)).replace(hour=1, minute=2, second=3)
    checked_command(boss, f"MAILBOX.PAUSE.{BOX}", {"until": int(until.timestamp())})
    task = submit(boss)
    for page in (f"mailbox/{BOX}", f"tasks/{BOX}/open", f"task/{BOX}/{task}"):
        visit(tab, page, "10:02:03 GMT+9")
        assert not shows(tab, "UTC")
        clocks = re.findall(r"\d:\d\d:\d\d(.{0,6})", tab.run("main.innerText"))
        assert set(clocks) == {" GMT+9"}


def test_workers_are_found_and_link_to_their_tasks(tab: Browser, boss: RawClient) -> None:
    checked_command(boss, "MAILBOX.CREATE", {"name": "checks", "agent": "Rechnungsprüfer"})
    checked_command(boss, "MSG.SEND.checks", b"x", mq9_task="new")
    take(boss, "checks")
    submit(boss, mq9_msg_id="taken")
    take(boss)
    submit(boss, mq9_msg_id="waiting")
    visit(tab, "workers/PRÜF", "Rechnungsprüfer")
    assert not shows(tab, "Post Office")
    visit(tab, "workers/nobody", "No worker of these mailboxes matches")
    visit(tab, "workers/Host:7", "Rechnungsprüfer", "Post Office")
    tab.run(click("host:7", f'tr[data-key^="{BOX}"]'))
    see(tab, "Tasks in", "taken")
    assert not tab.run(f"Boolean({control('waiting', 'table')})")
