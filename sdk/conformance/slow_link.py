"""A TCP proxy with a limited rate in each direction."""

import asyncio
import math
from contextlib import suppress
from typing import Self

from tests.support.real_time import pause_for

CHUNK_BYTES = 8192


class SlowLink:
    """`async with SlowLink(port) as link:` then connect to `link.url`.

    The rates apply to each connection, and can change at any time.
    """

    def __init__(self, port: int, bytes_per_s: float = math.inf) -> None:
        self.up_bytes_per_s = self.down_bytes_per_s = bytes_per_s
        self.up_bytes = 0  # that have passed
        self.up_bytes_max = math.inf  # then nothing passes any more, and the sockets stay open
        self.closes_next = 0  # connections that end before the server can greet
        self.port = 0
        self._target = port
        self._connections: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._on_accepted, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_: object) -> None:
        self._server.close()
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    @property
    def url(self) -> str:
        return f"nats://127.0.0.1:{self.port}"

    def _on_accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.closes_next:
            self.closes_next -= 1
            writer.close()
            return
        relay = asyncio.create_task(self._relay(reader, writer))
        # A task that is canceled before its first step runs no `finally`.
        relay.add_done_callback(lambda _: writer.transport.abort())
        self._connections.add(relay)

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self._target)
            try:
                await asyncio.gather(
                    self._copy(reader, far_writer, is_up=True),
                    self._copy(far_reader, writer, is_up=False),
                )
            finally:
                far_writer.transport.abort()

    async def _copy(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_up: bool
    ) -> None:
        now_s = asyncio.get_running_loop().time
        due_s = now_s()
        with suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                rate = self.up_bytes_per_s if is_up else self.down_bytes_per_s
                # on a busy machine, the proxy makes up for a short delay
                due_s = max(due_s, now_s() - 0.1) + len(data) / rate
                await pause_for(due_s - now_s())
                if self.up_bytes >= self.up_bytes_max:
                    await asyncio.Event().wait()
                self.up_bytes += len(data) if is_up else 0
                writer.write(data)
                await writer.drain()
        writer.close()
