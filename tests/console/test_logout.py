"""Log out ends the login in all tabs of a browser, wherever they are, and nothing else does."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext

import pytest

from broker_node.access.rules.identities import new_api_key
from tests.broker.console_tasks import BOX, boss, see, submit, take, update
from tests.broker.console_tasks import DOCUMENT as USERS
from tests.cli.conftest import Cli
from tests.console.logins import (
    IS_LOGGED_IN,
    IS_LOGGED_OUT,
    STORAGE,
    cacheable,
    cached,
    console_connections,
    frozen,
    outcome,
    press_log_out,
    restored,
    unloaded,
    with_client,
)
from tests.support.browser import Browser
from tests.support.console import click, confirm, fill_in, log_in
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

__all__ = ["boss"]  # a fixture
pytestmark = [pytest.mark.slow, pytest.mark.server(monitor_port=0)]

KEY, KEY_LINE = new_api_key("kim")
DOCUMENT = f"{USERS}\n{KEY_LINE}\nkim may send, receive, manage letters.>\n"
QUESTION = "Refund order 4007?"
Absence = Callable[[Browser], AbstractContextManager[None]]


@pytest.fixture
def absence() -> Absence:
    """For the tests that have no such parameter."""
    return cached


@pytest.fixture
def inbox(server: ServerProcess, boss: RawClient, absence: Absence) -> Iterator[str]:
    """The URL of an inbox with one question."""
    submit(boss)
    update(boss, take(boss), "input-required", event=QUESTION, ask={"type": "boolean"})
    with cacheable(server) if absence is cached else nullcontext(server.monitor_url) as url:
        yield f"{url}/console/#/inbox"


def _enter(tab: Browser, user: str, secret: str) -> None:
    tab.wait_for(f"document.querySelector('main h1') && {click('Log in', 'header')}")
    tab.run(f"{fill_in('user', user)}; {fill_in('secret', secret)}; {confirm()}")


def _log_in_with(tab: Browser, server: ServerProcess, inbox: str, kind: str) -> str:
    """Open the inbox. Returns the secret of the login."""
    if kind == "link":
        options = ("--data-dir", str(server.data_dir), "--monitor", server.monitor_url)
        key = Cli(None).ok("console", *options).out.strip().partition("#")[2]
        tab.open(inbox.replace("/inbox", key))
    else:
        tab.open(inbox)
        _enter(tab, *(("boss", "b secret") if kind == "password" else ("", KEY)))
    tab.wait_for(f"{IS_LOGGED_IN} && document.querySelector('main h1')")
    tab.run("location.hash = '#/inbox'")
    see(tab, QUESTION)
    return str(tab.run(with_client("client.credentials.pass ?? client.credentials.auth_token")))


def _remains(tab: Browser) -> str:
    """All that the tab shows, hides or stores."""
    fields = "[...document.querySelectorAll('input, textarea')].map((each) => each.value)"
    return str(tab.run(f"[document.body.textContent, {fields}, {STORAGE}].join()"))


def _reload(tab: Browser) -> None:
    tab.run("window.isOld = true; location.reload()")
    tab.wait_for("!window.isOld && document.querySelector('main h1')")


@pytest.mark.parametrize(
    ("kind", "absence"),
    [
        *(("password", each) for each in (cached, unloaded, frozen, restored)),
        ("key", unloaded),
        ("link", cached),
    ],
)
def test_logout_reaches_a_tab_that_is_away(
    chromium: Browser, server: ServerProcess, inbox: str, kind: str, absence: Absence
) -> None:
    secret = _log_in_with(chromium, server, inbox, kind)
    chromium.run("addEventListener('pageshow', () => (window.atReturn = main.textContent))")
    with chromium.new_tab(inbox) as other:
        see(other, QUESTION)
        with absence(chromium):
            press_log_out(other)
            other.wait_for(IS_LOGGED_OUT)
            assert console_connections(server) == 0
        assert chromium.run(outcome()) == "LOGIN"
        assert QUESTION not in chromium.run("window.atReturn ?? ''")
        _reload(other)  # it asks the other tabs for their login
        for tab in (chromium, other):
            tab.to_front()
            tab.wait_for(IS_LOGGED_OUT)
            assert not [each for each in (secret, QUESTION) if each in _remains(tab)]
        assert console_connections(server) == 0


@pytest.mark.parametrize("absence", [cached, unloaded, frozen, restored])
def test_tab_that_was_away_keeps_its_login(
    chromium: Browser, server: ServerProcess, inbox: str, absence: Absence
) -> None:
    _log_in_with(chromium, server, inbox, "password")
    with absence(chromium):
        pass
    see(chromium, QUESTION)
    assert chromium.run(outcome()) == "ok"


@pytest.mark.parametrize("absence", [unloaded, frozen])
def test_old_tab_neither_joins_nor_ends_the_next_login(
    chromium: Browser, server: ServerProcess, inbox: str, absence: Absence
) -> None:
    _log_in_with(chromium, server, inbox, "password")
    with chromium.new_tab(inbox) as other:
        see(other, QUESTION)
        with absence(chromium):
            press_log_out(other)
            _enter(other, "rita", "r secret")
            other.wait_for("user.innerText === 'Log out rita'")
        assert chromium.run(outcome()) == "LOGIN"
        _reload(other)
        with chromium.new_tab(inbox) as third:
            third.wait_for("user.innerText === 'Log out rita'")
        assert other.run("user.innerText") == "Log out rita"


def test_back_shows_the_present_login_of_the_tab(
    chromium: Browser, server: ServerProcess, inbox: str
) -> None:
    _log_in_with(chromium, server, inbox, "password")
    chromium.open(inbox.replace("#", "?again#"))
    chromium.wait_for("location.search && document.querySelector('main h1')")
    press_log_out(chromium)
    _enter(chromium, "rita", "r secret")
    chromium.wait_for("user.innerText === 'Log out rita'")
    chromium.run("history.back()")
    chromium.wait_for("!location.search && user.innerText === 'Log out rita'")


@pytest.mark.parametrize("is_noticed_first", [False, True])
def test_logout_overtakes_a_login_on_its_way(
    chromium: Browser, server: ServerProcess, is_noticed_first: bool
) -> None:
    log_in(chromium, server, "boss", "inbox")
    # Any request of the page notices the logout, and closes the connection of the login.
    notice = "client.followBrowser();" if is_noticed_first else ""
    begin = (
        "import('./stored.js').then(({ currentVisit, endVisit }) => {"
        " const credentials = { user: 'rita', pass: 'r secret' };"
        " const login = client.login({ credentials, visit: currentVisit() });"
        f" endVisit(); {notice} return login.then(() => 'ok', (error) => error.message) }})"
    )
    assert chromium.run(with_client(begin)) == "you have logged out since it began"
    chromium.wait_for(IS_LOGGED_OUT)
    assert console_connections(server) == 0


def test_wrong_password_changes_no_login(chromium: Browser, server: ServerProcess) -> None:
    url = f"{server.monitor_url}/console/#/inbox"
    chromium.open(url)
    chromium.wait_for(IS_LOGGED_OUT)
    with chromium.new_tab(url) as other:
        _enter(other, "boss", "b secret")
        other.wait_for(IS_LOGGED_IN)
        chromium.to_front()
        _enter(chromium, "anna", "a guess")
        chromium.wait_for("dialog.innerText.includes('wrong')")
        chromium.press("Escape")
        chromium.run("main.replaceChildren(); location.hash = '#/agents'")
        chromium.wait_for(IS_LOGGED_OUT)
        assert "a guess" not in chromium.run(STORAGE)
        with chromium.new_tab(url) as third:
            third.wait_for("user.innerText === 'Log out boss'")


def test_wrong_key_in_a_link_keeps_the_login(chromium: Browser, server: ServerProcess) -> None:
    log_in(chromium, server, "boss", "inbox")
    chromium.open(f"{server.monitor_url}/console/#key=mq9operator_wrong")
    chromium.wait_for("notice.innerText.includes('wrong') && user.innerText === 'Log out boss'")
    assert chromium.run(outcome()) == "ok"
    with chromium.new_tab(f"{server.monitor_url}/console/#key=mq9operator_wrong") as other:
        other.wait_for("user.innerText === 'Log out boss'")
        assert "wrong" in other.run("notice.textContent")


def _type_draft(tab: Browser) -> None:
    tab.run(f"location.hash = '#/mailbox/{BOX}'")
    tab.wait_for(click("Send"))
    tab.run("document.querySelector('dialog textarea').focus()")
    tab.type("half a letter")
    assert "half a letter" in tab.run(STORAGE)


@pytest.mark.parametrize(("user", "is_kept"), [("boss", True), ("rita", False)])
def test_draft_outlasts_an_ended_login_for_its_user(
    chromium: Browser, server: ServerProcess, boss: RawClient, user: str, is_kept: bool
) -> None:
    log_in(chromium, server, "boss", "inbox")
    _type_draft(chromium)
    chromium.run("document.activeElement.blur()")  # no event reports the following change
    chromium.run("dialog.querySelector('textarea').value += ' by an extension'")
    chromium.run(with_client("client.credentials.pass = 'changed'"))
    with frozen(chromium):  # which closes its connection
        pass
    assert chromium.run(outcome()) == "LOGIN"
    chromium.wait_for(IS_LOGGED_OUT)
    _enter(chromium, user, f"{user[0]} secret")
    chromium.wait_for(IS_LOGGED_IN)
    assert ("half a letter by an extension" in _remains(chromium)) == is_kept


def test_logout_drops_the_draft_of_a_tab_that_is_away(
    chromium: Browser, server: ServerProcess, inbox: str
) -> None:
    _log_in_with(chromium, server, inbox, "password")
    _type_draft(chromium)
    with chromium.new_tab(inbox) as other:
        see(other, QUESTION)
        with cached(chromium):
            press_log_out(other)
            other.wait_for(IS_LOGGED_OUT)
    chromium.wait_for(IS_LOGGED_OUT)
    _reload(chromium)
    assert "half a letter" not in _remains(chromium)
