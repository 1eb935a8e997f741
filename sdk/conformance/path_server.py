"""A NATS server for the tests of paths: it greets as a test says, records its clients, and answers each request."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import Any, cast

import pytest

from broker_node.clients.parser import Parser
from mq9.nats import encoder
from mq9.nats.frames import Connect, Ping, ProtocolError, Publish, Subscribe
from mq9.protocol.moves import INBOX_SUFFIX, LEAVE, SUGGESTION
from sdk.conformance.driver import DEADLINE_S
from tests.client.server import LEVEL, REPLY

INFO = {
    "server_id": "N",
    "server_name": "n",
    "version": "2.10.0",
    "go": "",
    "proto": 1,
    "headers": True,
    "max_payload": 10_000,
}


class PathServer:
    """A broker of the cluster "ours". Changes of its attributes apply to new connections."""

    def __init__(
        self, tls: ssl.SSLContext | None = None, *, is_tls_first: bool = False, **info: Any
    ) -> None:
        self.tls, self.is_tls_first = tls, is_tls_first
        # None removes a field
        self.info = {
            **INFO,
            **LEVEL,
            "host": "::",
            "cluster": "ours",
            "auth_required": True,
            **info,
        }
        self.is_closing = False  # like a load balancer without brokers
        self.is_silent = False  # like a hung broker
        self.delay_s = 0.0  # before the greeting
        self.rejection = ""  # follows the greeting
        self.accepted = 0
        self.ended = 0
        self.logins: list[dict[str, Any]] = []
        self.requests = 0
        self._changed = asyncio.Event()
        self._clients: dict[asyncio.StreamWriter, list[Subscribe]] = {}
        self._handlers: dict[asyncio.StreamWriter, asyncio.Task[Any]] = {}

    async def start(self) -> None:
        self._listener = await asyncio.get_running_loop().create_server(
            lambda: _Paused(self._accept), "127.0.0.1", 0
        )
        self.port = self._listener.sockets[0].getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"

    def stop(self) -> None:
        self._listener.close()
        self.cut()

    def cut(self) -> None:
        for writer, handler in self._handlers.items():
            # After only an abort, a running `start_tls` would succeed, and leave the writer without a transport.
            handler.cancel()
            writer.transport.abort()

    def announce(self, *servers: PathServer | str) -> None:
        self.info["connect_urls"] = [
            each if isinstance(each, str) else each.address for each in servers
        ]

    def suggest(self, other: PathServer) -> None:
        """Suggest a move to the clients that have asked for suggestions."""
        for writer, subscriptions in self._clients.items():
            for each in subscriptions:
                if each.subject.endswith(f"{INBOX_SUFFIX}.*".encode()):
                    writer.write(
                        encoder.msg(
                            each.subject[:-1] + SUGGESTION, each.sid, b"", other.address.encode()
                        )
                    )

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition about this server."""
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                self._changed.clear()
                await self._changed.wait()

    async def outage(self, dials: int = 4) -> None:
        """Close all connections, and so many new ones."""
        self.is_closing, last = True, self.ended + len(self._clients) + dials
        self.cut()
        await self.until(lambda: self.ended >= last)
        self.is_closing = False

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        self._clients[writer] = []
        self._handlers[writer] = cast(asyncio.Task[Any], asyncio.current_task())
        self._changed.set()
        try:
            with suppress(OSError, ProtocolError, asyncio.CancelledError):
                if not self.is_closing:
                    await self._serve(reader, writer)
        finally:
            del self._clients[writer], self._handlers[writer]
            writer.transport.abort()
            self.ended += 1
            self._changed.set()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_serving = not (self.is_silent or self.rejection)
        if not self.is_silent:
            await self._greet(writer)
        cast(asyncio.Transport, writer.transport).resume_reading()
        parser = Parser(1 << 20)
        while data := await reader.read(65536):
            for frame in parser.feed(data) if is_serving else ():
                self._answer(frame, writer)
            self._changed.set()

    async def _greet(self, writer: asyncio.StreamWriter) -> None:
        if self.delay_s:
            await asyncio.wait([asyncio.Future[None]()], timeout=self.delay_s)
        if self.tls and self.is_tls_first:
            await writer.start_tls(self.tls)
        later_tls = None if self.is_tls_first else self.tls
        own = {
            "port": self.port,
            "client_port": writer.get_extra_info("peername")[1],
            "tls_required": bool(later_tls),
        }
        info = {name: value for name, value in (own | self.info).items() if value is not None}
        writer.write(
            encoder.info(json.dumps(info).encode())
            + (encoder.error(self.rejection) if self.rejection else b"")
        )
        if self.rejection:
            writer.write_eof()
        elif later_tls:
            await writer.start_tls(later_tls)

    def _answer(self, frame: object, writer: asyncio.StreamWriter) -> None:
        match frame:
            case Connect():
                self.logins.append(json.loads(frame.body))
            case Ping():
                writer.write(encoder.PONG)
            case Subscribe():
                self._clients[writer].append(frame)
            case Publish() if frame.subject == LEAVE:
                writer.close()
            case Publish():
                self.requests += 1
                for each in self._clients[writer]:
                    if frame.reply.startswith(each.subject[:-1]):
                        writer.write(encoder.msg(frame.reply, each.sid, b"", REPLY))


class _Paused(asyncio.StreamReaderProtocol):
    """Leaves the first bytes in the socket, because they can belong to TLS."""

    def __init__(
        self, accept: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
    ) -> None:
        super().__init__(asyncio.StreamReader(), accept)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        cast(asyncio.Transport, transport).pause_reading()


NewServer = Callable[..., Awaitable[PathServer]]


@pytest.fixture
async def new_server() -> AsyncIterator[NewServer]:
    """Starts a `PathServer`. Tests request it before `sdk`, so that clients can close in an orderly way."""
    async with AsyncExitStack() as stack:

        async def start(*arguments: Any, **options: Any) -> PathServer:
            server = PathServer(*arguments, **options)
            await server.start()
            stack.callback(server.stop)
            return server

        yield start
