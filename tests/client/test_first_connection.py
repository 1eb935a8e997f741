"""A load balancer can close a new connection while it gives up a broker."""

import asyncio

import pytest

import mq9
from tests.client.proxy import Proxy
from tests.support.server import ServerProcess


class ClosesFirst(Proxy):
    has_closed = False

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.has_closed:
            await super()._accepted(reader, writer)
        else:
            self.has_closed = True
            writer.close()


@pytest.mark.anyio
async def test_close_before_the_greeting_is_retried(shared_server: ServerProcess) -> None:
    async with ClosesFirst(shared_server.port) as proxy, mq9.connect(proxy.url) as client:
        assert proxy.has_closed
        assert await client.mailbox_create()
