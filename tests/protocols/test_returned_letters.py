"""The readers of each protocol pass a dead letter that returns to another group."""

import asyncio
from pathlib import Path

import pytest

import mq9
from mq9.cli.mailboxes.redrive import Redrive
from mq9.protocol.address import own_letters_address
from tests.protocols.speakers import SPEAKERS
from tests.protocols.test_each_to_each import TOKEN, _started
from tests.support.ports import free_ports
from tests.support.server import HOST

pytestmark = pytest.mark.slow


async def _fill(url: str, box: str) -> None:
    """Store an order, its letter that has returned to `billing`, and one more message."""
    async with mq9.connect(url, token=TOKEN) as client:
        await client.mailbox_create(box)
        await client.send(box, b"order", headers={"note": "first"})
        await client.fetch(box, group_name="billing", deliver="earliest")
        await client.ack(box, "billing", [1], outcome="dead")
        redrive = Redrive(client, own_letters_address(box))
        async for letter in redrive.read({1}):
            await redrive.send_back(letter)
        await client.send(box, b"next", headers={"note": "last"})
        assert len(await client.query(box)) == 3


def test_each_protocol_gets_the_message_once(tmp_path: Path) -> None:
    flags = [f"--{name}-port={free_ports(1)[0]}" for name in SPEAKERS]
    with _started(tmp_path, "server", "--port=0", "--monitor-port=-1", *flags) as [ports]:
        for name, reader in SPEAKERS.items():
            asyncio.run(_fill(f"nats://{HOST}:{ports['nats']}", name))
            letters = reader(ports[name], TOKEN).read(name, 2)
            assert [each.payload for each in letters] == [b"order", b"next"], name
