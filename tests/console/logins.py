"""What the tests of logins do with a tab: leave and come back, freeze, restore, and look inside."""

import json
import select
import socket
import socketserver
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final
from urllib.parse import urlsplit

from tests.support.browser import Browser
from tests.support.console import leave_console, text_has
from tests.support.server import ServerProcess

CLIENT: Final = "(await import('./session.js')).client"
STORAGE: Final = "JSON.stringify([{ ...sessionStorage }, { ...localStorage }])"
IS_LOGGED_IN: Final = "document.querySelector('#user').innerText.startsWith('Log out')"
IS_LOGGED_OUT: Final = (
    f"document.querySelector('#user').innerText === 'Log in' && {text_has('Log in')}"
)


def with_client(script: str) -> str:
    """A script that awaits `script`, in which `client` is the console's client of the broker."""
    return f"(async () => {{ const client = {CLIENT}; return await ({script}) }})()"


def outcome(command: str = "ACCESS.CHECK") -> str:
    """A script that sends a request as the console. Its value is "ok", or the code of the error."""
    return with_client(f"client.request('{command}').then(() => 'ok', (error) => error.code)")


def console_connections(server: ServerProcess) -> int:
    """How many connections of consoles have sent their credentials."""
    with urllib.request.urlopen(f"{server.monitor_url}/connz", timeout=20) as reply:  # noqa: S310
        rows = json.load(reply)["connections"]
    return sum(row.get("name") == "mq9 console" for row in rows)


@contextmanager
def cacheable(server: ServerProcess) -> Iterator[str]:
    """The URL of the monitoring port behind a proxy that lets Chromium keep pages in its back/forward cache.

    The broker sends `no-store`, which a browser need not apply to that cache.
    """

    class Forwarder(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            address = ("127.0.0.1", urlsplit(server.monitor_url).port or 0)
            with suppress(OSError), socket.create_connection(address) as broker:
                peers = {self.request: broker, broker: self.request}
                while True:
                    source, *_ = select.select(list(peers), [], [])[0]
                    if not (data := source.recv(1 << 16)):
                        return
                    peers[source].sendall(data.replace(b"Control: no-store", b"Control: no-cache"))

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forwarder) as proxy:
        proxy.daemon_threads = True  # they end with the connections of the browser
        threading.Thread(target=proxy.serve_forever, args=(0.02,)).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_address[1]}"
        finally:
            proxy.shutdown()


def press_log_out(tab: Browser) -> None:
    """With the keyboard."""
    tab.to_front()
    tab.wait_for(IS_LOGGED_IN)
    tab.run("document.querySelector('#user').focus()")
    tab.press("Enter")


@contextmanager
def _at_other_site(tab: Browser, *, is_cached: bool) -> Iterator[None]:
    tab.to_front()
    tab.run("window.isSamePage = true")
    url = tab.run("new URL('icon.svg', location.href).href").replace("127.0.0.1", "localhost")
    tab.open(url)
    tab.wait_for("location.hostname === 'localhost'")
    yield
    tab.to_front()
    tab.run("history.back()")
    tab.wait_for("document.querySelector('main h1')")
    reasons = "JSON.stringify(performance.getEntriesByType('navigation')[0].notRestoredReasons)"
    assert tab.run("Boolean(window.isSamePage)") == is_cached, tab.run(reasons)


@contextmanager
def cached(tab: Browser) -> Iterator[None]:
    """The tab is at another site. Back takes a `cacheable` page from the back/forward cache."""
    with _at_other_site(tab, is_cached=True):
        yield


@contextmanager
def unloaded(tab: Browser) -> Iterator[None]:
    """The tab keeps only its storage, like a discarded one. Back loads the page again."""
    with _at_other_site(tab, is_cached=False):
        yield


@contextmanager
def frozen(tab: Browser) -> Iterator[None]:
    """The tab runs no script, as in the background of a phone."""
    tab.call("Page.setWebLifecycleState", state="frozen")
    yield
    tab.call("Page.setWebLifecycleState", state="active")
    tab.to_front()


@contextmanager
def restored(tab: Browser) -> Iterator[None]:
    """The tab gets back its earlier storage, like one that was closed or duplicated."""
    stored = tab.run("JSON.stringify({ ...sessionStorage })")
    url = leave_console(tab)
    tab.run("sessionStorage.clear()")
    yield
    tab.to_front()
    tab.run(f"void Object.assign(sessionStorage, {stored})")
    tab.open(url)
    tab.wait_for("document.querySelector('main h1')")
