"""Each client refuses a broker that is too old (docs/design/clients.md#brokers-that-are-too-old)."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.stepping import new_box
from tests.client import releases
from tests.client.releases import EarlierRelease
from tests.conftest import MakeServer
from tests.support.nats_server import NatsServer
from tests.support.server import ServerProcess
from tests.support.tenants import key_of, tenant_lines, write_document

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

TOO_OLD = {
    "0.10": releases.OF_0_10,
    "0.10 without a grant": releases.OF_0_10_WITHOUT_GRANT,
    "0.6": releases.OF_0_6,
    "0.11 beside 0.10": releases.OF_MIXED_CLUSTER,
    "another invalid field": {"error": "invalid request: limit", "code": "INVALID_REQUEST"},
}
UNKNOWN = {
    "no reply": None,
    "rate limit": {"error": "forbidden: too fast", "code": "FORBIDDEN", "retry_after_ms": 100},
    "unavailable": {"error": "unavailable: the broker is starting", "code": "UNAVAILABLE"},
}


@pytest.fixture
async def earlier(shared_server: ServerProcess) -> AsyncIterator[EarlierRelease]:
    """A broker of 0.11. Tests request it before `sdk`, so that clients can close in an orderly way."""
    async with EarlierRelease(shared_server.port, releases.OF_0_11) as proxy:
        yield proxy


async def test_broker_with_a_level_gets_no_probe(earlier: EarlierRelease, sdk: Driver) -> None:
    """C20: INFO is enough."""
    earlier.changed_replies, earlier.reply = {}, releases.OF_0_10
    assert await new_box(await sdk.connect(earlier.url))
    assert not earlier.probes


async def test_previous_release_is_accepted(earlier: EarlierRelease, sdk: Driver) -> None:
    """C20: one probe for the connection, and none for its requests."""
    client = await sdk.connect(earlier.url)
    box = await new_box(client)
    await client.send(box, "hello")
    assert [each.payload for each in await client.query(box)] == [b"hello"]
    assert len(earlier.probes) == 1


@pytest.mark.parametrize("reply", TOO_OLD.values(), ids=TOO_OLD.keys())
async def test_older_broker_is_refused(earlier: EarlierRelease, sdk: Driver, reply: Any) -> None:
    """C20: the error names the server, and a retry cannot help."""
    earlier.reply = reply
    with pytest.raises(DriverError, match=r"older than release 0\.11") as caught:
        await sdk.connect(earlier.url)
    assert (caught.value.code, caught.value.retryable) == ("BROKER_TOO_OLD", False)
    assert earlier.url.removeprefix("nats://") in caught.value.text
    assert (len(earlier.probes), earlier.requests) == (1, [])


@pytest.mark.parametrize("reply", UNKNOWN.values(), ids=UNKNOWN.keys())
async def test_unknown_release_is_a_failed_dial(
    earlier: EarlierRelease, sdk: Driver, reply: Any
) -> None:
    """C20: the broker may be new enough, so the program can try again."""
    earlier.reply = reply
    with pytest.raises(DriverError) as caught:
        await sdk.connect(earlier.url, connect_timeout_s=1)
    assert (caught.value.code, caught.value.retryable) == ("UNAVAILABLE", True)
    assert earlier.requests == []


async def test_foreign_tenant_is_a_refused_login(earlier: EarlierRelease, sdk: Driver) -> None:
    """C20: this reply shows no release, and an upgrade would not help."""
    earlier.reply = releases.OF_FOREIGN_TENANT
    with pytest.raises(DriverError, match="may not use the tenant shop") as caught:
        await sdk.connect(earlier.url)
    assert (caught.value.code, earlier.requests) == ("FORBIDDEN", [])


async def test_reconnect_waits_for_a_newer_broker(earlier: EarlierRelease, sdk: Driver) -> None:
    """C20: after a rollback, calls wait as during an outage, and the health has the cause."""
    client = await sdk.connect(earlier.url, reconnect_delay_s=0.02)
    box = await new_box(client)
    earlier.reply = releases.OF_0_10
    earlier.requests.clear()
    earlier.cut()
    while "older than release 0.11" not in ((await client.health()).last_error or ""):
        pass
    with pytest.raises(DriverError, match=r"older than release 0\.11") as caught:
        await client.send(box, "too early", timeout_s=0.5)
    assert (caught.value.code, earlier.requests) == ("UNAVAILABLE", [])

    earlier.reply = releases.OF_0_11
    await client.send(box, "hello")
    assert [each.payload for each in await client.query(box)] == [b"hello"]


async def test_probe_uses_the_inbox_of_the_tenant(
    start_server: MakeServer, sdk: Driver, tmp_path: Path
) -> None:
    """C20: a user of a tenant may subscribe to no other inbox."""
    access = write_document(tmp_path / "access", tenant_lines("shop"))
    server = start_server(access_file=access, embedding="none")
    async with EarlierRelease(server.port, releases.OF_0_11) as earlier:
        client = await sdk.connect(earlier.url, tenant="shop", token=key_of("shop"))
        assert await new_box(client)
        await client.close()
    assert [each.reply.startswith(b"_INBOX_TENANT.shop.") for each in earlier.probes] == [True]


async def test_nats_server_without_mq9_is_accepted(nats_server: NatsServer, sdk: Driver) -> None:
    """C20: nobody answers the probe, and each command has its own error."""
    client = await sdk.connect(nats_server.url)
    with pytest.raises(DriverError) as caught:
        await client.mailbox_list(timeout_s=0.5)
    assert caught.value.code == "UNAVAILABLE"
