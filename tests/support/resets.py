"""Connections that end with a reset, as those of a killed process, or of a load balancer whose server is gone."""

import asyncio
import socket
import struct
from collections.abc import Iterable, Iterator
from typing import Final, Self

HOST: Final = "127.0.0.1"
_SILENCE_S: Final = 0.2


def reset(connection: socket.socket) -> None:
    """Close, so that the next read or write of the other end fails."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


class ResettingProxy:
    """Forwards `steps` pieces of data on a connection, and resets it; each connection has the next number.

    It runs on the event loop of the code that it tests, which thus finds the data and the reset at the same time. A silent
    connection is reset too. When no number is left, `is_done` is set, and the following connections stay open.
    """

    def __init__(self, port: int, steps: Iterable[int]) -> None:
        self.is_done = asyncio.Event()
        self._target = port
        self._steps: Iterator[int] = iter(steps)
        self._loop = asyncio.get_running_loop()
        self._listener = socket.create_server((HOST, 0))
        self._others: dict[socket.socket, socket.socket] = {}
        self.port: int = self._listener.getsockname()[1]

    def __enter__(self) -> Self:
        self._loop.add_reader(self._listener.fileno(), self._accept)
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.remove_reader(self._listener.fileno())
        self._listener.close()
        for each in list(self._others):
            self._reset(each)

    def _accept(self) -> None:
        client, _ = self._listener.accept()
        steps = next(self._steps, -1)
        if steps == 0:
            reset(client)
            return
        server = socket.create_connection((HOST, self._target))
        self._others |= {client: server, server: client}
        left = iter(range(steps - 1, -1, -1))
        for each in (client, server):
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._loop.add_reader(each.fileno(), self._forward, each, left)
        if steps > 0:
            self._loop.call_later(_SILENCE_S, self._reset, client)
        else:
            self.is_done.set()

    def _forward(self, source: socket.socket, left: Iterator[int]) -> None:
        try:
            data = source.recv(1 << 16)
            self._others[source].sendall(data)
        except ConnectionError:
            data = b""
        if not data or next(left, None) == 0:
            self._reset(source)

    def _reset(self, one: socket.socket) -> None:
        if one in self._others:
            for each in (one, self._others[one]):
                del self._others[each]
                self._loop.remove_reader(each.fileno())
                reset(each)
