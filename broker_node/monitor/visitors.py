"""Who reads a monitoring page, and whether that visitor may see the names on it.

A login here is no connection, so the pages also work while the broker accepts no clients.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from aiohttp import web

from broker_node.access.rules.identities import PendingLogin
from broker_node.access.rules.principal import Actor, Identity
from broker_node.clients.connect import ConnectOptions
from broker_node.monitor.console import credentials_of, peer_of
from mq9.common.base.shares import network_of
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.monitor.pages import Server

# With this grant, a user can list all mailboxes by name anyway.
_ALL_NAMES: Final = ("manage", b"$mailboxes.>")


def has_tenants(server: Server) -> bool:
    """Whether the access document declares a tenant."""
    policy = server.broker.access.policy
    return policy is not None and bool(policy.tenants)


async def identity_of(server: Server, request: web.Request) -> Identity | None:
    """Return who has sent a request; None if its credentials are wrong, or it needs some."""
    header = request.headers.get("Authorization", "")
    identity = await _authenticate(server, request)
    if identity is not None or not header:
        return identity
    clients, broker, address = server.clients, server.broker, peer_of(request)[0]
    clients.traffic.auth_failures += 1
    if broker.audit is not None:
        broker.audit.add_refusal(Actor("", "", address), "CONNECT")
    # The refusal is rate-limited, which slows down guessing.
    guess = network_of(address), hash(header)
    while not clients.auth_errors.try_acquire(*guess, broker.clock.monotonic_s()):
        if request.transport is None:
            break
        await asyncio.sleep(clients.timing.tick_s)
    return None


async def _authenticate(server: Server, request: web.Request) -> Identity | None:
    try:
        sent = credentials_of(request)
    except Mq9Error:
        return None
    options = ConnectOptions(
        user=sent.get("user"), password=sent.get("pass"), auth_token=sent.get("auth_token")
    )
    result = server.clients.auth.authenticate(options, "", None)
    if not isinstance(result, PendingLogin):
        return result
    results: asyncio.Queue[Identity | None] = asyncio.Queue()
    server.broker.access.finish_login(
        result,
        network_of(peer_of(request)[0]),
        results.put_nowait,
        lambda: request.transport is not None,
    )
    return await results.get()


def is_of_tenant(server: Server, identity: Identity) -> bool:
    """Whether a visitor is a user of a tenant."""
    policy = server.broker.access.policy
    return policy is not None and bool(policy.grants.tenant_of(identity.principal))


def may_see_names(server: Server, request: web.Request, identity: Identity | None) -> bool:
    """Whether a visitor may see the names of all clients, subjects, mailboxes and groups."""
    if not has_tenants(server):
        return True
    address = peer_of(request)[0]
    if identity is None or not address:
        return False
    access = server.broker.access.access_of(identity, address)
    return access is None or (not access.tenant and access.decide(*_ALL_NAMES).is_permitted)
