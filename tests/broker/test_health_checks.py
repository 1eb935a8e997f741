"""The health checks of load balancers pass on every port, and leave nothing in the log."""

import socket
import struct
from pathlib import Path

import pytest

from mq9.common.config.listeners import FOR_CLIENTS, METRICS, MONITOR
from mq9.common.net.proxy_header import V2
from tests.broker.conftest import Host
from tests.broker.hosted import HOST, TIMEOUT_S
from tests.support.certificates import Authority
from tests.support.extensions import needs

LOCAL_HEADER = V2 + b"\x20\x00\x00\x00"  # the connection is that of the load balancer itself
RESET_AT_CLOSE = struct.pack("ii", 1, 0)
LISTENERS = (*FOR_CLIENTS, MONITOR, METRICS)


def check_with_tcp(port: int, header: bytes) -> None:
    """One check that ends with a reset, and one that waits until the broker has closed too."""
    with socket.create_connection((HOST, port), TIMEOUT_S) as check:
        check.sendall(header)
        check.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_AT_CLOSE)
    with socket.create_connection((HOST, port), TIMEOUT_S) as check:
        check.sendall(header)
        check.shutdown(socket.SHUT_WR)
        while check.recv(4096):
            pass


@pytest.mark.slow
@needs("protocols.mqtt")
@needs("protocols.amqp")
@needs("protocols.http")
@needs("protocols.kafka")
@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize(
    ("networks", "header"),
    [("", b""), (HOST, b""), (HOST, LOCAL_HEADER)],
    ids=["direct", "balancer", "header"],
)
def test_tcp_checks_log_nothing(host: Host, caplog, tmp_path: Path, *, has_tls, networks, header):
    settings = {each.port: 0 for each in LISTENERS}
    if has_tls:
        pair = Authority(tmp_path).issue("server")
        settings |= {"tls_cert": str(pair.cert), "tls_key": str(pair.key)}
    server = host(proxy_networks=networks, **settings).server
    caplog.set_level("INFO")
    caplog.clear()
    for each in FOR_CLIENTS:
        check_with_tcp(server.ports[each.port], header)
    for port in (server.monitor_port, server.metrics_port):
        check_with_tcp(port, header)
    assert caplog.messages == []


@pytest.mark.parametrize(
    "pieces",
    [[], [LOCAL_HEADER], [LOCAL_HEADER[:5], LOCAL_HEADER[5:]], [b"PROXY UNKNOWN\r\n"]],
    ids=["no header", "version 2", "in pieces", "version 1"],
)
def test_http_check_may_have_a_proxy_header(host: Host, caplog, pieces):
    port = host(proxy_networks=HOST, monitor_port=0).server.monitor_port
    caplog.set_level("INFO")
    caplog.clear()
    with socket.create_connection((HOST, port), TIMEOUT_S) as check, check.makefile("rb") as reply:
        check.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for piece in (*pieces, b"GET /healthz HTTP/1.0\r\n\r\n"):
            check.sendall(piece)
        assert reply.readline() == b"HTTP/1.0 200 OK\r\n"
    assert caplog.messages == []
