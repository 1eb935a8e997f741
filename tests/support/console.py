"""Operates the web console in a real browser: logs in, clicks, and fills in forms."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from broker_node.access.rules.passwords import hash_password
from tests.support import browser
from tests.support.browser import Browser
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

DOCUMENT = f"""\
user anna password={hash_password("a secret")}
user boss password={hash_password("b secret")}
anna may send, receive, manage letters.>
boss may send, receive, manage >
boss may manage $mailboxes.>
boss may receive $agents
boss may receive $mailboxes
user rita password={hash_password("r secret")}
anna may receive review
rita may receive review
rita may send letters.>
check letters.> card=quarantine into=review unless=rita
"""


def started_browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    if browser.find() is None:
        pytest.skip("there is no chromium on PATH; scripts/system-packages installs it")
    with browser.start(tmp_path_factory.mktemp("browser")) as opened:
        yield opened


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    yield from started_browser(tmp_path_factory)


def control(text: str, where: str = "main") -> str:
    """A script whose value is the first link or button with this text."""
    return (
        f"[...document.querySelectorAll({json.dumps(f'{where} :is(a, button, summary)')})]"
        f".find((each) => each.innerText.includes({json.dumps(text)}))"
    )


def refresh(chromium: Browser) -> None:
    """Let the console refresh its page, as it does every few seconds, and wait until it has."""
    chromium.run("import('./refresh.js').then((module) => module.refreshNow())")


def leave_console(tab: Browser) -> str:
    """Open a page with the console's storage but without its scripts. Returns the URL to go back to.

    A running console reloads itself at some moment after a test has changed its storage.
    """
    url = str(tab.run("location.href"))
    tab.open(url.partition("#")[0] + "icon.svg")
    tab.wait_for("location.pathname.endsWith('.svg')")
    return url


def text_has(text: str) -> str:
    """A script that is true once the page shows this text."""
    return f"document.querySelector('main').innerText.includes({json.dumps(text)})"


def click(text: str, where: str = "main") -> str:
    """Click a link or a button when it is there."""
    return (
        f"(() => {{ const found = [...document.querySelectorAll('{where} a, {where} button, {where} summary')]"
        f".find((each) => each.innerText.includes({json.dumps(text)})); found?.click(); return Boolean(found) }})()"
    )


def confirm() -> str:
    """A script that clicks the main button of the open dialog."""
    return "document.querySelector('dialog[open] .primary').click()"


def fill_in(name: str, value: str) -> str:
    """A script that sets a field of the dialog."""
    return f"document.querySelector('dialog [name={name}]').value = {json.dumps(value)}"


def checked_command(
    client: RawClient, command: str, body: Any = None, **headers: str
) -> dict[str, Any]:
    """Run a command that must succeed, and return its reply."""
    reply = client.call(
        f"$mq9.AI.{command}".encode(),
        body,
        headers={name.replace("_", "-"): text for name, text in headers.items()},
    )
    assert not reply["error"], reply
    return reply


def log_in(chromium: Browser, server: ServerProcess, user: str, page: str) -> None:
    """Log in as `user`, after any other user has logged out, and open a page of the console."""
    chromium.open("about:blank")
    chromium.open(f"{server.monitor_url}/console/")
    chromium.wait_for("document.querySelector('main h1')")
    if chromium.run("document.querySelector('#user').innerText") != "Log in":
        chromium.run(click("Log out", "header"))
    chromium.run(click("Log in", "header"))
    chromium.run(f"{fill_in('user', user)}; {fill_in('secret', f'{user[0]} secret')}; {confirm()}")
    chromium.wait_for("!document.querySelector('dialog').open")
    chromium.run(f"location.hash = '#/{page}'")
