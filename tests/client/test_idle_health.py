"""The health of a client that has no pending call."""

import pytest

import mq9
from tests.client.proxy import Proxy
from tests.meta.cluster import until

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


async def test_idle_client_notices_a_dead_link(shared_server):
    async with Proxy(shared_server.port) as proxy, mq9.connect(proxy.url, silence_s=0.02) as client:
        proxy.refuse()
        proxy.freeze()

        async def is_reconnecting():
            return client.health.state == "reconnecting"

        await until("the state reconnecting", is_reconnecting)
        assert client.health.last_error
        await client.close()
