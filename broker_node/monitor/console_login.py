"""The console's login at an OpenID Connect provider: the authorization code flow with PKCE.

The browser keeps the state of a login, and its tokens. The broker keeps none, so each request may
reach another broker. It only talks to the provider in place of the page: then the provider needs no
CORS, the page may still connect to its own port alone, and a client secret stays secret.

Nothing here admits a user. The page sends its token in CONNECT, and `access/oauth.py` verifies it.
"""

import base64
import hashlib
import logging
import secrets
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlencode, urlsplit

import aiohttp
import msgspec

from broker_node.access import provider_proxy
from mq9.common.base.clock import Clock
from mq9.common.config.limits import ISSUER_KEYS_BYTES_MAX, ISSUER_KEYS_REFRESH_S
from mq9.common.config.settings import Settings, is_local
from mq9.common.files.json_depth import shallow
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from broker_node.access.oauth import TokenVerifier

log = logging.getLogger("mq9.access")

_REASON_CHARS_MAX: Final = 300  # of the provider's own words
# A code or a refresh token may work only once, so a slow reply is better than a repetition.
_TIMEOUT_S: Final = 12.0
# Servers refuse longer URLs, as with many groups. Without the hint, a provider may ask to confirm.
_HINT_CHARS_MAX: Final = 6000


class Start(msgspec.Struct):
    """The page begins a login. The provider accepts only a `redirect_uri` that it knows."""

    redirect_uri: str
    is_after_logout: bool = False


class Finish(msgspec.Struct):
    """The page has come back from the provider with a code."""

    redirect_uri: str
    code: str
    verifier: str
    nonce: str


class Renewal(msgspec.Struct):
    """The token of the page will expire soon."""

    refresh_token: str
    uses_id_token: bool = False  # The access token of this login was not as good for the broker.


class Logout(msgspec.Struct):
    """The person logs out."""

    redirect_uri: str
    id_token: str = ""
    refresh_token: str = ""


class _Metadata(msgspec.Struct):
    """See OpenID Connect Discovery 1.0, section 3."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    end_session_endpoint: str | None = None
    revocation_endpoint: str | None = None
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)


class _Tokens(msgspec.Struct):
    """A reply of the token endpoint (RFC 6749, 5.1 and 5.2)."""

    access_token: str | None = None
    id_token: str | None = None
    refresh_token: str | None = None
    error: str | None = None
    error_description: str | None = None


class _Claims(msgspec.Struct):
    """The claims of a token that matter for a login."""

    iss: str
    exp: float
    aud: list[str] | str = []
    client_id: str | None = None
    nonce: str | None = None
    name: Any = None
    preferred_username: Any = None
    email: Any = None

    @property
    def audiences(self) -> list[str | None]:
        """Cognito's access tokens have no `aud`."""
        if not self.aud:
            return [self.client_id]
        return [self.aud] if isinstance(self.aud, str) else [*self.aud]

    @property
    def display_name(self) -> str:
        """What to call the person; empty if the token does not say."""
        names = (self.name, self.preferred_username, self.email)
        return next((each for each in names if each and isinstance(each, str)), "")


class Provider:
    """The provider of `--oauth-issuer`.

    Its methods raise UNAVAILABLE if a repetition may succeed, and otherwise INVALID_REQUEST.
    """

    def __init__(self, settings: Settings, clock: Clock, verifier: TokenVerifier) -> None:
        self._verifier = verifier
        self._settings = settings
        self._clock = clock
        self._metadata: _Metadata | None = None
        self._discovered_s = 0.0

    async def start(self, request: Start) -> dict[str, Any]:
        """The `url` to which the page goes, and the secrets that it keeps until it is back."""
        metadata = await self._discover()
        state, nonce, verifier = (secrets.token_urlsafe(32) for _ in range(3))
        challenge = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest())
        scopes = dict.fromkeys(["openid", *self._settings.oauth_scopes.replace(",", " ").split()])
        audience = self._settings.oauth_audience
        url = _with_query(
            metadata.authorization_endpoint,
            response_type="code",
            client_id=self._settings.oauth_client_id,
            redirect_uri=request.redirect_uri,
            scope=" ".join(scopes),
            # Without it, Auth0 issues an opaque token. A provider must ignore a parameter that it
            # does not know (RFC 6749, 3.1). The client itself is no API that one could ask for.
            audience="" if audience == self._settings.oauth_client_id else audience,
            # The provider's session outlasts a logout if it offers none, was not reachable, or was
            # not confirmed. The next person must not get it (OpenID Connect Core 1.0, 3.1.2.1).
            prompt="login" if request.is_after_logout else "",
            state=state,
            nonce=nonce,
            code_challenge=challenge.rstrip(b"=").decode(),
            code_challenge_method="S256",
        )
        return {"url": url, "state": state, "nonce": nonce, "verifier": verifier}

    async def finish(self, request: Finish) -> dict[str, Any]:
        """Exchange a code for a session.

        The ID token comes directly from the provider, so its signature needs no check here (OpenID
        Connect Core 1.0, 3.1.3.7).
        """
        tokens = await self._request_tokens(
            grant_type="authorization_code",
            code=request.code,
            redirect_uri=request.redirect_uri,
            code_verifier=request.verifier,
        )
        person = self._claims_for(self._settings.oauth_client_id, tokens.id_token)
        if person is None:
            raise _refusal("the provider has sent no ID token of --oauth-issuer for this client")
        if person.nonce != request.nonce:
            raise _refusal("the provider's ID token belongs to another login")
        token = self._best_of(tokens.access_token, tokens.id_token)
        return self._session_of(token, tokens) | {"name": person.display_name}

    async def renew(self, request: Renewal) -> dict[str, Any]:
        """Exchange a refresh token for the next session.

        The reply need not have an ID token (OpenID Connect Core 1.0, 12.2). A page that uses one
        then gets no `token`, and keeps its own until that expires.
        """
        tokens = await self._request_tokens(
            grant_type="refresh_token", refresh_token=request.refresh_token
        )
        access_token = None if request.uses_id_token else tokens.access_token
        if not tokens.id_token and not self._claims_for(
            self._settings.oauth_audience, access_token
        ):
            return {"refresh_token": tokens.refresh_token}
        return self._session_of(self._best_of(access_token, tokens.id_token), tokens)

    async def logout(self, request: Logout) -> dict[str, Any]:
        """Revoke the refresh token. `url` is the provider's page for a logout, if it has one."""
        metadata = await self._discover()
        if metadata.revocation_endpoint and request.refresh_token:
            fields = {"token": request.refresh_token, "token_type_hint": "refresh_token"}
            await self._post(metadata.revocation_endpoint, metadata, fields)
        if not metadata.end_session_endpoint:
            return {"url": ""}
        url = _with_query(
            metadata.end_session_endpoint,
            client_id=self._settings.oauth_client_id,
            id_token_hint=request.id_token if self._may_be_in_url(request.id_token) else "",
            post_logout_redirect_uri=request.redirect_uri,
            logout_uri=request.redirect_uri,  # Cognito knows only this name.
        )
        return {"url": url}

    def _may_be_in_url(self, id_token: str) -> bool:
        """Whether a token is short, and no login. Browsers and proxies keep their URLs."""
        claims = self._claims_for(self._settings.oauth_client_id, id_token)
        is_login = claims is None or self._settings.oauth_audience in claims.audiences
        return not is_login and len(id_token) <= _HINT_CHARS_MAX

    def _best_of(self, access_token: str | None, id_token: str | None) -> str:
        """Return the token that the broker accepts. Of two, one with the groups is better.

        Many providers issue opaque access tokens, address them to an API of their own, or leave the
        name out. Their ID token serves instead, if the operator has made the client's id the
        audience.
        """
        audience = self._settings.oauth_audience
        verdicts = {
            token: self._verifier.preview(token)
            for token in (access_token, id_token)
            if token and self._claims_for(audience, token)
        }
        if not verdicts:
            raise _refusal(
                f"the provider has sent no JWT for the audience {audience!r}: add it to the access "
                "tokens of this client, or set --oauth-audience to the client's id"
            )
        accepted = [token for token, verdict in verdicts.items() if verdict.identity is not None]
        # An access token that merely lacks the groups must not replace a refused ID token: the user
        # would escape what is known of these groups.
        is_id_token_refused = id_token in verdicts and id_token not in accepted
        usable = [each for each in accepted if not (is_id_token_refused and verdicts[each].reason)]
        if not usable:
            reason = [*verdicts.values()][-1].reason
            raise _refusal(f"the broker does not accept the provider's token: {reason}")
        return min(usable, key=lambda token: bool(verdicts[token].reason))

    def _session_of(self, token: str, tokens: _Tokens) -> dict[str, Any]:
        """The `token` for the broker, its lifetime, and what a renewal and a logout need."""
        claims = self._claims_for(self._settings.oauth_audience, token)
        assert claims is not None, "`_best_of` has chosen it"
        return {
            "token": token,
            # The clock of the browser may be wrong, so it gets a duration.
            "valid_ms": int(claims.exp * 1000) - self._clock.real_ms(),
            "id_token": tokens.id_token,
            "refresh_token": tokens.refresh_token,
        }

    def _claims_for(self, audience: str, token: str | None) -> _Claims | None:
        """The claims of a JWT that the issuer addresses to `audience`; None for other tokens."""
        try:
            _header, payload, _signature = (token or "").split(".")
            text = shallow(base64.urlsafe_b64decode(payload + "=="))
            claims = msgspec.json.decode(text, type=_Claims)
        except ValueError, msgspec.MsgspecError:
            return None
        is_meant = claims.iss == self._settings.oauth_issuer and audience in claims.audiences
        return claims if is_meant else None

    async def _request_tokens(self, **fields: str) -> _Tokens:
        metadata = await self._discover()
        status, body = await self._post(metadata.token_endpoint, metadata, fields)
        tokens = _decoded(metadata.token_endpoint, status, body, _Tokens)
        if status == 200:
            return tokens
        words = ": ".join(filter(None, (tokens.error, tokens.error_description)))
        raise _refusal(f"the provider replies {words[:_REASON_CHARS_MAX] or status!r}")

    async def _post(
        self, url: str, metadata: _Metadata, fields: dict[str, str]
    ) -> tuple[int, bytes]:
        """Send a form as the client (RFC 6749, 2.3.1)."""
        client_id, secret = self._settings.oauth_client_id, self._settings.oauth_client_secret
        if not secret:
            return await _call(url, fields | {"client_id": client_id})
        if "client_secret_basic" not in metadata.token_endpoint_auth_methods_supported:
            return await _call(url, fields | {"client_id": client_id, "client_secret": secret})
        login = f"{quote(client_id, safe='')}:{quote(secret, safe='')}"
        return await _call(url, fields, f"Basic {base64.b64encode(login.encode()).decode()}")

    async def _discover(self) -> _Metadata:
        now_s, issuer = self._clock.monotonic_s(), self._settings.oauth_issuer
        if self._metadata is not None and now_s - self._discovered_s < ISSUER_KEYS_REFRESH_S:
            return self._metadata
        url = f"{issuer.rstrip('/')}/.well-known/openid-configuration"
        status, body = await _call(url)
        if status != 200:
            raise _outage(url, f"status {status}")
        metadata = _decoded(url, status, body, _Metadata)
        if metadata.issuer != issuer:
            own_name = metadata.issuer[:_REASON_CHARS_MAX]
            raise _refusal(f"the provider calls itself {own_name!r}: set --oauth-issuer to that")
        for page in filter(None, (metadata.authorization_endpoint, metadata.end_session_endpoint)):
            _check_url(page)
        self._metadata, self._discovered_s = metadata, now_s
        return metadata


async def _call(
    url: str, form: dict[str, str] | None = None, authorization: str = ""
) -> tuple[int, bytes]:
    """GET a URL, or POST a form to it, and return the status and the body."""
    _check_url(url)
    headers, body = {"Accept": "application/json"}, b""
    if authorization:
        headers["Authorization"] = authorization
    try:
        async with provider_proxy.request(url, _TIMEOUT_S, headers, form) as reply:
            async for chunk in reply.content.iter_any():
                body += chunk
                if len(body) > ISSUER_KEYS_BYTES_MAX:
                    raise _outage(url, f"more than {ISSUER_KEYS_BYTES_MAX} bytes")
    except (aiohttp.ClientError, TimeoutError) as failure:
        raise _outage(url, str(failure) or "no reply in time") from None
    if reply.status == 429 or reply.status >= 500:
        raise _outage(url, f"status {reply.status}")
    return reply.status, body


def _decoded[Reply](url: str, status: int, body: bytes, kind: type[Reply]) -> Reply:
    try:
        return msgspec.json.decode(shallow(body), type=kind)
    except ValueError, msgspec.MsgspecError:
        raise _outage(url, f"status {status} without a reply of OpenID Connect") from None


def _check_url(url: str) -> None:
    """Codes, tokens and passwords must not cross a network without TLS."""
    parts = urlsplit(url)
    if parts.scheme != "https" and not (parts.scheme == "http" and is_local(parts.hostname or "")):
        raise _refusal(f"the provider's URL {url[:_REASON_CHARS_MAX]!r} must begin with https://")


def _with_query(url: str, **fields: str) -> str:
    """The URL of an endpoint can have a query of its own, which must stay (RFC 6749, 3.1)."""
    query = urlencode({name: value for name, value in fields.items() if value}, quote_via=quote)
    return f"{url}{'&' if '?' in url else '?'}{query}"


def _refusal(reason: str) -> Mq9Error:
    log.info("a login at the console has failed: %s", reason)
    return error("INVALID_REQUEST", reason=reason)


def _outage(url: str, cause: str) -> Mq9Error:
    log.info("a login at the console has failed: %s: %s", url, cause)
    return error("UNAVAILABLE", reason=f"the broker cannot use the provider at {url}: {cause}")
