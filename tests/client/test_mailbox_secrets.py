"""The steps of docs/reference/security.md replace the secrets of a mailbox, and no task fails."""

import asyncio
import uuid

import pytest

import mq9
from mq9.protocol.agent_names import owner_token

pytestmark = pytest.mark.anyio

DEADLINE_S = 30  # only a failing test reaches it


async def test_owner_token_rotates_with_its_address(client):
    old = await client.mailbox_create()
    await client.send(old.send_address, "before")

    new = await client.mailbox_create()
    await client.send(old.send_address, "from a late sender")
    await client.send(new.send_address, "after")

    texts = [each.text for box in (old, new) for each in await client.query(box)]
    assert texts == ["before", "from a late sender", "after"]
    await client.mailbox_remove(old)
    old_token = old.partition("~")[2]
    for address in (old, f"{new.send_address}~{old_token}"):
        with pytest.raises(mq9.NotFound):
            await client.query(address)
    await client.mailbox_remove(new)


@pytest.mark.slow
async def test_agent_key_rotates_with_the_name(client, shared_server):
    name = f"Zebra {uuid.uuid4().hex[:8]}"
    async with (
        asyncio.timeout(DEADLINE_S),
        mq9.connect(shared_server.url) as old_program,
        mq9.connect(shared_server.url) as new_program,
        new_program.agent(f"{name} 2", key="new key") as new,
    ):
        async with old_program.agent(name, key="old key") as old:
            await client.send(name, "from a late sender")
            await client.send(f"{name} 2", "after")
            assert (await old.receive()).text == "from a late sender"
        await old_program.mailbox_remove(old.address)

        assert (await new.receive()).text == "after"
        for address in (old.address, new.address):
            with pytest.raises(mq9.NotFound):
                await client.query(f"{address}~{owner_token('old key', address)}")
