"""Authenticates clients by password, token or certificate, and delays the errors.

The authenticator compares secrets as keyed digests with `hmac.compare_digest`. The time of a check
therefore reveals neither the length of a secret nor the first character that differs.

Valid credentials are accepted at once, whatever other clients of the same network do, because they
may share one address. The error after wrong credentials is delayed, so that programs that wait for
it guess slowly. A program that does not wait learns the same from the missing reply. Only a long
random secret protects against that.
"""

import hmac
import logging
import secrets
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from broker_node.access.control import AccessControl
from broker_node.access.rules.identities import PendingLogin
from broker_node.access.rules.policy import ANONYMOUS, OPERATOR
from broker_node.access.rules.principal import Credentials, Identity
from broker_node.clients.connect import ConnectOptions
from mq9.common.config.limits import AUTH_ERROR_INTERVAL_S, AUTH_ERROR_NETWORKS_MAX
from mq9.common.config.settings import Settings
from mq9.common.files.text_files import bare_token, without_line_break
from mq9.common.net.rotation import has_alternate

log = logging.getLogger(__name__)

_TOKEN_USER: Final = "token"  # noqa: S105  # no password
# The audit log shows the method, so an operator can find the clients that have an old secret.
_OPERATOR_WITH_ALTERNATE: Final = OPERATOR._replace(method="alternate")


class _Digests(NamedTuple):
    """The digests of a password and of a token. None: no client can log in this way."""

    password: bytes | None
    token: bytes | None


def options_of(user: str, password: str) -> ConnectOptions:
    """Return the credentials of a protocol that has only a user and a password.

    If the user is `token` or empty, the password is a token.
    """
    if user in (_TOKEN_USER, ""):
        return ConnectOptions(auth_token=password)
    return ConnectOptions(user=user, password=password)


class Authenticator:
    """Checks CONNECT against the settings, and then against the access document.

    The TLS layer has already verified any client certificate.
    """

    def __init__(self, settings: Settings, access: AccessControl) -> None:
        self._access = access
        self._key = secrets.token_bytes(32)
        has_user = bool(settings.user or settings.password)
        self._has_credentials = has_user or bool(settings.token)
        self._user = self._digest(settings.user)
        self._secrets = _Digests(
            password=self._digest(settings.password) if has_user else None,
            token=self._digest(bare_token(settings.token)) if settings.token else None,
        )
        self._alternates = _Digests(
            password=self._alternate_digest(settings.password_alternate),
            token=self._alternate_digest(bare_token(settings.token_alternate)),
        )
        self._has_reported_alternate = False

    @property
    def is_required(self) -> bool:
        """Whether clients must send credentials."""
        policy = self._access.policy
        return bool(policy.identities) if policy is not None else self._has_credentials

    def authenticate(
        self, options: ConnectOptions, nonce: str, certificate: Mapping[str, Any] | None
    ) -> Identity | PendingLogin | None:
        """Return the identity of the client, or None if its credentials are wrong.

        A `PendingLogin` must go to `AccessControl.finish_login` at once.
        """
        if self._has_credentials and self._matches(options, self._secrets):
            return OPERATOR
        if self._has_credentials and self._matches(options, self._alternates):
            self._report_alternate()
            return _OPERATOR_WITH_ALTERNATE
        if (operator := self._access.operator_logins.admit(options.auth_token or "")) is not None:
            return operator
        if self._access.policy is None:
            return None if self._has_credentials else ANONYMOUS
        return self._access.verify(
            Credentials(
                user=options.user or "",
                password=options.password or "",
                auth_token=options.auth_token or "",
                nkey=options.nkey or "",
                jwt=options.jwt or "",
                sig=options.sig or "",
                nonce=nonce,
                certificate=certificate,
            )
        )

    def _digest(self, secret: str) -> bytes:
        # JSON strings can contain lone surrogates. Such a guess is wrong, but must not raise here.
        # The line break goes, because either side may have read the secret from a file.
        return hmac.digest(
            self._key, without_line_break(secret).encode("utf-8", "surrogatepass"), "sha256"
        )

    def _alternate_digest(self, alternate: str) -> bytes | None:
        return self._digest(alternate) if has_alternate(alternate) else None

    def _matches(self, options: ConnectOptions, expected: _Digests) -> bool:
        """Return whether the client has sent the user with this password, or this token."""
        # Always compute and compare everything, so that the time of the check reveals nothing.
        is_user = self._has_digest(options.user, self._user)
        is_password = self._has_digest(options.password, expected.password)
        is_token = self._has_digest(bare_token(options.auth_token or ""), expected.token)
        # The URL nats://TOKEN@host sends the token as the user.
        is_token_as_user = (
            self._has_digest(bare_token(options.user or ""), expected.token)
            and not options.password
        )
        return (is_user and is_password) or is_token or is_token_as_user

    def _has_digest(self, sent: str | None, digest: bytes | None) -> bool:
        return hmac.compare_digest(self._digest(sent or ""), digest or b"")

    def _report_alternate(self) -> None:
        """Log the first login with an alternate: without it, that client would be locked out.

        Once is enough, because each step of a rotation restarts the broker.
        """
        if not self._has_reported_alternate:
            self._has_reported_alternate = True
            log.info("a client uses MQ9_TOKEN_ALTERNATE or MQ9_PASSWORD_ALTERNATE")


class ErrorSchedule:
    """Limits each network to one new authentication error per AUTH_ERROR_INTERVAL_S."""

    def __init__(self) -> None:
        # By network, oldest first: the time of its latest error, and the hash of those credentials.
        self._latest: dict[str, tuple[float, int]] = {}

    def try_acquire(self, network: str, credentials: int, now: float) -> bool:
        """Return whether a client may get its error now, and if so, record that.

        `credentials` is a hash, and `now` the time of this round of checks. The credentials of the
        latest error get it again at once, because they are no new guess.
        """
        latest = self._latest.get(network)
        if latest is not None:
            latest_s, latest_credentials = latest
            if now - latest_s < AUTH_ERROR_INTERVAL_S:
                return latest_credentials == credentials
        self._latest.pop(network, None)
        if len(self._latest) >= AUTH_ERROR_NETWORKS_MAX:
            del self._latest[next(iter(self._latest))]
        self._latest[network] = (now, credentials)
        return True
