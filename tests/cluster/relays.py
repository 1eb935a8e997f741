"""What can stand between the processes of a cluster: a long link, and the proxy of a company."""

import asyncio
import threading
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Self

from tests.support.real_time import pause_for

HOST = "127.0.0.1"


@dataclass
class LongLink:
    """Its round trip may grow while it is in use. A shorter one would reorder the data."""

    round_trip_s: float


class Relays:
    """Servers on a thread of their own, so that they also work while the test blocks."""

    def __init__(self) -> None:
        self.proxy_requests: list[bytes] = []
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._servers: list[asyncio.Server] = []
        self._writers: list[asyncio.StreamWriter] = []

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def refusing_proxy(self) -> dict[str, str]:
        """The environment of a process whose proxy forwards nothing."""
        url = f"http://{HOST}:{self._listen(self._refuse, 0)}"
        names = ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY", "grpc_proxy")
        exceptions = ("no_proxy", "NO_PROXY", "no_grpc_proxy")
        return dict.fromkeys(names, url) | dict.fromkeys(exceptions, "")

    def long_link(self, port: int, target_port: int, round_trip_s: float) -> LongLink:
        """The handshake of TCP takes one round trip, and each piece of data half of one."""
        link = LongLink(round_trip_s)
        self._listen(partial(self._relay, target_port, link), port)
        return link

    def _listen(self, accept, port: int) -> int:
        async def serve(reader, writer) -> None:
            self._writers.append(writer)
            with suppress(OSError, asyncio.CancelledError):
                await accept(reader, writer)
            writer.close()

        starting = asyncio.start_server(serve, HOST, port)
        self._servers.append(asyncio.run_coroutine_threadsafe(starting, self._loop).result())
        return self._servers[-1].sockets[0].getsockname()[1]

    async def _refuse(self, reader, writer) -> None:
        self.proxy_requests.append(await reader.readline())
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")

    async def _relay(self, target_port: int, link: LongLink, reader, writer) -> None:
        await pause_for(link.round_trip_s)
        from_target, to_target = await asyncio.open_connection(HOST, target_port)
        self._writers.append(to_target)
        await asyncio.gather(
            self._carry(reader, to_target, link),
            self._carry(from_target, writer, link),
        )

    async def _carry(self, reader, writer, link: LongLink) -> None:
        def deliver(data: bytes) -> None:
            if not writer.is_closing():
                writer.write(data)

        with suppress(OSError):
            while data := await reader.read(65536):
                self._loop.call_later(link.round_trip_s / 2, deliver, data)
        await pause_for(link.round_trip_s / 2)
        writer.close()

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        for writer in self._writers:
            writer.transport.abort()
            with suppress(OSError):
                await writer.wait_closed()
