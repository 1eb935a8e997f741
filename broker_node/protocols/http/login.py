"""Authenticates a request, and refuses requests from web pages.

A client has a token, a password or a certificate, as on the NATS port. Web pages use task tokens
instead (pages.py).

Browsers are recognized by `Origin`, which they send with every POST; the content type is useless,
since `curl -d` sends that of a form.

No GET changes anything. Except for task tokens, there is no CORS, and the port never asks for Basic
credentials, which a browser would remember.
"""

import asyncio
import base64
import logging
from contextlib import suppress

from aiohttp import web

from broker_node.core import ANONYMOUS, Actor, Identity, PendingLogin, ServerHost
from broker_node.core.listeners import ConnectOptions, options_of
from mq9.common.base.shares import network_of
from mq9.common.config.settings import is_own_host, split_list, url_host
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.http")


def unauthorized(reason: str) -> Mq9Error:
    """The error for credentials that are missing or not valid."""
    failure = error("FORBIDDEN", reason=reason)
    failure.status = web.HTTPUnauthorized.status_code
    return failure


async def identify(server: ServerHost, request: web.Request) -> Identity:
    """Return the identity of the client. Raises FORBIDDEN, also for a request from a web page."""
    headers = request.headers
    settings = server.settings
    # A browser adds certificates and remembered passwords by itself, so any page could use them.
    # It names the page in each request that is no GET.
    is_from_page = "Origin" in headers or headers.get("Sec-Fetch-Site", "none") != "none"
    if is_from_page:
        raise error(
            "FORBIDDEN",
            reason="web pages cannot use this path; they use the token of a task, or connect to --ws-port",
        )
    identity = await _authenticate(server, request)
    # DNS rebinding gives a page neither credentials nor the broker's certificate. So the host name
    # needs a check only without both.
    if identity == ANONYMOUS and not settings.tls_cert:
        names = split_list(f"{settings.http_host},{settings.http_allowed_hosts}".lower())
        host = url_host(f"//{headers.get('Host', 'localhost')}")
        if not is_own_host(host, names):
            raise error(
                "FORBIDDEN", reason="the host name of this URL is not in --http-allowed-hosts"
            )
    return identity


async def _authenticate(server: ServerHost, request: web.Request) -> Identity:
    """Return the identity for the credentials of a request. Raises FORBIDDEN."""
    broker = server.broker
    clients = server.clients
    address = request.remote or ""
    authorization = request.headers.get("Authorization", "")
    result = clients.auth.authenticate(
        _credentials(authorization), "", request.get_extra_info("peercert")
    )
    if isinstance(result, PendingLogin):
        results: asyncio.Queue[Identity | None] = asyncio.Queue()
        broker.access.finish_login(
            result, network_of(address), results.put_nowait, lambda: request.transport is not None
        )
        result = await results.get()
    if result is not None:
        return result
    clients.traffic.auth_failures += 1
    if broker.audit is not None:
        broker.audit.add_refusal(Actor("", "", address), "CONNECT")
    if not authorization:
        raise unauthorized("send the header Authorization: Bearer TOKEN")
    # The refusal is rate-limited, which slows down guessing.
    guess = network_of(address), hash(authorization)
    while not clients.auth_errors.try_acquire(*guess, broker.clock.monotonic_s()):  # noqa: ASYNC110  # NATS clients poll it too
        await asyncio.sleep(clients.timing.tick_s)
    log.warning("an HTTP client from %s sent wrong credentials", address)
    raise unauthorized("wrong credentials")


def _credentials(authorization: str) -> ConnectOptions:
    """Parse the header Authorization, which can be empty. Raises FORBIDDEN."""
    scheme, _, value = authorization.partition(" ")
    if not scheme or scheme.lower() == "bearer":
        return ConnectOptions(auth_token=value.strip())
    if scheme.lower() == "basic":
        with suppress(ValueError):
            decoded = base64.b64decode(value.strip(), validate=True).decode()
            user, _, password = decoded.partition(":")
            return options_of(user, password)
    raise unauthorized(
        "Authorization needs Bearer and a token, or Basic and USER:PASSWORD in base64"
    )
