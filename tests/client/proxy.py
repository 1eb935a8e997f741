"""A TCP proxy in front of a server. It can close connections, stop to transfer data, or drop requests or replies."""

import asyncio
import ssl
from types import TracebackType
from typing import Self


class Proxy:
    """`async with Proxy(port) as proxy:` then connect to `proxy.url`."""

    def __init__(
        self, port: int, *, host: str = "127.0.0.1", tls: ssl.SSLContext | None = None
    ) -> None:
        """With `tls`, the proxy terminates TLS."""
        self.host = host
        self._tls = tls
        self._port = port
        self._own_port = 0
        self._server: asyncio.Server | None = None
        self._links: set[_Link] = set()
        self.lose_replies = False  # drops the data of the server on all connections
        self.lose_requests = False  # the same for the data of the clients
        # the first reply with one of these texts sets `lose_replies`
        self.lose_from: tuple[bytes, ...] = ()
        self.lose_requests_from: tuple[bytes, ...] = ()  # the same for requests
        # texts in the data of the server, each with a replacement of the same length
        self.changed_replies: dict[bytes, bytes] = {}
        self.dropped = bytearray()
        self.has_dropped = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self.listen()
        return self

    async def listen(self) -> None:
        """Accept connections. After `refuse`, the port stays the same."""
        self._server = await asyncio.start_server(
            self._accepted, "127.0.0.1", self._own_port, ssl=self._tls
        )
        self._own_port = self._server.sockets[0].getsockname()[1]

    def refuse(self) -> None:
        """Close the listening port, so that new connections are refused."""
        assert self._server is not None
        self._server.close()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        value: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.refuse()
        self.cut()
        for link in tuple(self._links):
            await link.wait()

    @property
    def url(self) -> str:
        return f"nats://127.0.0.1:{self._own_port}"

    def cut(self) -> None:
        """Close all connections."""
        for link in tuple(self._links):
            link.close()

    def freeze(self) -> None:
        """Keep the open connections open, but transfer no more data on them."""
        for link in self._links:
            link.frozen = True

    def _with_replacements(self, data: bytes) -> bytes:
        for text, replacement in self.changed_replies.items():
            data = data.replace(text, replacement)
        return data

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        link = _Link(self, reader, writer)
        self._links.add(link)
        try:
            await link.run(self._port)
        finally:
            self._links.discard(link)


class _Link:
    """The connection of one client, and the connection to the server."""

    def __init__(
        self, proxy: Proxy, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._proxy = proxy
        self._reader = reader
        self._writers = [writer]
        self._closed = asyncio.Event()
        self._ended = asyncio.Event()
        self.frozen = False

    async def run(self, port: int) -> None:
        try:
            reader, writer = await asyncio.open_connection(self._proxy.host, port)
            self._writers.append(writer)
            await asyncio.gather(
                self._copy(self._reader, writer, from_server=False),
                self._copy(reader, self._writers[0], from_server=True),
            )
        except OSError:
            # the server does not run or has closed the connection: close that of the client too
            pass
        finally:
            self.close()
            self._ended.set()

    async def _copy(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, from_server: bool
    ) -> None:
        while data := await reader.read(65536):
            if self.frozen:
                await self._closed.wait()  # reads nothing more from either side
                return
            if from_server and any(text in data for text in self._proxy.lose_from):
                self._proxy.lose_replies, self._proxy.lose_from = True, ()
            if not from_server and any(text in data for text in self._proxy.lose_requests_from):
                self._proxy.lose_requests, self._proxy.lose_requests_from = True, ()
            if self._proxy.lose_replies if from_server else self._proxy.lose_requests:
                self._proxy.dropped += data
                self._proxy.has_dropped.set()
                continue
            writer.write(self._proxy._with_replacements(data) if from_server else data)
            await writer.drain()
        self.close()

    def close(self) -> None:
        self._closed.set()
        for writer in self._writers:
            writer.close()

    async def wait(self) -> None:
        await self._ended.wait()
