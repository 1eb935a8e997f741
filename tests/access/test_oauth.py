"""OAuth access tokens with real keys, and key sets from files and from HTTP servers that misbehave."""

import asyncio
import base64
import hashlib
import hmac
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import jwt
import pytest
from aiohttp import web
from anyio.lowlevel import checkpoint
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from broker_node.access.oauth import TokenVerifier
from broker_node.access.rules.identities import Identities, UnknownKey
from broker_node.access.rules.principal import Credentials, Identity, Principal
from broker_node.clients import connect
from broker_node.clients.parser import Parser
from mq9.common.config.limits import (
    ACCESS_TOKEN_CHARS_MAX,
    ACCESS_TOKEN_SKEW_S,
    CONNECT_BYTES_MAX,
    ISSUER_KEYS_BYTES_MAX,
    ISSUER_KEYS_RETRY_S,
    ISSUER_KEYS_UNKNOWN_MAX,
)
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error
from mq9.nats.frames import Connect
from mq9.testing.clock import ManualClock
from tests.support.http_service import pause, serving

pytestmark = pytest.mark.anyio

ISSUER = "https://id.example.org"
CLOCK = ManualClock()
NOW_S = CLOCK.wall_ms() // 1000
KEYS: dict[str, Any] = {
    "RS256": rsa.generate_private_key(65537, 2048),
    "ES256": ec.generate_private_key(ec.SECP256R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate(),
}
CLAIMS = {
    "iss": ISSUER,
    "aud": ["mq9", "other"],
    "sub": "planner",
    "exp": NOW_S + 600,
    "groups": ["eu"],
}


def _jwk(algorithm: str, key: Any, **fields: str) -> dict[str, Any]:
    public: dict[str, Any] = jwt.get_algorithm_by_name(algorithm).to_jwk(
        key.public_key(), as_dict=True
    )
    return {**public, "kid": algorithm, **fields}


def _key_set(*keys: dict[str, Any]) -> bytes:
    return json.dumps(
        {"keys": keys or [_jwk(algorithm, key) for algorithm, key in KEYS.items()]}
    ).encode()


def _token(
    algorithm: str = "ES256", key: Any = None, header: dict[str, Any] | None = None, **claims: Any
) -> str:
    """A signed token. A claim of None is left out."""
    merged = {name: value for name, value in {**CLAIMS, **claims}.items() if value is not None}
    return _signed(merged, key or KEYS[algorithm], algorithm, {"kid": algorithm, **(header or {})})


def _signed(claims: dict[str, Any], key: Any, algorithm: str, headers: dict[str, Any]) -> str:
    return jwt.encode(claims, jwt.Key.load(key, algorithm), headers=headers)


def _verifier(key_set: Path | str, clock: ManualClock = CLOCK, **options: str) -> TokenVerifier:
    fields: dict[str, Any] = {
        "oauth_issuer": ISSUER,
        "oauth_audience": "mq9",
        "oauth_groups_claim": "groups",
        **options,
    }
    return TokenVerifier(Settings(oauth_keys=str(key_set), **fields), clock, lambda: None)


@pytest.fixture
async def verifier(tmp_path: Path) -> TokenVerifier:
    """A verifier with the keys of all algorithms from a file."""
    (tmp_path / "keys").write_bytes(_key_set())
    verifier = _verifier(tmp_path / "keys", ManualClock())
    await verifier.refresh()
    return verifier


# --- Tokens -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("algorithm", KEYS)
@pytest.mark.parametrize("typ", ["at+jwt", "application/at+jwt", "JWT", None])
async def test_valid_token_identifies_its_subject(
    verifier: TokenVerifier, algorithm: str, typ: str | None
) -> None:
    identity = Identities([], verifier).verify(
        Credentials(auth_token=_token(algorithm, header={"typ": typ}))
    )
    expires_ms = int((NOW_S + 600 + ACCESS_TOKEN_SKEW_S) * 1000)
    assert isinstance(identity, Identity)
    assert identity == Identity(
        Principal("planner", frozenset({"eu"})), "token", identity.credential, expires_ms
    )
    assert verifier.has_key(identity.credential)


WRONG_CLAIMS: dict[str, dict[str, Any]] = {
    "another audience": {"aud": "other"},
    "part of the audience": {"aud": "mq"},
    "no audience": {"aud": None},
    "another issuer": {"iss": ISSUER + "/"},
    "no issuer": {"iss": None},
    "expired": {"exp": NOW_S - ACCESS_TOKEN_SKEW_S},
    "no expiry": {"exp": None},
    "expiry as text": {"exp": "9999999999"},
    "infinite expiry": {"exp": float("inf")},
    "not valid yet": {"nbf": NOW_S + ACCESS_TOKEN_SKEW_S + 1},
    "no subject": {"sub": None},
    "a group as the subject": {"sub": "group:admins"},
    "everyone as the subject": {"sub": "anyone"},
    "the operator as the subject": {"sub": "$operator"},
    "two words as the subject": {"sub": "a b"},
    "groups in an object": {"groups": {"admins": True}},
}


@pytest.mark.parametrize("claims", WRONG_CLAIMS.values(), ids=WRONG_CLAIMS)
async def test_token_with_wrong_claims_is_rejected(
    verifier: TokenVerifier, claims: dict[str, Any]
) -> None:
    assert verifier.verify(_token(**claims)) is None


async def test_log_contains_the_reason_but_not_the_token(
    verifier: TokenVerifier, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    token = _token(exp=NOW_S - 3600)
    assert verifier.verify(token) is None
    assert "an access token is not valid: ExpiredSignatureError" in caplog.text
    assert not [part for part in token.split(".") if part in caplog.text]


REASONS: dict[str, dict[str, Any]] = {
    "its `aud` is 'other', but --oauth-audience is 'mq9'": {"aud": "other", "client_id": "mq9"},
    "its `client_id` is 'other'": {"aud": None, "client_id": "other"},
    "its `iss` is 'https://id.example.org/', but --oauth-issuer is": {"iss": ISSUER + "/"},
    "it expired 3600 s ago": {"exp": NOW_S - 3600},
    "it has no `sub` (--oauth-name-claim)": {"sub": None},
    "its `sub` is 'a b'": {"sub": "a b"},
    "characters, and the limit is 24576": {"padding": "x" * ACCESS_TOKEN_CHARS_MAX},
    "it names the key 'other'": {"header": {"kid": "other"}},
}


@pytest.mark.parametrize("reason", REASONS)
async def test_log_says_what_to_correct(verifier, caplog, reason):
    caplog.set_level("INFO")
    assert verifier.verify(_token(**REASONS[reason])) is None
    assert reason in caplog.text


async def test_client_id_stands_in_for_a_missing_audience(verifier):
    assert verifier.verify(_token(aud=None, client_id="mq9")) is not None


async def test_log_names_the_option_for_splitting_once(verifier, caplog):
    for user in ("ana", "bob"):
        assert verifier.verify(_token(sub=user, groups="Former admins")) is not None
    assert caplog.text.count("--oauth-split-groups") == 1


async def test_clocks_may_differ_a_little(verifier: TokenVerifier) -> None:
    assert verifier.verify(_token(nbf=NOW_S + ACCESS_TOKEN_SKEW_S, iat=NOW_S + 5))
    assert verifier.verify(_token(exp=NOW_S - ACCESS_TOKEN_SKEW_S + 1))


def _segment(data: Any) -> str:
    return base64.urlsafe_b64encode(json.dumps(data).encode()).decode().rstrip("=")


async def test_public_key_is_not_a_shared_secret(verifier: TokenVerifier) -> None:
    """Everyone knows the public key, so everyone could compute this signature."""
    public = KEYS["RS256"].public_key()
    pem = public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    for secret in (pem, json.dumps(_jwk("RS256", KEYS["RS256"])).encode()):
        signed = f"{_segment({'alg': 'HS256', 'typ': 'JWT', 'kid': 'RS256'})}.{_segment(CLAIMS)}"
        signature = (
            base64.urlsafe_b64encode(hmac.digest(secret, signed.encode(), hashlib.sha256))
            .decode()
            .rstrip("=")
        )
        assert verifier.verify(f"{signed}.{signature}") is None


@pytest.mark.parametrize("algorithm", ["none", "None", "", None, "HS256", "ES256", ["RS256"]])
async def test_header_does_not_choose_the_algorithm(
    verifier: TokenVerifier, algorithm: Any
) -> None:
    _, claims, signature = _token("RS256").split(".")
    header = _segment({"alg": algorithm, "kid": "RS256"})
    assert verifier.verify(f"{header}.{claims}.{signature}") is None
    assert verifier.verify(f"{header}.{claims}.") is None


async def test_forged_token_is_rejected(verifier: TokenVerifier) -> None:
    stranger = ec.generate_private_key(ec.SECP256R1())
    header, claims, signature = _token().split(".")
    own_key = {"jwk": _jwk("ES256", stranger), "jku": "https://stranger.example.org/keys"}
    forged = {
        "signed by a stranger": _token(key=stranger),
        "with its own key": _token(key=stranger, header=own_key),
        "with another type": _token(header={"typ": "logout+jwt"}),
        "with an unknown extension": _token(header={"crit": ["x"], "x": 1}),
        "with other claims": f"{header}.{_segment({**CLAIMS, 'sub': 'admin'})}.{signature}",
        "without a signature": f"{header}.{claims}.",
        "with more": f"{header}.{claims}.{signature}.{signature}",
        "nested": f"{base64.urlsafe_b64encode(b'[' * 3000).decode()}.{claims}.{signature}",
        "nested with a key": base64.urlsafe_b64encode(b'{"kid":"ES256","a":' + b"[" * 3000).decode()
        + f".{claims}.{signature}",
    }
    assert [name for name, token in forged.items() if verifier.verify(token)] == []


async def test_longest_token_fits_into_connect(verifier: TokenVerifier) -> None:
    groups = [f"{number:080}" for number in range(300)]
    count = next(
        count
        for count in range(200, len(groups))
        if len(_token(groups=groups[: count + 1])) > ACCESS_TOKEN_CHARS_MAX
    )
    token = _token(groups=groups[:count])
    options = {
        "auth_token": token,
        "name": "n" * 1000,
        "lang": "python",
        "version": "2",
        "verbose": False,
        "protocol": 1,
    }
    line = b"CONNECT " + json.dumps(options).encode() + b"\r\n"
    assert len(line) < CONNECT_BYTES_MAX
    (frame,) = Parser(1024).feed(line)
    assert isinstance(frame, Connect)
    identities = Identities([], verifier)
    identity = identities.verify(
        Credentials(auth_token=connect.decode(frame.body).auth_token or "")
    )
    assert isinstance(identity, Identity)
    assert len(identity.principal.groups) == count
    assert identities.verify(Credentials(auth_token=_token(groups=groups[: count + 1]))) is None


async def test_remembered_token_expires(tmp_path: Path) -> None:
    clock = ManualClock()
    (tmp_path / "keys").write_bytes(_key_set())
    verifier = _verifier(tmp_path / "keys", clock)
    await verifier.refresh()
    token = _token()
    assert verifier.verify(token) is verifier.verify(token), "the second time from memory"
    clock.advance(600 + ACCESS_TOKEN_SKEW_S)
    assert verifier.verify(token) is None


@pytest.mark.slow
@pytest.mark.fuzz
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(
    data=st.binary()
    | st.from_type(dict[str, int | str | list[str]]).map(lambda value: json.dumps(value).encode())
)
async def test_any_header_is_rejected_without_an_exception(
    verifier: TokenVerifier, data: bytes
) -> None:
    """Fuzz target: any header, with and without a known key."""
    _, claims, signature = _token().split(".")
    known = b'{"kid":"ES256",' + data.lstrip(b"{")
    for header in (data, known):
        assert (
            verifier.verify(f"{base64.urlsafe_b64encode(header).decode()}.{claims}.{signature}")
            is None
        )


# --- Keys of the issuer -------------------------------------------------------------------------------------------


async def test_withdrawn_key_ends_its_tokens(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    path.write_bytes(_key_set())
    verifier = _verifier(path)
    await verifier.refresh()
    token = _token()
    identity = verifier.verify(token)
    assert identity is not None
    assert Identities([], verifier).is_current(identity)
    path.write_bytes(_key_set(_jwk("RS256", KEYS["RS256"])))
    await verifier.refresh()
    assert verifier.verify(token) is None
    assert not Identities([], verifier).is_current(identity)
    assert not Identities([]).is_current(identity)


def _without_kid(algorithm: str, key: Any, **fields: Any) -> dict[str, Any]:
    return {name: value for name, value in _jwk(algorithm, key, **fields).items() if name != "kid"}


KEY_SETS: dict[str, tuple[list[dict[str, Any]], list[str]]] = {
    "keys without an id": ([_without_kid(*item) for item in KEYS.items()], []),
    "keys with the same id": ([_jwk(*item, kid="1") for item in KEYS.items()], ["1"]),
    "a token without an id": ([_jwk(*item) for item in KEYS.items()], []),
    "a token with an id, and keys without": ([_without_kid(*item) for item in KEYS.items()], ["x"]),
}


@pytest.mark.parametrize(("keys", "kid"), KEY_SETS.values(), ids=KEY_SETS)
async def test_id_of_a_key_is_a_hint(
    tmp_path: Path, keys: list[dict[str, Any]], kid: list[str]
) -> None:
    """Many issuers have several keys, and some do not name them (RFC 7517, 4.5)."""
    second = ec.generate_private_key(ec.SECP256R1())
    (tmp_path / "keys").write_bytes(
        _key_set(*keys, {**_jwk("ES256", second), "kid": kid[0]} if kid else _jwk("ES256", second))
    )
    verifier = _verifier(tmp_path / "keys")
    await verifier.refresh()
    header = {"kid": kid[0]} if kid else {}
    for algorithm, key in (*KEYS.items(), ("ES256", second)):
        assert verifier.verify(_signed(CLAIMS, key, algorithm, headers=header)), algorithm
    stranger = ec.generate_private_key(ec.SECP256R1())
    assert verifier.verify(_signed(CLAIMS, stranger, "ES256", headers=header)) is None


async def test_key_decides_about_the_algorithm(tmp_path: Path) -> None:
    """An RSA key without `alg` can have two. `EdDSA` and `Ed25519` are the same one (RFC 9864)."""

    async def accepted(key: str, **fields: Any) -> list[str]:
        (tmp_path / "keys").write_bytes(_key_set({**_jwk(key, KEYS[key]), **fields}))
        verifier = _verifier(tmp_path / "keys")
        await verifier.refresh()
        algorithms = ("EdDSA", "Ed25519") if key == "EdDSA" else ("RS256", "PS256", "RS512")
        return [
            each
            for each in algorithms
            if verifier.verify(_signed(CLAIMS, KEYS[key], each, headers={"kid": key}))
        ]

    assert await accepted("RS256") == ["RS256", "PS256"]
    assert await accepted("RS256", alg="PS256", use="sig", key_ops=["verify"]) == ["PS256"]
    assert await accepted("RS256", alg="RS256") == ["RS256"]
    assert await accepted("RS256", key_ops=["encrypt"]) == []
    for alg in ("EdDSA", "Ed25519"):
        assert await accepted("EdDSA", alg=alg) == ["EdDSA", "Ed25519"]


async def test_another_key_with_the_same_id_ends_the_tokens(tmp_path: Path) -> None:
    path = tmp_path / "keys"
    path.write_bytes(_key_set(_jwk("ES256", KEYS["ES256"])))
    withdrawn: list[bool] = []
    fields: dict[str, Any] = {
        "oauth_issuer": ISSUER,
        "oauth_audience": "mq9",
        "oauth_keys": str(path),
    }
    verifier = TokenVerifier(Settings(**fields), CLOCK, lambda: withdrawn.append(True))
    await verifier.refresh()
    identity = verifier.verify(_token())
    assert identity is not None
    path.write_bytes(_key_set(_jwk("ES256", ec.generate_private_key(ec.SECP256R1()))))
    await verifier.refresh()
    assert withdrawn == [True]
    assert not Identities([], verifier).is_current(identity)


async def test_unsuitable_keys_are_ignored(tmp_path: Path) -> None:
    small = rsa.generate_private_key(65537, 1024)  # noqa: S505  # the verifier must reject it
    curve = ec.generate_private_key(ec.SECP384R1())
    shared = {
        "kty": "oct",
        "k": base64.urlsafe_b64encode(b"s" * 32).decode(),
        "kid": "HS256",
        "alg": "HS256",
    }
    encryption = _jwk("EdDSA", KEYS["EdDSA"], use="enc")
    usable = _jwk("ES256", KEYS["ES256"])
    (tmp_path / "keys").write_bytes(
        _key_set(
            shared, {"kty": "new"}, _jwk("RS256", small), _jwk("ES384", curve), encryption, usable
        )
    )
    verifier = _verifier(tmp_path / "keys")
    await verifier.refresh()
    assert verifier.verify(_token())
    assert verifier.verify(_signed(CLAIMS, b"s" * 32, "HS256", headers={"kid": "HS256"})) is None
    assert verifier.verify(_token("ES384", curve)) is None
    assert verifier.verify(_token("EdDSA")) is None
    with pytest.warns(jwt.InsecureKeyLengthWarning):
        weak = _token("RS256", small)
    assert verifier.verify(weak) is None


class Issuer:
    """An HTTP server with a key set. `reply` may be anything."""

    def __init__(self) -> None:
        self.reply: web.StreamResponse | bytes = _key_set()
        self.requests = 0

    async def handle(self, request: web.Request) -> web.StreamResponse:
        self.requests += 1
        if request.path == "/elsewhere":
            return web.Response(body=_key_set(_jwk("RS256", KEYS["RS256"])))
        return web.Response(body=self.reply) if isinstance(self.reply, bytes) else self.reply


BAD_REPLIES: dict[str, Any] = {
    "error": lambda: web.Response(status=500, body=_key_set()),
    "redirect": lambda: web.Response(status=302, headers={"Location": "/elsewhere"}),
    "too large": lambda: _key_set() + b" " * ISSUER_KEYS_BYTES_MAX,
    "compressed": lambda: web.Response(headers={"Content-Encoding": "gzip"}, body=b"\x1f\x8b"),
    "not JSON": lambda: b"<html>",
    "not an object": lambda: b"[]",
    "no keys": lambda: _key_set({}),
    "keys of wrong types": lambda: b'{"keys": [{"kty": [], "kid": {}, "alg": []}]}',
    "only shared secrets": lambda: _key_set({"kty": "oct", "k": "c2VjcmV0", "kid": "ES256"}),
}


@pytest.mark.parametrize("reply", BAD_REPLIES.values(), ids=BAD_REPLIES)
async def test_previous_keys_stay_after_a_failed_download(
    reply: Any, caplog: pytest.LogCaptureFixture
) -> None:
    issuer = Issuer()
    with serving(issuer.handle) as port:
        verifier = _verifier(f"http://127.0.0.1:{port}/keys")
        await verifier.refresh()
        assert verifier.verify(_token())
        issuer.reply = reply()
        await verifier.refresh()
    assert "cannot load the keys of https://id.example.org" in caplog.text
    assert verifier.verify(_token())
    await verifier.refresh()
    assert verifier.verify(_token()), "the server is gone"


@pytest.mark.slow
async def test_slow_download_ends() -> None:
    """The server sends one byte now and then, so the limit must be for the whole download."""

    async def drip(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        while await pause(request, 0.1):
            await response.write(b" ")
        return response

    with serving(drip) as port:
        verifier = _verifier(f"http://127.0.0.1:{port}/keys")
        with anyio.fail_after(30):
            await verifier.refresh()
    assert verifier.verify(_token()) is None


@asynccontextmanager
async def _running(verifier: TokenVerifier, refresh_s: float) -> AsyncIterator[None]:
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(verifier.run, refresh_s)
        await checkpoint()
        yield
        tasks.cancel_scope.cancel()


async def _until_valid(verifier: TokenVerifier, token: str) -> None:
    with anyio.fail_after(30):
        while not verifier.verify(token):
            await checkpoint()


async def test_keys_are_loaded_regularly() -> None:
    issuer = Issuer()
    with serving(issuer.handle) as port:
        verifier = _verifier(f"http://127.0.0.1:{port}/keys")
        async with _running(verifier, 0.01):
            await _until_valid(verifier, _token())


async def _log_in(verifier: TokenVerifier, token: str) -> Identity | None:
    result = verifier.log_in(token)
    if not isinstance(result, UnknownKey):
        return result
    later: asyncio.Future[Identity | None] = asyncio.get_running_loop().create_future()
    verifier.wait_for_key(result, later.set_result)
    return await later


@asynccontextmanager
async def _before_rotation() -> AsyncIterator[tuple[Issuer, TokenVerifier, ManualClock]]:
    """A running verifier that has just loaded the keys, which lack that of `_token()`."""
    issuer, clock = Issuer(), ManualClock()
    issuer.reply = _key_set(_jwk("RS256", KEYS["RS256"]))
    with serving(issuer.handle) as port:
        verifier = _verifier(f"http://127.0.0.1:{port}/keys", clock)
        await verifier.refresh()
        async with _running(verifier, 3600):
            yield issuer, verifier, clock


async def test_logins_with_a_new_key_share_one_download() -> None:
    async with _before_rotation() as (issuer, verifier, _):
        issuer.reply = _key_set()
        identities = await asyncio.gather(*(_log_in(verifier, _token()) for _ in range(5)))
        assert [each and each.principal.name for each in identities] == ["planner"] * 5
        assert issuer.requests == 2


async def test_unknown_keys_cause_few_downloads() -> None:
    """A client that sends tokens with random keys does not cause a request for each token."""
    async with _before_rotation() as (issuer, verifier, clock):
        for number in range(30):
            assert await _log_in(verifier, _token(header={"kid": f"k{number}"})) is None
        assert issuer.requests == 1 + ISSUER_KEYS_UNKNOWN_MAX
        issuer.reply = _key_set()
        clock.advance(ISSUER_KEYS_RETRY_S)
        assert await _log_in(verifier, _token()) is not None


async def test_stray_tokens_block_no_rotation() -> None:
    async with _before_rotation() as (issuer, verifier, _):
        for number in range(10):
            new_key = {"kid": f"k{number}"}
            assert await _log_in(verifier, _token(header={"kid": "withdrawn"})) is None
            assert await _log_in(verifier, _token(header=new_key, exp=NOW_S - 3600)) is None
            assert await _log_in(verifier, _token(header=new_key, iss="other")) is None
        assert issuer.requests == 2
        issuer.reply = _key_set()
        assert await _log_in(verifier, _token()) is not None


@pytest.mark.parametrize(
    "url", ["http://id.example.org/keys", "https://user:hunter2@id.example.org/keys"]
)
async def test_unsafe_url_of_the_keys_is_rejected(url: str) -> None:
    with pytest.raises(Mq9Error) as caught:
        _verifier(url)
    assert "hunter2" not in str(caught.value)
