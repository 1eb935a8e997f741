"""A server with a corrupt journal does not start, until `mq9 repair` has accepted the loss."""

import asyncio
import shlex
import subprocess
import sys

import nats
import pytest
from nats.js.api import StreamSource

import mq9
from broker_node.storage.journal import JOURNAL_FILE
from broker_node.storage.repair import corrupt_folders
from mq9.common.config.limits import LOST_IDS_MAX
from tests.conftest import MakeServer
from tests.meta.cluster import until
from tests.storage.corruption import flip_text


async def run(command: str) -> subprocess.CompletedProcess[str]:
    arguments = [sys.executable, "-m", "mq9.cli", *shlex.split(command)[1:]]
    return await asyncio.to_thread(
        subprocess.run, arguments, capture_output=True, text=True, check=False
    )


@pytest.mark.slow
@pytest.mark.anyio
async def test_server_names_the_loss_and_starts_after_repair(start_server: MakeServer) -> None:
    server = start_server()
    connection = await nats.connect(server.url, allow_reconnect=False)
    await connection.jetstream(timeout=30).add_stream(name="origin")
    await connection.jetstream(timeout=30).add_stream(name="copy", mirror=StreamSource("origin"))
    await connection.close()
    async with mq9.connect(server.url) as client:
        await client.mailbox_create("orders")
        for number in range(1, 21):
            await client.send("orders", f"order {number:02}")
    server.kill()
    flip_text(server.data_dir / JOURNAL_FILE, b"order 03")
    command = f"mq9 repair {server.data_dir} --lose-data"
    log = server.start_error().log
    assert "mailbox orders loses the messages 3 to 20" in log
    assert f"`{command}`" in log
    assert (await run(command.removesuffix(" --lose-data"))).returncode == 2
    result = await run(command)
    [folder] = corrupt_folders(server.data_dir)
    assert (result.returncode, str(folder) in result.stdout) == (0, True), result.stderr

    server.start()
    async with mq9.connect(server.url) as client:
        assert await client.send("orders", "new") == 21 + LOST_IDS_MAX
        messages = await client.fetch(
            "orders", group_name="readers", deliver="earliest", max_wait_s=0
        )
        assert [message.payload for message in messages] == [b"order 01", b"order 02", b"new"]
    connection = await nats.connect(server.url, allow_reconnect=False)
    streams = connection.jetstream(timeout=30)
    assert (await streams.publish("origin", b"new")).seq == 1 + LOST_IDS_MAX

    async def is_copied() -> bool:
        return (await streams.stream_info("copy")).state.messages == 1

    await until("the mirror to get the message", is_copied)
    await connection.close()
