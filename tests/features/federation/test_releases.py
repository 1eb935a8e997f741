"""A server with the outbox of release 0.8, which has one queue, and a peer that still runs it."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

import mq9
from tests.conftest import MakeServer
from tests.features.federation.linked_servers import (
    PATIENCE_S,
    TOKEN,
    eu_settings,
    status_when,
    us_settings,
)
from tests.support.releases import BY_NAME, packages_of, running_in
from tests.support.server import COMMAND, ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(600)]


async def send(server: ServerProcess, address: str, letters: str) -> None:
    """Send a large message for each letter. Capitals are critical."""
    async with mq9.connect(server.url, token=TOKEN, timeout_s=60) as client:
        for letter in letters:
            priority = "critical" if letter.isupper() else "normal"
            await client.send(address, letter.encode() * 30_000, priority=priority)


async def letters_in(client: mq9.Client, address: str) -> str:
    messages = sorted(await client.query(address), key=lambda message: message.msg_id)
    return "".join(chr(message.payload[0]) for message in messages)


async def peers(server: ServerProcess, *options: str) -> str:
    command = [sys.executable, "-m", "mq9.cli", "peers", "--server", server.url, "--token", TOKEN]
    output = await asyncio.to_thread(subprocess.check_output, [*command, *options], text=True)
    return str(output)


async def test_old_outbox_reaches_an_old_peer(make_server: MakeServer, tmp_path: Path) -> None:
    old = [*running_in(packages_of(BY_NAME["0.8"], tmp_path / "old")), *COMMAND]
    eu = make_server(command=old, max_mailbox_messages=5, **eu_settings(tmp_path))
    us = make_server(command=old, cluster_name="us", peers="eu", token=TOKEN, embedding="none")
    await send(us.start(PATIENCE_S), "box@eu", "aAb")
    await send(eu.start(PATIENCE_S), "box@us", "cC")
    async with mq9.connect(us.url, token=TOKEN, timeout_s=60) as here:
        await here.mailbox_create("box")
    us.stop()
    us.command = COMMAND
    await send(us.start(PATIENCE_S), "box@eu", "Bcde")
    us.stop()
    us.values |= us_settings(eu.url)
    async with mq9.connect(eu.url, token=TOKEN, timeout_s=60) as there:
        await there.mailbox_create("box")
        async with mq9.connect(us.start(PATIENCE_S).url, token=TOKEN, timeout_s=60) as here:
            await status_when(here, lambda status: status["waiting_messages"] == 2)
            await status_when(here, lambda status: "blocked" in status and status["received"] == 2)
            assert await letters_in(here, "box") == "cC"
        assert await letters_in(there, "box") == "aAbBc"
    assert "box@eu: 2 waiting (MAILBOX_FULL)" in await peers(us)
    assert await peers(us, "--purge", "box@eu") == "removed 2 messages\n"
