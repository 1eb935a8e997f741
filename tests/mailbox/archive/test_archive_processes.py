"""Servers that are killed while they archive messages, and upload them to an S3-compatible store."""

import random
from pathlib import Path
from typing import Final

import pytest

from broker_node.storage.verify import verify_directory
from tests.conftest import MakeServer
from tests.support.raw import RawClient, publication
from tests.support.server import ServerProcess

MESSAGES: Final = 4000
KILLS: Final = 6
PAGE: Final = 1000
INFO: Final = b"$mq9.AI.MAILBOX.INFO.box"


def _read_all(client: RawClient) -> list[str]:
    """The payloads of all messages."""
    payloads: list[str] = []
    while len(payloads) < MESSAGES:
        query = {"from_id": len(payloads) + 1, "limit": PAGE, "encoding": "text"}
        reply = client.call(b"$mq9.AI.MSG.QUERY.box", query)
        assert not reply["error"], reply
        assert reply["messages"], f"message {len(payloads) + 1} is missing"
        payloads += [message["payload"] for message in reply["messages"]]
    return payloads


def _fill(server: ServerProcess) -> list[str]:
    client = server.raw()
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box", "storage": "archive"})
    payloads = [f"message {number}" for number in range(MESSAGES)]
    client.send(
        b"".join(publication(b"$mq9.AI.MSG.SEND.box", payload.encode()) for payload in payloads)
    )
    client.call(INFO, {})
    return payloads


@pytest.mark.slow
def test_killed_server_loses_no_archived_message(make_server: MakeServer, s3_url: str) -> None:
    """It begins to archive and to upload immediately after each start."""
    server = make_server(archive=s3_url, archive_after_s=10**9).start()
    payloads = _fill(server)
    server.restart(archive_after_s=0, archive_upload_after_s=0, archive_block=25)
    rng = random.Random(3)
    sizes = []
    for _ in range(KILLS):
        client = server.raw()
        sizes += [client.call(INFO, {})["bytes"] for _ in range(rng.randrange(1, 100))]
        server.kill()
        server.close_clients()
        server.start()
    assert _read_all(server.raw()) == payloads
    assert server.raw().call(INFO, {})["messages"] == MESSAGES
    assert sizes[-1] < sizes[0], "nothing was archived"
    server.close_clients()
    server.stop()
    assert verify_directory(Path(server.data_dir)).ok
