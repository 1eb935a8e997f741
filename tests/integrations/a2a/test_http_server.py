"""The connections of the gateway."""

import asyncio
import signal

import pytest
from starlette.applications import Starlette

from mq9.integrations.a2a.http_server import HttpServer

pytestmark = pytest.mark.anyio


async def test_one_network_cannot_use_all_connections() -> None:
    server = HttpServer("127.0.0.1", 0, connections_max=20)
    running = asyncio.create_task(server.run(Starlette()))
    port = int(server.url.rpartition(":")[2])
    writers = []

    async def status(address: str) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(address, 0))
        writers.append(writer)  # the connection stays open
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return (await reader.readline()).split()[1]

    assert [await status("127.0.0.1") for _ in range(19)] == [b"404"] * 18 + [b"503"]
    writers.pop().close()
    assert await status("127.0.0.2") == b"404"
    for writer in writers:
        writer.close()
    signal.raise_signal(signal.SIGTERM)  # the server handles it
    await running
