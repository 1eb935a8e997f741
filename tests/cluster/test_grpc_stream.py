"""The gRPC streams of the event loop: other implementations, flow control, silent and hostile connections."""

import asyncio
import logging
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc
import pytest

from broker_node.cluster.transport.grpc_stream import GrpcStream, StreamClosed

pytestmark = pytest.mark.anyio

REQUEST = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/test.Test/Echo"),
    (":authority", "test"),
    ("te", "trailers"),
    ("content-type", "application/grpc"),
]
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


def frame(kind: int, payload: bytes = b"", *, flags: int = 0, stream: int = 0) -> bytes:
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


SETTINGS = frame(4)


@asynccontextmanager
async def served_by_grpc() -> AsyncIterator[int]:
    """The port of a server of grpc.aio that returns each message."""

    async def echo(_: Any, context: grpc.aio.ServicerContext) -> None:
        while (message := await context.read()) is not grpc.aio.EOF:
            if message == b"the end":
                await context.abort(grpc.StatusCode.ABORTED, "100 %")
            await context.write(message)

    sizes = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
    server = grpc.aio.server(options=sizes)
    handler = grpc.stream_stream_rpc_method_handler(echo)
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler("test.Test", {"Echo": handler}),)
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield port
    finally:
        await server.stop(0)


async def connect(port: int, **options: float) -> GrpcStream:
    loop = asyncio.get_running_loop()
    _, stream = await loop.create_connection(
        lambda: GrpcStream(REQUEST, **options), "127.0.0.1", port
    )
    return stream


@pytest.mark.slow
async def test_grpc_server_returns_messages_of_all_sizes() -> None:
    """The largest one is larger than the windows of both ends."""
    sizes = [0, 1, 16_379, 16_384, 1_000_000, 50_000_000, 7]
    received: asyncio.Queue[bytes] = asyncio.Queue()
    writable, closed = asyncio.Event(), asyncio.Event()
    async with served_by_grpc() as port:
        stream = await connect(port)
        stream.write(b"first")
        assert await stream.first == b"first"
        stream.start(received.put_nowait, writable.set, lambda _: closed.set())
        for size in sizes:
            stream.write(b"x" * size)
            while not stream.is_writable:
                writable.clear()
                await writable.wait()
        assert [len(await received.get()) for _ in sizes] == sizes
        stream.abort()
        await closed.wait()


async def test_status_of_the_server_is_the_reason() -> None:
    async with served_by_grpc() as port:
        stream = await connect(port)
        stream.write(b"the end")
        with pytest.raises(StreamClosed, match="ABORTED: 100 %"):
            await stream.first
        stream.abort()


async def test_token_is_not_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    async with served_by_grpc() as port:
        loop = asyncio.get_running_loop()
        request = [*REQUEST, ("authorization", "Bearer secret")]
        _, stream = await loop.create_connection(lambda: GrpcStream(request), "127.0.0.1", port)
        stream.write(b"message")
        await stream.first
        stream.abort()
    assert not [record for record in caplog.records if record.name.startswith(("h2", "hpack"))]


async def test_connection_that_is_silent_is_closed() -> None:
    async def ignore(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionResetError):  # the stream aborts its socket
            await reader.read()
        writer.close()

    async with await asyncio.start_server(ignore, "127.0.0.1", 0) as server:
        stream = await connect(server.sockets[0].getsockname()[1], keepalive_s=0.01)
        reasons: list[str] = []
        stream.start(lambda _: None, lambda: None, reasons.append)
        await stream.closed.wait()
        assert reasons[0] == "it does not reply to pings"


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        PREFACE + frame(0, b"data", stream=1),
        PREFACE + SETTINGS + frame(0, b"data"),
        PREFACE + SETTINGS + frame(8, b"123"),
        PREFACE + SETTINGS + frame(1, b"\xff" * 50, flags=4, stream=1),
        PREFACE + SETTINGS + frame(3, bytes(4), stream=1),
        PREFACE + SETTINGS + frame(4, b"12345"),
        PREFACE + SETTINGS + b"\xff\xff\xff\x00\x00" + bytes(4),
        PREFACE + SETTINGS + 10_000 * frame(6, bytes(8)),
    ],
    ids=[
        "HTTP/1",
        "no settings",
        "no stream",
        "short update",
        "headers",
        "reset",
        "short settings",
        "large frame",
        "pings",
    ],
)
async def test_hostile_client_is_disconnected(
    data: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    loop = asyncio.get_running_loop()
    async with await loop.create_server(GrpcStream, "127.0.0.1", 0) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(data)
        try:
            while await reader.read(1 << 16):
                pass
        except ConnectionResetError:
            pass  # it did not read everything
        writer.close()
    assert not caplog.records, "an exception was not handled"


def prefixed(message: bytes) -> bytes:
    return struct.pack(">BI", 0, len(message)) + message


@pytest.mark.parametrize("split", ["frame", "message"])
async def test_payload_that_looks_like_a_frame_stays_payload(split: str) -> None:
    """A read with exactly one message takes a shortcut, unless it continues earlier input."""
    lookalike = frame(0, prefixed(b"inner"), stream=1)
    if split == "frame":
        start = frame(0, prefixed(lookalike), stream=1).removesuffix(lookalike)
        expected = lookalike
    else:
        expected = prefixed(b"inner")
        start = frame(0, prefixed(expected).removesuffix(expected), stream=1)
    received: list[bytes] = []
    async with served_by_grpc() as port:
        stream = await connect(port)
        stream.write(b"first")
        await stream.first
        stream.start(received.append, lambda: None, lambda _: None)
        for data in (start, lookalike, lookalike):
            stream.data_received(data)
        stream.abort()
        await stream.closed.wait()
    assert received == [expected, b"inner"]
