"""The web console: serves its files, and lets them use the broker like any other client.

The page is a NATS client over WebSocket. Its connection is an ordinary one, so logins, grants,
quotas and limits need no code here. Only the WebSocket handshake is different: this port accepts
web pages only from itself.
"""

import asyncio
import base64
import binascii
import os
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from broker_node.clients.single_request import access_of
from broker_node.monitor.console_login import Finish, Logout, Provider, Renewal, Start
from mq9.common.config.settings import is_local
from mq9.common.net.dual_stack import unmapped
from mq9.errors import Mq9Error, UnavailableError, error
from mq9.monitor.http import json_page, page_with_status
from mq9.protocol.requests import decode

if TYPE_CHECKING:
    from broker_node.clients.manager import ConnectionManager
    from broker_node.monitor.cluster_pages import ClusterPages
    from broker_node.monitor.pages import Server


FILES: Final = Path(__file__).with_name("console")
# The browser runs only the scripts of this port, and sends nothing to other hosts.
HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
}


def routes(server: Server, cluster: ClusterPages) -> list[web.RouteDef]:
    """The paths of the console."""

    async def connect(request: web.Request) -> web.StreamResponse:
        reason = refusal(request, server)
        # A page asks why its WebSocket has failed, or whether it may show the monitoring pages
        # before a login.
        policy = server.broker.access.policy
        fields = {
            "error": reason,
            "has_tenants": policy is not None and bool(policy.tenants),
            "has_provider": bool(server.clients.settings.oauth_client_id),
        }
        if reason:
            return json_page(fields, status=403)
        if request.headers.get("Upgrade", "").lower() != "websocket":
            return json_page(fields)
        await _hand_over(request, server.clients)
        return web.Response()  # aiohttp does not send it, because it has no connection any more

    async def login(request: web.Request) -> web.Response:
        """Exchange the code of a link for the operator key."""
        if reason := refusal(request, server):
            return json_page({"error": reason}, status=403)
        code, now_s = request.headers.get("Mq9-Code", ""), server.broker.clock.real_ms() / 1000
        key = server.broker.access.operator_logins.key_for_code(code, now_s)
        if key is None:
            reason = "This link was used already, or has expired. Run “mq9 console” for a new one."
            return json_page({"error": reason}, status=403)
        return json_page({"key": key})

    async def offsets(request: web.Request) -> web.Response:
        """/offsetz for the user of a tenant."""
        if reason := refusal(request, server):
            return json_page({"error": reason}, status=403)
        try:
            user = await access_of(server.clients, peer_of(request), credentials_of(request))
        except Mq9Error as failure:
            return json_page(
                {"error": failure.text},
                status=503 if isinstance(failure, UnavailableError) else 403,
            )
        if user is None or not user.tenant:
            return json_page(
                {"error": "this page is for the users of tenants; others read /offsetz"}, status=403
            )
        return page_with_status(await cluster.offsetz(request.query, user))

    return [
        web.get("/console/", _file),
        web.get("/console/connect", connect),
        web.post("/console/login", login),
        *_provider_routes(server),
        web.get("/console/offsets", offsets),
        web.get("/console/{name:[a-z_]+[.][a-z]+}", _file),
    ]


def _provider_routes(server: Server) -> list[web.RouteDef]:
    """The steps of single sign-on, if the console is a client of the provider."""
    verifier = server.broker.access.tokens
    if verifier is None or not server.clients.settings.oauth_client_id:
        return []
    provider = Provider(server.clients.settings, server.broker.clock, verifier)

    def route[Body](
        step: str, kind: type[Body], run: Callable[[Body], Awaitable[dict[str, Any]]]
    ) -> web.RouteDef:
        decoder = msgspec.json.Decoder(kind)

        async def handle(request: web.Request) -> web.Response:
            if reason := refusal(request, server):
                return json_page({"error": reason}, status=403)
            try:
                return json_page(await run(decode(decoder, await request.read())))
            except Mq9Error as failure:
                status = 503 if isinstance(failure, UnavailableError) else 400
                # The page names the kind of the error in its own words.
                _kind, _, reason = failure.text.partition(": ")
                return json_page({"error": reason}, status=status)

        return web.post(f"/console/sso/{step}", handle)

    return [
        route("start", Start, provider.start),
        route("finish", Finish, provider.finish),
        route("renew", Renewal, provider.renew),
        route("logout", Logout, provider.logout),
    ]


async def _file(request: web.Request) -> web.StreamResponse:
    path = FILES / request.match_info.get("name", "index.html")
    if not path.is_file():
        raise web.HTTPNotFound
    return web.FileResponse(path, headers=HEADERS)


def refusal(request: web.Request, server: Server) -> str:
    """The reason why a page may not use the broker through this port; empty if it may."""
    origin = request.headers.get("Origin")  # a browser always sends it with a WebSocket
    if origin is not None and urlsplit(origin).netloc != request.host:
        return "only the console itself may connect here"
    if server.is_draining:
        return "the broker stops"
    return refusal_by_settings(server)


def refusal_by_settings(server: Server) -> str:
    """The reason why a login at this port proves too little for this broker; empty if none."""
    settings = server.clients.settings
    if settings.tls_verify:
        return (
            "this broker accepts only clients with a certificate, which the console does not have"
        )
    if not (server.clients.auth.is_required or settings.open or is_local(settings.monitor_host)):
        return (
            "other machines can reach this port, and clients need no credentials: "
            "set MQ9_TOKEN, or allow everybody with --open"
        )
    return ""


def credentials_of(request: web.Request) -> dict[str, str]:
    """The credentials of the header Authorization, as in CONNECT."""
    scheme, _, value = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return {"auth_token": value.strip()}
    if scheme.lower() != "basic":
        return {}
    try:
        user, _, password = base64.b64decode(value, validate=True).decode().partition(":")
    except binascii.Error, UnicodeDecodeError:
        raise error("INVALID_REQUEST", reason="the header Authorization is not valid") from None
    return {"user": user, "pass": password}


def peer_of(request: web.Request) -> tuple[str, int]:
    """The address and the port of the client. A connection that was reset has none."""
    address, port, *_ = request.get_extra_info("peername") or ("", 0)
    return unmapped(address), port


async def _hand_over(request: web.Request, clients: ConnectionManager) -> None:
    """Make the HTTP connection a client connection, which answers the WebSocket handshake."""
    from broker_node.clients.websocket import WebSocketConnection  # noqa: PLC0415  # only the console needs it here

    transport = request.transport
    if transport is None:  # the browser has disconnected
        return
    connection = WebSocketConnection(clients)
    plain = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
    transport.abort()  # closes only the file descriptor of aiohttp
    await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, plain)
    # `refusal` checks it
    headers = (
        b"%b: %b\r\n" % header for header in request.raw_headers if header[0].lower() != b"origin"
    )
    connection.data_received(b"GET / HTTP/1.1\r\n%b\r\n" % b"".join(headers))
