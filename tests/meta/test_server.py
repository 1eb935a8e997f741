"""One meta node in this process: it releases its data and its ports, however it ends."""

import socket
from pathlib import Path

import anyio
import pytest

from meta_service.api.client import MetaClient
from meta_service.disk import Disk
from meta_service.server import Server
from meta_service.settings import MetaSettings
from mq9.common.base.clock import SystemClock

pytestmark = pytest.mark.anyio


def settings(directory: Path, port: int = 0) -> MetaSettings:
    return MetaSettings(port=port, raft_port=0, monitor_port=0, data_dir=str(directory), slots=4)


async def test_a_cancelled_server_releases_its_data(tmp_path: Path) -> None:
    server = Server(settings(tmp_path), SystemClock())
    ready = anyio.Event()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(server.run, ready.set)
        await ready.wait()
        async with MetaClient([f"127.0.0.1:{server.port}"]) as client:
            await client.view()
        tasks.cancel_scope.cancel()
    Disk(tmp_path).close()
    for port in (server.port, server.raft_port, server.monitor_port):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port))


async def test_a_failed_start_releases_the_data(tmp_path: Path) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        with pytest.raises(OSError, match="cannot listen"):
            await Server(settings(tmp_path, other.getsockname()[1]), SystemClock()).run(
                lambda: None
            )
    Disk(tmp_path).close()
