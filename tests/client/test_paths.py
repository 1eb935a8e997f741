"""The paths of those connections that only the Python package opens. sdk/conformance has the rules for all clients."""

import asyncio
import json
import socket
from pathlib import Path
from typing import Any

import pytest

import mq9
from broker_node.cli.clusters.cluster_session import ClusterSession
from mq9.cli.common.other_ports import endpoints
from mq9.client.transport.direct import OPEN_AFTER, Direct
from sdk.conformance import path_server
from sdk.conformance.path_server import NewServer
from tests.cli.conftest import Cli
from tests.client.proxy import Proxy
from tests.client.server import MESSAGE, REPLY, ScriptedServer
from tests.conftest import MakeServer
from tests.support.certificates import Authority

pytestmark = pytest.mark.anyio

new_server = path_server.new_server


def test_unknown_mode_names_its_source(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MQ9_ANNOUNCED_SERVERS", "never")
    with pytest.raises(
        mq9.RequestError, match="MQ9_ANNOUNCED_SERVERS must be auto, follow or ignore, not 'never'"
    ):
        mq9.connect()
    with pytest.raises(mq9.RequestError, match="`announced_servers` must be"):
        mq9.connect(announced_servers="off")


async def test_reading_begins_after_a_failover() -> None:
    """Its connection has never seen the configured broker."""
    async with ScriptedServer(cluster="a") as second, ScriptedServer(cluster="a") as first:
        first.info["connect_urls"] = [first.address, second.address]
        async with mq9.connect(first.address) as client:
            await first.__aexit__(None, None, None)
            second.replies = [MESSAGE]
            assert (await client.receive("box", timeout_s=20)).text == "a"


async def test_stopping_broker_redirects_a_direct_client(new_server: NewServer) -> None:
    first, other = await new_server(ldm=True), await new_server()
    first.announce(other)
    first.rejection = "Lame Duck"
    with pytest.raises(mq9.UnavailableError, match="Lame Duck"):
        await mq9.connect(first.address)
    assert other.accepted == 0
    first.info["server_ip"] = "127.0.0.1"
    async with mq9.connect(first.address):
        assert len(other.logins) == 1


@pytest.mark.slow
async def test_name_with_hung_and_dead_ip_addresses(new_server: NewServer) -> None:
    """A port with a full backlog answers no packet."""
    hung, server = await new_server(), await new_server()
    hung.is_silent = True
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as dead,
        socket.create_connection(dead.getsockname()),
    ):
        addresses = [("127.0.0.1", hung.port), dead.getsockname(), ("127.0.0.1", server.port)]

        class Resolving(asyncio.SelectorEventLoop):
            async def getaddrinfo(self, *_: Any, **__: Any) -> Any:
                return [(socket.AF_INET, 0, 0, "", each) for each in addresses]

        def connect() -> None:
            client = mq9.connect("balancer.invalid")
            with asyncio.Runner(loop_factory=Resolving) as runner:
                runner.run(client.connect())
                runner.run(client.close())

        await asyncio.to_thread(connect)
    assert len(server.logins) == 1


async def reply_on_blocking_socket(client: mq9.Client) -> bytes | None:
    direct = Direct(client.channel.connection)
    try:
        return await asyncio.to_thread(
            lambda: [direct.request("$mq9.AI.MSG.SEND.a", b"", {}) for _ in range(OPEN_AFTER)][-1]
        )
    finally:
        direct.close()


async def test_blocking_socket_begins_with_tls(new_server: NewServer, tmp_path: Path) -> None:
    pair = Authority(tmp_path).issue("balancer")
    server = await new_server(pair.server_context(), is_tls_first=True)
    async with mq9.connect(server.address, tls_ca=str(pair.ca), tls_first=True) as client:
        assert await reply_on_blocking_socket(client) == REPLY


async def test_blocking_socket_checks_the_cluster(new_server: NewServer) -> None:
    first, second = await new_server(), await new_server()
    first.announce(first, second)
    async with mq9.connect(first.address) as client:
        first.stop()
        await client.mailbox_list()
        second.info["cluster"] = "theirs"
        assert await reply_on_blocking_socket(client) is None
        assert (second.accepted, len(second.logins)) == (2, 1)


@pytest.mark.slow
async def test_command_line_with_tls_first(new_server: NewServer, tmp_path: Path) -> None:
    pair = Authority(tmp_path).issue("balancer")
    balancer, plain = await new_server(pair.server_context(), is_tls_first=True), await new_server()
    contexts = tmp_path / "nats" / "context"
    contexts.mkdir(parents=True)
    (contexts / "plain.json").write_text(json.dumps({"url": plain.address, "tls_first": True}))

    async def run(*options: str) -> Any:
        return await asyncio.to_thread(
            Cli(balancer.address), "send", "box", "x", *options, XDG_CONFIG_HOME=str(tmp_path)
        )

    assert (await run("--tls-ca", str(pair.ca))).code == 0
    assert "does not expect TLS first" in (await run("-s", plain.address, "--tls-first")).err
    assert "does not expect TLS first" in (await run("--context", "plain")).err
    assert "auto, follow or ignore" in (await run("--announced-servers", "no")).err


def test_cluster_token_takes_no_weaker_path() -> None:
    options: Any = {"server": "tls://a.invalid", "cluster_token": "secret"}
    with pytest.raises(mq9.RequestError, match="clear text"):
        ClusterSession(**options).client()
    assert ClusterSession(**options, cluster_tls_ca="ca.pem").addresses == ["a.invalid:9323"]
    assert ClusterSession(**options, meta="b.invalid:1").addresses == ["b.invalid:1"]


@pytest.mark.slow
@pytest.mark.parametrize("is_tls_first", [True, False])
async def test_monitor_port_of_a_silent_server(
    new_server: NewServer, tmp_path: Path, is_tls_first: bool
) -> None:
    server = await new_server(
        Authority(tmp_path).issue("a").server_context(), is_tls_first=is_tls_first, monitor_port=7
    )
    server.delay_s = 0 if is_tls_first else 0.35
    assert (
        await asyncio.to_thread(endpoints(f"tls://{server.address}")[0].monitor, 20)
        == "http://127.0.0.1:7"
    )


@pytest.mark.slow
async def test_errors_name_a_wrong_termination(start_server: MakeServer, tmp_path: Path) -> None:
    pair = Authority(tmp_path).issue("balancer")
    with pytest.raises(mq9.UnavailableError, match="the server has no TLS"):
        await mq9.connect(start_server(tls_terminated=True).url, tls_ca=str(pair.ca))
    secure = start_server(tls_cert=str(pair.cert), tls_key=str(pair.key))
    async with Proxy(secure.port, tls=pair.server_context()) as balancer:
        with pytest.raises(mq9.UnavailableError, match="must not require TLS again"):
            await mq9.connect(balancer.url, tls_ca=str(pair.ca))
