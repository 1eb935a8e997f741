"""A program that starts many agents together answers each server in time."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest

import mq9
from mq9.client.transport.dialer import AT_ONCE
from tests.client.server import ScriptedServer

pytestmark = pytest.mark.anyio

CLIENTS = 4 * AT_ONCE


class CountingServer(ScriptedServer):
    """Counts the clients that have connected, and have not sent CONNECT."""

    def __init__(self) -> None:
        super().__init__()
        self.accepted = 0
        self.waiting_max = 0

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        self.waiting_max = max(self.waiting_max, self.accepted - len(self.connects))
        await super()._accept(reader, writer)


@pytest.mark.slow
async def test_few_connections_begin_at_the_same_time() -> None:
    options: Any = {"reconnect_delay_s": 0.01, "connect_timeout_s": 30, "timeout_s": 60}
    async with CountingServer() as server, AsyncExitStack() as stack:
        clients = await asyncio.gather(
            *(
                stack.enter_async_context(mq9.connect(server.address, **options))
                for _ in range(CLIENTS)
            )
        )
        assert len(server.connects) == CLIENTS
        server.end()
        await asyncio.gather(*(client.mailbox_list() for client in clients))
        assert len(server.connects) == 2 * CLIENTS
        assert server.waiting_max <= AT_ONCE
