"""Connections that stand still keep no place."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack
from typing import Any

import anyio.lowlevel
import pytest
from aiohttp import web

from broker_node.protocols.http.connections import HttpConnection, HttpConnections
from mq9.common.config.limits import HTTP_HEAD_BYTES_MAX, HTTP_IDLE_S
from mq9.testing.clock import ManualClock

pytestmark = pytest.mark.anyio


@pytest.fixture
def connections() -> HttpConnections:
    return HttpConnections(ManualClock(), 2)


@pytest.fixture
async def connect(connections: HttpConnections) -> AsyncIterator[Any]:
    async def reply(_: web.BaseRequest) -> web.Response:
        return web.Response()

    async def connect() -> HttpConnection:
        own, _ = map(sockets.enter_context, socket.socketpair())
        connection = HttpConnection(connections, web.Server(reply))
        await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, own)
        return connection

    with ExitStack() as sockets:
        yield connect
        connections.abort_late(connections.clock.monotonic_s() + HTTP_IDLE_S)
        await anyio.lowlevel.checkpoint()  # the transports close in the next iteration
    assert not [*connections.open, *connections.idle]


async def test_new_connection_replaces_an_idle_one(
    connections: HttpConnections, connect: Any
) -> None:
    busy = await connect()
    busy.set_busy(is_busy=True)
    await connect()
    new = await connect()
    assert connections.open == {busy, new}


async def test_endless_headers_end_early(connections: HttpConnections, connect: Any) -> None:
    silent, endless = await connect(), await connect()
    endless.data_received(
        b"GET / HTTP/1.1\r\n" + b"a: %b\r\n" % (b"x" * (HTTP_HEAD_BYTES_MAX // 10)) * 10
    )
    connections.abort_late(connections.clock.monotonic_s() + 2)
    assert connections.open == {silent}
