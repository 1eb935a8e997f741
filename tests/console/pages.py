"""A logged-in tab whose clock a test can advance, and things for its pages to show."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.broker.console_tasks import BOX
from tests.support.browser import Browser
from tests.support.console import checked_command, log_in, text_has
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

CLOCK = """{
  const [now, start, stop] = [performance.now.bind(performance), setTimeout, clearTimeout];
  const timers = new Map();
  let skippedMs = 0;
  performance.now = () => now() + skippedMs;
  window.clearTimeout = (id) => { timers.delete(id); stop(id) };
  window.setTimeout = (callback, delayMs = 0) => {
    const run = () => { clearTimeout(id); callback() };
    const id = start(run, delayMs);
    timers.set(id, { run, dueMs: performance.now() + delayMs });
    return id;
  };
  window.advance = (ms) => {
    skippedMs += ms;
    for (const { run, dueMs } of [...timers.values()]) if (dueMs <= performance.now()) run();
    return new Promise((resolve) => start(resolve));
  };
}"""
COUNT_REQUESTS = """import('./session.js').then(({ client }) => {
  const request = client.request.bind(client);
  window.requests = [];
  client.request = (command, ...others) => (requests.push(command), request(command, ...others));
})"""


@pytest.fixture
def tab(chromium: Browser, server: ServerProcess) -> Iterator[Browser]:
    chromium.call("Page.addScriptToEvaluateOnNewDocument", source=CLOCK)
    size = {"width": 1100, "height": 700, "deviceScaleFactor": 1, "mobile": False}
    chromium.call("Emulation.setDeviceMetricsOverride", **size)
    log_in(chromium, server, "boss", "")
    chromium.log.clear()
    yield chromium
    faults = ("Content Security Policy", "exceptionDetails")
    assert not [entry for entry in chromium.log if any(each in entry for each in faults)]


def advance(tab: Browser, seconds: float) -> None:
    """Move the clock of the page, and run the timers that are due."""
    tab.run(f"advance({1000 * seconds})")


def visit(tab: Browser, page: str, *texts: str) -> None:
    """Open a page, and wait for these texts."""
    tab.run(f"main.replaceChildren(); location.hash = '#/{page}'")
    for text in texts:
        tab.wait_for(text_has(text))


def shows(tab: Browser, text: str) -> bool:
    return bool(tab.run(text_has(text)))


def plan(boss: RawClient, name: str, every: int = 3600, **fields: Any) -> None:
    """A schedule that opens tasks."""
    when = {} if "cron" in fields else {"every": every}
    body = {"name": name, "message": {"headers": {"mq9-task": "new"}}, **when, **fields}
    checked_command(boss, f"SCHEDULE.SET.{BOX}", body)
