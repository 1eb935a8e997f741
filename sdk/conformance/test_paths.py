"""A client stays on the path that it was given (docs/design/clients.md#paths). The servers are scripted."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from sdk.conformance import path_server
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.path_server import NewServer
from sdk.conformance.sdks import driver_command, trusting_driver
from tests.support.certificates import Authority

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(90, func_only=True)]

new_server = path_server.new_server

# A client that waits for one silent server misses the deadline of its call.
PATIENT = {"token": "secret", "reconnect_delay_s": 0.02, "timeout_s": 15, "connect_timeout_s": 300}
RELAYED = {"server_ip": "127.0.0.1", "client_port": 1}


async def connected(sdk: Driver, url: str | list[str], **options: Any) -> Any:
    client = await sdk.connect(url, **(PATIENT | options))
    await client.mailbox_list()
    return client


@pytest.mark.parametrize("way", ["tunnel", "service", "unknown port", "ignore"])
async def test_client_stays_on_its_path(new_server: NewServer, sdk: Driver, way: str) -> None:
    """C11: neither a suggestion nor an outage makes the client dial an announced address."""
    info: Any = {
        "tunnel": RELAYED,
        "service": {"server_ip": "127.0.0.9"},
        "unknown port": {"client_port": None},
    }.get(way, {})
    first, other = await new_server(**info), await new_server()
    first.announce(other, first if way == "ignore" else f"127.0.0.9:{first.port}")
    client = await connected(
        sdk, first.address, **({"announced_servers": "ignore"} if way == "ignore" else {})
    )
    first.suggest(other)
    await client.mailbox_list()
    await first.outage()
    await client.mailbox_list()
    assert other.accepted == 0


@pytest.mark.parametrize(
    "way", ["announced", "dialled_name", "announced_name", "unrelayed", "follow"]
)
async def test_direct_client_fails_over(new_server: NewServer, sdk: Driver, way: str) -> None:
    """C11: twice, with the credentials in its URL."""
    info: Any = {"server_ip": "127.0.0.1"} if way == "unrelayed" else RELAYED
    first, second, third = [await new_server(**info) for _ in range(3)]
    own = {"announced_name": [f"localhost:{first.port}"], "unrelayed": [], "follow": []}.get(
        way, [first.address]
    )
    first.announce(second, *own)
    second.announce(second, third)
    third.announce(third)
    url = f"nats://anna:secret@{'localhost' if way == 'dialled_name' else '127.0.0.1'}:{first.port}"
    client = await sdk.connect(
        url, timeout_s=15, **({"announced_servers": "follow"} if way == "follow" else {})
    )
    await client.mailbox_list()
    for failed, next_one in ((first, second), (second, third)):
        failed.stop()
        await client.mailbox_list()
        assert (next_one.logins[-1]["user"], next_one.logins[-1]["pass"]) == ("anna", "secret")


async def test_direct_client_moves(new_server: NewServer, sdk: Driver) -> None:
    """C10, C11: its inbox asks for suggestions."""
    first, other = await new_server(), await new_server()
    first.announce(first, other)
    client = await connected(sdk, first.address)
    first.suggest(other)
    await other.until(lambda: other.logins)
    while not other.requests:
        await client.mailbox_list()


async def test_variable_for_announced_servers(new_server: NewServer, sdk: Driver) -> None:
    """C11: as people write it. The option replaces it."""
    with closing(
        Driver(
            sdk.language, ["env", "MQ9_ANNOUNCED_SERVERS= Ignore ", *driver_command(sdk.language)]
        )
    ) as driver:
        driver.attach()
        first, other = await new_server(), await new_server()
        first.announce(first, other)
        try:
            stays = await connected(driver, first.address, name="stays")
            leaves = await connected(driver, first.address, name="leaves", announced_servers="auto")
            first.is_closing = True
            first.cut()
            await leaves.mailbox_list()
            await first.outage()
            await stays.mailbox_list()
        finally:
            await driver.close_clients()
        assert {each["name"] for each in other.logins} == {"leaves"}


@pytest.mark.parametrize(("ours", "theirs"), [("ours", "theirs"), ("ours", None), (None, None)])
async def test_stranger_gets_no_login(
    new_server: NewServer, sdk: Driver, ours: str | None, theirs: str | None
) -> None:
    """C12: not by a move, and not by a reconnect. What it announces does not count. A configured address can change its id."""
    first, stranger, behind = (
        await new_server(cluster=ours),
        await new_server(cluster=theirs),
        await new_server(cluster=ours),
    )
    first.announce(first, stranger)
    if ours:
        stranger.announce(stranger, behind)
    client = await connected(sdk, first.address)
    first.suggest(stranger)
    await stranger.until(lambda: stranger.ended or stranger.logins)
    first.is_closing = True
    first.cut()
    await stranger.until(lambda: stranger.ended >= 3 or stranger.logins)
    first.is_closing, first.info["cluster"] = False, "rebuilt"
    await client.mailbox_list()
    assert (stranger.logins, behind.accepted) == ([], 0)


async def test_silent_addresses_delay_nothing(new_server: NewServer, sdk: Driver) -> None:
    """C13: the client returns to its configured address while an announced one is silent, and leaves it when it hangs."""
    first, dead, other = [await new_server() for _ in range(3)]
    first.announce(first, dead)
    dead.is_silent = True
    client = await connected(sdk, first.address)
    first.is_closing = True
    first.cut()
    await dead.until(lambda: dead.accepted)
    first.announce(first, dead, other)
    first.is_closing = False
    await client.mailbox_list()
    first.is_silent, dials = True, first.accepted
    first.cut()
    await client.mailbox_list()
    assert other.requests
    await first.until(lambda: first.accepted > dials)


async def test_silent_configured_address(new_server: NewServer, sdk: Driver) -> None:
    """C13: it does not delay the first connection either."""
    hung, other = await new_server(), await new_server()
    hung.is_silent = True
    # the order is random
    await asyncio.gather(*(connected(sdk, [hung.address, other.address]) for _ in range(4)))
    assert other.requests == 4


async def test_first_connection_dials_again(new_server: NewServer, sdk: Driver) -> None:
    """C13: the load balancer has selected a hung broker."""
    server = await new_server()
    server.is_silent = True
    connecting = asyncio.ensure_future(connected(sdk, server.address, connect_timeout_s=4))
    await server.until(lambda: server.accepted)
    server.is_silent = False
    await connecting


async def test_plain_path_beside_tls_termination(new_server: NewServer, sdk: Driver) -> None:
    """C14: with --tls-terminated, a broker offers TLS also on paths that have none."""
    server = await new_server(tls_available=True)
    await connected(sdk, server.address, connect_timeout_s=20)
    assert server.logins


async def test_rejections_end_no_reconnect(new_server: NewServer, sdk: Driver) -> None:
    """C13, C14: a load balancer can select a broker that cannot serve several times. A new client gets the reason."""
    server = await new_server()
    client = await connected(sdk, server.address)
    server.rejection, last = "PROXY header is missing", server.ended + 6
    server.cut()
    await server.until(lambda: server.ended >= last)
    with pytest.raises(DriverError, match=r"(?i)PROXY header is missing.*UNAVAILABLE"):
        await sdk.connect(server.address)
    server.rejection = ""
    await client.mailbox_list()


async def test_errors_name_the_mismatch(new_server: NewServer, sdk: Driver) -> None:
    """C14: each is UNAVAILABLE, and no credentials are sent."""
    plain, waiting = await new_server(), await new_server()
    waiting.is_silent = True
    mismatches: list[tuple[str, dict[str, Any], str]] = [
        (f"tls://{plain.address}", {}, "the server has no TLS"),
        (f"nats://{plain.address}", {"tls_first": True}, "the server does not expect TLS first"),
        (
            f"nats://{waiting.address}",
            {"connect_timeout_s": 1},
            "sent no greeting: if it expects TLS first, use tls://",
        ),
    ]
    for url, options, text in mismatches:
        with pytest.raises(DriverError, match=f"{text}.*UNAVAILABLE"):
            await sdk.connect(url, token="secret", **options)
    assert plain.logins == []


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.fixture
async def trusting(sdk: Driver, authority: Authority, tmp_path: Path) -> AsyncIterator[Driver]:
    with closing(await trusting_driver(sdk.language, authority.cert, tmp_path)) as driver:
        yield driver
        await driver.close_clients()


def certificate(authority: Authority, host: str = "localhost") -> ssl.SSLContext:
    return authority.issue(host, hosts=(host,)).server_context()


async def test_tls_first(new_server: NewServer, trusting: Driver, authority: Authority) -> None:
    """C14: detected or selected, also in a reconnect, and with the check of the name. A slow server is not mistaken for it."""
    server = await new_server(certificate(authority), is_tls_first=True)
    detecting = await connected(trusting, f"tls://localhost:{server.port}")
    selecting = await connected(trusting, f"nats://localhost:{server.port}", tls_first=True)
    server.cut()
    await asyncio.gather(detecting.mailbox_list(), selecting.mailbox_list())
    await selecting.close()
    with pytest.raises(DriverError, match="UNAVAILABLE"):
        await trusting.connect(f"tls://{server.address}", name="wrong host")
    assert "wrong host" not in [each["name"] for each in server.logins]
    server.is_tls_first, server.delay_s = False, 0.35
    server.cut()
    await asyncio.gather(
        detecting.mailbox_list(), connected(trusting, f"tls://localhost:{server.port}")
    )


async def test_announced_address_needs_tls_too(
    new_server: NewServer, trusting: Driver, authority: Authority
) -> None:
    """C12: also if only the first server has required it. An IP address needs the certificate of the configured host."""
    tls = certificate(authority)
    first, plain, secure = await new_server(tls), await new_server(), await new_server(tls)
    misnamed = await new_server(certificate(authority, "another.example"))
    first.announce(f"localhost:{first.port}", plain, misnamed, secure)
    secure.is_closing = True
    client = await connected(trusting, f"nats://localhost:{first.port}")
    first.stop()
    await plain.until(lambda: plain.ended >= 2 or plain.logins)
    await misnamed.until(lambda: misnamed.ended >= 2 or misnamed.logins)
    secure.is_closing = False
    await client.mailbox_list()
    assert (plain.logins, misnamed.logins) == ([], [])
