"""OAuth 2 access tokens: JWTs (RFC 9068) that an issuer has signed.

The issuer publishes its public keys (a JWKS) in a file or at a URL. `TokenVerifier.run` loads them
again regularly, and also after a token with an unknown key. If a load fails, the previous keys stay
valid. So the verification needs no network.
"""

from __future__ import annotations

import base64
import hashlib
import logging
from collections.abc import Callable
from itertools import chain, islice
from typing import Annotated, Any, Final
from urllib.parse import urlsplit

import aiohttp
import anyio
import jwt
import msgspec
from jwt.types import Options

from mq9.access.principal import Identity, Principal, is_name
from mq9.access.public_keys import TOKEN_ALGORITHMS, PublicKey, keys_in_set
from mq9.common.base.clock import Clock
from mq9.common.config.limits import (
    ACCESS_TOKEN_SKEW_S,
    ACCESS_TOKENS_REMEMBERED_MAX,
    ISSUER_KEYS_BYTES_MAX,
    ISSUER_KEYS_REFRESH_S,
    ISSUER_KEYS_RETRY_S,
    ISSUER_KEYS_TIMEOUT_S,
)
from mq9.common.config.settings import Settings, is_local
from mq9.common.files.json_depth import shallow
from mq9.common.files.text_files import read_bytes, utf8
from mq9.errors import error

log = logging.getLogger("mq9.access")

_TRIED_MAX: Final = 8  # keys for one token. An issuer has two or three, and each takes 0.1 ms
_TYPES: Final = ("jwt", "at+jwt", "application/at+jwt")
# `_decode` checks the times, because PyJWT does not use the clock of the broker.
_OPTIONS: Final[Options] = {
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
        self._clock = clock
        self._on_withdrawn = on_withdrawn
        self._issuer = settings.oauth_issuer
        self._audience = settings.oauth_audience
        self._key_set = settings.oauth_keys
        self._is_remote = url.scheme in {"http", "https"}
        self._name_claim = settings.oauth_name_claim
        self._groups_claim = settings.oauth_groups_claim
        self._keys: dict[str, PublicKey] = {}  # by thumbprint
        self._document = b""  # that contained the keys
        self._verified: dict[bytes, Identity] = {}  # by the hash of the token, oldest first
        self._refreshed_s = 0.0
        self._is_key_missing = anyio.Event()

    # --- Tokens -----------------------------------------------------------------------------------

    def verify(self, token: str) -> Identity | None:
        """The identity in a token, or None if the token is not valid."""
        digest = hashlib.sha256(token.encode()).digest()
        identity = self._verified.get(digest)
        if identity is None:
            try:
                identity = self._decode(token)
            except (jwt.PyJWTError, msgspec.MsgspecError, ValueError) as failure:
                # The text of the failure may contain parts of the token.
                log.info("an access token is not valid: %s", type(failure).__name__)
                return None
            if len(self._verified) >= ACCESS_TOKENS_REMEMBERED_MAX:
                del self._verified[next(iter(self._verified))]
            self._verified[digest] = identity
        return identity if self._clock.real_ms() < identity.expires_ms else None

    def has_key(self, thumbprint: str) -> bool:
        """Whether the issuer still uses the key."""
        return thumbprint in self._keys

    def _decode(self, token: str) -> Identity:
        encoded_header, _claims = (
            shallow(utf8(base64.urlsafe_b64decode(part + "=="))) for part in token.split(".")[:-1]
        )
        header = msgspec.json.decode(encoded_header, type=_Header)
        if header.typ.lower() not in _TYPES:
            raise jwt.InvalidTokenError
        thumbprint, claims = self._verify_signature(token, header)
        times = msgspec.convert(claims, _Times)
        now_s = self._clock.real_ms() / 1000
        if not times.nbf - ACCESS_TOKEN_SKEW_S <= now_s < times.exp + ACCESS_TOKEN_SKEW_S:
            raise jwt.ExpiredSignatureError
        name = msgspec.convert(claims.get(self._name_claim), str)
        groups = msgspec.convert(claims.get(self._groups_claim, []), list[str] | str)
        if not is_name(name):
            raise jwt.InvalidTokenError
        principal = Principal(
            name, frozenset(groups.split() if isinstance(groups, str) else groups)
        )
        return Identity(
            principal, "token", thumbprint, int((times.exp + ACCESS_TOKEN_SKEW_S) * 1000)
        )

    def _verify_signature(self, token: str, header: _Header) -> tuple[str, dict[str, Any]]:
        """The thumbprint of the key that has signed the token, and its claims.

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
                claims = jwt.decode(
                    token,
                    public,
                    [header.alg],
                    _OPTIONS,
                    audience=self._audience,
                    issuer=self._issuer,
                )
            except (jwt.InvalidSignatureError, jwt.InvalidKeyError):
                continue
            return thumbprint, claims
        self._on_unknown_key()
        raise jwt.InvalidKeyError

    # --- Keys of the issuer -----------------------------------------------------------------------

    def _on_unknown_key(self) -> None:
        """Request a refresh unless one is recent, because the issuer may have a new key."""
        if self._clock.monotonic_s() - self._refreshed_s >= ISSUER_KEYS_RETRY_S:
            self._is_key_missing.set()

    async def run(self, refresh_s: float = ISSUER_KEYS_REFRESH_S) -> None:
        """Load the keys again and again, until the task is cancelled."""
        while True:
            self._is_key_missing = anyio.Event()
            with anyio.move_on_after(refresh_s):
                await self._is_key_missing.wait()
            await self.refresh()

    async def refresh(self) -> None:
        """Load the keys now. If that fails, log a warning and keep the previous keys."""
        self._refreshed_s = self._clock.monotonic_s()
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
            log.info("loaded %d keys of %s", len(keys), self._issuer)
            if withdrawn:
                self._on_withdrawn()


async def download_keys(url: str) -> bytes:
    """The document at the URL.

    Redirects are not followed, because they could lead to a host without TLS.
    """
    timeout = aiohttp.ClientTimeout(total=ISSUER_KEYS_TIMEOUT_S)
    document = b""
    async with (
        aiohttp.ClientSession(timeout=timeout, auto_decompress=False) as http,
        http.get(url, headers={"Accept-Encoding": "identity"}, allow_redirects=False) as response,
    ):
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
        raise ValueError(f"no key for {', '.join(chain.from_iterable(TOKEN_ALGORITHMS.values()))}")
    return usable
