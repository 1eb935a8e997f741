"""The host `::` accepts IPv6 and IPv4 on every port, and an IPv4 client keeps its usual address."""

import asyncio
import socket
from pathlib import Path

import pytest

from broker_node.process.client_ports import ClientPort, ClientPorts
from mq9.common.config.listeners import FOR_CLIENTS, METRICS, MONITOR
from tests.broker.conftest import Host
from tests.broker.hosted import HOST, TIMEOUT_S
from tests.meta.cluster import MetaCluster
from tests.support.extensions import needs


def has_ipv6_loopback() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


pytestmark = pytest.mark.skipif(not has_ipv6_loopback(), reason="this machine has no address ::1")


def connect_with_both_families(port: int) -> None:
    for address in (HOST, "::1"):
        socket.create_connection((address, port), TIMEOUT_S).close()


@pytest.mark.slow
@needs("protocols.mqtt")
@needs("protocols.amqp")
@needs("protocols.http")
@needs("protocols.kafka")
def test_each_port_of_a_broker_has_both_families(host: Host):
    listeners = (*FOR_CLIENTS, MONITOR, METRICS)
    settings = {each.port: 0 for each in listeners} | {each.host: "::" for each in listeners}
    hosted = host(token="secret", kafka_advertise="localhost:9092", **settings)
    server = hosted.server
    for port in (*server.ports.values(), server.monitor_port, server.metrics_port):
        connect_with_both_families(port)
    assert hosted.dial().info["client_ip"] == HOST


@pytest.mark.anyio
async def test_port_has_both_families_after_it_refused_clients():
    class Closing(asyncio.Protocol):
        def connection_made(self, transport):
            transport.close()

    ports = ClientPorts(reuse_port=False)
    port = await ports.bind(ClientPort(Closing, "::", 0, "--port"))
    try:
        await ports.accept()
        await ports.refuse()
        with pytest.raises(ConnectionRefusedError):
            connect_with_both_families(port)
        await ports.accept()
        for address in (HOST, "::1"):
            reader, writer = await asyncio.open_connection(address, port)
            assert await reader.read() == b""
            writer.close()
            await writer.wait_closed()
    finally:
        ports.close()


@pytest.mark.anyio
async def test_each_port_of_a_meta_node_has_both_families(tmp_path: Path):
    async with MetaCluster(tmp_path, 1, host="::", raft_host="::", token="t" * 32) as cluster:
        for port in (cluster.places["n0"].raft_port, cluster.places["n0"].api_port):
            connect_with_both_families(port)


def test_a2a_gateway_has_both_families():
    from mq9.integrations.a2a.http_server import HttpServer  # noqa: PLC0415  # only this test needs the extra `a2a`

    with HttpServer("::", 0)._socket as listener:
        connect_with_both_families(listener.getsockname()[1])
