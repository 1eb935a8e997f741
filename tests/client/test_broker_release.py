"""Each way of the Python package to a broker refuses one that is too old.

sdk/conformance/test_broker_release.py has the replies, the reconnect and the tenants.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from typing import Any

import pytest

import mq9
from mq9.client.transport.direct import OPEN_AFTER, Direct
from tests.cli.conftest import Cli
from tests.client.releases import OF_0_10, OF_0_11, EarlierRelease
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

REFUSAL = r"older than release 0\.11; upgrade the brokers first"


@pytest.fixture
async def earlier(shared_server: ServerProcess) -> AsyncIterator[EarlierRelease]:
    async with EarlierRelease(shared_server.port, OF_0_10) as proxy:
        yield proxy


async def test_published_client_is_refused_at_once(earlier: EarlierRelease) -> None:
    with pytest.raises(mq9.Mq9Error, match=REFUSAL):
        await mq9.Mq9Client(earlier.url).connect()
    assert len(earlier.probes) == 1


async def test_synchronous_client_is_refused(earlier: EarlierRelease) -> None:
    def list_mailboxes() -> None:
        with mq9.connect_sync(earlier.url) as client:
            client.mailbox_list()

    with pytest.raises(mq9.RequestError, match=REFUSAL):
        await asyncio.to_thread(list_mailboxes)
    assert earlier.requests == []


async def test_command_fails_with_the_remedy(earlier: EarlierRelease) -> None:
    done = await asyncio.to_thread(Cli(earlier.url), "send", "box", "hello")
    assert (done.code, earlier.requests) == (1, [])
    assert "upgrade the brokers first" in done.err


@pytest.mark.parametrize(("reply", "sent"), [(OF_0_11, 1), (OF_0_10, 0)], ids=["0.11", "0.10"])
async def test_blocking_socket_has_its_own_probe(
    earlier: EarlierRelease, reply: dict[str, Any], sent: int
) -> None:
    """A load balancer can give it another broker than the first connection."""
    earlier.reply = OF_0_11
    async with mq9.connect(earlier.url) as client:
        earlier.reply = reply
        with closing(Direct(client.channel.connection)) as direct:
            for _ in range(OPEN_AFTER):
                await asyncio.to_thread(direct.request, "$mq9.AI.MAILBOX.LS", b"{}", {})
    assert (len(earlier.probes), len(earlier.requests)) == (2, sent)
