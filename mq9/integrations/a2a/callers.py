"""Identifies the callers of the gateway with the credentials of the broker.

For each caller, the gateway connects to the broker with the credentials of the caller, and asks
whether the caller may send to the agent. It remembers the answer for a minute. The question has the
full address, because the same short one means another mailbox in each tenant.
"""

import base64
import binascii
import hashlib
import time
from collections.abc import Callable
from typing import Any

import msgspec
from starlette.authentication import (
    AuthCredentials,
    AuthenticationBackend,
    AuthenticationError,
    SimpleUser,
)
from starlette.requests import HTTPConnection

from mq9.client.client import Client
from mq9.client.transport.connection import ConnectOptions
from mq9.common.config.limits import A2A_CALLER_S, A2A_CALLERS_MAX
from mq9.common.files.json_depth import shallow
from mq9.errors import Forbidden, Mq9Error, error


class BrokerUser(AuthCredentials):
    """The credentials of a request, with the name that the broker has for their user."""

    def __init__(self, name: str) -> None:
        super().__init__(["authenticated"])
        self.name = name


class Callers(AuthenticationBackend):
    """Checks the callers of one agent."""

    def __init__(
        self, make_client: Callable[[ConnectOptions | None], Client], mail_address: str
    ) -> None:
        """Prepare to check the callers of an agent.

        `make_client` creates a client with the credentials of a caller or, for None, with those of
        the gateway.
        """
        self._make_client = make_client
        self._mail_address = mail_address
        # by the hash of the credentials: until when, and the two names of `_identify`
        self._remembered: dict[bytes, tuple[float, str, str]] = {}

    async def authenticate(self, conn: HTTPConnection) -> tuple[AuthCredentials, SimpleUser] | None:
        """The user of a request; None if the broker needs no credentials.

        Raises AuthenticationError.
        """
        header = conn.headers.get("authorization", "")
        key = hashlib.sha256(header.encode()).digest()
        until_s, name, user = self._remembered.get(key, (0.0, "", ""))
        if until_s < time.monotonic():
            try:
                name, user = await self._identify(header)
            except Forbidden as failure:
                raise AuthenticationError(failure.text) from failure
            except Mq9Error as failure:
                raise AuthenticationError(
                    f"the broker cannot check the credentials: {failure.text}"
                ) from failure
            self._remembered.pop(key, None)
            if len(self._remembered) >= A2A_CALLERS_MAX:
                del self._remembered[next(iter(self._remembered))]
            self._remembered[key] = time.monotonic() + A2A_CALLER_S, name, user
        return (BrokerUser(user), SimpleUser(name)) if name else None

    async def _identify(self, header: str) -> tuple[str, str]:
        """Return the name that owns the caller's tasks, and the broker's name for its user.

        Both are empty if the broker needs no credentials. Raises Forbidden if the caller may not
        send.
        """
        # An attempt without credentials would also show this, but the broker delays its error for
        # seconds.
        async with self._make_client(None) as client:
            if not client.needs_credentials:
                return "", ""
            name, credentials = _parse(header)
            fields = {"mail_address": self._mail_address}
            # This address has the prefix of the agent's tenant.
            full_address = (await client.command("ACCESS.CHECK", fields=fields))["full_address"]
        async with self._make_client(credentials) as client:
            reply = await client.command("ACCESS.CHECK", fields={"full_address": full_address})
            if reply["may_send"] is not True:
                raise error("FORBIDDEN", reason="this user may not send to the agent")
            user = (await client.command("ACCESS.CHECK", fields={}))["user"]
        return name, user


def _parse(header: str) -> tuple[str, ConnectOptions]:
    """The name and the credentials in an Authorization header.

    Only the broker can say whether they are valid.
    """
    scheme, _, value = header.partition(" ")
    value = value.strip()
    try:
        if scheme.lower() == "basic":
            user, _, password = base64.b64decode(value, validate=True).decode().partition(":")
            if user:
                return f"user {user}", {"user": user, "password": password}
        elif scheme.lower() == "bearer" and value:
            return _token_name(value), {"token": value}
    except ValueError, binascii.Error:
        pass
    raise AuthenticationError(
        "credentials of the broker are needed: Basic, or Bearer with an API key or an access token"
    )


def _token_name(token: str) -> str:
    """The name of the user.

    Access tokens are replaced often, so their issuer and subject identify the user.
    """
    parts = token.split(".")
    if len(parts) == 3:
        claims: dict[str, Any] = msgspec.json.decode(
            shallow(base64.urlsafe_b64decode(parts[1] + "==")), type=dict[str, Any]
        )
        if "sub" in claims:
            return f"subject {claims.get('iss')} {claims['sub']}"
    return f"key {hashlib.sha256(token.encode()).hexdigest()}"
