"""The sockets and the asyncio transports of simulated connections, as far as mq9 uses them."""

import asyncio
import socket
import struct
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any, Final, Self

from tests.cluster.whole.network import NETWORK, Address, Endpoint, Signal
from tests.cluster.whole.world import WORLD

_TCP_USER_TIMEOUT: Final = getattr(socket, "TCP_USER_TIMEOUT", None)
# Of Linux's TCP_INFO: retransmissions, probes, and ms since the last acknowledgement.
_TCP_INFO: Final = struct.Struct("=2xBB52xI")

LISTENERS: Final[dict[int, Listener]] = {}  # by file descriptor
_descriptors: Final = count(1 << 24)  # far above the real ones


class Socket:
    """A connected socket."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint

    def fileno(self) -> int:
        return -1

    def setblocking(self, _: bool) -> None:
        """It never blocks."""

    def setsockopt(self, level: int, option: int, value: Any) -> None:
        if (level, option) == (socket.IPPROTO_TCP, _TCP_USER_TIMEOUT):
            self.endpoint.timeout_s = value / 1000

    def getsockopt(self, *_: int) -> bytes:
        """Return TCP_INFO, the only option that mq9 reads."""
        since_s = self.endpoint.unacknowledged_since_s or WORLD.now_s
        return _TCP_INFO.pack(self.endpoint.retransmissions, 0, int(1000 * (WORLD.now_s - since_s)))

    def close(self) -> None:
        self.endpoint.close()


class Listener:
    """A bound socket. After `listen`, it queues the connections until `accept` takes them."""

    def __init__(self, address: Address) -> None:
        self.backlog: deque[Endpoint] = deque()
        self.on_input: Callable[[], object] = lambda: None  # runs outside of all threads
        self._address = address
        self._descriptor = next(_descriptors)
        LISTENERS[self._descriptor] = self

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Only a duplicate of the descriptor is closed like this."""

    def fileno(self) -> int:
        return self._descriptor

    def getsockname(self) -> Address:
        return self._address

    def setblocking(self, _: bool) -> None:
        """It never blocks."""

    def listen(self, _: int = 0) -> None:
        NETWORK.listen(self._address, self._on_connection)

    def _on_connection(self, endpoint: Endpoint) -> None:
        self.backlog.append(endpoint)
        self.on_input()

    def accept(self) -> tuple[Socket, Address]:
        if not self.backlog:
            raise BlockingIOError
        endpoint = self.backlog.popleft()
        return Socket(endpoint), endpoint.peer.address

    def close(self) -> None:
        NETWORK.stop_listening(self._address)
        while self.backlog:
            self.backlog.pop().close()


class Transport(asyncio.Transport):
    """Connects a protocol to an endpoint. One read has all data that has arrived."""

    def __init__(self, endpoint: Endpoint, protocol: Any) -> None:
        peer = endpoint.peer.address
        super().__init__(
            {"socket": Socket(endpoint), "sockname": endpoint.address, "peername": peer}
        )
        self._endpoint, self._protocol = endpoint, protocol
        self._loop = loop = asyncio.get_running_loop()
        self._is_closing = self._is_paused = False
        endpoint.on_input = lambda: loop.call_soon(self._read)
        protocol.connection_made(self)
        loop.call_soon(self._read)

    def _read(self) -> None:
        inbox, parts = self._endpoint.inbox, []
        if not inbox or self._is_closing or self._is_paused:
            return
        while inbox and not isinstance(inbox[0], Signal):
            parts.append(inbox.popleft())
        if parts:
            if inbox:
                self._loop.call_soon(self._read)
            self._protocol.data_received(b"".join(parts))
        elif inbox.popleft() is Signal.RESET:
            self._end(ConnectionResetError("the connection was reset"))
        elif not self._protocol.eof_received():
            self.close()

    def write(self, data: Any) -> None:
        if self._endpoint.is_open and data:
            self._endpoint.send(bytes(data))

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._endpoint.send(Signal.CLOSED)

    def close(self) -> None:
        self._end(None)

    abort = close  # The kernel has accepted all data, so nothing is left to discard.

    def _end(self, failure: OSError | None) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._endpoint.close()
            self._loop.call_soon(self._protocol.connection_lost, failure)

    def is_closing(self) -> bool:
        return self._is_closing

    def is_reading(self) -> bool:
        return not (self._is_paused or self._is_closing)

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self._loop.call_soon(self._read)

    def get_protocol(self) -> Any:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """There is no buffer."""


class Server:
    """What `loop.create_server` returns."""

    def __init__(self, address: Address, make_protocol: Callable[[], object]) -> None:
        self.sockets = [Listener(address)]
        self._make_protocol = make_protocol

    async def start_serving(self) -> None:
        loop, [listener] = asyncio.get_running_loop(), self.sockets
        listener.on_input = lambda: loop.call_soon(self._accept)
        listener.listen()

    def _accept(self) -> None:
        [listener] = self.sockets
        while listener.backlog:
            Transport(listener.backlog.popleft(), self._make_protocol())

    def close(self) -> None:
        self.sockets[0].close()
