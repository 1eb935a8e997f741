"""The clients for Go and JavaScript do not use the WebSocket transport of a NATS library."""

import asyncio
import base64
import hashlib
import os
import re
import socket
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from sdk.conformance.document_programs import source
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sdks import driver_command, trusting_driver
from tests.conftest import MakeServer
from tests.support.certificates import Authority
from tests.support.ports import free_ports

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

ACCEPT_SUFFIX = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455
FAILING_PROGRAM = """
import { connect } from "mq9";
await connect(process.argv[1], { timeoutMs: 2000 }).catch(({ text }) => console.log(text));
"""


@pytest.fixture(params=["js", "go"])
def language(request: pytest.FixtureRequest) -> str:
    """A fixture may build the driver for longer than a test may run."""
    driver_command(request.param)
    return str(request.param)


async def test_frames_and_reconnect(
    language: str, start_server: MakeServer, tmp_path: Path
) -> None:
    """The size of a frame has three encodings."""
    authority = Authority(tmp_path)
    pair = authority.issue("broker", hosts=("127.0.0.1",))
    server = start_server(
        ws_port=free_ports(1)[0], token="right", tls_cert=str(pair.cert), tls_key=str(pair.key)
    )
    payloads = [os.urandom(size) for size in (1, 1000, 300_000)]
    with closing(await trusting_driver(language, authority.cert, tmp_path)) as driver:
        with pytest.raises(DriverError, match="FORBIDDEN"):
            await driver.connect(str(server.websocket_url), token="wrong")
        client = await driver.connect(str(server.websocket_url), token="right", timeout_s=30)
        box = (await client.mailbox_create()).address
        for payload in payloads:
            await client.send(box, payload)
        await asyncio.to_thread(server.kill)
        await asyncio.to_thread(server.start)
        assert [(await client.receive(box)).payload for _ in payloads] == payloads
        await driver.close_clients()


@pytest.mark.parametrize("language", ["js"], indirect=True)
async def test_wss_with_a_ca_file(language: str, start_server: MakeServer, tmp_path: Path) -> None:
    """The WebSocket of a runtime accepts no certificates, so the client must use another one."""
    authority = Authority(tmp_path)
    pair = authority.issue("broker", hosts=("127.0.0.1",))
    server = start_server(ws_port=free_ports(1)[0], tls_cert=str(pair.cert), tls_key=str(pair.key))
    with closing(Driver(language, driver_command(language))) as driver:
        driver.attach()
        with pytest.raises(DriverError, match="certificate"):
            await driver.connect(str(server.websocket_url))
        client = await driver.connect(str(server.websocket_url), tls_ca=str(authority.cert))
        box = (await client.mailbox_create()).address
        payloads = [os.urandom(900_000) for _ in range(4)]  # more than a link leaves unsent
        await asyncio.gather(*(client.send(box, payload) for payload in payloads))
        assert {(await client.receive(box)).payload for _ in payloads} == set(payloads)
        await driver.close_clients()


@pytest.mark.parametrize("language", ["js"], indirect=True)
async def test_refused_connection_names_its_cause(language: str) -> None:
    """The WebSocket of Node.js has the same empty error for all causes."""
    with closing(Driver(language, driver_command(language))) as driver:
        driver.attach()
        with pytest.raises(DriverError, match="connection refused"):
            await driver.connect(f"ws://127.0.0.1:{free_ports(1)[0]}")


@pytest.mark.parametrize("language", ["js"], indirect=True)
def test_silent_peer_does_not_keep_the_program_alive(language: str) -> None:
    """The WebSocket of Node.js keeps its socket until the peer answers the closing frame."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        url = f"ws://127.0.0.1:{listener.getsockname()[1]}"
        command = ["node", "--input-type=module", "-e", FAILING_PROGRAM, url]
        with (
            subprocess.Popen(command, cwd=source(language), stdout=subprocess.PIPE) as program,
            listener.accept()[0] as peer,
        ):
            (key,) = re.findall(rb"(?i)sec-websocket-key: (\S+)", peer.recv(4096))
            digest = hashlib.sha1(key + ACCEPT_SUFFIX, usedforsecurity=False).digest()
            peer.sendall(
                b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
                b"Sec-WebSocket-Accept: %s\r\n\r\n" % base64.b64encode(digest)
            )
            assert b"cannot connect" in program.communicate(timeout=20)[0]
