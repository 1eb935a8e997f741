"""NATS and MQTT over WebSocket, for browsers: `ws://`, or `wss://` with a certificate.

A `WebSocketConnection` is the protocol of the socket. It does the HTTP handshake and the framing
with the sans-IO websockets library, and passes the content to an ordinary `Connection`, for which
it acts as the transport. Flow control and limits are therefore the same as for other clients: a
slow handshake, for example, ends with the authentication timeout.

A web page may connect only if it comes from this host or from an allowed origin. Otherwise any page
that a user opens could use a broker on the user's machine. A page can give its own host name to
this machine, so a host name counts as this host only if it is in the settings. Programs that are
not browsers send no Origin, and may connect.
"""

import asyncio
import http
import logging
from collections.abc import Callable
from typing import Any, Final, cast

from websockets.exceptions import InvalidState
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request
from websockets.protocol import State
from websockets.server import ServerProtocol
from websockets.typing import Subprotocol
from websockets.version import tag as websockets_version

from broker_node.clients.connection import Connection
from broker_node.clients.manager import ConnectionManager
from mq9.common.base.shares import network_of
from mq9.common.config.limits import SLICE_S, WEBSOCKET_FRAME_BYTES_MAX
from mq9.common.config.settings import Settings, is_listed_origin, is_own_host, split_list, url_host

log = logging.getLogger("mq9.websocket")

_DATA: Final = (Opcode.BINARY, Opcode.TEXT, Opcode.CONT)
_MQTT_CONNECT: Final = b"\x10"
_STEP_BYTES: Final = 1024  # input between two readings of the clock: up to 170 frames
_FRAME_LOG: Final = logging.getLogger("mq9.websocket.frames")
_FRAME_LOG.setLevel(logging.WARNING)  # at lower levels, the library logs every frame


def origin_allowed(origin: str, host: str, settings: Settings, own_host: str | None = None) -> bool:
    """Return whether a client with these Origin and Host headers may connect.

    `own_host` is the host of the listener, if it is not --ws-host.
    """
    if not origin or is_listed_origin(origin, settings.ws_allowed_origins):
        return True
    page_host = url_host(origin)
    names = split_list((settings.ws_host if own_host is None else own_host).lower())
    return page_host == url_host(f"//{host}") and is_own_host(page_host, names)


def _new_framing(subprotocols: list[Subprotocol] | None) -> ServerProtocol:
    """Return the parser for a socket. It limits the size of a frame, but not that of a message.

    A message needs no limit, because the content of each frame is processed when it is complete.
    """
    if int(websockets_version.partition(".")[0]) < 16:
        return _OlderFraming(
            subprotocols=subprotocols, max_size=WEBSOCKET_FRAME_BYTES_MAX, logger=_FRAME_LOG
        )
    return ServerProtocol(
        subprotocols=subprotocols, max_size=(None, WEBSOCKET_FRAME_BYTES_MAX), logger=_FRAME_LOG
    )


class _OlderFraming(ServerProtocol):
    """For websockets 14 and 15, which agent frameworks require, and which limit only messages.

    Their limit applies to each frame if the earlier frames of the message count as empty.
    """

    cur_size: int | None  # of the message that is not complete; None between messages

    def recv_frame(self, frame: Frame) -> None:
        super().recv_frame(frame)
        if self.cur_size is not None:
            self.cur_size = 0


class WebSocketConnection(asyncio.Protocol):
    """One socket that speaks WebSocket.

    Parsing frames is work that the session does not see, so it takes time slices of its own. They
    count for the network of the client.
    """

    def __init__(
        self,
        manager: ConnectionManager,
        connection: Connection | None = None,
        subprotocol: str = "",
        own_host: str | None = None,
    ) -> None:
        """The defaults are for NATS. A client must offer the `subprotocol`, if there is one."""
        self._manager = manager
        self._own_host = own_host
        subprotocols = [Subprotocol(subprotocol)] if subprotocol else None
        self._frames = _new_framing(subprotocols)
        self._connection = connection or Connection(manager)
        self._connection.is_websocket = True
        self.arrival = self._connection.arrival
        self._raw: asyncio.Transport
        self._network = ""
        self._before_handshake: list[bytes] = []  # written before the end of the handshake: INFO
        self._input = bytearray()  # received, and not processed
        self._is_new = True  # the client has sent nothing
        self.is_waiting = False  # for the next slice
        self._has_ended = False  # the client sends nothing more
        self._is_lingering = False  # the broker sends nothing more, and ignores the input
        self.wants_input = True  # the `Connection` reads
        self.pause_writing: Callable[[], None] = self._connection.pause_writing
        self.resume_writing: Callable[[], None] = self._connection.resume_writing

    # --- Called by the transport of the socket ----------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._raw = cast(asyncio.Transport, transport)
        self._network = network_of(self.arrival.peer(transport)[0])
        self._connection.arrival = self.arrival
        self._connection.connection_made(_Transport(self, self._raw))

    def data_received(self, data: bytes) -> None:
        # The HTTP parser would wait in vain for the end of a line.
        if self._is_new and data.startswith(_MQTT_CONNECT):
            log.info(
                "a client from %s sent MQTT without WebSocket to a port for WebSocket",
                self._network,
            )
            self._raw.abort()
            return
        if self._is_lingering:
            return
        self._is_new = False
        self._input += data
        if self.is_waiting:
            return
        if self._manager.scheduler.may_begin(self._network):
            self.on_next_slice()
        else:
            self._wait_for_slice()

    def _wait_for_slice(self) -> None:
        self.is_waiting = True
        self._raw.pause_reading()
        self._manager.scheduler.wait(self._network, self)

    def on_next_slice(self) -> None:
        """Process input for one slice. Even a small input can contain thousands of empty frames."""
        has_waited, self.is_waiting = self.is_waiting, False
        clock = self._manager.clock
        start_s = clock.monotonic_s()
        end_s = start_s + SLICE_S
        content: list[bytes] = []
        position = 0
        while (
            position < len(self._input)
            and not self._raw.is_closing()
            and clock.monotonic_s() < end_s
        ):
            self._read_frames(bytes(self._input[position : position + _STEP_BYTES]), content)
            position += _STEP_BYTES
        del self._input[:position]
        self._manager.scheduler.on_used(self._network, clock.monotonic_s() - start_s)
        if content:
            # The content goes in one call, because each call is a slice of the session.
            self._connection.data_received(b"".join(content))
        self._flush()
        must_close = not self._is_lingering and (
            self._frames.handshake_exc is not None or self._frames.close_expected()
        )
        if must_close:
            self._raw.close()

        if self._raw.is_closing():
            self._input.clear()
        elif self._input:
            self._wait_for_slice()
        elif self._has_ended:
            self._end_input()
            self._raw.close()
        elif has_waited and self.wants_input:
            self._raw.resume_reading()

    def _read_frames(self, data: bytes, content: list[bytes]) -> None:
        """Parse `data`, and append the payloads of the frames that it completes to `content`."""
        self._frames.receive_data(data)
        events = self._frames.events_received()
        self._connection.on_framed(0 if events else len(data))
        for event in events:
            if isinstance(event, Request):
                self._on_handshake(event)
            elif isinstance(event, Frame) and event.opcode in _DATA:
                content.append(bytes(event.data))

    def eof_received(self) -> bool:
        self._has_ended = True
        # Returning True keeps the socket open, until a later slice has processed the rest.
        return self.is_waiting or self._end_input()

    def _end_input(self) -> bool:
        stays_open = self._connection.eof_received()  # first, because it writes the last replies
        self._frames.receive_eof()
        return stays_open

    def connection_lost(self, exc: Exception | None) -> None:
        self._connection.connection_lost(exc)

    def __del__(self) -> None:
        """End the reference cycles of the parser, which a slice can use after the socket's end."""
        self._frames.parser.close()
        self._frames.parser_exc = self._frames.handshake_exc = None

    # --- Called by the `Connection` through `_Transport` ------------------------------------------

    def write(self, data: bytes) -> None:
        """Send the bytes as one WebSocket message."""
        if not data:
            return
        if self._frames.state is State.CONNECTING:
            self._before_handshake.append(data)
            return
        try:
            self._frames.send_binary(data)
        except InvalidState:
            return  # the client has closed the WebSocket
        self._flush()

    def close(self) -> None:
        """Send a close frame, and close the socket when everything is written."""
        if self._frames.state is State.OPEN:
            self._frames.send_close(CloseCode.NORMAL_CLOSURE)
            self._flush()
        self._raw.close()

    def can_write_eof(self) -> bool:
        return self._frames.state is State.OPEN and self._raw.can_write_eof()

    def write_eof(self) -> None:
        """Send a close frame, but leave the end of the socket to the client."""
        self._frames.send_close(CloseCode.NORMAL_CLOSURE)
        self._flush()
        self._is_lingering = True
        self._input.clear()
        self._raw.write_eof()

    # --- Internal ---------------------------------------------------------------------------------

    def _flush(self) -> None:
        """Write the bytes that the framing has produced."""
        if self._raw.is_closing() or self._is_lingering:
            return
        for data in self._frames.data_to_send():
            if data:
                self._raw.write(data)

    def _on_handshake(self, request: Request) -> None:
        # A repeated header becomes one value, which is invalid.
        origin, host = (", ".join(request.headers.get_all(name)) for name in ("Origin", "Host"))
        if not origin_allowed(origin, host, self._manager.settings, self._own_host):
            log.info("rejected a web page of %s", origin)
            self._frames.send_response(
                self._frames.reject(http.HTTPStatus.FORBIDDEN, "this origin is not allowed\n")
            )
            return
        self._frames.send_response(self._frames.accept(request))
        if self._frames.state is not State.OPEN:
            return
        early, self._before_handshake = self._before_handshake, []
        for data in early:
            self._frames.send_binary(data)


class _Transport(asyncio.Transport):
    """The transport of the `Connection`: that of the socket, except that writes are framed."""

    def __init__(self, websocket: WebSocketConnection, raw: asyncio.Transport) -> None:
        super().__init__()
        self._raw = raw
        self._websocket = websocket
        self.close: Callable[[], None] = websocket.close
        self.can_write_eof: Callable[[], bool] = websocket.can_write_eof
        self.write_eof: Callable[[], None] = websocket.write_eof
        self.abort: Callable[[], None] = raw.abort
        self.is_closing: Callable[[], bool] = raw.is_closing
        self.get_extra_info: Callable[..., Any] = raw.get_extra_info
        self.get_write_buffer_size: Callable[[], int] = raw.get_write_buffer_size
        self.set_write_buffer_limits: Callable[..., None] = raw.set_write_buffer_limits

    def pause_reading(self) -> None:
        self._websocket.wants_input = False
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading, unless input still waits for a slice. Then the last slice resumes."""
        self._websocket.wants_input = True
        if not self._websocket.is_waiting:
            self._raw.resume_reading()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._websocket.write(bytes(data))
