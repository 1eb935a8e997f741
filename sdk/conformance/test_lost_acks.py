"""A request or its reply is lost: a call reports success if the broker has done what it asks for, and only then."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import mq9
from sdk.conformance.driver import DEADLINE_S, Driver, DriverError
from sdk.conformance.sdks import driver_command
from tests.client.proxy import Proxy
from tests.conftest import MakeServer
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(90, func_only=True)]

PATIENT = {"reconnect_delay_s": 0.02, "timeout_s": DEADLINE_S, "silence_s": 60}
HASTY = {**PATIENT, "timeout_s": 0.5}
REPORTS: list[dict[str, Any]] = [{}, {"outcome": "retry", "delay_s": 600}, {"outcome": "dead"}]


@pytest.fixture
async def other(shared_server: ServerProcess) -> AsyncIterator[mq9.Client]:
    """Another program, whose connection works."""
    async with mq9.connect(shared_server.url, timeout_s=DEADLINE_S) as connected:
        yield connected


async def leased(other: mq9.Client, count: int) -> tuple[str, list[mq9.Message]]:
    """A mailbox, and its messages. Each one has its own lease."""
    box = await other.mailbox_create(ttl_s=600)
    for _ in range(count):
        await other.send(box, "job")
    fetches = (
        other.fetch(box, group_name="g", num_msgs=1, fence=True, hold=True, ack_wait_s=600)
        for _ in range(count)
    )
    return box, [(await fetch)[0] for fetch in fetches]


async def reports(other: mq9.Client) -> list[dict[str, Any]]:
    """The options of ACKs: the first one has an output, for a new mailbox."""
    return [
        {
            "sends": [
                {"to": await other.mailbox_create(ttl_s=600), "payload": "output", "headers": {}}
            ]
        },
        *REPORTS,
    ]


async def outputs(other: mq9.Client, options: list[dict[str, Any]]) -> list[str]:
    return [message.text for message in await other.query(options[0]["sends"][0]["to"])]


async def take_over(other: mq9.Client, box: str, message: Any) -> None:
    """The lease ends, and another worker finishes the message."""
    await other.ack(box, "g", message.msg_id, fence=message.fence, outcome="release")
    (again,) = await other.fetch(box, group_name="g", fence=True, hold=True, max_wait_s=DEADLINE_S)
    await other.ack(box, "g", again.msg_id, fence=again.fence)


async def dropped(proxy: Proxy, text: bytes, count: int = 1) -> None:
    """Wait until the proxy has dropped this text so many times."""
    async with asyncio.timeout(DEADLINE_S):
        while proxy.dropped.count(text) < count:
            await proxy.has_dropped.wait()
            proxy.has_dropped.clear()


def reconnect(proxy: Proxy) -> None:
    proxy.lose_requests = proxy.lose_replies = False
    proxy.dropped.clear()
    proxy.cut()


async def answered(call: Callable[[], Awaitable[Any]]) -> Any:
    """Repeat a call of a client with a short deadline until it gets a reply."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                return await call()
            except DriverError as failure:
                if not failure.retryable:
                    raise


async def test_lost_request_and_lost_lease(proxy: Proxy, sdk: Driver, other: mq9.Client) -> None:
    """F3: the repeated ACK finds that another worker has finished the message. No outcome is a success then."""
    client, options = await sdk.connect(proxy.url, **PATIENT), await reports(other)
    box, messages = await leased(other, len(options))
    proxy.lose_requests = True
    calls = [
        client.ack(box, "g", each.msg_id, fence=each.fence, **more)
        for each, more in zip(messages, options, strict=True)
    ]
    results = asyncio.gather(*calls, return_exceptions=True)
    await dropped(proxy, b"MSG.ACK", len(calls))
    for message in messages:
        await take_over(other, box, message)
    reconnect(proxy)
    assert [getattr(result, "code", result) for result in await results] == ["DELIVERY_LOST"] * len(
        calls
    )
    assert await outputs(other, options) == []


async def test_lost_request_of_a_message(proxy: Proxy, sdk: Driver, other: mq9.Client) -> None:
    """F3, K10: the same for `ack` and `nack` of the messages of a consumer and of `receive`."""
    client = await sdk.connect(proxy.url, **PATIENT)
    boxes = [await other.mailbox_create(ttl_s=600) for _ in range(2)]
    for box in boxes:
        await other.send(box, "job")
    messages = [await client.receive(box, group_name="g") for box in boxes]
    proxy.lose_requests = True
    results = asyncio.gather(
        messages[0].ack(), messages[1].nack(delay_s=600), return_exceptions=True
    )
    await dropped(proxy, b"mq9-msg-id", 2)
    for box, message in zip(boxes, messages, strict=True):
        await take_over(other, box, message)
    reconnect(proxy)
    assert [getattr(result, "code", result) for result in await results] == [False, "DELIVERY_LOST"]


async def test_lost_acknowledgement_of_a_window(
    proxy: Proxy, sdk: Driver, other: mq9.Client
) -> None:
    """F3, K10: the loop has sent it without waiting for a reply, so `ack` of this message cannot be a success yet."""
    box = await other.mailbox_create(ttl_s=600)
    loop = await (await sdk.connect(proxy.url, **PATIENT)).consume(box, group_name="g")
    # single messages open the window
    steps = [await asyncio.gather(loop.next(), other.send(box, "job")) for _ in range(3)]
    message = steps[-1][0]
    proxy.lose_requests = True
    following = asyncio.ensure_future(loop.next())
    await dropped(proxy, b"$mq9.AI.MSG.")
    acknowledging = asyncio.ensure_future(message.ack())
    await other.ack(box, "g", message.msg_id, fence=message.fence, outcome="dead")
    reconnect(proxy)
    assert not await acknowledging
    await other.send(box, "last")
    await following
    await loop.leave()


async def test_lost_reply_and_restart(sdk: Driver, start_server: MakeServer) -> None:
    """F4: the broker has applied the ACKs, and crashes. The repeated ones succeed, and the output exists once."""
    server = start_server()
    async with Proxy(server.port) as proxy, mq9.connect(server.url, timeout_s=DEADLINE_S) as other:
        client, options = await sdk.connect(proxy.url, **HASTY), await reports(other)
        box, messages = await leased(other, len(options))

        def ack(index: int) -> Any:
            return client.ack(
                box, "g", messages[index].msg_id, fence=messages[index].fence, **options[index]
            )

        proxy.lose_replies = True
        results = await asyncio.gather(*map(ack, range(len(options))), return_exceptions=True)
        assert [getattr(result, "code", result) for result in results] == ["TIMEOUT"] * len(options)
        await dropped(proxy, b'{"error":""}', len(options))
        await asyncio.to_thread(server.kill)
        await asyncio.to_thread(server.restart)
        reconnect(proxy)
        for index in range(len(options)):
            await answered(lambda index=index: ack(index))  # type: ignore[misc]  # the default binds the value
        assert await outputs(other, options) == ["output"]
        # this is a new ACK, and the first one has ended the lease
        with pytest.raises(DriverError, match="DeliveryLost"):
            await answered(lambda: ack(0))
        await client.close()


async def test_lost_reply_of_a_consumer(proxy: Proxy, sdk: Driver, other: mq9.Client) -> None:
    """F4, K10: the ACK of one message times out, while another message of the same lease is handled."""
    box = await other.mailbox_create(ttl_s=600)
    for _ in range(40):
        await other.send(box, "job")
    client = await sdk.connect(proxy.url, **HASTY)
    loop = await client.consume(box, group_name="g", auto_ack=False, ack_wait_s=600)
    first, second = await loop.next(), await loop.next()
    while first.fence != second.fence:  # a fast consumer fetches batches
        first, second = second, await loop.next()
    proxy.lose_replies = True
    acknowledging = asyncio.ensure_future(first.ack())
    await dropped(proxy, b'{"error":""}')
    results = asyncio.gather(acknowledging, second.ack())
    await dropped(proxy, b'{"error":', 3)  # the first call has timed out
    reconnect(proxy)
    assert list(await results) == [True, True]
    await loop.leave()


async def test_repeated_nack(proxy: Proxy, sdk: Driver, other: mq9.Client) -> None:
    """F5: after a `nack` has failed, the next one reaches the broker."""
    box = await other.mailbox_create(ttl_s=600)
    await other.send(box, "job")
    client = await sdk.connect(proxy.url, **HASTY)
    loop = await client.consume(box, group_name="g", auto_ack=False, ack_wait_s=600)
    message = await loop.next()
    proxy.lose_requests = True
    with pytest.raises(DriverError, match="TIMEOUT"):
        await message.nack(delay_s=0)
    proxy.lose_requests = False  # the connection stays, so the lease does not end by itself
    await answered(lambda: message.nack(delay_s=0))
    with pytest.raises(mq9.DeliveryLost):
        await other.ack(box, "g", message.msg_id, fence=message.fence, outcome="working")
    await loop.leave()


@pytest.mark.parametrize("count", [0, 1001])
async def test_sends_belong_to_one_request(client: Any, box: str, count: int) -> None:
    """F6: without ids nothing would be sent, and with too many ids only some would be acknowledged with the outputs."""
    with pytest.raises(DriverError, match="needs 1 to 1000 ids"):
        await client.ack(
            box,
            "g",
            list(range(1, count + 1)),
            fence="1",
            sends=[{"to": box, "payload": "x", "headers": {}}],
        )


async def test_lost_request_of_a_removal(proxy: Proxy, sdk: Driver, other: mq9.Client) -> None:
    """T8: "the mailbox does not exist" is no success if the address is not complete. The agent key completes it."""
    client, private = await sdk.connect(proxy.url, **PATIENT), await other.mailbox_create(ttl_s=600)
    await other.send(private, "stays")
    async with other.agent(f"removed.{uuid4().hex}") as agent:
        address = str(agent.address)
    proxy.lose_requests = True
    results = asyncio.gather(
        client.delete(private.send_address, 1),
        client.mailbox_remove(address),
        return_exceptions=True,
    )
    await dropped(proxy, b"$mq9.AI.", 2)
    reconnect(proxy)
    assert [getattr(result, "code", result) for result in await results] == [
        "MAILBOX_NOT_FOUND",
        None,
    ]
    with pytest.raises(mq9.NotFound):
        await other.mailbox_info(address)


async def test_lost_reply_of_a_removal(proxy: Proxy, sdk: Driver, other: mq9.Client) -> None:
    """T5: the first attempt has removed the mailbox."""
    client, box = (
        await sdk.connect(proxy.url, **PATIENT),
        await other.mailbox_create(f"removed.{uuid4().hex}"),
    )
    proxy.lose_replies = True
    removing = asyncio.ensure_future(client.mailbox_remove(box))
    await dropped(proxy, b'{"error":""')
    reconnect(proxy)
    await removing


@pytest.mark.long
@pytest.mark.parametrize("is_worker", [False, True])
async def test_drain_without_a_reply(
    proxy: Proxy, sdk: Driver, other: mq9.Client, tmp_path: Path, is_worker: bool
) -> None:
    """L4: `drain` ends although the last acknowledgement is lost, and the log says so."""
    box, log = await other.mailbox_create(ttl_s=600), tmp_path / "log"
    await other.send(box, "job")
    driver = Driver(
        sdk.language,
        ["sh", "-c", 'MQ9_DRIVER_LOG=1 exec "$@" 2>"$0"', str(log), *driver_command(sdk.language)],
    )
    driver.attach()
    try:
        client = await driver.connect(proxy.url, **{**PATIENT, "timeout_s": 4})
        run = await (
            (await client.work(box, max_wait_s=0.1)).event("run")
            if is_worker
            else client.receive(box)
        )
        proxy.lose_requests = True
        if is_worker:
            await run.finish(None)
        await client.drain(timeout_s=10)
    finally:
        await asyncio.to_thread(driver.close)
    assert re.search("may come again|may get them again|when its lease expires", log.read_text())
