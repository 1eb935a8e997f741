"""Single sign-on at real providers, in a browser: login, renewal, expiry and logout in two tabs."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.conftest import MakeServer
from tests.console.logins import (
    IS_LOGGED_OUT,
    STORAGE,
    console_connections,
    frozen,
    outcome,
    press_log_out,
    unloaded,
    with_client,
)
from tests.support.browser import Browser
from tests.support.console import click, refresh, text_has
from tests.support.providers import REALM, Keycloak, Provider, sign_in
from tests.support.server import ServerProcess

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.parametrize(
        "kind",
        [
            pytest.param(Provider, marks=pytest.mark.slow),
            pytest.param(Keycloak, marks=pytest.mark.long),
        ],
    ),
]

IS_ANA = f"user.innerText === 'Log out Ana Araújo' && {text_has('open question')}"
SESSION = "JSON.parse(sessionStorage['mq9.session'])"
IDLE_S = 8  # after which the provider ends a session that nobody renews


@contextmanager
def _office(
    kind: type[Provider], directory: Path, start_server: MakeServer, **lifetimes_s: int
) -> Iterator[ServerProcess]:
    """A broker and its provider. `lifetimes_s` are fields of the realm."""
    (directory / "realm.json").write_text(json.dumps(json.loads(REALM.read_text()) | lifetimes_s))
    (directory / "access").write_text("group:finance may send refunds\n")
    provider = kind(directory, directory / "realm.json")
    access_file = str(directory / "access")
    server = start_server(access_file=access_file, monitor_port=0, **provider.settings)
    with provider.running(f"{server.monitor_url}/console/"):
        yield server


def _renew(tab: Browser) -> None:
    before = tab.run(SESSION)["refreshToken"]
    tab.run(with_client("client.session.renewalMs = 0"))
    assert tab.run(outcome()) == "ok"
    assert tab.run(SESSION)["refreshToken"] != before


def _status_of_renewal(tab: Browser, refresh_token: str) -> int:
    request = {"method": "POST", "body": json.dumps({"refresh_token": refresh_token})}
    return int(tab.run(f"fetch('sso/renew', {json.dumps(request)}).then((each) => each.status)"))


def _duplicate_gets_its_own_tokens(tab: Browser, url: str) -> None:
    stored, first = tab.run(f"[JSON.stringify({{ ...sessionStorage }}), {SESSION}.refreshToken]")
    with tab.new_tab(url.replace("#/inbox", "icon.svg")) as copy:
        copy.wait_for("location.pathname.endsWith('.svg')")
        copy.run(f"void Object.assign(sessionStorage, {stored})")
        copy.open(url)
        copy.wait_for(f"{SESSION}.refreshToken !== '{first}' && {IS_ANA}")
        _renew(copy)
    _renew(tab)


def _logout_reaches_the_tab_that_is_away(tab: Browser, server: ServerProcess, url: str) -> None:
    with tab.new_tab(url) as other:  # the provider knows her, so this tab needs no password
        other.wait_for(IS_ANA)
        sessions = [each.run(SESSION) for each in (tab, other)]
        with unloaded(tab):
            other.run("window.isOld = true")
            press_log_out(other)
            other.wait_for("!window.isOld && document.querySelector('main h1')")
            assert other.run("user.innerText") == "Log in"
            assert console_connections(server) == 0
        tab.wait_for(IS_LOGGED_OUT)
        assert tab.run(outcome()) == "LOGIN"
        assert sessions[0]["token"] not in tab.run(STORAGE)
        tab.wait_for("performance.getEntries().some((each) => each.name.endsWith('sso/logout'))")
        assert [_status_of_renewal(tab, each["refreshToken"]) for each in sessions] == [400, 400]


def _next_login_asks_although_the_provider_missed_the_logout(tab: Browser) -> None:
    tab.call("Network.enable")
    tab.call("Network.setBlockedURLs", urls=["*/sso/logout"])
    press_log_out(tab)
    tab.wait_for("notice.innerText.includes('still logged in at the provider')")
    tab.wait_for(click("Log in with single sign-on"))
    tab.wait_for("document.querySelector('#password')")


def test_login_renewal_and_logout_in_two_tabs(
    chromium: Browser, start_server: MakeServer, tmp_path: Path, kind: type[Provider]
) -> None:
    with _office(kind, tmp_path, start_server) as server:
        url = f"{server.monitor_url}/console/#/inbox"
        chromium.open(url)
        sign_in(chromium, "ana")
        chromium.wait_for(IS_ANA)
        _renew(chromium)
        _duplicate_gets_its_own_tokens(chromium, url)
        _logout_reaches_the_tab_that_is_away(chromium, server, url)
        sign_in(chromium, "bob")  # the provider asks again
        chromium.wait_for("user.innerText === 'Log out Bob Brown'")
        with chromium.new_tab(url) as other:
            other.wait_for("user.innerText === 'Log out Bob Brown'")
        _next_login_asks_although_the_provider_missed_the_logout(chromium)


def test_tokens_are_renewed_until_the_session_expires(
    chromium: Browser, start_server: MakeServer, tmp_path: Path, kind: type[Provider]
) -> None:
    lifetimes_s = {"accessTokenLifespan": 2, "ssoSessionIdleTimeout": IDLE_S}
    with _office(kind, tmp_path, start_server, **lifetimes_s) as server:
        chromium.open(f"{server.monitor_url}/console/#/inbox")
        sign_in(chromium, "ana")
        chromium.wait_for(IS_ANA)
        first = chromium.run(SESSION)
        chromium.wait_for(f"Date.now() >= {first['renewalMs']}")
        refresh(chromium)
        assert chromium.run(SESSION)["token"] != first["token"]
        assert chromium.run(IS_ANA)

        with chromium.new_tab() as clock, frozen(chromium):
            end_ms = clock.run("Date.now()") + (IDLE_S + 1) * 1000
            clock.wait_for(f"Date.now() > {end_ms}")
        assert chromium.run(outcome()) == "LOGIN"
        chromium.wait_for(f"{text_has('Your session has ended')} && {IS_LOGGED_OUT}")
        assert console_connections(server) == 0
