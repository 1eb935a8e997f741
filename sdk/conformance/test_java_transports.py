"""The Java client has its own NATS connection."""

import os
from contextlib import closing
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from sdk.conformance import path_server
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sdks import driver_command
from tests.conftest import MakeServer
from tests.support.certificates import Authority

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(90, func_only=True)]

new_server = path_server.new_server


@pytest.fixture
def java() -> list[str]:
    return driver_command("java")


async def test_java_transports(java: list[str], start_server: MakeServer, tmp_path: Path) -> None:
    """WebSocket, tokens in URLs, and certificates of both sides."""
    authority = Authority(tmp_path)
    own, agent = authority.issue("broker", hosts=("127.0.0.1",)), authority.issue("agent")
    plain = start_server(ws_port=0, token="the token", embedding="none")
    secure = start_server(ws_port=0, tls_verify=True, embedding="none", **own.settings())
    websocket = str(plain.websocket_url)
    variables = [f"MQ9_URL={secure.url},{secure.websocket_url}", f"MQ9_TLS_CA={authority.cert}"]
    variables += [f"MQ9_TLS_CERT={agent.cert}", f"MQ9_TLS_KEY={agent.key}"]
    payload = os.urandom(300_000)  # more than one WebSocket message of the server
    with closing(Driver("java", ["env", *variables, *java])) as driver:
        driver.attach()
        for url in (
            websocket.replace("://", "://the%20token@"),
            secure.url,
            str(secure.websocket_url),
        ):
            client = await driver.connect(url, connect_timeout_s=20, timeout_s=20)
            box = (await client.mailbox_create()).address
            await client.send(box, payload)
            assert (await client.receive(box)).payload == payload
        with pytest.raises(DriverError, match="FORBIDDEN"):
            await driver.connect(websocket, token="wrong")
        with pytest.raises(DriverError, match="no TLS"):
            await driver.connect(websocket, token="the token", tls_first=True)
        await driver.close_clients()


async def test_java_sends_a_server_name_without_a_dot(
    java: list[str], new_server: path_server.NewServer, tmp_path: Path
) -> None:
    """A load balancer can select its certificate by SNI."""
    authority = Authority(tmp_path)
    context = authority.issue("balancer", hosts=("localhost",)).server_context()
    names: set[str | None] = set()
    context.sni_callback = lambda _socket, name, _context: names.add(name)
    url = f"tls://localhost:{(await new_server(context, is_tls_first=True)).port}"
    with closing(
        Driver("java", ["env", f"MQ9_URL={url}", f"MQ9_TLS_CA={authority.cert}", *java])
    ) as driver:
        driver.attach()
        await driver.connect(url, connect_timeout_s=20)
        await driver.close_clients()
    assert names == {"localhost"}


async def test_java_reads_traditional_keys(
    java: list[str], start_server: MakeServer, tmp_path: Path
) -> None:
    """The JDK has no reader for PKCS #1 and SEC 1. A key of another certificate is an error."""
    authority = Authority(tmp_path)
    own = authority.issue("broker", hosts=("127.0.0.1",))
    server = start_server(tls_verify=True, embedding="none", **own.settings())
    with closing(Driver("java", java)) as driver:
        driver.attach()
        for pair in (authority.issue("ec"), authority.issue("rsa", algorithm="rsa")):
            key = serialization.load_pem_private_key(pair.key.read_bytes(), None)
            text = key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.TraditionalOpenSSL,
                serialization.NoEncryption(),
            ).decode()
            pair.key.write_bytes(text.replace("\n", "\r\n").encode("utf-8-sig"))
            files = {"tls_ca": str(authority.cert), "tls_cert": str(pair.cert)}
            await driver.connect(server.url, **files, tls_key=str(pair.key), connect_timeout_s=20)
            with pytest.raises(DriverError, match="does not match the certificate"):
                await driver.connect(server.url, **files, tls_key=str(own.key))
        await driver.close_clients()
