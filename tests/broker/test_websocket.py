"""NATS over WebSocket: allowed origins, invalid frames, slow clients, and the closing handshake."""

import asyncio
import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import aiohttp
import nats
import pytest
from websockets.client import ClientProtocol
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import ClientConnection, connect
from websockets.uri import parse_uri

from mq9.common.config.limits import PUSH_WINDOW_BYTES
from tests.broker.conftest import Host
from tests.broker.handshakes import UPGRADE
from tests.broker.hosted import HOST, Hosted
from tests.conftest import MakeServer
from tests.support.server import ServerProcess

# nats-py uses a deprecated argument of aiohttp. If the warning were an error, nats-py would retry forever.
pytestmark = [
    pytest.mark.anyio,
    pytest.mark.filterwarnings("ignore:parameter 'timeout' of type 'float':DeprecationWarning"),
]
TIMEOUT_S = 10
SMALL_BUFFER_BYTES = 16 * 1024
SIZE_BYTES = 256 * 1024
COUNT = 80  # messages of that size: more than the kernel buffers for a connection
PENDING_BYTES_MAX = 1024 * 1024


def _url(hosted: Hosted) -> str:
    return f"ws://{HOST}:{hosted.server.ws_port}"


async def _status(url: str, origin: str | None, **headers: str) -> int:
    """The HTTP status of the handshake."""
    async with aiohttp.ClientSession() as session:
        try:
            async with session.ws_connect(url, origin=origin, headers=headers) as opened:
                assert (await opened.receive(TIMEOUT_S)).data.startswith(b"INFO {")
                return 101
        except aiohttp.WSServerHandshakeError as failure:
            return failure.status


@pytest.mark.parametrize(
    ("allowed", "origin", "status"),
    [
        ("", None, 101),
        ("", "http://127.0.0.1:3000", 101),
        ("", "http://evil.example", 403),
        ("", "null", 403),
        ("", "http://[", 403),
        ("https://app.example, https://b.example", "https://b.example", 101),
        ("https://app.example", "https://evil.example", 403),
        ("*", "https://evil.example", 101),
    ],
)
async def test_page_of_a_foreign_origin_is_rejected(
    host: Host, allowed: str, origin: str | None, status: int
) -> None:
    hosted = host(ws_port=0, ws_allowed_origins=allowed)
    assert await _status(_url(hosted), origin) == status


@pytest.mark.parametrize(
    ("name", "status"), [("attacker.example", 403), ("localhost", 101), ("[::1]", 101)]
)
async def test_page_cannot_give_its_name_to_the_broker(host: Host, name: str, status: int) -> None:
    """The browser sends the same host name as `Origin` and as `Host`."""
    hosted = host(ws_port=0)
    assert await _status(_url(hosted), f"http://{name}:8080", Host=f"{name}:8080") == status


async def test_nats_py_works_over_websocket(start_server: MakeServer) -> None:
    server = start_server(ws_port=0, user="u", password="p")
    client = await nats.connect(str(server.websocket_url), user="u", password="p")
    plain = await nats.connect(server.url, user="u", password="p")
    sub = await client.subscribe("a.*")
    await client.flush()
    async with asyncio.timeout(TIMEOUT_S):
        # in a cluster, another broker may not know the subscription yet
        while not sub.pending_msgs:
            await plain.publish("a.b", b"x" * 900_000)
            await plain.flush()
            await client.flush()
    message = await sub.next_msg(TIMEOUT_S)
    assert len(message.data) == 900_000
    await sub.unsubscribe()  # otherwise `drain` waits until further copies are read
    await client.drain()
    await plain.close()


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(2, 600_000), (40, 500_000)])
async def test_one_message_contains_many_publications(
    start_server: MakeServer, count: int, size: int
) -> None:
    """A client that publishes without a pause, or has reconnected, sends its whole buffer as one WebSocket message."""
    server = start_server(ws_port=0)
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(str(server.websocket_url), max_msg_size=0) as opened,
    ):
        await _exchange(opened, b'CONNECT {"verbose":false,"echo":false}\r\nPING\r\n', b"PONG")
        receiver = server.raw()
        receiver.sub(b"a")
        receiver.flush()
        await _exchange(
            opened, (b"PUB a %d\r\n%b\r\n" % (size, bytes(size))) * count + b"PING\r\n", b"PONG"
        )
        received = await asyncio.to_thread(receiver.flush)
        assert [len(frame.payload) for frame in received] == [size] * count


async def test_large_message_before_the_login_closes_the_connection(host: Host) -> None:
    hosted = host(ws_port=0, token="t")
    async with aiohttp.ClientSession() as session, session.ws_connect(_url(hosted)) as opened:
        await opened.receive(TIMEOUT_S)  # INFO
        with suppress(ConnectionError):  # the server closes while the client sends
            await opened.send_bytes(bytes(10_000_000))
        assert (await opened.receive(TIMEOUT_S)).type is not aiohttp.WSMsgType.BINARY


async def _exchange(opened: aiohttp.ClientWebSocketResponse, data: bytes, until: bytes) -> None:
    """Send `data`, and read until `until` is received."""
    await opened.send_bytes(data)
    received = b""
    while until not in received:
        message = await opened.receive(TIMEOUT_S)
        assert message.type is aiohttp.WSMsgType.BINARY, f"{message} after {received!r}"
        received += message.data


async def test_wrong_credentials_are_rejected(start_server: MakeServer) -> None:
    server = start_server(ws_port=0, token="t")
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(str(server.websocket_url)) as opened,
    ):
        await _exchange(
            opened, b'CONNECT {"auth_token":"wrong"}\r\n', b"-ERR 'Authorization Violation'"
        )


@pytest.mark.parametrize(
    "frame",
    [b"\x82\x05hello", b"\xf2\x80\0\0\0\0", b"\x82\xff\x7f\xff\xff\xff\xff\xff\xff\xff\0\0\0\0"],
)
async def test_invalid_frame_closes_only_its_connection(host: Host, frame: bytes) -> None:
    """The frames: without a mask, with reserved bits, and with a wrong length."""
    hosted = host(ws_port=0)
    reader, writer = await asyncio.open_connection("127.0.0.1", hosted.server.ws_port)
    writer.write(UPGRADE)
    assert b"101" in await asyncio.wait_for(reader.readline(), TIMEOUT_S)
    async with aiohttp.ClientSession() as session, session.ws_connect(_url(hosted)) as other:
        writer.write(frame)
        await asyncio.wait_for(reader.read(), TIMEOUT_S)  # until the server closes
        writer.close()
        await _exchange(other, b'CONNECT {"verbose":false}\r\nPING\r\n', b"PONG")


async def test_thousands_of_empty_frames_take_several_iterations(start_server: MakeServer) -> None:
    """All of them are processed, in order, also if the client sends nothing after them."""
    server = start_server(ws_port=0)
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", int(str(server.websocket_url).rpartition(":")[2])
    )
    writer.write(UPGRADE)
    connect_frame = b'CONNECT {"verbose":false}\r\nPING\r\n'
    # the mask is zero
    writer.write(b"\x82" + bytes([0x80 | len(connect_frame)]) + bytes(4) + connect_frame)
    writer.write(b"\x89\x80\0\0\0\0" * 10_000)
    writer.write(b"\x82\x86\0\0\0\0PING\r\n")
    writer.write_eof()
    received = await asyncio.wait_for(reader.read(), 3 * TIMEOUT_S)
    writer.close()
    assert received.count(b"\x8a\0") == 10_000
    assert received.count(b"PONG\r\n") == 2


@pytest.mark.parametrize(
    "data",
    [
        b"CONNECT {}\r\nPING\r\n",
        b"\0" * 100,
        b"GET / HTTP/1.1\r\n" + b"A: b\r\n" * 1000 + b"\r\n",
        b"GET / HTTP/1.1\r\nHost: localhost\r\nHost: a\r\nOrigin: http://a\r\n\r\n",
    ],
)
async def test_invalid_handshake_closes_the_connection(
    start_server: MakeServer, data: bytes
) -> None:
    server = start_server(ws_port=0)
    with socket.create_connection(
        ("127.0.0.1", int(str(server.websocket_url).rpartition(":")[2])), TIMEOUT_S
    ) as opened:
        opened.sendall(data)
        received = b""
        while part := opened.recv(65536):
            received += part
        assert b" 101 " not in received


# --- Disabled by default --------------------------------------------------------------------------------------------


def _listening(pid: int) -> set[int]:
    """The ports a process listens on."""
    sockets = {str(each.readlink()) for each in Path(f"/proc/{pid}/fd").iterdir()}
    rows = [
        line.split()
        for name in ("tcp", "tcp6")
        for line in Path(f"/proc/{pid}/net/{name}").read_text().splitlines()[1:]
    ]
    return {
        int(row[1].rpartition(":")[2], 16)
        for row in rows
        if row[3] == "0A" and f"socket:[{row[9]}]" in sockets
    }


@pytest.mark.skipif(
    not Path("/proc/self/net/tcp").exists(), reason="reads the listening ports from /proc"
)
def test_server_has_no_websocket_port_by_default(tmp_path: Path) -> None:
    server = ServerProcess(tmp_path).start()
    try:
        assert server.websocket_url is None
        assert _listening(server.pid) == {server.port}
    finally:
        server.stop()


# --- Slow clients, and the end --------------------------------------------------------------------------------------


@pytest.fixture
def hosted() -> Iterator[Hosted]:
    server = Hosted(ws_port=0, max_pending=PENDING_BYTES_MAX)
    yield server
    server.stop()


@contextmanager
def _slow_client(hosted: Hosted, first_input: bytes = b"") -> Iterator[ClientConnection]:
    """A client with small buffers that has sent `first_input`. It reads only when the test calls `_read`."""
    plain = socket.socket()
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SMALL_BUFFER_BYTES)
    plain.connect((HOST, hosted.server.ws_port))
    url = _url(hosted)
    with connect(
        url, sock=plain, max_queue=1, max_size=None, compression=None, ping_interval=None
    ) as client:
        client.send(b'CONNECT {"verbose":false,"headers":true}\r\n' + first_input + b"PING\r\n")
        received = b""
        while b"PONG" not in received:
            received += _read(client)
        yield client


def _read(client: ClientConnection) -> bytes:
    data = client.recv(TIMEOUT_S)
    assert isinstance(data, bytes)
    return data


def _ids(data: bytes) -> list[int]:
    return [int(number) for number in re.findall(rb"mq9-msg-id: (\d+)", data)]


def test_client_that_does_not_read_is_a_slow_consumer(hosted: Hosted) -> None:
    """The server closes the connection and does not buffer everything for it."""
    with _slow_client(hosted, b"SUB a 1\r\n") as client:
        publisher = hosted.raw()
        for _ in range(COUNT):
            publisher.pub(b"a", bytes(SIZE_BYTES))
        publisher.flush()
        assert hosted.on_loop(lambda: hosted.server.clients.traffic.slow_consumers) == 1
        received = b""
        with pytest.raises(ConnectionClosed):
            while True:
                received = received[-4:] + _read(client)
                assert b"-ERR" not in received


def test_pushed_messages_wait_for_a_slow_client(hosted: Hosted) -> None:
    sender = hosted.raw()
    assert sender.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})["error"] == ""
    for _ in range(COUNT):
        assert sender.call(b"$mq9.AI.MSG.SEND.box", bytes(SIZE_BYTES))["error"] == ""
    with _slow_client(hosted) as client:
        client.send(b"SUB $mq9.AI.MAILBOX.MSG.box.* 1\r\n")
        ids = _ids(_read(client))  # the first message; more are on their way
        for _ in range(COUNT):
            # an iteration of the event loop, in which the broker could push another window
            sender.flush()
        (session,) = [
            each for each in hosted.server.clients.sessions.values() if each.subscriptions
        ]
        assert hosted.on_loop(lambda: session.link.pending_bytes) <= 2 * (
            PUSH_WINDOW_BYTES + SIZE_BYTES
        )
        assert session.link.out_bytes < COUNT * SIZE_BYTES
        while ids[-1] < COUNT:
            ids += _ids(_read(client))
        assert ids == list(range(1, COUNT + 1))


async def test_stopping_server_sends_a_close_frame(start_server: MakeServer) -> None:
    """Without a close frame, a browser reports a broken connection."""
    server = start_server(ws_port=0)
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(str(server.websocket_url)) as opened,
    ):
        await _exchange(opened, b'CONNECT {"verbose":false}\r\nPING\r\n', b"PONG")
        stopping = asyncio.create_task(asyncio.to_thread(server.stop))
        while (message := await opened.receive(TIMEOUT_S)).type is aiohttp.WSMsgType.BINARY:
            pass
        assert (message.type, message.data) == (aiohttp.WSMsgType.CLOSE, aiohttp.WSCloseCode.OK)
    assert await stopping == 0


def test_client_can_write_after_the_close_frame(hosted: Hosted) -> None:
    """A client whose write fails drops the replies that it has not read yet."""
    frames = ClientProtocol(parse_uri(_url(hosted)))
    frames.send_request(frames.connect())
    with socket.create_connection((HOST, hosted.server.ws_port), TIMEOUT_S) as plain:
        plain.sendall(b"".join(frames.data_to_send()))
        while not frames.events_received():
            frames.receive_data(plain.recv(65536))
        frames.send_binary(b"PING\r\n")
        ping = b"".join(frames.data_to_send())
        hosted.on_loop(
            lambda: [session.close() for session in list(hosted.server.clients.sessions.values())]
        )
        while data := plain.recv(65536):
            frames.receive_data(data)
        assert frames.close_rcvd is not None
        for _ in range(3):
            plain.sendall(ping)
            hosted.on_loop(lambda: None)  # the broker has run an iteration
