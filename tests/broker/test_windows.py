"""Any NATS client can be a worker: it subscribes, and responds to each message."""

import asyncio

import nats
import pytest
from nats.aio.msg import Msg

from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


async def test_nats_py_works_in_a_window(shared_server: ServerProcess) -> None:
    client = await nats.connect(shared_server.url)
    await client.request("$mq9.AI.MAILBOX.CREATE", b'{"name":"nats.py.window"}')
    seen: list[tuple[bytes, str]] = []
    has_ended = asyncio.Event()

    async def work(msg: Msg) -> None:
        deliveries = (msg.headers or {})["mq9-deliveries"]
        seen.append((msg.data, deliveries))
        if msg.data == b"again" and deliveries == "1":
            await msg.nak()
        elif msg.data == b"slow":
            await msg.in_progress()
            await msg.ack()
        else:
            await msg.respond(b"")
        if msg.data == b"last":
            has_ended.set()

    inbox = client.new_inbox()
    await client.subscribe(inbox, cb=work)
    await client.publish(
        "$mq9.AI.MSG.FETCH.nats.py.window", b'{"group_name":"g","config":{"window":1}}', reply=inbox
    )
    for payload in (b"one", b"again", b"slow", b"last"):
        await client.request("$mq9.AI.MSG.SEND.nats.py.window", payload, timeout=30)
    async with asyncio.timeout(30):
        await has_ended.wait()
    assert seen == [(b"one", "1"), (b"again", "1"), (b"again", "2"), (b"slow", "1"), (b"last", "1")]
    await client.close()
