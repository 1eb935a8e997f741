"""The HTTPS certificate of the gateway is renewed while it runs."""

import asyncio
import signal
import ssl
from pathlib import Path

import pytest
from starlette.applications import Starlette

from mq9.integrations.a2a.http_server import HttpServer
from tests.meta.cluster import until
from tests.support.certificates import Authority, SecretVolume

pytestmark = pytest.mark.anyio


async def test_gateway_uses_a_renewed_certificate(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "authority")
    volume = SecretVolume(tmp_path / "tls", authority.issue("first"))
    server = HttpServer("127.0.0.1", 0, volume.files.cert, volume.files.key)
    running = asyncio.create_task(server.run(Starlette()))
    context = ssl.create_default_context(cafile=str(authority.cert))

    async def subject() -> str:
        _, writer = await asyncio.open_connection(
            "127.0.0.1", int(server.url.rpartition(":")[2]), ssl=context
        )
        name: str = writer.get_extra_info("peercert")["subject"][0][0][1]
        writer.transport.abort()
        return name

    assert await subject() == "first"
    volume.renew(authority.issue("second"))

    async def is_renewed() -> bool:
        return await subject() == "second"

    await until("the new certificate", is_renewed)
    signal.raise_signal(signal.SIGTERM)  # the server handles it
    await running
