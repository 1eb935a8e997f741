"""Limits the number of connections, and the time that each one may stand still.

Each step of a request renews the deadline of its connection, and the server's tick aborts the
connections that are late. Only a request that has logged in makes a connection busy, so strangers
cannot occupy the port with open sockets.
"""

import asyncio
import logging
from typing import Final, cast

from aiohttp import StreamReader, web

from broker_node.core.listeners import Arrival, Usage
from mq9.common.base.clock import Clock
from mq9.common.config.limits import (
    ACCESS_TOKEN_CHARS_MAX,
    CONTROL_LINE_BYTES_MAX,
    HEADERS_BYTES_MAX,
    HTTP_CONNECTIONS_MAX,
    HTTP_HEAD_BYTES_MAX,
    HTTP_IDLE_S,
)
from mq9.monitor.http import RequestHandler

# Authorization is the longest field. Basic authentication encodes the token with base64.
_FIELD_BYTES_MAX: Final = ACCESS_TOKEN_CHARS_MAX * 4 // 3 + 64
_START_S: Final = 1.0  # from the arrival of a request until its handler runs, on a busy broker
_silent: Final = logging.getLogger("mq9.http.parser")
_silent.disabled = True  # aiohttp would log each malformed line, which can contain credentials


class HttpConnections:
    """All connections of the port.

    `idle` is a subset of `open`. A new connection is idle, so at the limit it is aborted itself if
    all others are busy.
    """

    def __init__(self, clock: Clock, limit: int = HTTP_CONNECTIONS_MAX) -> None:
        self.clock = clock
        self._limit = limit
        self.open: set[HttpConnection] = set()
        # those without a request of a known client, oldest first
        self.idle: dict[HttpConnection, None] = {}

    def add(self, connection: HttpConnection) -> None:
        """Add a connection. At the limit, it replaces the one that has been idle longest."""
        self.open.add(connection)
        self.idle[connection] = None
        if len(self.open) > self._limit:
            next(iter(self.idle)).abort()

    def remove(self, connection: HttpConnection) -> None:
        self.open.discard(connection)
        self.idle.pop(connection, None)

    def abort_late(self, now_s: float) -> None:
        for connection in [each for each in self.open if each.deadline_s <= now_s]:
            connection.abort()


class HttpConnection(RequestHandler):
    """A connection of aiohttp with a deadline."""

    def __init__(self, connections: HttpConnections, server: web.Server) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            logger=_silent,
            access_log=_silent,
            max_line_size=CONTROL_LINE_BYTES_MAX,
            max_field_size=_FIELD_BYTES_MAX,
            read_bufsize=HEADERS_BYTES_MAX,
            auto_decompress=False,
        )
        self.arrival = Arrival()
        self._peer = "", 0
        self.deadline_s = 0.0
        self.usage = Usage()
        self._all = connections
        self._socket: asyncio.Transport  # aiohttp forgets it before the last bytes are sent
        self._body: StreamReader | None = None
        self._head_bytes = 0  # of the next request

    @property
    def peername(self) -> tuple[str, int]:
        """The source of `request.remote`."""
        return self._peer

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._peer = self.arrival.peer(transport)
        super().connection_made(transport)
        self._socket = cast(asyncio.Transport, transport)
        self.renew()
        self._all.add(self)

    def data_received(self, data: bytes) -> None:
        expects_head = self._body is None or self._body.is_eof()
        if expects_head:
            self._head_bytes += len(data)
            # Most of these bytes can be a body. Then `on_request` renews the deadline in time.
            if self._head_bytes > HTTP_HEAD_BYTES_MAX:
                self.deadline_s = min(self.deadline_s, self._all.clock.monotonic_s() + _START_S)
        super().data_received(data)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._all.remove(self)
        self._body = None
        super().connection_lost(exc)

    def on_request(self, body: StreamReader) -> None:
        """Start the deadline for the body of a request whose headers are complete."""
        self._body = body
        self._head_bytes = 0
        self.renew()

    def set_busy(self, *, is_busy: bool) -> None:
        """Mark the connection as busy or idle.

        Only an idle connection can be replaced at the limit.
        """
        self._all.idle.pop(self, None)
        if not is_busy and self in self._all.open:
            self._all.idle[self] = None
        self.renew()

    def renew(self) -> None:
        """Renew the deadline for the next step: a body, a wait, a reply, or an idle pause."""
        self.deadline_s = self._all.clock.monotonic_s() + HTTP_IDLE_S

    def abort(self) -> None:
        self._all.remove(self)
        self._socket.abort()
