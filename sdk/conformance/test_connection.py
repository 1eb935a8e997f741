"""Connections that are refused, break, or go silent: every call succeeds or fails within its deadline."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sdks import trusting_driver
from tests.client.proxy import Proxy
from tests.conftest import MakeServer
from tests.support.certificates import Authority
from tests.support.nats_server import NatsServer
from tests.support.ports import free_ports
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

FAST = {"reconnect_delay_s": 0.02, "timeout_s": 30}


@asynccontextmanager
async def failure(kind: str, text: str = "") -> AsyncIterator[None]:
    """The block must raise this error."""
    with pytest.raises(DriverError) as caught:
        yield
    assert caught.value.kind == kind, caught.value
    assert text in caught.value.text


async def until(condition: Callable[[], Awaitable[object]]) -> None:
    while not await condition():
        pass


@pytest.fixture
async def behind(proxy: Proxy, sdk: Driver) -> Any:
    """A client of the SDK that is connected through the proxy."""
    return await sdk.connect(proxy.url, **FAST)


@asynccontextmanager
async def listener(info: dict[str, object], received: asyncio.Queue[bytes]) -> AsyncIterator[str]:
    """A server that greets with `info`, reads until the client pauses, and closes the connection."""

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"INFO " + json.dumps(info).encode() + b"\r\n")
        data = b""
        # the client has closed the connection and not read everything
        with suppress(ConnectionResetError):
            data = await reader.read(10_000)
        received.put_nowait(data)
        writer.close()
        with suppress(ConnectionResetError):
            await writer.wait_closed()

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_server_urls(sdk: Driver, shared_server: ServerProcess) -> None:
    """C1: several servers in one text or a list, with or without a scheme. Errors do not contain credentials."""
    invalid: Any
    for invalid in ("", "http://u:secret@somewhere", "nats://", "nats://u:secret@host:port", []):
        with pytest.raises(DriverError) as caught:
            await sdk.connect(invalid)
        assert caught.value.code == "INVALID_REQUEST"
        assert "secret" not in caught.value.text
    address = shared_server.url.removeprefix("nats://")
    for servers in (
        address,
        f"nats://127.0.0.1:{free_ports(1)[0]}, {address}",
        [shared_server.url],
    ):
        await (await sdk.connect(servers)).mailbox_list(limit=1)


async def test_connecting_fails(sdk: Driver, start_server: MakeServer) -> None:
    """C2: UNAVAILABLE if no server answers, also if one accepts connections and is silent. FORBIDDEN for wrong credentials."""
    with pytest.raises(DriverError) as caught:
        await sdk.connect(f"nats://u:secret@127.0.0.1:{free_ports(1)[0]}")
    assert (caught.value.code, caught.value.retryable) == ("UNAVAILABLE", True)
    assert "secret" not in caught.value.text
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with failure("UnavailableError"):
            await sdk.connect(f"127.0.0.1:{silent.getsockname()[1]}", connect_timeout_s=0.2)
    server = start_server(user="agent", password="right")
    async with failure("Forbidden"):
        await sdk.connect(server.url, user="agent", password="wrong")
    await sdk.connect(server.url, user="agent", password="right")
    await sdk.connect(server.url.replace("//", "//agent:right@"))


async def test_first_bytes(sdk: Driver) -> None:
    """C3, C6: the client tells its name. With a tls URL, it sends nothing to a server without TLS."""
    received: asyncio.Queue[bytes] = asyncio.Queue()
    async with listener(
        {"version": "2.10.0", "proto": 1, "headers": True, "max_payload": 1000}, received
    ) as address:
        # The listener ends each call by closing the connection, so none waits for its timeout.
        async with failure("UnavailableError"):
            await sdk.connect(f"nats://{address}", connect_timeout_s=15)
        connect = json.loads((await received.get()).removeprefix(b"CONNECT ").partition(b"\r\n")[0])
        assert connect["name"] == f"mq9-{sdk.language}"
        async with failure("UnavailableError"):
            await sdk.connect(f"tls://{address}", connect_timeout_s=15)
        assert not await received.get()


async def test_certificates(sdk: Driver, start_server: MakeServer, tmp_path: Path) -> None:
    """C3: over TLS, the client accepts only a certificate for the host of the URL."""
    authority = Authority(tmp_path)
    servers = []
    for host in ("localhost", "another.example", "127.0.0.1"):
        pair = authority.issue(host, hosts=(host,))
        servers.append(start_server(tls_cert=str(pair.cert), tls_key=str(pair.key)))
    driver = await trusting_driver(sdk.language, authority.cert, tmp_path)
    try:
        # a JVM may need longer for its first handshake than the server allows
        with suppress(DriverError):
            await driver.connect(f"tls://localhost:{servers[0].port}")
        await driver.connect(f"tls://localhost:{servers[0].port}")
        async with failure("UnavailableError"):
            await driver.connect(f"tls://localhost:{servers[1].port}", connect_timeout_s=1)
        await driver.connect(f"tls://127.0.0.1:{servers[2].port}")
        async with failure("UnavailableError"):
            await driver.connect(f"tls://127.0.0.1:{servers[0].port}", connect_timeout_s=1)
    finally:
        await driver.close_clients()
        driver.close()


async def test_calls_succeed_after_a_restart(sdk: Driver, server: ServerProcess) -> None:
    """C4, R1: calls that start without a server get their replies from the next one. With a limit, the client gives up."""
    client = await sdk.connect(server.url, **FAST)
    other = await sdk.connect(server.url, reconnect_attempts=1, **FAST)
    box = (await client.mailbox_create()).address
    await client.send(box, "before")
    await asyncio.to_thread(server.kill)
    waiting = [asyncio.create_task(client.send(box, "during")) for _ in range(20)]
    with pytest.raises(DriverError, match="closed") as caught:
        await other.mailbox_info(box)
    assert not caught.value.retryable
    await asyncio.to_thread(server.start)
    assert sorted([receipt.msg_id for receipt in await asyncio.gather(*waiting)]) == list(
        range(2, 22)
    )


async def test_silent_connection_is_replaced(proxy: Proxy, sdk: Driver) -> None:
    """C5: no FIN and no data, as after a pulled cable, and more data than the buffers can store."""
    client = await sdk.connect(proxy.url, silence_s=0.2, **FAST)
    box = (await client.mailbox_create(ttl_s=600)).address
    proxy.freeze()
    receipts = await asyncio.gather(*(client.send(box, bytes(500_000)) for _ in range(15)))
    assert sorted(receipt.msg_id for receipt in receipts) == list(range(1, 16))


async def test_lost_responses(proxy: Proxy, behind: Any, client: Any) -> None:
    """R1, T4, T5: the client repeats what the broker has executed already. It is stored once, and no error."""
    box = (await client.mailbox_create(ttl_s=600)).address
    first = (await client.send(box, "first")).msg_id
    proxy.lose_replies = True
    sending = asyncio.create_task(behind.send(box, "x"))
    deleting = asyncio.create_task(behind.delete(box, first))
    creating = asyncio.create_task(behind.mailbox_create(f"lost.create.{client.driver.language}"))

    async def is_done() -> bool:
        try:
            await client.mailbox_info(f"lost.create.{client.driver.language}")
        except DriverError:
            return False
        info = await client.mailbox_info(box)
        return bool(info.last_msg_id == 2 and info.messages == 1)

    await until(is_done)
    proxy.lose_replies = False
    proxy.cut()
    receipt = await sending
    assert (receipt.msg_id, receipt.duplicate) == (2, True)
    await deleting
    assert (await creating).is_new
    async with failure("NotFound"):
        await behind.delete(box, first)
    await client.mailbox_remove(f"lost.create.{client.driver.language}")


async def test_deadlines(proxy: Proxy, behind: Any, client: Any, box: str) -> None:
    """T3: TIMEOUT if a sent request got no reply, and UNAVAILABLE with the reason if the client could not send it."""
    proxy.lose_replies = True
    async with failure("RequestTimeout", "no reply within 0.1 s"):
        await behind.mailbox_info(box, timeout_s=0.1)
    proxy.refuse()
    proxy.cut()
    async with failure("UnavailableError", "not connected to"):
        await behind.mailbox_info(box, timeout_s=0.2)
    proxy.lose_replies = False
    await proxy.listen()
    await behind.mailbox_info(box)


async def test_long_poll_continues(proxy: Proxy, behind: Any, client: Any, box: str) -> None:
    """T6: after a reconnect, the FETCH also returns the messages whose delivery was lost, and this is their first attempt."""
    await behind.fetch(box, group_name="g", max_wait_s=0.001)
    waiting = asyncio.create_task(
        behind.fetch(box, group_name="g", max_wait_s=30, hold=True, fence=True, timeout_s=1)
    )
    await behind.mailbox_info(box)
    proxy.lose_replies = True
    await client.send(box, b"here")

    async def is_delivered() -> bool:
        return bool((await client.mailbox_info(box)).groups[0].unacked)

    await until(is_delivered)
    proxy.lose_replies = False
    proxy.cut()
    assert [(message.payload, message.deliveries) for message in await waiting] == [(b"here", 1)]


async def test_cancelled_call(client: Any, box: str) -> None:
    """T7: the client remains usable."""
    waiting = asyncio.create_task(client.fetch(box, max_wait_s=60))
    await client.mailbox_info(box)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    await client.send(box, "x")
    await client.drain()  # would wait for the call


async def test_rejected_requests(sdk: Driver, tmp_path: Path) -> None:
    """R2, R3: no broker, no permission, and a large payload are three different errors, and each comes at once."""
    rules = '{ user: "a", password: "b", permissions: { publish: { deny: "$mq9.AI.MAILBOX.LS" } } }'
    (tmp_path / "nats.conf").write_text(f"max_payload: 2048\nauthorization {{ users = [{rules}] }}")
    server = NatsServer(tmp_path, "-c", str(tmp_path / "nats.conf")).start()
    try:
        client = await sdk.connect(server.url, user="a", password="b", timeout_s=30)
        async with failure("Forbidden", "permissions violation"):
            await client.mailbox_list()
        async with failure("RequestError", "payload too large"):
            await client.send("box", bytes(3000))
        async with failure("UnavailableError", "no mq9 broker"):
            await client.access_set("new", "old")  # the only call that is not retried
    finally:
        server.stop()


async def test_closing(proxy: Proxy, sdk: Driver, client: Any, box: str) -> None:
    """L1, L3: draining finishes the running calls. Closing does not wait for a server that does not read."""
    draining = await sdk.connect(proxy.url)
    sends = [asyncio.create_task(draining.send(box, "x")) for _ in range(50)]
    waiting = asyncio.create_task(draining.fetch(box, tags=["none"], max_wait_s=0.5))
    await draining.mailbox_info(box)
    await draining.drain()
    assert await waiting == []
    assert sorted(receipt.msg_id for receipt in await asyncio.gather(*sends)) == list(range(1, 51))
    async with failure("RequestError", "the client is closed"):
        await draining.send(box, "late")
    silent = await sdk.connect(proxy.url)
    proxy.refuse()  # otherwise a slow machine gives the client the time to connect again
    proxy.freeze()
    sends = [asyncio.create_task(silent.send(box, bytes(500_000))) for _ in range(20)]
    await client.mailbox_info(box)
    async with asyncio.timeout(20):
        await silent.close()
    assert all(
        isinstance(result, DriverError)
        for result in await asyncio.gather(*sends, return_exceptions=True)
    )
