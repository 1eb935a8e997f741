"""When the deadlines of requests move, and what waits for a full link."""

import asyncio

import pytest

import mq9
from mq9.client.transport.monitoring.congestion import Congestion
from sdk.conformance.slow_link import SlowLink


@pytest.mark.parametrize(
    ("readings", "total_s"),
    [
        ([0] * 8, 0),  # the broker hangs
        ([1, 2, 3, 4], 2),
        ([0, 0, 1, 1], 2),  # the first bytes show that the whole wait was congestion
        ([1] * 8, 2),  # the link stops, and is silent after two seconds
    ],
)
def test_late_pong_counts_while_bytes_arrive(readings, total_s):
    congestion = Congestion(silence_s=2)
    congestion.on_ping(0, sent=1, received=0)
    for tick, received in enumerate(readings, 1):
        congestion.on_tick(tick / 2, received)
    assert congestion.total_s == total_s


def test_link_without_traffic_needs_no_ping():
    congestion = Congestion(silence_s=2)
    congestion.on_ping(0, sent=1, received=0)
    assert not congestion.needs_ping(sent=2, received=0)
    congestion.on_pong(received=1)
    congestion.on_tick(0.5, received=1)
    assert (congestion.total_s, congestion.needs_ping(sent=1, received=1)) == (0, False)
    assert congestion.needs_ping(sent=2, received=1)
    assert congestion.needs_ping(sent=1, received=2)


@pytest.mark.anyio
@pytest.mark.slow
async def test_call_that_ends_before_a_full_link_is_not_sent(shared_server, box):
    async with SlowLink(shared_server.port) as link, mq9.connect(link.url, timeout_s=30) as client:
        large = [asyncio.ensure_future(client.send(box, bytes(1_000_000))) for _ in range(24)]
        last = asyncio.ensure_future(client.send(box, "canceled"))
        loop = asyncio.get_running_loop()
        loop.call_soon(loop.call_soon, loop.call_soon, last.cancel)  # after the first write
        assert await asyncio.gather(*large) == list(range(1, 25))
        assert last.cancelled()
        assert await client.send(box, "next") == 25
