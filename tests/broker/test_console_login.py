"""Single sign-on in the console: a person at a real provider, and the broker's part with providers that differ or fail."""

import base64
import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import jwt
import pytest
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import ec

from broker_node.access.oauth import TokenVerifier
from broker_node.monitor.console_login import Finish, Logout, Provider, Renewal, Start
from mq9.common.config.settings import Settings
from mq9.errors import RequestError, UnavailableError
from mq9.testing.clock import ManualClock
from tests.conftest import MakeServer
from tests.support import providers
from tests.support.browser import Browser
from tests.support.console import checked_command, chromium, click, leave_console, text_has
from tests.support.http_service import serving
from tests.support.providers import sign_in

__all__ = ["chromium"]  # a fixture

CONSOLE = "https://mq9.example.org/console/"
KEY = ec.generate_private_key(ec.SECP256R1())
SESSION = "JSON.parse(sessionStorage['mq9.session'])"


class Endpoints:
    """A provider whose replies the test chooses."""

    def __init__(self) -> None:
        self.url = ""
        self.metadata: dict[str, Any] = {}
        self.status = 200
        self.tokens: dict[str, Any] = {}
        self.forms: list[dict[str, Any]] = []

    async def handle(self, request: web.Request) -> web.Response:
        if request.method == "POST":
            self.forms.append(dict(await request.post()))
            return web.json_response(self.tokens, status=self.status)
        own = {"authorization_endpoint": f"{self.url}/in?p=1", "token_endpoint": self.url}
        return web.json_response({"issuer": self.url, **own, **self.metadata})

    def token(self, **claims: Any) -> str:
        own = {"iss": self.url, "sub": "ana", "exp": ManualClock().real_ms() // 1000 + 60}
        return jwt.encode(own | claims, jwt.Key.load(KEY, "ES256"))

    def provider(self, **settings: Any) -> Provider:
        """Each call stands for another broker."""
        own = {"oauth_issuer": self.url, "oauth_audience": "mq9", "oauth_client_id": "console"}
        values, clock = Settings(**(own | settings)), ManualClock()
        return Provider(values, clock, TokenVerifier(values, clock, lambda: None))


@pytest.fixture
def endpoints() -> Iterator[Endpoints]:
    endpoints = Endpoints()
    with serving(endpoints.handle) as port:
        endpoints.url = f"http://127.0.0.1:{port}"
        yield endpoints


@pytest.mark.anyio
async def test_another_broker_finishes_the_login(endpoints: Endpoints) -> None:
    started = await endpoints.provider().start(Start(CONSOLE))
    query = dict(parse_qsl(urlsplit(started["url"]).query))
    endpoints.tokens = {
        "access_token": endpoints.token(aud=["account", "mq9"]),
        "id_token": endpoints.token(aud="console", nonce=query["nonce"], email="ana@example.org"),
    }
    request = Finish(CONSOLE, "code", started["verifier"], started["nonce"])
    session = await endpoints.provider().finish(request)
    assert session["token"] == endpoints.tokens["access_token"]
    assert (session["name"], query["p"]) == ("ana@example.org", "1")
    digest = hashlib.sha256(endpoints.forms[0]["code_verifier"].encode()).digest()
    assert base64.urlsafe_b64decode(query["code_challenge"] + "=") == digest


@pytest.mark.anyio
async def test_page_gets_the_token_with_the_audience_of_the_broker(endpoints: Endpoints) -> None:
    provider, id_token = (
        endpoints.provider(oauth_audience="console"),
        endpoints.token(aud="console"),
    )
    of_cognito = endpoints.token(client_id="console")
    for access_token, expected in (
        ("opaque", id_token),
        ("not.a.jwt", id_token),
        (endpoints.token(aud="another API", client_id="console"), id_token),
        (of_cognito, of_cognito),
    ):
        endpoints.tokens = {"access_token": access_token, "id_token": id_token}
        assert (await provider.renew(Renewal("r")))["token"] == expected


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("in_access_token", "expected"),
    [
        ({}, "id_token"),
        ({"email": "ana@example.org"}, "id_token"),
        ({"email": "ana@example.org", "groups": []}, "access_token"),
    ],
)
async def test_page_gets_the_token_with_the_name_and_the_groups(
    endpoints: Endpoints, in_access_token: dict[str, Any], expected: str
) -> None:
    claims = {"oauth_name_claim": "email", "oauth_groups_claim": "groups"}
    provider = endpoints.provider(oauth_audience="console", **claims)
    endpoints.tokens = {
        "access_token": endpoints.token(client_id="console", **in_access_token),
        "id_token": endpoints.token(aud="console", nonce="n", email="ana@example.org", groups=[]),
    }
    session = await provider.finish(Finish(CONSOLE, "code", "verifier", "n"))
    assert session["token"] == endpoints.tokens[expected]


@pytest.mark.anyio
async def test_access_token_does_not_evade_a_refused_id_token(endpoints: Endpoints) -> None:
    provider = endpoints.provider(oauth_audience="console", oauth_groups_claim="groups")
    endpoints.tokens = {
        "access_token": endpoints.token(client_id="console"),
        "id_token": endpoints.token(aud="console", nonce="n", groups="tenant:acme workers"),
    }
    with pytest.raises(RequestError, match="names a tenant"):
        await provider.finish(Finish(CONSOLE, "code", "verifier", "n"))


@pytest.mark.anyio
async def test_renewal_without_an_id_token_keeps_the_session(endpoints: Endpoints) -> None:
    provider = endpoints.provider(oauth_audience="console")
    for access_token in ("opaque", endpoints.token(client_id="console")):
        endpoints.tokens = {"access_token": access_token, "refresh_token": "next"}
        assert await provider.renew(Renewal("r", uses_id_token=True)) == {"refresh_token": "next"}
    assert (await provider.renew(Renewal("r")))["token"] == access_token


@pytest.mark.anyio
@pytest.mark.parametrize(("audience", "is_login"), [("mq9", False), ("console", True)])
async def test_urls_of_the_provider(endpoints: Endpoints, audience: str, is_login: bool) -> None:
    endpoints.metadata = {"end_session_endpoint": f"{endpoints.url}/out"}
    provider = endpoints.provider(oauth_audience=audience)

    def query_of(reply: dict[str, Any]) -> dict[str, str]:
        return dict(parse_qsl(urlsplit(reply["url"]).query))

    assert query_of(await provider.start(Start(CONSOLE))).get("audience", "console") == audience
    id_token = endpoints.token(aud="console")
    assert query_of(await provider.logout(Logout(CONSOLE, id_token))) == {
        "client_id": "console",
        "post_logout_redirect_uri": CONSOLE,
        "logout_uri": CONSOLE,
        **({} if is_login else {"id_token_hint": id_token}),
    }
    for_both = endpoints.token(aud=["console", "mq9"])
    assert "id_token_hint" not in query_of(await provider.logout(Logout(CONSOLE, for_both)))


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("claims", "reason"),
    [
        ({"nonce": "another"}, "belongs to another login"),
        ({"aud": "mq9"}, "no ID token"),
        ({"iss": "https://id.example.org"}, "no ID token"),
        ({}, "no JWT for the audience 'mq9'"),
    ],
)
async def test_unusable_tokens(endpoints: Endpoints, claims: dict[str, str], reason: str) -> None:
    id_token = endpoints.token(**({"aud": "console", "nonce": "n"} | claims))
    endpoints.tokens = {"access_token": "opaque", "id_token": id_token}
    with pytest.raises(RequestError, match=reason):
        await endpoints.provider().finish(Finish(CONSOLE, "code", "verifier", "n"))


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("metadata", "reason"),
    [
        ({"issuer": "https://id.example.org"}, "calls itself 'https://id.example.org'"),
        ({"authorization_endpoint": "javascript:alert(1)"}, "must begin with https"),
        ({"end_session_endpoint": "http://id.example.org"}, "must begin with https"),
    ],
)
async def test_unusable_provider(
    endpoints: Endpoints, metadata: dict[str, str], reason: str
) -> None:
    endpoints.metadata = metadata
    with pytest.raises(RequestError, match=reason):
        await endpoints.provider().start(Start(CONSOLE))


@pytest.mark.anyio
async def test_outage_of_the_provider_does_not_end_a_session(endpoints: Endpoints) -> None:
    endpoints.metadata = {"token_endpoint_auth_methods_supported": ["client_secret_post"]}
    provider = endpoints.provider(oauth_client_secret="s")
    endpoints.status, endpoints.tokens = 503, {"error": "temporarily_unavailable"}
    with pytest.raises(UnavailableError):
        await provider.renew(Renewal("r"))
    endpoints.status, endpoints.tokens = 400, {"error": "invalid_grant"}
    with pytest.raises(RequestError, match="invalid_grant"):
        await provider.renew(Renewal("r"))
    assert endpoints.forms[-1]["client_secret"] == "s"
    assert await provider.logout(Logout(CONSOLE, "i", "r")) == {"url": ""}


def _reload_with(tab: Browser, **changes: Any) -> None:
    """Load the page again, with a session whose renewal is due."""
    url = leave_console(tab)
    session = json.dumps(tab.run(SESSION) | {"renewalMs": 0} | changes)
    tab.run(f"sessionStorage['mq9.session'] = {json.dumps(session)}")
    tab.open(url)
    tab.wait_for("document.querySelector('main h1')")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_person_of_a_tenant_logs_in_stays_and_logs_out(
    chromium: Browser, start_server: MakeServer, tmp_path: Path
) -> None:
    grants = "tenant acme prefix=always\ngroup:tenant:acme may send, receive, manage acme.>\n"
    (tmp_path / "access").write_text(grants)
    realm = json.loads(providers.REALM.read_text())
    realm["users"][0]["groups"] = ["/tenant:acme"]
    (tmp_path / "realm.json").write_text(json.dumps(realm))
    provider = providers.Provider(tmp_path, tmp_path / "realm.json")
    server = start_server(access_file=str(tmp_path / "access"), monitor_port=0, **provider.settings)
    url, tab = f"{server.monitor_url}/console/", chromium
    dialog_has = "document.querySelector('dialog[open]').innerText.includes('{}')".format

    tab.open(f"{url}#/inbox")
    tab.wait_for(click("Log in with single sign-on"))
    tab.wait_for(dialog_has("cannot use the provider"))
    with provider.running(url):
        tab.open(f"{url}?code=stolen&state=foreign")
        tab.wait_for(dialog_has("this tab has not started it"))
        tab.run("dialog.close(); location.hash = '#/inbox'")
        sign_in(tab, "eve")
        tab.wait_for(dialog_has("the account is locked"))
        tab.run("dialog.close()")
        sign_in(tab, "ana")
        tab.wait_for(f"{text_has('0 open questions')} && user.innerText === 'Log out Ana Araújo'")
        assert tab.run("location.href") == f"{url}#/inbox"

        first = tab.run(SESSION)
        checked_command(server.raw(auth_token=first["token"]), "MAILBOX.CREATE", {"name": "jobs"})
        tab.run("location.hash = '#/mailboxes'")
        _reload_with(tab)
        tab.wait_for(text_has("jobs"))
        assert tab.run(SESSION)["refreshToken"] != first["refreshToken"]
        _reload_with(tab, refreshToken=first["refreshToken"])
        tab.wait_for(f"{text_has('Your session has ended')} && user.innerText === 'Log in'")

        tab.wait_for(click("Log in with single sign-on"))  # the provider still knows her
        tab.wait_for(f"{text_has('jobs')} && (window.isOld = true)")
        tab.run(click("Log out", "header"))
        tab.wait_for(f"!window.isOld && {text_has('Log in first')}")
        sign_in(tab, "ana")  # it asks for her password again
        tab.wait_for("user.innerText === 'Log out Ana Araújo'")
    _reload_with(tab)  # her token outlasts an outage of the provider
    assert not tab.run(text_has("cannot be shown"))
    assert not [entry for entry in tab.log if "Content Security Policy" in entry]
    tab.open("about:blank")
