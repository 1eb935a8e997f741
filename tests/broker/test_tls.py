"""TLS: INFO in clear text, then the handshake; accepted versions and certificates; misbehaving clients."""

import socket
import ssl
import struct
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import nats
import pytest

from broker_node.clients.connection import Timing
from broker_node.clients.tls import server_certificates
from mq9.common.config.settings import Settings
from mq9.errors import RequestError
from tests.broker.conftest import Host
from tests.broker.hosted import HOST, LOOPS, Hosted
from tests.support.certificates import Authority, Pair, client_context
from tests.support.raw import Closed, RawClient


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"), "trusted")


@pytest.fixture(scope="module")
def stranger(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("stranger"), "unknown")


@pytest.fixture(scope="module")
def server_pair(authority: Authority) -> Pair:
    return authority.issue("server")


def _files(pair: Pair, authority: Authority | None = None) -> dict[str, Any]:
    values: dict[str, Any] = {"tls_cert": str(pair.cert), "tls_key": str(pair.key)}
    if authority is not None:
        values |= {"tls_ca": str(authority.cert), "tls_verify": True}
    return values


def _secure(hosted: Hosted, context: ssl.SSLContext) -> RawClient:
    client = hosted.dial()
    client.start_tls(context, "localhost")
    return client


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_current_tls_versions_are_accepted(
    host: Host, authority: Authority, server_pair: Pair, version: ssl.TLSVersion, loop: str
) -> None:
    hosted = host(loop_factory=LOOPS[loop], monitor_port=0, **_files(server_pair))
    context = client_context(authority)
    context.minimum_version = context.maximum_version = version
    client = hosted.dial()
    assert client.info["tls_required"] is True
    assert "tls_verify" not in client.info
    client.start_tls(context, "localhost")
    client.connect()
    client.sub(b"a")
    big = bytes(range(256)) * 3000  # many TLS records, both ways
    for _ in range(5):
        client.pub(b"a", big)
    assert [frame.payload for frame in client.flush()] == [big] * 5
    session = hosted.on_loop(lambda: next(iter(hosted.server.clients.sessions.values())))
    assert hosted.on_loop(session.link.tls_info) == (
        client.socket.version(),
        client.socket.cipher()[0],
    )  # type: ignore[attr-defined]


def test_info_is_repeated_inside_tls(host: Host, authority: Authority, server_pair: Pair) -> None:
    """As in nats-server. Without it, async-nats waits for its whole timeout, and learns of no other broker."""
    client = host(**_files(server_pair)).dial()
    client.start_tls(client_context(authority), "localhost")
    client.connect()
    assert client.frame().verb == b"INFO"


def test_old_tls_versions_are_rejected(host: Host, authority: Authority, server_pair: Pair) -> None:
    assert (
        server_certificates(Settings(**_files(server_pair))).latest().minimum_version
        == ssl.TLSVersion.TLSv1_2
    )  # type: ignore[union-attr]
    hosted = host(**_files(server_pair))
    context = client_context(authority)
    with pytest.warns(DeprecationWarning, match="TLSv1_1"):
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    context.set_ciphers("ALL:@SECLEVEL=0")
    with pytest.raises((ssl.SSLError, ConnectionError)):
        _secure(hosted, context)


def test_clear_text_after_info_gets_no_reply(host: Host, server_pair: Pair) -> None:
    hosted = host(**_files(server_pair))
    client = hosted.dial()
    client.send(b"CONNECT {}\r\nPING\r\n")
    assert _text_until_closed(client) == []


def _text_until_closed(client: RawClient) -> list[bytes]:
    """NATS replies that the client receives before the connection closes. A TLS alert is none."""
    replies: list[bytes] = []
    while True:
        try:
            data = client.socket.recv(4096)
        except ConnectionError:
            return replies
        if not data:
            return replies
        replies += [data] if b"PONG" in data or b"+OK" in data else []


CLIENTS: dict[str, Callable[[Authority, Authority], Pair | None]] = {
    "signed by the authority": lambda authority, stranger: authority.issue("client"),
    "none": lambda authority, stranger: None,
    "signed by another": lambda authority, stranger: stranger.issue("client"),
    "expired": lambda authority, stranger: authority.issue("late", days_left=-1),
}


@pytest.mark.parametrize("kind", CLIENTS)
@pytest.mark.parametrize("loop", LOOPS)
def test_only_valid_client_certificates_are_accepted(
    host: Host, authority: Authority, stranger: Authority, server_pair: Pair, kind: str, loop: str
) -> None:
    hosted = host(loop_factory=LOOPS[loop], **_files(server_pair, authority))
    pair = CLIENTS[kind](authority, stranger)
    client = hosted.dial()
    assert client.info["tls_verify"] is True
    if kind == "signed by the authority":
        client.start_tls(client_context(authority, pair), "localhost")
        client.connect()
        assert client.flush() == []
        return
    # With TLS 1.3, the client gets the error only after its side of the handshake is done.
    with pytest.raises((ssl.SSLError, ConnectionError, Closed)):
        _start_tls_and_connect(client, client_context(authority, pair))


def _start_tls_and_connect(client: RawClient, context: ssl.SSLContext) -> None:
    client.start_tls(context, "localhost")
    client.connect()


def test_client_certificate_does_not_replace_the_password(
    host: Host, authority: Authority, server_pair: Pair
) -> None:
    hosted = host(user="u", password="p", **_files(server_pair, authority))
    client = _secure(hosted, client_context(authority, authority.issue("client2")))
    client.send(b"CONNECT {}\r\n")
    while not hosted.on_loop(lambda: hosted.server.clients.traffic.auth_failures):
        pass
    hosted.pass_time(1)
    assert [frame.payload for frame in client.expect_closed()] == [b"'Authorization Violation'"]
    _secure(hosted, client_context(authority, authority.issue("client3"))).connect(
        user="u", **{"pass": "p"}
    )


def test_client_that_rejects_the_server_affects_no_other(
    host: Host, stranger: Authority, authority: Authority, server_pair: Pair
) -> None:
    hosted = host(**_files(server_pair))
    with pytest.raises(ssl.SSLCertVerificationError):
        _secure(hosted, client_context(stranger))
    _secure(hosted, client_context(authority)).connect()


def test_unfinished_handshake_is_aborted(
    host: Host, authority: Authority, server_pair: Pair
) -> None:
    hosted = host(timing=Timing(tick_s=1e6, handshake_s=0.2), **_files(server_pair))
    silent, half = hosted.dial(), hosted.dial()
    half.send(bytes.fromhex("16030100fa"))  # the beginning of a ClientHello
    for client in (silent, half):
        assert _text_until_closed(client) == []
    good = _secure(hosted, client_context(authority))
    good.connect()
    while hosted.on_loop(lambda: len(hosted.server.clients.sessions)) > 1:
        good.flush()


@pytest.mark.parametrize("loop", LOOPS)
def test_reset_during_the_handshake_leaves_no_session(
    host: Host, server_pair: Pair, loop: str
) -> None:
    hosted = host(loop_factory=LOOPS[loop], **_files(server_pair))
    client = hosted.dial()
    client.send(bytes.fromhex("16030100fa"))
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()
    while hosted.on_loop(lambda: len(hosted.server.clients.sessions)):
        pass


@pytest.mark.parametrize("loop", LOOPS)
def test_new_client_replaces_an_unfinished_handshake(
    host: Host, authority: Authority, server_pair: Pair, loop: str
) -> None:
    hosted = host(loop_factory=LOOPS[loop], max_connections=1, **_files(server_pair))
    silent = hosted.dial()
    good = _secure(hosted, client_context(authority))
    good.connect()
    assert silent.expect_closed() == []
    while hosted.on_loop(lambda: len(hosted.server.clients.closing)):
        good.flush()


@pytest.mark.parametrize("loop", LOOPS)
def test_silent_handshakes_on_the_wss_port_do_not_prevent_logins(
    host: Host, authority: Authority, server_pair: Pair, loop: str
) -> None:
    """The broker did not count them, so they could use up its file descriptors."""
    hosted = host(loop_factory=LOOPS[loop], max_connections=2, ws_port=0, **_files(server_pair))
    first = _secure(hosted, client_context(authority))
    first.connect()
    with ExitStack() as stack:
        silent = [
            stack.enter_context(RawClient(HOST, hosted.server.ws_port, read_info=False))
            for _ in range(3)
        ]
        assert [client.expect_closed() for client in silent[:2]] == [[], []]
        _secure(hosted, client_context(authority)).connect()
        assert silent[2].expect_closed() == []
        late = stack.enter_context(RawClient(HOST, hosted.server.ws_port, read_info=False))
        assert late.expect_closed() == []  # authenticated clients have all places
    assert first.flush() == []
    assert hosted.on_loop(lambda: len(hosted.server.clients.handshakes)) == 0


def test_silent_connection_to_the_wss_port_is_closed(host: Host, server_pair: Pair) -> None:
    hosted = host(timing=Timing(tick_s=1e6, handshake_s=0.2), ws_port=0, **_files(server_pair))
    with RawClient(HOST, hosted.server.ws_port, read_info=False) as client:
        assert client.expect_closed() == []


def test_client_without_connect_after_tls_gets_a_timeout(
    host: Host, authority: Authority, server_pair: Pair
) -> None:
    hosted = host(**_files(server_pair))
    client = _secure(hosted, client_context(authority))
    session = hosted.on_loop(lambda: next(iter(hosted.server.clients.sessions.values())))
    while not hosted.on_loop(session.link.tls_info):
        pass
    hosted.pass_time(2.1)
    assert [frame.payload for frame in client.expect_closed()] == [b"'Authentication Timeout'"]


@pytest.mark.parametrize("loop", LOOPS)
def test_slow_consumer_with_tls_is_closed(
    host: Host, authority: Authority, server_pair: Pair, loop: str
) -> None:
    hosted = host(max_pending=1 << 20, loop_factory=LOOPS[loop], **_files(server_pair))
    slow, sender = (_secure(hosted, client_context(authority)) for _ in range(2))
    slow.connect()
    sender.connect()
    slow.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 * 1024)
    slow.sub(b"flood")
    slow.flush()
    manager = hosted.server.clients
    for _ in range(400):
        sender.send((b"PUB flood 1024\r\n" + b"x" * 1024 + b"\r\n") * 100)
        sender.flush()
        if hosted.on_loop(lambda: manager.traffic.slow_consumers):
            break
    assert hosted.on_loop(lambda: (manager.traffic.slow_consumers, len(manager.sessions))) == (1, 1)


@pytest.mark.parametrize(
    "values",
    [
        {"tls_key": "k"},
        {"tls_ca": "c"},
        {"tls_verify": True},
        {"tls_cert": "c", "tls_key": "k", "tls_verify": True},
    ],
)
def test_contradicting_tls_settings_are_rejected(values: dict[str, Any]) -> None:
    with pytest.raises(RequestError, match="--tls-"):
        server_certificates(Settings(**values))


def test_start_error_names_an_unusable_certificate(
    make_server: Any, tmp_path: Path, server_pair: Pair
) -> None:
    for values in ({"tls_cert": str(tmp_path / "absent.pem")}, {"tls_cert": str(server_pair.key)}):
        failure = make_server(**values).start_error()
        assert failure.code == 1
        assert str(next(iter(values.values()))) in failure.log


@pytest.mark.anyio
async def test_nats_py_connects_with_a_certificate(
    start_server: Any, authority: Authority, server_pair: Pair
) -> None:
    server = start_server(**_files(server_pair, authority))
    context = client_context(authority, authority.issue("nats-py"))
    client = await nats.connect(
        f"tls://{HOST}:{server.port}", tls=context, tls_hostname="localhost"
    )
    assert (await client.request("$mq9.AI.MAILBOX.CREATE", b"{}")).data
    await client.close()
