"""The archive with s3s-fs, an S3 server that checks credentials."""

import json
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import boto3
import pytest
from botocore.config import Config

from tests.conftest import MakeServer
from tests.interop.programs import S3S, prepare
from tests.support.ports import free_ports
from tests.support.raw import RawClient, publication
from tests.support.server import ServerProcess

BUCKET: Final = "archive"
KEY, SECRET = "mq9", "correct"
MESSAGES: Final = 1000
INFO: Final = b"$mq9.AI.MAILBOX.INFO.box"


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A client of a server with an empty bucket. The environment contains the address and the credentials."""
    command = prepare(S3S)
    (port,) = free_ports(1)
    folder = tmp_path / "s3"
    folder.mkdir()
    environment = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
    }
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    arguments = [
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
        "--access-key",
        KEY,
        "--secret-key",
        SECRET,
        str(folder),
    ]
    server = subprocess.Popen(
        [*command, *arguments], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        # A new session, because boto3 remembers the credentials of the first one in the process.
        client: Any = boto3.Session().client(
            "s3", config=Config(retries={"total_max_attempts": 10})
        )
        client.create_bucket(Bucket=BUCKET)  # repeated until the server has started
        yield client
        client.close()
    finally:
        server.terminate()
        server.wait()


def _wait_until_smaller(client: RawClient, size: int) -> None:
    while client.call(INFO, {})["bytes"] >= size:
        pass


def _problem(server: ServerProcess) -> str:
    with urllib.request.urlopen(f"{server.monitor_url}/backlogz") as reply:  # noqa: S310  # our own server
        return str(json.load(reply)["problem"])


@pytest.mark.interop
@pytest.mark.long  # cargo needs five minutes to build the server
def test_archive_waits_for_correct_credentials(
    make_server: MakeServer, s3: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With wrong ones, everything stays on the disk, and the monitoring pages show the problem."""
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    server = make_server(
        archive=f"s3://{BUCKET}/mq9",
        archive_after_s=0,
        archive_upload_after_s=0,
        archive_block=100,
        monitor_port=0,
    )
    client = server.start().raw()
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box", "storage": "archive"})
    client.send(
        b"".join(
            publication(b"$mq9.AI.MSG.SEND.box", b"message %d" % number)
            for number in range(MESSAGES)
        )
    )
    while "the archive cannot be used" not in _problem(server):
        pass
    assert "SignatureDoesNotMatch" in server.log
    query = {"limit": MESSAGES, "encoding": "text"}
    before = client.call(b"$mq9.AI.MSG.QUERY.box", query)
    assert len(before["messages"]) == MESSAGES
    assert "Contents" not in s3.list_objects_v2(Bucket=BUCKET)
    size = client.call(INFO, {})["bytes"]
    server.close_clients()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    client = server.restart().raw()
    _wait_until_smaller(client, size)
    while s3.list_objects_v2(Bucket=BUCKET)["KeyCount"] < MESSAGES // 100:
        pass
    assert client.call(b"$mq9.AI.MSG.QUERY.box", query) == before
    assert not _problem(server)
