"""OAuth 2 access tokens: JWTs (RFC 9068) that an issuer has signed.

The issuer publishes its public keys (a JWKS) in a file or at a URL. `TokenVerifier.run` loads them
again regularly. If a load fails, the previous keys stay valid, so a known key needs no network.

Some issuers sign with a new key from the moment at which they publish it. So a login with an
unknown key waits for one more load. Anybody can send such tokens, so these loads are limited.
"""

import base64
import hashlib
import logging
from collections.abc import Callable
from itertools import chain, islice
from typing import Annotated, Any, Final, NamedTuple
from urllib.parse import urlsplit

import anyio
import jwt
import msgspec
from jwt.types import Options

from broker_node.access import provider_proxy
from broker_node.access.rules.identities import UnknownKey
from broker_node.access.rules.principal import UNKNOWN_GROUPS, Identity, Principal
from broker_node.access.token_claims import Subject, check_audience, shown, subject_of
from mq9.access.public_keys import TOKEN_ALGORITHMS, PublicKey, keys_in_set
from mq9.common.base.clock import Clock
from mq9.common.config.limits import (
    ACCESS_TOKEN_CHARS_MAX,
    ACCESS_TOKEN_SKEW_S,
    ACCESS_TOKENS_REMEMBERED_MAX,
    ISSUER_KEYS_BYTES_MAX,
    ISSUER_KEYS_REFRESH_S,
    ISSUER_KEYS_RETRY_S,
    ISSUER_KEYS_TIMEOUT_S,
    ISSUER_KEYS_UNKNOWN_MAX,
)
from mq9.common.config.settings import Settings, is_local
from mq9.common.files.json_depth import shallow
from mq9.common.files.text_files import read_bytes, utf8
from mq9.errors import error

log = logging.getLogger("mq9.access")

_TRIED_MAX: Final = 8  # keys for one token. An issuer has two or three, and each takes 0.1 ms
_ALGORITHMS: Final = tuple(dict.fromkeys(chain.from_iterable(TOKEN_ALGORITHMS.values())))
_TYPES: Final = ("jwt", "at+jwt", "application/at+jwt")
_NOTES_MAX: Final = 16  # different notes in the log, between two changes of the keys
# `_read` checks the times, because PyJWT does not use the clock of the broker, and the audience.
_OPTIONS: Final[Options] = {
    "verify_aud": False,
    "verify_exp": False,
    "verify_nbf": False,
    "verify_iat": False,
    "enforce_minimum_key_length": True,
}


class _Header(msgspec.Struct):
    alg: str
    kid: str = ""
    typ: str = "JWT"


_Time = Annotated[float, msgspec.Meta(ge=0, le=1e11)]  # seconds since 1970


class _Times(msgspec.Struct):
    exp: _Time
    nbf: _Time = 0
    iat: Any = None  # It only orders the logins of a user, so a strange value does no harm.

    @property
    def issued_s(self) -> float | None:
        is_time = isinstance(self.iat, int | float) and 0 < self.iat < self.exp
        return self.iat if is_time else self.nbf or None


class _Content(NamedTuple):
    """A token that is valid if its signature is."""

    header: _Header
    subject: Subject
    expires_ms: int
    issued_s: float | None


class _UnknownKeyError(jwt.InvalidKeyError):
    """No known key has signed a token that is otherwise meant for this broker."""

    def __init__(self, kid: str) -> None:
        super().__init__(f"no key in --oauth-keys has signed it; it names the key {shown(kid)}")
        self.kid = kid


class Verdict(NamedTuple):
    """What the broker makes of a token."""

    identity: Identity | None  # None: the token is refused
    reason: str  # Why it is refused, or why its user may lack a group.
    unknown_kid: str | None = None  # The id of a key that the issuer may have published by now.
    issued_s: float | None = None


class TokenVerifier:
    """The access tokens of one issuer.

    Call `refresh` before the first client connects, then keep `run` running.
    """

    def __init__(self, settings: Settings, clock: Clock, on_withdrawn: Callable[[], None]) -> None:
        """Create the verifier.

        Raises INVALID_REQUEST for a URL that is not safe. `on_withdrawn` is called when a key is
        not valid any more.
        """
        url = urlsplit(settings.oauth_keys)
        if "@" in url.netloc or (url.scheme == "http" and not is_local(url.hostname or "")):
            raise error(
                "INVALID_REQUEST",
                reason="the URL in --oauth-keys must begin with https:// and contain no password",
            )
        # Returns a line of the access document by which a group has less rights, if there is one.
        self.denying_line: Callable[[], str] = lambda: ""
        # Gets the user of each new token of a login, and when it was issued.
        self.on_login: Callable[[Principal, float | None], None] = lambda _user, _issued_s: None
        self._clock = clock
        self._on_withdrawn = on_withdrawn
        self._issuer = settings.oauth_issuer
        self._settings = settings
        self._key_set = settings.oauth_keys
        self._is_remote = url.scheme in {"http", "https"}
        self._keys: dict[str, PublicKey] = {}  # by thumbprint
        self._document = b""  # that contained the keys
        self._verified: dict[bytes, Verdict] = {}  # by the hash of the token, oldest first
        self._logged_notes: set[str] = set()
        self._requested_s: dict[str, float] = {}  # when each unknown key id has caused a load
        self._waiting: dict[str, list[Callable[[], None]]] = {}  # for such a load, by key id
        self._is_key_missing = anyio.Event()

    # --- Tokens -----------------------------------------------------------------------------------

    def log_in(self, token: str) -> Identity | UnknownKey | None:
        """Return the identity in a token, or None if the token is not valid.

        If the result is an `UnknownKey`, pass it to `wait_for_key` at once.
        """
        verdict = self._recall_or_judge(token)
        if verdict.unknown_kid is not None and self._request_key(verdict.unknown_kid):
            return UnknownKey(verdict.unknown_kid, token)
        return self._identity_in(verdict)

    def verify(self, token: str) -> Identity | None:
        """Return the identity in a token, or None if the known keys do not prove one."""
        return self._identity_in(self._recall_or_judge(token))

    def judge(self, token: str) -> Verdict:
        """Check a token with the known keys. This is no login."""
        return self._with_document(_verdict_of(self._decode, token))

    def preview(self, token: str) -> Verdict:
        """Check all of a token but its signature, whose key may be new. This admits nobody."""

        def decode(token: str) -> Verdict:
            principal, note = self._read(token).subject
            return Verdict(Identity(principal, "", ""), note)

        return self._with_document(_verdict_of(decode, token))

    def has_key(self, thumbprint: str) -> bool:
        """Whether the issuer still uses the key."""
        return thumbprint in self._keys

    def _recall_or_judge(self, token: str) -> Verdict:
        digest = hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()
        known = self._verified.get(digest)
        if known and known.identity and self._clock.real_ms() < known.identity.expires_ms:
            return self._with_document(known)
        verdict = _verdict_of(self._decode, token)
        if verdict.identity is not None:
            if len(self._verified) >= ACCESS_TOKENS_REMEMBERED_MAX:
                del self._verified[next(iter(self._verified))]
            self._verified[digest] = verdict
            self.on_login(verdict.identity.principal, verdict.issued_s)
        return self._with_document(verdict)

    def _with_document(self, verdict: Verdict) -> Verdict:
        """Refuse a token that omits groups, if one of them could take rights away."""
        if verdict.identity is None or UNKNOWN_GROUPS not in verdict.identity.principal.groups:
            return verdict
        if line := self.denying_line():
            return Verdict(None, f"`{line}` could apply to its user, but {verdict.reason}")
        return verdict

    def _identity_in(self, verdict: Verdict) -> Identity | None:
        """Log the reason of a verdict. A note usually applies to many users, so it appears once."""
        identity, reason = verdict.identity, verdict.reason
        if identity is None:
            log.info("an access token is not valid: %s", reason)
        elif reason and reason not in self._logged_notes and len(self._logged_notes) < _NOTES_MAX:
            self._logged_notes.add(reason)
            log.warning("the access token of %s is valid, but %s", identity.principal.name, reason)
        return identity

    def _decode(self, token: str) -> Verdict:
        """Return the verdict on a valid token. Otherwise, raise an exception with the reason."""
        # These checks come before the signature, so that a stale or foreign token causes no load.
        header, (principal, note), expires_ms, issued_s = self._read(token)
        identity = Identity(principal, "token", self._signing_key(token, header), expires_ms)
        return Verdict(identity, note, issued_s=issued_s)

    def _read(self, token: str) -> _Content:
        """Check all of a token but its signature. Raises an exception with the reason."""
        if len(token) > ACCESS_TOKEN_CHARS_MAX:
            raise jwt.InvalidTokenError(
                f"it has {len(token)} characters, and the limit is {ACCESS_TOKEN_CHARS_MAX}"
            )
        encoded_header, encoded_claims = (
            shallow(utf8(base64.urlsafe_b64decode(part + "=="))) for part in token.split(".")[:-1]
        )
        header = msgspec.json.decode(encoded_header, type=_Header)
        if header.typ.lower() not in _TYPES:
            raise jwt.InvalidTokenError(f"its `typ` is {shown(header.typ)}")
        claims = msgspec.json.decode(encoded_claims, type=dict[str, Any])
        if claims.get("iss") != self._issuer:
            raise jwt.InvalidIssuerError(
                f"its `iss` is {shown(claims.get('iss'))}, but --oauth-issuer is {self._issuer!r}"
            )
        times = msgspec.convert(claims, _Times)
        expires_ms = self._check_times(times)
        if header.alg not in _ALGORITHMS:
            raise jwt.InvalidAlgorithmError(
                f"its `alg` is {shown(header.alg)}, and not one of {', '.join(_ALGORITHMS)}"
            )
        check_audience(claims, self._settings.oauth_audience)
        return _Content(header, subject_of(claims, self._settings), expires_ms, times.issued_s)

    def _check_times(self, times: _Times) -> int:
        """Return when the token expires, or raise an exception if it is not valid now."""
        now_s = self._clock.real_ms() / 1000
        if now_s >= times.exp + ACCESS_TOKEN_SKEW_S:
            raise jwt.ExpiredSignatureError(f"it expired {now_s - times.exp:.0f} s ago")
        if now_s < times.nbf - ACCESS_TOKEN_SKEW_S:
            raise jwt.ImmatureSignatureError(f"it becomes valid in {times.nbf - now_s:.0f} s")
        return int((times.exp + ACCESS_TOKEN_SKEW_S) * 1000)

    def _signing_key(self, token: str, header: _Header) -> str:
        """The thumbprint of the key that has signed the token.

        The id of a key is only a hint (RFC 7515, 4.1.4): if the token or the key has none, the
        signature decides.
        """
        fitting = (
            (thumbprint, key.public)
            for thumbprint, key in self._keys.items()
            if header.alg in key.algorithms and (not header.kid or key.kid in ("", header.kid))
        )
        for thumbprint, public in islice(fitting, _TRIED_MAX):
            try:
                key = jwt.Key.load(public, header.alg)
                jwt.decode(token, key, [header.alg], _OPTIONS, issuer=self._issuer)
            except jwt.InvalidSignatureError, jwt.InvalidKeyError:
                continue
            except jwt.PyJWTError as failure:  # Its text may contain parts of the token.
                raise jwt.InvalidTokenError(type(failure).__name__) from None
            return thumbprint
        raise _UnknownKeyError(header.kid)

    # --- Keys of the issuer -----------------------------------------------------------------------

    def _request_key(self, kid: str) -> bool:
        """Request a load for an unknown key. Returns False if the limit permits none.

        Each key id counts once, so a client that retries with a withdrawn key locks nobody out.
        """
        if kid in self._waiting:
            return True
        now_s = self._clock.monotonic_s()
        self._requested_s = {
            each: time_s
            for each, time_s in self._requested_s.items()
            if now_s - time_s < ISSUER_KEYS_RETRY_S
        }
        if kid in self._requested_s or len(self._requested_s) >= ISSUER_KEYS_UNKNOWN_MAX:
            return False
        self._requested_s[kid] = now_s
        self._waiting[kid] = []
        self._is_key_missing.set()
        return True

    def wait_for_key(
        self, login: UnknownKey, on_verified: Callable[[Identity | None], None]
    ) -> None:
        """Verify the token of a login again after the next load."""
        self._waiting[login.kid].append(lambda: on_verified(self.verify(login.token)))

    async def run(self, refresh_s: float = ISSUER_KEYS_REFRESH_S) -> None:
        """Load the keys again and again, until the task is cancelled."""
        while True:
            with anyio.move_on_after(refresh_s):
                await self._is_key_missing.wait()
            # A key that is requested during this load can be newer than its result.
            self._is_key_missing = anyio.Event()
            requested = list(self._waiting)
            await self.refresh()
            for kid in requested:
                await self._continue_logins(self._waiting.pop(kid))

    @staticmethod
    async def _continue_logins(logins: list[Callable[[], None]]) -> None:
        for login in logins:
            try:
                login()
            except Exception:  # a bug in one connection must not end the broker
                log.exception("a bug in a login")
            await anyio.lowlevel.checkpoint()  # Each login verifies a signature.

    async def refresh(self) -> None:
        """Load the keys now. If that fails, log a warning and keep the previous keys."""
        try:
            document = await (
                download_keys(self._key_set)
                if self._is_remote
                else anyio.to_thread.run_sync(read_bytes, self._key_set)
            )
            if document == self._document:
                return
            keys = _read_keys(document)
        except Exception as failure:  # noqa: BLE001  # the issuer may send anything, and clients still need the previous keys
            log.warning(
                "cannot load the keys of %s: %s %s", self._issuer, type(failure).__name__, failure
            )
        else:
            withdrawn = self._keys.keys() - keys.keys()
            self._keys = keys
            self._document = document
            self._verified.clear()  # the tokens of these keys are not valid any more
            self._logged_notes.clear()
            log.info("loaded %d keys of %s", len(keys), self._issuer)
            if withdrawn:
                self._on_withdrawn()


def _verdict_of(decode: Callable[[str], Verdict], token: str) -> Verdict:
    """Return the verdict of a function that raises an exception to refuse the token."""
    try:
        return decode(token)
    except _UnknownKeyError as failure:
        return Verdict(None, f"InvalidKeyError: {failure}", failure.kid)
    except jwt.PyJWTError as failure:
        return Verdict(None, f"{type(failure).__name__}: {failure}")
    except msgspec.MsgspecError, ValueError:
        # The text of such a failure may contain parts of the token.
        return Verdict(None, "it is no signed JWT with `exp`; an opaque token cannot be read")


async def download_keys(url: str) -> bytes:
    """The document at the URL."""
    document = b""
    async with provider_proxy.request(url, ISSUER_KEYS_TIMEOUT_S, {}) as response:
        if response.status != 200:
            raise ValueError(f"status {response.status}")
        async for chunk in response.content.iter_any():
            document += chunk
            if len(document) > ISSUER_KEYS_BYTES_MAX:
                raise ValueError(f"more than {ISSUER_KEYS_BYTES_MAX} bytes")
    return document


def _read_keys(document: bytes) -> dict[str, PublicKey]:
    """The keys that can sign tokens, by thumbprint. Raises an exception if there is none."""
    usable = {key.thumbprint: key for key in keys_in_set(document, TOKEN_ALGORITHMS)}
    if not usable:
        raise ValueError(f"no key for {', '.join(_ALGORITHMS)}")
    return usable
