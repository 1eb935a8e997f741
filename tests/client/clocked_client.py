"""Fixtures: a server whose clock the test moves, and a client of it with two mailboxes."""

from collections.abc import AsyncIterator, Iterator

import pytest

import mq9
from mq9.testing.server import MemoryServer


@pytest.fixture
def clocked() -> Iterator[MemoryServer]:
    """A server in this process, whose clock the test moves."""
    with MemoryServer() as server:
        yield server


@pytest.fixture
async def client(clocked: MemoryServer) -> AsyncIterator[mq9.Client]:
    """A client of `clocked`. The mailboxes `box` and `other` retry at once."""
    async with mq9.connect(clocked.url) as client:
        client.linger_s = 0
        for name in ("box", "other"):
            await client.mailbox_create(name, retry_delay_s=[0], max_deliver=3)
        yield client
