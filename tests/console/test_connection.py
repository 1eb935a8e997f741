"""After a lost connection, each request of the console succeeds or fails in bounded time."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.console.logins import IS_LOGGED_IN, outcome, with_client
from tests.support import console
from tests.support.browser import Browser
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]

DOCUMENT = console.DOCUMENT
# Lets the test end the long waits of the page, and records its sockets.
WATCH = """{
  const { setTimeout: start, clearTimeout: stop, WebSocket: Socket } = window;
  const long = new Map();
  window.setTimeout = (run, ms) => { const id = start(run, ms); if (ms >= 10000) long.set(id, run); return id };
  window.clearTimeout = (id) => { long.delete(id); stop(id) };
  window.endLongWaits = () => { for (const [id, run] of [...long]) { clearTimeout(id); run() } };
  window.sockets = [];
  window.WebSocket = class extends Socket { constructor(url) { super(url); sockets.push(this) } };
}"""


@pytest.fixture
def tab(chromium: Browser, server: ServerProcess) -> Browser:
    chromium.call("Page.addScriptToEvaluateOnNewDocument", source=WATCH)
    console.log_in(chromium, server, "boss", "agents")
    assert chromium.run(outcome()) == "ok"
    return chromium


@contextmanager
def _hanging(server: ServerProcess) -> Iterator[None]:
    os.kill(server.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(server.pid, signal.SIGCONT)


def _begin_request(tab: Browser) -> None:
    tab.run(f"window.result = null; void {outcome()}.then((code) => (window.result = code))")


def _result_after_long_waits(tab: Browser) -> str:
    _begin_request(tab)
    tab.wait_for("endLongWaits() ?? window.result")
    return str(tab.run("window.result"))


def test_login_outlasts_a_crash_of_the_broker(tab: Browser, server: ServerProcess) -> None:
    os.kill(server.pid, signal.SIGSTOP)
    _begin_request(tab)
    server.kill()
    tab.wait_for("window.result === 'CLOSED'")
    assert tab.run(outcome()) == "CLOSED"
    server.restart()
    assert tab.run(outcome()) == "ok"
    assert tab.run(IS_LOGGED_IN)


def test_silent_connection_is_replaced(tab: Browser) -> None:
    tab.run("sockets.at(-1).send = () => {}")  # like a network that has forgotten the connection
    assert _result_after_long_waits(tab) == "TIMEOUT"
    assert tab.run(outcome()) == "ok"


def test_silent_broker_does_not_block_connecting(tab: Browser, server: ServerProcess) -> None:
    with _hanging(server):
        assert _result_after_long_waits(tab) == "TIMEOUT"
        assert _result_after_long_waits(tab) == "CLOSED"
    assert tab.run(outcome()) == "ok"


def test_error_page_of_a_proxy_fails_the_request(tab: Browser, server: ServerProcess) -> None:
    tab.run("window.fetch = async () => new Response('<h1>Bad Gateway</h1>', { status: 502 })")
    server.kill()
    assert tab.run(outcome()) == "CLOSED"


def test_late_connect_does_not_end_the_login(tab: Browser) -> None:
    refuse = (
        "WebSocket.prototype.send = function () { delete WebSocket.prototype.send;"
        " const data = new TextEncoder().encode(`-ERR 'Authentication Timeout'\\r\\n`);"
        " setTimeout(() => { this.onmessage({ data }); this.close() }) }"
    )
    again = "client.suspend(), client.resume()"
    assert tab.run(with_client(f"{refuse}, {again}, {outcome()}")) == "CLOSED"
    assert tab.run(outcome()) == "ok"
