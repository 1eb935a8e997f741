"""How a NATS connection begins: PROXY headers and TLS-first, and what both sides learn of a mismatch."""

import asyncio
import base64
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
import websockets
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

import mq9
from broker_node.clients.arrival import NO_HEADER, UNEXPECTED_HEADER
from broker_node.clients.connection import Timing
from mq9.common.config.features import FEATURE_LEVEL
from mq9.common.config.settings import resolve
from mq9.nats.seeds import encoded
from tests.broker.conftest import Host
from tests.broker.handshakes import IPV4_ADDRESSES, v2
from tests.broker.hosted import HOST, LOOPS
from tests.support.certificates import Authority, client_context
from tests.support.nats_server import NatsServer
from tests.support.raw import Closed, RawClient

V1 = b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 4222\r\n"
MODES = ("plain", "after INFO", "first")
PATIENT = Timing(tick_s=1e6, handshake_s=20, proxy_greeting_s=20)
GREETS_AT_ONCE = Timing(tick_s=1e6, handshake_s=20, proxy_greeting_s=0.01, proxy_header_s=20)
Dial = Callable[..., RawClient]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def settings(authority: Authority) -> dict[str, dict[str, Any]]:
    """By mode."""
    pair = authority.issue("server")
    files = {"tls_cert": str(pair.cert), "tls_key": str(pair.key)}
    return {"plain": {}, "after INFO": files, "first": {**files, "tls_first": True}}


@pytest.fixture
def dial(host: Host, authority: Authority) -> Iterator[Dial]:
    """dial(port, mode, *pieces) sends the pieces, and then does everything before CONNECT."""

    def begin(port: int, mode: str, *pieces: bytes) -> RawClient:
        client = clients.enter_context(RawClient(HOST, port, read_info=False))
        for piece in pieces:
            client.send(piece)
        if mode == "first":
            client.start_tls(client_context(authority), "localhost")
        client.read_info()
        if mode == "after INFO":
            client.start_tls(client_context(authority), "localhost")
        return client

    with ExitStack() as clients:
        yield begin


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("mode", MODES)
def test_header_gives_the_client_its_address(
    host: Host, dial: Dial, settings: Any, mode: str, loop: str
) -> None:
    hosted = host(
        loop_factory=LOOPS[loop],
        timing=PATIENT,
        proxy_networks="10.0.0.0/8, localhost",
        **settings[mode],
    )
    longest = v2(0x21, 0x11, IPV4_ADDRESSES + b"\4\xff\xf0" + bytes(0xFFF0))
    for pieces in ([V1], [bytes([each]) for each in V1], [longest]):
        client = dial(hosted.port, mode, *pieces)
        client.connect()
        assert client.info["client_ip"] == "192.0.2.7"
    assert dial(hosted.port, mode, v2(0x20, 0)).info["client_ip"] == HOST


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    ("networks", "start", "cause"),
    [
        (HOST, b"", NO_HEADER),
        ("", V1, UNEXPECTED_HEADER),
        ("10.0.0.0/8", v2(0x21, 0x11, IPV4_ADDRESSES), UNEXPECTED_HEADER),
    ],
    ids=["missing", "off", "other network"],
)
def test_both_sides_learn_of_a_proxy_mismatch(
    host: Host,
    dial: Dial,
    settings: Any,
    caplog: pytest.LogCaptureFixture,
    *,
    mode: str,
    networks: str,
    start: bytes,
    cause: str,
) -> None:
    hosted = host(
        timing=Timing(tick_s=1e6, handshake_s=20, proxy_greeting_s=0.01),
        proxy_networks=networks,
        **settings[mode],
    )
    for _ in range(2):
        client = dial(hosted.port, mode, start)
        client.send(b"CONNECT {}\r\nPING\r\n")
        [refusal] = client.expect_closed()
        assert cause in str(refusal)
        assert client.info["client_ip"] == HOST
    assert [cause in each.message for each in caplog.records if each.levelname == "WARNING"] == [
        True
    ]


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize(
    ("networks", "address", "reply"), [(HOST, "192.0.2.7", "PONG"), ("", HOST, UNEXPECTED_HEADER)]
)
def test_header_precedes_websocket(
    host: Host,
    authority: Authority,
    settings: Any,
    *,
    has_tls: bool,
    networks: str,
    address: str,
    reply: str,
) -> None:
    hosted = host(
        timing=PATIENT,
        ws_port=0,
        proxy_networks=networks,
        **settings["after INFO" if has_tls else "plain"],
    )
    url, context = (
        ("wss://localhost", client_context(authority)) if has_tls else ("ws://localhost", None)
    )

    async def log_in(plain: socket.socket) -> None:
        async with websockets.connect(url, sock=plain, ssl=context) as client:
            info = await client.recv(decode=True)
            assert f'"client_ip":"{address}"' in info
            assert f'"mq9_level":{FEATURE_LEVEL},' in info
            await client.send(b'CONNECT {"verbose":false}\r\nPING\r\n')
            assert reply in await client.recv(decode=True)

    with socket.create_connection((HOST, hosted.server.ws_port)) as plain:
        plain.sendall(V1)
        asyncio.run(log_in(plain))


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("mode", ["plain", "after INFO", "fallback"])
def test_header_may_wait_for_the_first_bytes_of_the_client(
    host: Host, dial: Dial, settings: Any, authority: Authority, *, mode: str, loop: str
) -> None:
    """As with the Network Load Balancer of AWS. The client gets one INFO, and its real address."""
    fallback = {**settings["first"], "tls_first_fallback_s": 0.01}
    hosted = host(
        loop_factory=LOOPS[loop],
        timing=GREETS_AT_ONCE,
        proxy_networks=HOST,
        **settings.get(mode, fallback),
    )
    hosted.server.clients.info["connect_urls"] = ["other:4222"]
    client = dial(hosted.port, "plain")
    assert "connect_urls" not in client.info
    assert client.info["mq9_level"] == FEATURE_LEVEL
    assert not hosted.server.clients.sessions
    for piece in (V1[:9], V1[9:]):
        client.send(piece)
    if mode != "plain":
        client.start_tls(client_context(authority), "localhost")
    client.connect()
    [session] = hosted.server.clients.sessions.values()
    assert (session.id, session.address) == (client.info["client_id"], "192.0.2.7")


def test_late_header_keeps_the_nonce_and_the_grants(host: Host, dial: Dial, tmp_path: Path) -> None:
    key = Ed25519PrivateKey.generate()
    public_key = encoded(bytes([20 << 3]) + key.public_key().public_bytes_raw())  # 20: a user
    access = tmp_path / "access"
    access.write_text(f"user anna nkey={public_key}\nanna may manage > from=192.0.2.7\n")
    hosted = host(timing=GREETS_AT_ONCE, proxy_networks=HOST, access_file=str(access))
    for header, code in ((V1, None), (V1.replace(b".7", b".8"), "FORBIDDEN")):
        client = dial(hosted.port, "plain")
        client.send(header)
        signature = base64.urlsafe_b64encode(key.sign(client.info["nonce"].encode()))
        client.connect(nkey=public_key, sig=signature.decode().rstrip("="))
        assert client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"}).get("code") == code


def test_silent_balancer_is_closed_without_a_warning(
    host: Host, dial: Dial, caplog: pytest.LogCaptureFixture
) -> None:
    timing = Timing(tick_s=1e6, proxy_greeting_s=0.01, proxy_header_s=0.01)
    hosted = host(timing=timing, proxy_networks=HOST)
    assert dial(hosted.port, "plain").expect_closed() == []
    assert not hosted.on_loop(lambda: len(hosted.server.clients.handshakes))
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


def test_second_header_cannot_replace_the_first(host: Host, dial: Dial) -> None:
    client = dial(
        host(timing=PATIENT, proxy_networks=HOST).port,
        "plain",
        V1 + V1.replace(b".7", b".8") + b"CONNECT {}\r\n",
    )
    assert client.info["client_ip"] == "192.0.2.7"
    assert "two PROXY headers" in str(client.expect_closed())


def test_malformed_header_is_logged_and_a_check_is_not(
    host: Host, dial: Dial, caplog: pytest.LogCaptureFixture
) -> None:
    hosted = host(timing=PATIENT, proxy_networks=HOST)
    hosted.dial(read_info=False).close()
    with pytest.raises(Closed):
        dial(hosted.port, "plain", V1.replace(b"5000", b"70000"))
    assert [
        "port is above" in each.message for each in caplog.records if each.levelname == "WARNING"
    ] == [True]


def test_only_direct_clients_learn_other_addresses(host: Host, dial: Dial) -> None:
    hosted = host(timing=PATIENT, proxy_networks=HOST, tls_terminated=True)
    hosted.server.clients.info["connect_urls"] = ["other:4222"]
    direct, proxied = hosted.dial(source="127.0.0.2"), dial(hosted.port, "plain", V1)
    fields = ("connect_urls", "client_port", "server_ip", "tls_available")
    assert [direct.info.get(each) for each in fields] == [
        ["other:4222"],
        direct.socket.getsockname()[1],
        HOST,
        None,
    ]
    assert [proxied.info.get(each) for each in fields] == [None, None, None, True]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "values", "accepted"),
    [
        ("false", {}, ["after INFO"]),
        ("true", {"tls_first": True}, ["first"]),
        ('"1s"', {"tls_first": True, "tls_first_fallback_s": 1.0}, ["after INFO", "first"]),
    ],
)
def test_tls_first_equals_that_of_nats_server(
    host: Host,
    dial: Dial,
    settings: Any,
    tmp_path: Path,
    *,
    option: str,
    values: dict[str, Any],
    accepted: list[str],
) -> None:
    def outcomes(port: int) -> dict[str, object]:
        found = {}
        for mode in MODES[1:]:
            # the last one: an error in place of INFO
            with suppress(OSError, Closed, AssertionError):
                client = dial(port, mode)
                client.connect()
                found[mode] = {
                    name: value for name, value in client.info.items() if name.startswith("tls_")
                }
        return found

    files, config = settings["after INFO"], tmp_path / "nats.conf"
    config.write_text(
        f'tls {{ cert_file: "{files["tls_cert"]}", key_file: "{files["tls_key"]}", handshake_first: {option} }}'
    )
    oracle = NatsServer(tmp_path, "-c", str(config)).start()
    try:
        expected = outcomes(oracle.port)
    finally:
        oracle.stop()
    assert list(expected) == accepted
    assert outcomes(host(**files, **values).port) == expected


def test_client_without_tls_learns_of_tls_first(
    host: Host, settings: Any, caplog: pytest.LogCaptureFixture
) -> None:
    hosted = host(timing=Timing(tick_s=1e6, handshake_s=0.02), **settings["first"])

    async def connect() -> None:
        await mq9.connect(f"nats://{HOST}:{hosted.port}")

    with pytest.raises(mq9.Mq9Error, match="use tls://"):
        asyncio.run(connect())
    assert "--tls-first" in caplog.text


def test_tls_on_a_plain_port_is_logged(host: Host, caplog: pytest.LogCaptureFixture) -> None:
    client = host().dial()
    client.send(b"\x16\x03\x01\r\n")
    client.expect_closed()
    assert "has no --tls-cert" in caplog.text


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        ({"tls_first": "on"}, "needs --tls-cert"),
        ({"tls_first_fallback_s": "0.05"}, "needs --tls-first"),
        ({"proxy_networks": "balancer"}, "--proxy-networks must contain IP addresses"),
    ],
)
def test_useless_settings_are_refused(flags: dict[str, str], cause: str) -> None:
    with pytest.raises(mq9.Mq9Error, match=cause):
        resolve(flags, {})
