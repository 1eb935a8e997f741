"""One gRPC stream on a TCP connection of its own, read and written by the event loop.

grpc.aio waits for data in a thread of its own, and wakes the event loop for each message. Here, a
message and its reply take a quarter of that time (docs/design/cluster.md#links). On the wire
nothing differs: the other end can be any implementation of gRPC.

The library h2 processes the connection: settings, headers, pings, resets. This module processes
only the frames that exist for each message, DATA and WINDOW_UPDATE, because h2 needs several times
as long for them. So the flow control is this module's job too:

- Output: a DATA frame must fit into the window of the connection and into that of the stream. The
  rest of a message waits in `_unsent` until a WINDOW_UPDATE arrives.
- Input: when the other end has used half of _WINDOW_BYTES, both of its windows are refilled.
"""

import asyncio
import logging
import socket
import struct
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, cast
from urllib.parse import quote, unquote

import grpc
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import (
    ConnectionTerminated,
    Event,
    RemoteSettingsChanged,
    RequestReceived,
    ResponseReceived,
    StreamEnded,
    StreamReset,
    TrailersReceived,
)
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes, Settings

from broker_node.base.callbacks import ignore_result
from broker_node.base.ticks import aligned_delay_s
from mq9.common.config import limits

Headers = dict[bytes, bytes]

# The header of an HTTP/2 frame: the length in 24 bits (as 16 and 8), type, flags and stream id.
_FRAME: Final = struct.Struct(">HBBBI")
_DATA: Final = 0  # a frame type
_WINDOW_UPDATE: Final = 8  # a frame type
_END_STREAM: Final = 1  # a flag
_PADDED: Final = 8  # a flag
_CONNECTION: Final = 0  # the stream id of frames that concern the whole connection
_UPDATE: Final = struct.Struct(">I")  # the payload of a WINDOW_UPDATE: the increment
_PREFACE_BYTES: Final = 24  # what a client sends before its first frame
# The prefix of a gRPC message: whether it is compressed, and its length.
_MESSAGE: Final = struct.Struct(">BI")
# Both headers of a frame that is exactly one message. Its first field combines the length of the
# frame, in the upper 24 bits, with the type, which is 0 for DATA. Then follow the flags, the stream
# id, and the prefix of the message.
_WHOLE_MESSAGE: Final = struct.Struct(">IBIBI")
_WHOLE_MESSAGE_HEADER_BYTES: Final = _WHOLE_MESSAGE.size
_PREFIX_BYTES: Final = _MESSAGE.size
# Every end of HTTP/2 accepts frames of this size, whatever its settings are.
_SMALL_FRAME_BYTES: Final = 16_384

KEEPALIVE_S: Final = limits.PEER_KEEPALIVE_MS / 1000
_CHECKS_PER_KEEPALIVE: Final = 4
_SILENT_CHECKS_MAX: Final = 10
# Three fields of Linux's TCP_INFO: retransmissions, probes, and ms since the last acknowledgement.
_TCP_INFO: Final = struct.Struct("=2xBB52xI")
_NO_LINGER: Final = struct.pack("ii", 1, 0)
_RETRANSMISSIONS_MAX: Final = 2  # in a local network, the next one is sent after 1.4 s
_UNACKNOWLEDGED_MS_MAX: Final = 1400
_WINDOW_BYTES: Final = 16 * 1024 * 1024  # that the other end may send before it needs an update
# The window of each connection and each stream, until the other end changes it.
_WINDOW_BYTES_FIRST: Final = 65_535
_UNIDENTIFIED_BYTES_MAX: Final = 64 * 1024  # what a client may send before `start`
_FRAME_BYTES_MAX: Final = 1024 * 1024 + _MESSAGE.size  # a full batch is one frame
_STATUS: Final = {b"%d" % status.value[0]: status.name for status in grpc.StatusCode}

logging.getLogger("hpack").setLevel(logging.INFO)  # Below this level, it logs the encoded token.


class StreamClosed(Exception):
    """The stream ended before the expected message. The text is the reason."""


class GrpcStream(asyncio.Protocol):
    """One end of a stream. A client passes its request headers; a server gets them in `headers`.

    The first message of the other end is the result of `first`. The stream then reads nothing more
    until `start`, so that its owner can check who the other end is.
    """

    def __init__(
        self, request: Iterable[tuple[str, str]] = (), *, keepalive_s: float = KEEPALIVE_S
    ) -> None:
        loop = asyncio.get_running_loop()
        self.headers: asyncio.Future[Headers] = loop.create_future()
        self.first: asyncio.Future[bytes] = loop.create_future()
        self.closed = asyncio.Event()  # set when the connection has closed
        self._end_reason = ""  # why the stream has ended; empty while it is open
        self._request = list(request)
        self._http2 = _connection(is_client=bool(self._request))
        self._stream_id = 1 if self._request else 0  # 0: a server has no request yet
        self._transport: asyncio.Transport
        self._keepalive_s = keepalive_s
        self._keepalive: asyncio.TimerHandle | None = None
        self._silent_checks = 0
        self._on_message: Callable[[bytes], None] | None = None
        self._on_writable: Callable[[], None] = ignore_result
        self._on_closed: Callable[[str], None] = ignore_result
        # Input
        self._is_paused = False  # between the first message and `start`
        self._is_unidentified = not self._request  # true on a server until `start`
        self._preface_bytes = 0 if self._request else _PREFACE_BYTES  # that have not arrived yet
        self._input = bytearray()  # incomplete frames
        self._message = bytearray()  # an incomplete message
        self._consumed_bytes = 0  # since the last WINDOW_UPDATE
        # Output
        self._has_responded = False
        self._is_full = False  # the socket has not accepted everything
        # The rest of a message for which the other end has no window yet.
        self._unsent = memoryview(b"")
        self._connection_window = self._stream_window = _WINDOW_BYTES_FIRST

    # --- Called by its owner ----------------------------------------------------------------------

    def start(
        self,
        on_message: Callable[[bytes], None],
        on_writable: Callable[[], None],
        on_closed: Callable[[str], None],
    ) -> None:
        """Continue reading, and pass all messages after the first one to `on_message`."""
        self._on_message, self._on_writable, self._on_closed = on_message, on_writable, on_closed
        if self._end_reason:
            on_closed(self._end_reason)
            return
        self._schedule_check()
        self._is_paused = self._is_unidentified = False
        self._transport.resume_reading()
        self.data_received(b"")  # This processes what has arrived with the first message.

    @property
    def address(self) -> str:
        """The address of the other end, for the log."""
        return str(self._transport.get_extra_info("peername"))

    @property
    def certificate(self) -> Mapping[str, Any]:
        """The certificate of the other end; empty without TLS."""
        return self._transport.get_extra_info("peercert") or {}

    @property
    def is_writable(self) -> bool:
        """Whether the other end and the socket have accepted everything that was written."""
        return not (self._unsent or self._is_full)

    def write(self, message: bytes) -> None:
        """Send a message. Call it only while `is_writable`."""
        if not self._has_responded and not self._request:
            self._http2.send_headers(
                self._stream_id, [(":status", "200"), ("content-type", "application/grpc")]
            )
            self._has_responded = True
            self._write_control()
        message_bytes = len(message)
        size = _PREFIX_BYTES + message_bytes
        fits_windows = size <= self._connection_window and size <= self._stream_window
        if size > _SMALL_FRAME_BYTES or not fits_windows:
            self._unsent = memoryview(_MESSAGE.pack(0, message_bytes) + message)
            self._write_data()
            return
        # Most messages are one small frame, which saves the slices and a copy of `_write_data`.
        self._connection_window -= size
        self._stream_window -= size
        self._write(_WHOLE_MESSAGE.pack(size << 8, 0, self._stream_id, 0, message_bytes) + message)

    def end(self, status: grpc.StatusCode, reason: str = "") -> None:
        """End the stream, as a server. The client then closes the connection."""
        if not self._stream_id or self.closed.is_set():
            return
        headers = [("grpc-status", str(status.value[0])), ("grpc-message", quote(reason))]
        if not self._has_responded:
            headers = [(":status", "200"), ("content-type", "application/grpc"), *headers]
        self._http2.send_headers(self._stream_id, headers, end_stream=True)
        self._http2.close_connection()  # The client uses another one for its next stream.
        self._write_control()
        self._end_reason = self._end_reason or "this end closed the stream"
        # A connection that closes with unread data is reset, and the status would be lost.
        self._transport.resume_reading()

    def abort(self) -> None:
        """Close the connection at once, and discard the data that is not written yet."""
        self._transport.abort()

    # --- Called by the transport ------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # With a limit of zero, the transport reports any data that the socket has not accepted.
        # With TLS, its buffer would then count as full even when it is empty.
        if self._transport.get_extra_info("ssl_object") is None:
            self._transport.set_write_buffer_limits(0)
        self._http2.initiate_connection()
        if self._request:
            self._http2.send_headers(self._stream_id, self._request)
        self._write_control()
        self._update_window(_CONNECTION, _WINDOW_BYTES - _WINDOW_BYTES_FIRST)

    def __del__(self) -> None:
        """End the reference cycle of h2, whose connection has a table of its own methods."""
        vars(self._http2).clear()

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(str(exc or "the connection closed"))
        self.closed.set()
        if self._keepalive is not None:
            self._keepalive.cancel()

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._report_writable()

    def data_received(self, data: bytes) -> None:
        self._silent_checks = 0
        if self._end_reason:
            return
        # Usually one read is exactly one message, which then saves the search for frames.
        if self._on_message is not None and self._is_one_small_message(data):
            self._count_consumed(len(data) - _FRAME.size)
            self._on_message(data[_WHOLE_MESSAGE_HEADER_BYTES:])
            return
        try:
            if (
                self._is_unidentified
                and len(self._input) + len(self._message) + len(data) > _UNIDENTIFIED_BYTES_MAX
            ):
                raise ProtocolError("too much data before the first message")
            self._process(data)
        except ProtocolError as failure:  # h2 has prepared a frame with the reason.
            self._write_control()
            self._fail(f"it violates HTTP/2: {failure}")
            self._transport.close()

    # --- Input ------------------------------------------------------------------------------------

    def _is_one_small_message(self, data: bytes) -> bool:
        """Whether `data` is a small DATA frame without flags, and with one uncompressed message."""
        if self._input or self._message:
            return False  # It continues an incomplete frame or message.
        message_bytes = len(data) - _WHOLE_MESSAGE_HEADER_BYTES
        if not 0 <= message_bytes <= _SMALL_FRAME_BYTES:
            return False
        size = _PREFIX_BYTES + message_bytes
        return _WHOLE_MESSAGE.unpack_from(data) == (size << 8, 0, self._stream_id, 0, message_bytes)

    def _process(self, data: bytes | bytearray) -> None:
        """Process all complete frames, and keep the rest in `_input`.

        If no rest is waiting, the frames are read from `data` itself, which saves a copy.
        """
        if not data:  # `start` has called: complete messages may be waiting.
            self._process_messages()
        if self._input:
            self._input += data
            data = self._input
        start = 0
        if self._preface_bytes and len(data) >= self._preface_bytes:
            start, self._preface_bytes = self._preface_bytes, 0
            self._http2.receive_data(bytes(data[:start]))
        while not self._is_paused and not self._preface_bytes and len(data) - start >= _FRAME.size:
            length_high, length_low, kind, flags, stream_id = _FRAME.unpack_from(data, start)
            end = start + _FRAME.size + (length_high << 8 | length_low)
            if end - start > _FRAME_BYTES_MAX + _FRAME.size:
                raise ProtocolError("a frame is too large")
            if len(data) < end:
                break
            if kind == _DATA:
                self._on_data(data[start + _FRAME.size : end], flags)
            elif kind == _WINDOW_UPDATE:
                self._on_window_update(stream_id, data[start + _FRAME.size : end])
            else:
                events = self._http2.receive_data(bytes(data[start:end]))
                # Reply first: larger windows are valid only after the settings are acknowledged.
                self._write_control()
                for event in events:
                    self._on_event(event)
            start = end
        if data is self._input:
            del self._input[:start]
        elif start < len(data):
            self._input = bytearray(data[start:])

    def _on_data(self, data: bytes | bytearray, flags: int) -> None:
        """Process the payload of a DATA frame, which can contain any part of the messages."""
        if flags & _PADDED or not self._stream_id:
            raise ProtocolError("gRPC does not send such data")
        self._count_consumed(len(data))
        # Usually a frame is exactly one message, which then bypasses the buffer. The buffer is
        # needed behind an incomplete message, before `start`, and for any other length.
        if (
            self._message
            or self._on_message is None
            or len(data) != _MESSAGE.size + int.from_bytes(data[1 : _MESSAGE.size])
        ):
            self._message += data
            self._process_messages()
        elif data[0]:
            raise ProtocolError("a message is compressed")
        else:
            self._on_message(bytes(data[_MESSAGE.size :]))
        if flags & _END_STREAM:
            self._fail("the other end closed the stream")

    def _count_consumed(self, size_bytes: int) -> None:
        """Count the payload of a DATA frame, and refill the windows if half of them is used."""
        self._consumed_bytes += size_bytes
        if self._consumed_bytes > _WINDOW_BYTES // 2:
            self._update_window(_CONNECTION, self._consumed_bytes)
            self._update_window(self._stream_id, self._consumed_bytes)
            self._consumed_bytes = 0

    def _process_messages(self) -> None:
        """Pass on the complete messages in the buffer. The first one pauses the stream."""
        data = self._message
        while not self._is_paused and len(data) >= _MESSAGE.size:
            is_compressed, size = _MESSAGE.unpack_from(data)
            if is_compressed or size > limits.PEER_MESSAGE_BYTES_MAX:
                raise ProtocolError("a message is compressed, or too large")
            end = _MESSAGE.size + size
            if len(data) < end:
                return
            message = bytes(data[_MESSAGE.size : end])
            del data[:end]
            if self._on_message is not None:
                self._on_message(message)
            elif not self.first.done():
                self._is_paused = True
                self._transport.pause_reading()
                self.first.set_result(message)

    def _on_event(self, event: Event) -> None:
        if isinstance(event, RequestReceived):
            if self._stream_id:
                raise ProtocolError("each stream needs a connection of its own")
            self._stream_id = event.stream_id
            self.headers.set_result(cast(Headers, dict(event.headers)))
        elif isinstance(event, ResponseReceived | TrailersReceived):
            headers = cast(Headers, dict(event.headers))
            if b"grpc-status" in headers:
                status = _STATUS.get(headers[b"grpc-status"])
                self._fail(f"{status}: {unquote(headers.get(b'grpc-message', b''))}")
        elif isinstance(event, StreamEnded | StreamReset | ConnectionTerminated):
            self._fail("the other end closed the stream")
        elif isinstance(event, RemoteSettingsChanged):
            window = event.changed_settings.get(SettingCodes.INITIAL_WINDOW_SIZE)
            if window is not None:
                self._stream_window += window.new_value - (window.original_value or 0)
                self._continue_writing()

    def _fail(self, reason: str) -> None:
        """Tell the owner that the stream has ended, also if it waits for `headers` or `first`."""
        self._end_reason = self._end_reason or reason
        for future in (self.headers, self.first):
            if not future.done():
                future.set_exception(StreamClosed(reason))
                # Without this call, asyncio logs an error if no task awaits the future.
                future.exception()
                # The frames of a waiting task would form a cycle with the error and this stream.
                future.add_done_callback(_drop_traceback)
        self._on_closed(reason)

    def _check_alive(self) -> None:
        """Send a ping if nothing has arrived since the last check. Close after a long silence."""
        if self._end_reason:
            return
        self._silent_checks += 1
        if self._silent_checks > 1:
            if self._silent_checks > _SILENT_CHECKS_MAX or self._is_network_cut():
                self._fail("it does not reply to pings")
                self._reset()
                return
            self._http2.ping(bytes(8))
            self._write_control()
        self._schedule_check()

    def _reset(self) -> None:
        """Close the connection with a TCP reset.

        If packets still arrive at the other end, a reset tells it at once. A FIN would wait behind
        the unacknowledged data.
        """
        if (connection := self._transport.get_extra_info("socket")) is not None:
            with suppress(OSError):  # The socket has closed.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        self.abort()

    def _is_network_cut(self) -> bool:
        """Return whether the other machine has stopped acknowledging packets.

        A machine acknowledges them even while its process is busy or stopped. So this tells a
        broken network from a slow broker, which gets more time.
        """
        connection = self._transport.get_extra_info("socket")
        if sys.platform == "linux" and connection is not None:
            # The socket may have closed, and a sandbox may not have these figures.
            with suppress(OSError, struct.error):
                info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
                retransmissions, probes, unacknowledged_ms = _TCP_INFO.unpack(info)
                return bool(
                    max(retransmissions, probes) > _RETRANSMISSIONS_MAX
                    and unacknowledged_ms >= _UNACKNOWLEDGED_MS_MAX
                )
        return False

    def _schedule_check(self) -> None:
        loop = asyncio.get_running_loop()
        delay_s = aligned_delay_s(loop.time(), self._keepalive_s / _CHECKS_PER_KEEPALIVE)
        self._keepalive = loop.call_later(delay_s, self._check_alive)

    # --- Output -----------------------------------------------------------------------------------

    def _write(self, data: bytes) -> None:
        """Write to the transport, unless it is closing.

        After a reset, the transport closes before it calls `connection_lost`. uvloop raises
        RuntimeError for a write in between.
        """
        if not self._transport.is_closing():
            self._transport.write(data)

    def _write_control(self) -> None:
        """Write the frames that h2 has prepared."""
        data = self._http2.data_to_send()
        if data:
            self._write(data)

    def _write_data(self) -> None:
        """Write as much of the message as the other end accepts."""
        while self._unsent:
            size = min(
                len(self._unsent),
                self._connection_window,
                self._stream_window,
                self._http2.max_outbound_frame_size,
            )
            if size <= 0:
                return
            self._connection_window -= size
            self._stream_window -= size
            part, self._unsent = self._unsent[:size], self._unsent[size:]
            self._write(
                b"".join((_FRAME.pack(size >> 8, size & 0xFF, _DATA, 0, self._stream_id), part))
            )

    def _on_window_update(self, stream_id: int, data: bytes | bytearray) -> None:
        if len(data) != _UPDATE.size:
            raise ProtocolError("a WINDOW_UPDATE has a wrong size")
        [increment] = _UPDATE.unpack(data)
        if stream_id == _CONNECTION:
            self._connection_window += increment
        else:
            self._stream_window += increment
        self._continue_writing()

    def _update_window(self, stream_id: int, increment: int) -> None:
        """Allow the other end to send `increment` more bytes."""
        self._write(
            _FRAME.pack(0, _UPDATE.size, _WINDOW_UPDATE, 0, stream_id) + _UPDATE.pack(increment)
        )

    def _continue_writing(self) -> None:
        if self._unsent:
            self._write_data()
            self._report_writable()

    def _report_writable(self) -> None:
        if self.is_writable:
            self._on_writable()


def _drop_traceback(future: asyncio.Future[Any]) -> None:
    if (failure := future.exception()) is not None:
        failure.__traceback__ = None


def _connection(*, is_client: bool) -> H2Connection:
    connection = H2Connection(H2Configuration(client_side=is_client, header_encoding=None))
    connection.local_settings = Settings(
        client=is_client,
        initial_values={
            SettingCodes.ENABLE_PUSH: 0,
            SettingCodes.MAX_CONCURRENT_STREAMS: 1,
            SettingCodes.INITIAL_WINDOW_SIZE: _WINDOW_BYTES,
            SettingCodes.MAX_FRAME_SIZE: _FRAME_BYTES_MAX,
        },
    )
    return connection
