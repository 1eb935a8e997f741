"""The connection breaks while the reply to a FETCH is on its way."""

import asyncio

import pytest

import mq9
from tests.client.proxy import Proxy
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


async def test_worker_gets_the_message_of_a_lost_reply(shared_server: ServerProcess) -> None:
    """At once: otherwise the message waits until its lease ends, and that is its second delivery."""
    async with (
        Proxy(shared_server.port) as proxy,
        mq9.connect(shared_server.url) as observer,
        mq9.connect(proxy.url, timeout_s=30, reconnect_delay_s=0.02) as client,
    ):
        mailbox = await observer.mailbox_create()
        await client.fetch(mailbox, group_name="g", max_wait_s=0)  # connects, and creates the group
        await observer.send(mailbox, "job")
        proxy.lose_replies = True
        fetching = asyncio.create_task(
            client.fetch(mailbox, group_name="g", fence=True, hold=True, max_wait_s=30)
        )
        while not (await observer.mailbox_info(mailbox)).groups[0].unacked:
            pass
        proxy.lose_replies = False
        proxy.cut()
        assert [(message.text, message.deliveries) for message in await fetching] == [("job", 1)]
        await observer.mailbox_remove(mailbox)
