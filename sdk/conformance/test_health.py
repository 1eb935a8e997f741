"""A client says whether it is connected, and why not."""

from itertools import groupby, pairwise

import pytest

from sdk.conformance.driver import DriverError
from sdk.conformance.slow_link import SlowLink
from tests.meta.cluster import until
from tests.support.certificates import Authority

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]


async def states_until(client, last):
    """The states in the events of the client, without repetitions, when the last one is there."""

    async def states():
        names = [each.state for each in await client.connection_events()]
        changes = [name for name, _ in groupby(names)]
        return changes if len(changes) > 1 and changes[-1] == last else None

    return await until(f"the state {last}", states)


async def test_health_and_events_follow_an_outage(proxy, sdk):
    """C17, C18: the state, the cause and the events, through an outage and to the end."""
    client = await sdk.connect(proxy.url, on_connection=True)
    assert (await client.health()).fields == {
        "state": "connected",
        "is_connected": True,
        "server": proxy.url,
        "last_error": None,
        "reconnects": 0,
    }
    proxy.refuse()
    proxy.cut()

    async def is_refused():
        return "refused" in ((await client.health()).last_error or "").lower()

    await until("a refused dial", is_refused)
    health = await client.health()
    assert (health.state, health.is_connected, health.server) == ("reconnecting", False, None)
    with pytest.raises(DriverError, match=r"(?i)not connected to .*refused") as caught:
        await client.mailbox_create(timeout_s=0.8)
    assert caught.value.code == "UNAVAILABLE"
    await proxy.listen()
    await client.mailbox_create(ttl_s=60)
    assert await states_until(client, "connected") == ["connected", "reconnecting", "connected"]
    health = await client.health()
    assert (health.is_connected, health.reconnects) == (True, 1)
    assert "refused" in health.last_error.lower()
    await client.close()
    assert (await client.health()).state == "closed"
    assert len(await states_until(client, "closed")) == 4
    events = [(each.state, each.last_error) for each in await client.connection_events()]
    assert all(first != second for first, second in pairwise(events)), "only changes are events"


async def test_health_shows_no_credentials(start_server, sdk):
    """C17: `server` is the URL without its token."""
    server = start_server(embedding="none", token="a-long-secret-token")
    client = await sdk.connect(server.url.replace("://", "://a-long-secret-token@"))
    assert (await client.health()).server == server.url
    await client.close()


@pytest.mark.parametrize("scheme", ["nats", "tls"])
async def test_connection_closed_before_the_greeting(start_server, sdk, tmp_path, scheme):
    """C18: a load balancer closes the first connection, and the client dials again."""
    pair = Authority(tmp_path).issue("broker")
    tls = {"tls_cert": str(pair.cert), "tls_key": str(pair.key)} if scheme == "tls" else {}
    server = start_server(embedding="none", **tls)
    async with SlowLink(server.port) as link:
        link.closes_next = 1
        trust = {"tls_ca": str(pair.ca)} if tls else {}
        url = f"{scheme}://localhost:{link.port}"
        client = await sdk.connect(url, connect_timeout_s=15, **trust)
        await client.mailbox_create()
        await client.close()
