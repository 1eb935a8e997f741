"""The stored outbox of release 0.8, which has one queue, and peers of earlier releases."""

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
    next_message,
    status_when,
    us_settings,
)
from tests.support.raw import RawClient
from tests.support.releases import BY_NAME, PREVIOUS, packages_of, running_in
from tests.support.server import COMMAND, ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(600)]


def send(server: ServerProcess, address: str, letters: str) -> None:
    """Send a large message for each letter, to a server of any release. Capitals are critical."""
    with RawClient("127.0.0.1", server.port, timeout_s=60) as client:
        client.connect(auth_token=TOKEN)
        for letter in letters:
            headers = {"mq9-priority": "critical" if letter.isupper() else "normal"}
            subject = f"$mq9.AI.MSG.SEND.{address}".encode()
            assert not client.call(subject, letter.encode() * 30_000, headers=headers)["error"]


async def letters_in(client: mq9.Client, address: str) -> str:
    messages = sorted(await client.query(address), key=lambda message: message.msg_id)
    return "".join(chr(message.payload[0]) for message in messages)


async def peers(server: ServerProcess, *options: str) -> str:
    command = [sys.executable, "-m", "mq9.cli", "peers", "--server", server.url, "--token", TOKEN]
    output = await asyncio.to_thread(subprocess.check_output, [*command, *options], text=True)
    return str(output)


async def test_old_outbox_reaches_the_previous_release(
    make_server: MakeServer, tmp_path: Path
) -> None:
    old = [*running_in(packages_of(BY_NAME["0.8"], tmp_path / "old")), *COMMAND]
    previous = [*running_in(packages_of(PREVIOUS, tmp_path / "previous")), *COMMAND]
    eu = make_server(command=previous, max_mailbox_messages=5, **eu_settings(tmp_path))
    us = make_server(command=old, cluster_name="us", peers="eu", token=TOKEN, embedding="none")
    send(us.start(PATIENCE_S), "box@eu", "aAb")
    send(eu.start(PATIENCE_S), "box@us", "cC")
    us.stop()
    us.command = COMMAND
    send(us.start(PATIENCE_S), "box@eu", "Bcde")
    async with mq9.connect(us.url, token=TOKEN, timeout_s=60) as here:
        await here.mailbox_create("box")
    us.stop()
    us.values |= us_settings(eu.url)
    async with mq9.connect(eu.url, token=TOKEN, timeout_s=60) as there:
        await there.mailbox_create("box")
        async with mq9.connect(us.start(PATIENCE_S).url, token=TOKEN, timeout_s=60) as here:
            await status_when(here, lambda status: status["waiting_messages"] == 2)
            await status_when(here, lambda status: "blocked" in status and status["received"] == 2)
            assert await letters_in(here, "box") == "Cc"
        assert await letters_in(there, "box") == "aAbBc"
    assert "box@eu: 2 waiting (MAILBOX_FULL)" in await peers(us)
    assert await peers(us, "--purge", "box@eu") == "removed 2 messages\n"


@pytest.mark.parametrize("old_name", ["eu", "us"], ids=["dialed", "dialing"])
async def test_messages_wait_for_a_peer_that_is_too_old(
    make_server: MakeServer, tmp_path: Path, old_name: str
) -> None:
    """Release 0.10 would ignore who may answer a question."""
    command = [*running_in(packages_of(BY_NAME["0.10"], tmp_path / "old")), *COMMAND]
    commands = {"eu": COMMAND, "us": COMMAND, old_name: command}
    eu = make_server(command=commands["eu"], **eu_settings(tmp_path)).start(PATIENCE_S)
    us = make_server(command=commands["us"], **us_settings(eu.url)).start(PATIENCE_S)
    old, new = (eu, us) if old_name == "eu" else (us, eu)
    with RawClient("127.0.0.1", old.port, timeout_s=60) as raw:  # `mq9.connect` refuses it.
        raw.connect(auth_token=TOKEN)
        assert not raw.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})["error"]
    send(new, f"box@{old_name}", "a")
    async with mq9.connect(new.url, token=TOKEN, timeout_s=60) as client:
        status = await status_when(client, lambda status: "release 0.10" in status["problem"])
        assert (status["connected"], status["waiting_messages"]) == (False, 1)
        assert "a link needs 0.11 or later" in await peers(new)
        old.command = COMMAND
        old.restart(port=old.port)
        await status_when(client, lambda status: status["connected"])
    async with mq9.connect(old.url, token=TOKEN, timeout_s=60) as upgraded:
        assert (await next_message(upgraded, "box")).payload == b"a" * 30_000
