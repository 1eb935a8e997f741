"""A connection that arrives while a test's server stops is closed when the event loop ends.

A reconnecting client can dial at any moment. An open socket would fail the test in which the
garbage collector finds it.
"""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress

import pytest
from anyio.lowlevel import checkpoint

from sdk.conformance.path_server import PathServer
from sdk.conformance.slow_link import SlowLink
from tests.client.proxy import Proxy
from tests.client.server import ScriptedServer
from tests.support.event_loop import EventLoop

# Within this many iterations of the event loop, a proxy accepts a connection and relays it.
SETUP_ITERATIONS = 10


@asynccontextmanager
async def path_server(_upstream_port):
    server = PathServer()
    await server.start()
    yield server.address
    server.stop()


@asynccontextmanager
async def scripted_server(_upstream_port):
    async with ScriptedServer() as server:
        yield server.address


@asynccontextmanager
async def proxy(upstream_port):
    async with Proxy(upstream_port) as server:
        yield server.url


@asynccontextmanager
async def slow_link(upstream_port):
    async with SlowLink(upstream_port) as server:
        yield server.url


async def dial_and_stop(server, client, iterations):
    async with server as address:
        client.connect(("127.0.0.1", int(address.rpartition(":")[2])))
        for _ in range(iterations):
            await checkpoint()  # one iteration of the event loop


@pytest.mark.parametrize("iterations", range(SETUP_ITERATIONS))
@pytest.mark.parametrize("serve", [path_server, scripted_server, proxy, slow_link])
def test_late_connection_is_closed(serve, iterations):
    with socket.create_server(("127.0.0.1", 0)) as upstream, socket.socket() as client:
        client.settimeout(5)
        with asyncio.Runner(loop_factory=EventLoop) as runner:
            runner.run(dial_and_stop(serve(upstream.getsockname()[1]), client, iterations))
        with suppress(ConnectionResetError), client.makefile("rb") as received:
            received.read()  # raises TimeoutError if the server's socket is still open
