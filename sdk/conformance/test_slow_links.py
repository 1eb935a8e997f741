"""Deadlines measure progress: a slow link loses no call, and a dead one still ends it."""

import asyncio
import secrets

import anyio.lowlevel
import pytest

import mq9
from sdk.conformance.driver import DEADLINE_S, DriverError
from sdk.conformance.slow_link import SlowLink

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]

# Of the client. It needs up to 1.5 s to notice congestion, and longer on a busy machine. Each
# transfer takes about twice as long.
TIMEOUT_S = 5
KBIT = 125  # bytes per second


async def upload(sdk, server, payload, bytes_per_s, **options):
    """Send the payload over a slow link. Returns the content that the broker has."""
    async with mq9.connect(server.url) as direct, SlowLink(server.port, bytes_per_s) as link:
        box = await direct.mailbox_create(ttl_s=600)
        client = await sdk.connect(link.url, **options)
        await client.send(str(box), payload)
        assert (await client.health()).reconnects == 0
        await client.close()
        (message,) = await direct.fetch(box)
        return await message.open().aread()


async def download(sdk, server, payload, bytes_per_s, **options):
    """Returns the content that a client gets over a slow link."""
    async with mq9.connect(server.url) as direct, SlowLink(server.port, bytes_per_s) as link:
        box = await direct.mailbox_create(ttl_s=600)
        await direct.send(box, payload)
        client = await sdk.connect(link.url, **options)
        if isinstance(payload, bytes):
            content = (await client.fetch(str(box)))[0].payload
        else:
            content = await (await client.receive(str(box))).read()
        assert (await client.health()).reconnects == 0
        await client.close()
        return content


async def send_many(sdk, server, count, bytes_per_s, **options):
    """Returns the ids of concurrent sends of 1 kB."""
    async with SlowLink(server.port, bytes_per_s) as link:
        client = await sdk.connect(link.url, **options)
        box = (await client.mailbox_create(ttl_s=600)).address
        calls = []
        for number in range(count):
            calls.append(asyncio.ensure_future(client.send(box, "x" * 1000)))
            if number % 20 == 0:  # writing to the driver blocks this loop, which runs the proxies
                await anyio.lowlevel.checkpoint()
        receipts = await asyncio.gather(*calls)
        await client.close()
        return sorted(each.msg_id for each in receipts)


async def results_of(*transfers):
    """If one transfer fails, the others end with it, and do not outlive the test."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each) for each in transfers]
    return [each.result() for each in tasks]


async def test_slow_link_loses_no_call(shared_server, sdk, tmp_path):
    """T10: messages and parts of files take longer than the deadline, in both directions."""
    inline, large = secrets.token_bytes(400_000), secrets.token_bytes(600_000)
    (path := tmp_path / "file").write_bytes(large)
    sdk.deadline_s = 60
    try:
        *contents, ids = await results_of(
            upload(sdk, shared_server, inline, 40_000, timeout_s=TIMEOUT_S),
            download(sdk, shared_server, inline, 50_000, timeout_s=TIMEOUT_S),
            upload(sdk, shared_server, path, 60_000, timeout_s=TIMEOUT_S),
            download(sdk, shared_server, path, 80_000, timeout_s=TIMEOUT_S),
            send_many(sdk, shared_server, 300, 35_000, timeout_s=TIMEOUT_S),
        )
    finally:
        sdk.deadline_s = DEADLINE_S
    assert contents == [inline, inline, large, large]
    assert ids == list(range(1, 301))


async def test_link_that_stops_ends_the_call(shared_server, sdk):
    """T11: a link stops in the middle of an upload, and the call ends with an error."""
    async with SlowLink(shared_server.port, 200_000) as link:
        client = await sdk.connect(link.url, timeout_s=1, silence_s=1)
        box = (await client.mailbox_create(ttl_s=600)).address
        link.up_bytes_max = link.up_bytes + 200_000
        with pytest.raises(DriverError) as caught:
            await client.send(box, secrets.token_bytes(500_000))
        assert caught.value.code in ("TIMEOUT", "UNAVAILABLE")
    await client.close()


@pytest.mark.long
async def test_slow_links_with_default_options(shared_server, sdk, tmp_path):
    """T10: 4 MB and 5,000 sends at 2 Mbit/s, and a message of 1 MB at 256 kbit/s."""
    inline, large = secrets.token_bytes(1_000_000), secrets.token_bytes(4_000_000)
    (path := tmp_path / "file").write_bytes(large)
    sdk.deadline_s = 100
    try:
        *contents, ids = await results_of(
            upload(sdk, shared_server, inline, 256 * KBIT),
            download(sdk, shared_server, inline, 256 * KBIT),
            upload(sdk, shared_server, path, 2000 * KBIT),
            download(sdk, shared_server, path, 2000 * KBIT),
            send_many(sdk, shared_server, 5000, 2000 * KBIT),
        )
    finally:
        sdk.deadline_s = DEADLINE_S
    assert contents == [inline, inline, large, large]
    assert ids == list(range(1, 5001))
