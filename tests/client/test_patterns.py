"""A loop over all mailboxes of a pattern. The conformance suite tests workers."""

import asyncio
from secrets import token_hex

import pytest

import mq9
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow


@pytest.mark.anyio
async def test_loop_follows_mailboxes_that_come_and_go(shared_server: ServerProcess) -> None:
    base = token_hex(6)
    async with mq9.connect(shared_server.url) as client, client.consume(f"{base}.>") as consumer:
        messages = aiter(consumer)
        for name in "aba":
            waiting = asyncio.ensure_future(anext(messages))
            box = await client.mailbox_create(f"{base}.{name}", public=True)
            await client.send(box, name)
            message = await waiting
            assert (message.mail_address, message.text, await message.ack()) == (box, name, True)
            await client.mailbox_remove(box)
        await messages.aclose()
    assert (consumer.is_running, consumer.processed_count) == (False, 2)


def test_loop_acknowledges_in_each_mailbox(shared_server: ServerProcess) -> None:
    base = token_hex(6)
    with mq9.connect_sync(shared_server.url) as client:
        boxes = [client.mailbox_create(f"{base}.{name}", public=True) for name in "ab"]
        sent = [(box, client.send(box, "work")) for box in boxes for _ in range(20)]
        assert (
            sorted(
                (each.mail_address, each.msg_id)
                for each in client.consume(f"{base}.*", until_empty=True)
            )
            == sent
        )
        assert [group.lag for box in boxes for group in client.mailbox_info(box).groups] == [0, 0]
        with pytest.raises(mq9.RequestError, match="write a pattern"):
            list(client.consume("a.>.b"))
