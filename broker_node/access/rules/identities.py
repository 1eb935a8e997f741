"""Who a client is: the users of the access document, and the credentials that prove them.

    user  planner  groups=workers,eu  password=$argon2id$v=19$...
    user  planner  key=ID:SHA256
    user  sensor   nkey=U...
    user  gateway  certificate=gateway.example.org

Each line defines one credential. A user may have several, but only one password. The groups of all
its lines belong to the user, also when it uses another credential. A line is not enough to connect,
because it contains only hashes and public names.

`Identities.verify` decides at once, except for passwords: a `PasswordVerifier` compares them in a
thread.
"""

import hashlib
import hmac
import re
import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Protocol

from broker_node.access.rules import certificates, nkeys, passwords
from broker_node.access.rules.passwords import PasswordCheck
from broker_node.access.rules.principal import Credentials, Identity, Principal, is_name, unquoted
from mq9.access.lines import Line, lines_of_kind
from mq9.common.config.limits import (
    IDENTITIES_MAX,
    IDENTITY_CHARS_MAX,
    PASSWORD_CHARS_MAX,
)
from mq9.errors import error

API_KEY_PREFIX: Final = "mq9_"
_LINE: Final = re.compile(
    r"user\s+(\S+)(?:\s+groups=(\S+))?\s+(password|key|nkey|certificate)=(\S.*)"
).fullmatch
_API_KEY_HASH: Final = re.compile(r"([0-9a-f]{16}):([0-9a-f]{64})").fullmatch
_VALUES: Final = {"password": "an Argon2id hash", "key": "ID:SHA256"}


def new_api_key(user: str) -> tuple[str, str]:
    """Create an API key.

    Returns the key, which only the client needs, and the `user` line with its hash.
    """
    key_id = secrets.token_hex(8)
    key = f"{API_KEY_PREFIX}{key_id}_{secrets.token_hex(32)}"
    return key, f"user {user} key={key_id}:{_sha256(key)}"


@dataclass(frozen=True, slots=True, repr=False)
class UnknownKey:
    """An access token whose key the broker must first load from the issuer."""

    kid: str
    token: str


# Credentials whose verification continues later: see `AccessControl.finish_login`.
PendingLogin = PasswordCheck | UnknownKey


class AccessTokens(Protocol):
    """The interface of the OAuth `TokenVerifier`, whose module needs further libraries."""

    def log_in(self, token: str) -> Identity | UnknownKey | None: ...

    def has_key(self, key_id: str) -> bool: ...


class Identities:
    """All users of one version of the access document. A new version is a new object."""

    def __init__(self, lines: Iterable[str], tokens: AccessTokens | None = None) -> None:
        """Reads the `user` lines of the document, and ignores the others.

        `tokens` verifies OAuth access tokens.

        Raises INVALID_REQUEST with the number of a wrong line. The error contains nothing of the
        line, because the line may contain a secret by mistake.
        """
        self._tokens = tokens
        # method and credential -> user, and the hash of a secret
        self._lines: dict[tuple[str, str], tuple[str, str]] = {}
        self._groups: dict[str, frozenset[str]] = {}
        self._passwords: dict[str, str] = {}  # user -> credential
        # name in the certificate -> credential
        self._certificates: dict[certificates.Name, str] = {}
        self._digest_key = secrets.token_bytes(32)
        # `PasswordCheck.key` of correct passwords: at most one for each user
        self._verified: set[bytes] = set()
        for line in lines_of_kind(lines, "user"):
            self._add(line)
        # then clients must sign a nonce
        self.uses_nkeys = any(method == "nkey" for method, _ in self._lines)

    def _add(self, line: Line) -> None:
        match = _LINE(line.text) if len(line.text) <= IDENTITY_CHARS_MAX else None
        if match is None:
            raise line.invalid("write user NAME groups=NAME,NAME METHOD=VALUE; groups= is optional")
        user, groups, method, value = match.groups()
        names = frozenset(map(unquoted, groups.split(",") if groups else ()))
        if not all(is_name(name) for name in (user, *names)):
            raise line.invalid("this name of a user or a group is not allowed")
        credential, secret_hash = _parse_value(method, value)
        if not credential:
            reason = nkeys.fault(value) if method == "nkey" else f"must be {_VALUES[method]}"
            raise line.invalid(f"the value of {method}= {reason}")
        name = certificates.parse_name(credential)
        is_known = user in self._passwords if method == "password" else name in self._certificates
        if is_known or (method, credential) in self._lines:
            raise line.invalid(
                "an earlier line has the same credential, or another password of the user"
            )
        if len(self._lines) == IDENTITIES_MAX:
            raise error("LIMIT_EXCEEDED", reason=f"at most {IDENTITIES_MAX} credentials of users")
        self._lines[method, credential] = (user, secret_hash)
        self._groups[user] = self._groups.get(user, frozenset()) | names
        if method == "password":
            self._passwords[user] = credential
        elif method == "certificate":
            self._certificates[name] = credential

    def groups_of(self, user: str) -> frozenset[str] | None:
        """The groups of a user; None if the document does not define it."""
        return self._groups.get(user)

    def users(self) -> dict[Principal, list[str]]:
        """All users with their credentials, in the order of the document.

        The result contains no hash.
        """
        users: dict[Principal, list[str]] = {}
        for (method, credential), (user, _) in self._lines.items():
            shown = method if method == "password" else f"{method}={credential}"
            users.setdefault(Principal(user, self._groups[user]), []).append(shown)
        return users

    def verify(self, credentials: Credentials) -> Identity | PendingLogin | None:
        """The identity of a client, or None if its credentials are wrong.

        Only the first credential counts that the client sent: nkey, password, token, certificate.
        An nkey that the document does not know is none: many people have a key for other servers in
        the environment of their programs.
        """
        nkey = self._known_key(credentials)
        if nkey:
            identity = self._identity("nkey", nkey)
            is_signed = identity is not None and nkeys.is_signed(
                nkey, credentials.nonce, credentials.sig
            )
            return identity if is_signed else None
        if credentials.password:
            return self._verify_password(credentials.user, credentials.password)
        # the URL nats://TOKEN@host sends the token as the user
        token = credentials.auth_token or credentials.user
        if token:
            return self._verify_token(token)
        return self._verify_certificate(credentials.certificate or {})

    def __bool__(self) -> bool:
        """Whether clients need credentials."""
        return bool(self._lines) or self._tokens is not None

    def is_current(self, identity: Identity) -> bool:
        """Whether the credential is still valid, and its user has the same groups.

        The identity may come from an earlier version of the document. If the result is False, the
        client must connect again.
        """
        if identity.method == "token":
            return self._tokens is not None and self._tokens.has_key(identity.credential)
        return self._identity(identity.method, identity.credential, identity.expires_ms) == identity

    def _identity(self, method: str, credential: str, expires_ms: int = 0) -> Identity | None:
        line = self._lines.get((method, credential))
        return (
            Identity(Principal(line[0], self._groups[line[0]]), method, credential, expires_ms)
            if line
            else None
        )

    def _known_key(self, credentials: Credentials) -> str:
        """The public key of a NATS user, which can also be in its JWT.

        The result is empty if the document does not know it.
        """
        if not self.uses_nkeys:
            return ""
        key = credentials.nkey or nkeys.subject_of(credentials.jwt)
        return key if ("nkey", key) in self._lines else ""

    def _verify_password(self, user: str, password: str) -> Identity | PasswordCheck | None:
        if not self._passwords or len(password) > PASSWORD_CHARS_MAX:
            return None
        credential = self._passwords.get(user, "")
        identity = self._identity("password", credential)
        # The verification for an unknown user takes the same time, so that the time does not reveal
        # which users exist.
        password_hash = (
            self._lines["password", credential][1] if identity else passwords.HASH_OF_NOTHING
        )
        text = f"{password_hash}\0{user}\0{password}"
        key = hmac.digest(self._digest_key, text.encode("utf-8", "surrogatepass"), "sha256")
        if key in self._verified:
            return identity
        return PasswordCheck(
            key, password.encode("utf-8", "surrogatepass"), password_hash, identity, self._verified
        )

    def _verify_token(self, token: str) -> Identity | UnknownKey | None:
        """Return the identity that an API key or an access token proves, or None."""
        if not token.isascii():
            return None
        if not token.startswith(API_KEY_PREFIX):
            return self._tokens.log_in(token) if self._tokens else None
        key_id = token.removeprefix(API_KEY_PREFIX).partition("_")[0]
        _, secret_hash = self._lines.get(("key", key_id), ("", ""))
        return (
            self._identity("key", key_id)
            if hmac.compare_digest(_sha256(token), secret_hash)
            else None
        )

    def _verify_certificate(self, certificate: Mapping[str, Any]) -> Identity | None:
        for name in certificates.names(certificate):
            if name in self._certificates:
                return self._identity(
                    "certificate", self._certificates[name], certificates.expires_ms(certificate)
                )
        return None


def _parse_value(method: str, value: str) -> tuple[str, str]:
    """The credential, and the hash of its secret if it has one.

    The credential is empty if the value is not valid.
    """
    if method == "password":
        return passwords.salt(value), value
    if method == "key":
        match = _API_KEY_HASH(value)
        return (match[1], match[2]) if match else ("", "")
    if method == "nkey" and nkeys.public_key(value) is None:
        return "", ""
    return value, ""


def _sha256(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()
