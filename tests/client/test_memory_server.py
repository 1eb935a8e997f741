"""`MemoryServer` has two clocks: the test moves that of the broker, but not that of the connections."""

import asyncio

import pytest

import mq9
from mq9.testing.server import MemoryServer

pytestmark = pytest.mark.anyio

TEN_YEARS_S = 10 * 365 * 86_400  # more than the uptime of any machine


async def test_concurrent_sends_are_answered_after_an_advance() -> None:
    """By the broker's clock, each slice of a connection is over as soon as it begins."""
    with MemoryServer() as server:
        server.advance(TEN_YEARS_S)
        async with mq9.connect(server.url) as client:
            box = await client.mailbox_create()
            receipts = await asyncio.gather(*(client.send(box, n, delay_s=60) for n in range(20)))
    assert len({each.delay_id for each in receipts}) == 20
