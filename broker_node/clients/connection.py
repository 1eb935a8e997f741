"""One client socket: passes bytes between transport and session, and limits how many wait.

`send` appends frames to a list. The `Flusher` joins and writes them once, when the current
iteration of the event loop ends. The transport has a high-water mark of zero, so it calls
`pause_writing` exactly when the socket has not accepted everything. From then on, whole frames wait
in the list, where they are counted, until the transport calls `resume_writing`.

So output passes three places, and `pending_bytes` is the sum of the first two:

    `_out`          frames that are queued, but not written
    the transport   `_paused_bytes`: written, but not accepted by the socket
    the kernel      flushed, but not confirmed by the client

The broker limits the cost of a slow client:

- It closes the connection as a slow consumer if more than `max_pending` bytes wait for the client,
  or if the buffers of all clients together are too large and this one has one of the largest.
- It aborts the connection if the client receives nothing within the write deadline.
- It does not read from the client while many replies wait for it.

The imports go one way: `manager` -> `session` -> `connection`. The protocols below declare what a
connection uses of the other two.
"""

import asyncio
import fcntl
import logging
import os
import select
import socket
import ssl
import sys
import termios
from array import array
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, cast

from broker_node.base.counters import Traffic
from broker_node.clients.arrival import Arrival
from broker_node.clients.flusher import Flusher
from mq9.common.base.clock import Clock
from mq9.common.config import limits
from mq9.common.config.settings import Settings
from mq9.common.net.proxy_header import plain_address
from mq9.nats import encoder

log = logging.getLogger("mq9.clients")

READ_BYTES: Final = 64 * 1024
_CLIENT_GONE: Final[int | None] = getattr(select, "POLLRDHUP", None)  # only Linux has it
# A Python that was built with old headers, such as that of conda-forge, lacks the name of Linux.
TCP_NOTSENT_LOWAT: Final[int | None] = getattr(
    socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None
)
# The high-water mark of a closing connection. Every `send` exceeds it, and `_on_high_water` then
# drops the frame. This saves `send` a test of `is_closing`.
_ALWAYS_EXCEEDED: Final = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """Deadlines that are not settings, in seconds."""

    tick_s: float = 0.25
    authenticate_s: float = limits.PREAUTH_TIMEOUT_S
    handshake_s: float = limits.TLS_HANDSHAKE_TIMEOUT_S
    proxy_header_s: float = 3.0  # the minimum in the specification of the PROXY protocol
    # INFO waits this long for a PROXY header, which most load balancers send at once
    proxy_greeting_s: float = 0.1
    monitor_request_s: float = limits.MONITOR_REQUEST_S
    linger_s: float = limits.LINGER_S


class ServerEvents(Protocol):
    """What the server does for its connections."""

    def start_tls(
        self, connection: Connection, transport: asyncio.Transport, context: ssl.SSLContext
    ) -> None:
        """Start the TLS handshake of a connection."""

    def on_empty(self) -> None:
        """The last connection has closed, and its last bytes are flushed."""


class SessionEvents(Protocol):
    """What a connection uses of its `Session`."""

    @property
    def label(self) -> str: ...

    def info(self) -> bytes: ...

    def on_tls_established(self) -> None: ...

    @property
    def is_open(self) -> bool: ...

    def on_data(self, data: bytes) -> None: ...

    def on_partial_input(self) -> None: ...

    def on_writable(self) -> None: ...

    def resume(self) -> None: ...

    def on_disconnected(self, reason: str) -> bool: ...

    def on_closed(self, reason: str) -> None: ...


class ConnectionHost(Protocol):
    """What a connection uses of the `ConnectionManager`."""

    settings: Settings
    clock: Clock
    timing: Timing
    traffic: Traffic
    events: ServerEvents
    flusher: Flusher
    stalled: set[Connection]
    closing: set[Connection | LingeringSocket]

    def open_session(
        self, connection: Connection, address: str, port: int
    ) -> tuple[SessionEvents, bytes | None]: ...

    def on_connection_closed(self, connection: Connection | LingeringSocket) -> None: ...


@dataclass(slots=True, eq=False, repr=False)
class Connection(asyncio.Protocol):
    """The transport side of one client."""

    _manager: ConnectionHost
    # The context for a handshake after INFO. None means no TLS, or that the handshake has preceded
    # this connection (tls_first.py).
    tls: ssl.SSLContext | None = None
    make_session: Callable[..., Any] | None = None  # the class of its session; None means NATS
    login_bytes_max: int = limits.CONNECT_BYTES_MAX
    is_websocket: bool = False
    arrival: Arrival = field(default_factory=Arrival)
    out_bytes: int = 0  # written to the transport
    pending_bytes: int = 0  # in `_out` and in the transport
    # The session must stop processing frames: the connection closes, or many replies wait.
    is_stopped: bool = False
    is_closing: bool = False
    # Frames wait until the connection closes, unless there are many (graceful_close.py).
    is_held: bool = False
    on_sent: Callable[[bytes], None] | None = None  # gets the argument of each `send`
    framed_bytes: int = 0  # input of a WebSocket whose frame is not complete yet
    _session: SessionEvents = field(init=False)
    _transport: asyncio.Transport | None = None
    _raw: asyncio.Transport | None = None  # the transport below TLS, after the handshake
    _is_info_due: bool = False  # TLS only: INFO is not sent yet
    _is_handshaking: bool = False
    _out: list[bytes] = field(default_factory=list)  # whole frames that are not written yet
    _is_flush_due: bool = False  # the flusher will write them
    # The bytes in the transport that the socket has not accepted. This is also the flag for a
    # paused transport, so it is at least 1 from `pause_writing` to `resume_writing`.
    _paused_bytes: int = 0
    _flushed_bytes: int = 0  # bytes that the socket had accepted at the last check of its progress
    _kernel_bytes: int = 0  # the part of these bytes that the client had not confirmed yet
    _progress_s: float = 0.0  # when the client last received something
    _deadline_s: float = 0.0  # when a closing connection is aborted
    # Above this number of pending bytes, `send` checks the limits.
    _high_water_bytes: int = limits.READ_PAUSE_PENDING_BYTES

    # --- Called by the transport ------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # The high-water mark is 0, except with TLS: see `on_tls_established`.
        high_water_bytes = 0 if self.tls_info() is None else 1
        self._transport.set_write_buffer_limits(high_water_bytes, 0)
        address, port = self.arrival.peer(transport)
        self._session, rejection = self._manager.open_session(self, address, port)
        if rejection is not None:
            self._transport.write(rejection)
            self._transport.close()
            self.is_closing = self.is_stopped = True
        elif self.tls is None:
            self._greet()
        else:
            self._is_info_due = self._is_handshaking = True
            self._manager.events.start_tls(self, self._transport, self.tls)

    def _greet(self) -> None:
        """Send the greeting, unless the client has got it before its PROXY header."""
        if self.arrival.greeting is None and (info := self._session.info()):
            self.send(info)

    def send_info_before_tls(self) -> None:
        """Send INFO in clear text, and pause reading, because the ClientHello follows it.

        `connection_made` cannot do this, because uvloop always starts to read after it. This object
        would then receive the ClientHello, which only the TLS layer understands.
        """
        assert self._transport is not None
        self._transport.pause_reading()
        self._transport.write(self._session.info())
        self._is_info_due = False

    def on_tls_established(self, transport: asyncio.Transport) -> None:
        """Switch to the encrypted `transport`, because the TLS handshake is done."""
        self._is_handshaking = False
        if self.is_closing:  # the client disconnected during the handshake
            transport.abort()
            return
        self._raw = self._transport
        self._transport = transport
        # The high-water mark is not zero, because the TLS layer pauses when its buffer is "at or
        # above" the mark. With zero, it would pause with an empty buffer, and never resume.
        transport.set_write_buffer_limits(1, 0)
        self._session.on_tls_established()
        self.flush()  # a fast client has already sent commands, and their replies wait

    def data_received(self, data: bytes) -> None:
        if self._is_info_due:
            self.abort()  # a NATS client waits for INFO before it sends anything
        elif not self.is_closing:
            self._manager.flusher.on_input(len(data))
            self._session.on_data(data)

    def on_framed(self, size: int) -> None:
        """Count `size` bytes of an incomplete WebSocket frame. 0 means that a frame is complete."""
        self.framed_bytes = self.framed_bytes + size if size else 0
        self._manager.flusher.on_input(size)
        if self.is_closing:
            return
        if self.framed_bytes > self.login_bytes_max and not self._session.is_open:
            self.abort()  # Before the login, a frame contains only a CONNECT, which is small.
        elif size:
            self._session.on_partial_input()

    def eof_received(self) -> bool:
        self.is_held = False
        # The transport closes when it has written its buffer, so it must get the queued frames now.
        self.flush()
        return False

    def pause_writing(self) -> None:
        self._paused_bytes = self._transport_bytes() or 1
        self.pending_bytes += self._paused_bytes
        self._manager.flusher.added_bytes += self._paused_bytes
        self._watch_progress()

    def resume_writing(self) -> None:
        self.pending_bytes -= self._paused_bytes
        self._paused_bytes = 0
        # This precedes the next write, so that the broker can record what is flushed.
        self._session.on_writable()
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._transport is None:
            return  # both the server and the TLS layer may report that a handshake has failed
        self._transport = None
        self.is_closing = True
        self._high_water_bytes = _ALWAYS_EXCEEDED
        self._out.clear()
        self.on_sent = None
        reason = "client closed" if exc is None else str(exc)
        has_input_left = self._session.on_disconnected(reason)
        self.is_stopped = not has_input_left
        self._manager.on_connection_closed(self)
        # This ends the reference cycle, so that both objects are freed without a collection.
        del self._session

    # --- Called by the session --------------------------------------------------------------------

    def send(self, data: bytes) -> None:
        """Queue one whole frame."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self._manager.flusher.add(self)
        self._out.append(data)
        if self.on_sent is not None:
            self.on_sent(data)
        self.pending_bytes += len(data)
        if self._paused_bytes:
            self._manager.flusher.added_bytes += len(data)
        if self.pending_bytes > self._high_water_bytes:
            self._on_high_water()

    def without_flush(self, send: Callable[..., None], *args: Any) -> None:
        """Call `send(*args)`, but schedule no write for the frames that it queues.

        They wait for the next other frame, or for a call of `flush`. This lets the replies to a
        burst share one write (docs/design/core.md#bursts).
        """
        # Pretend that a flush is scheduled. If a real flush happens meanwhile, it clears the flag.
        was_due, self._is_flush_due = self._is_flush_due, True
        try:
            send(*args)
        finally:
            self._is_flush_due = was_due and self._is_flush_due

    def flush(self) -> None:
        """Write the queued frames unless the socket is full, and resume a stopped session."""
        self._is_flush_due = False
        if self._paused_bytes or self._transport is None or self._is_handshaking:
            return
        out = self._out
        is_held_back = self.is_held and self.pending_bytes <= self._high_water_bytes
        if out and not is_held_back:
            data = out[0] if len(out) == 1 else b"".join(out)
            self._out = []
            self.pending_bytes = 0
            self.out_bytes += len(data)
            # If the socket does not accept everything, this calls `pause_writing` to count the
            # rest.
            self._transport.write(data)
            if self._raw is not None and self._raw.get_write_buffer_size():
                self._manager.flusher.added_bytes += len(data)
                # The TLS layer does not report that encrypted bytes wait below it.
                self._watch_progress()
        if self.is_stopped and not self.is_closing and self.is_writable:
            self.is_stopped = False
            self._session.resume()

    @property
    def is_writable(self) -> bool:
        """Whether the socket has accepted everything that was written."""
        return not self._paused_bytes

    @property
    def unsent_bytes(self) -> int:
        """The bytes in memory that the socket has not accepted."""
        in_transport = self._transport_bytes() if self._transport is not None else 0
        return self.pending_bytes - self._paused_bytes + in_transport

    @property
    def queued_bytes(self) -> int:
        """The total number of bytes that `send` has received."""
        return self.out_bytes + self.pending_bytes - self._paused_bytes

    @property
    def flushed_bytes(self) -> int:
        """How many of the queued bytes the socket has accepted."""
        if self._transport is None or self._transport.is_closing():
            return self.out_bytes - self._paused_bytes
        return self.out_bytes - self._transport_bytes()

    @property
    def descriptor(self) -> int:
        """The file descriptor of the socket, or -1 after it has closed."""
        plain = self._socket()
        return -1 if plain is None else plain.fileno()

    def has_client_gone(self) -> bool:
        """Return whether the client has closed its side.

        This asks the kernel, because the transport does not notice it while reading is paused.
        """
        plain = self._socket()
        if plain is None or _CLIENT_GONE is None:
            return False
        poll = select.poll()
        poll.register(plain.fileno(), _CLIENT_GONE)
        return bool(poll.poll(0))

    def limit_send_buffer(self) -> None:
        """Let the kernel buffer at most one push window of unsent bytes.

        By default it buffers megabytes, and they are lost when the connection breaks. Only Linux
        and macOS have the option; other systems keep their default.
        """
        plain = self._socket()
        if plain is not None and TCP_NOTSENT_LOWAT is not None:
            plain.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, limits.PUSH_WINDOW_BYTES)

    def probe_when_silent(self) -> None:
        """Turn on TCP keepalive, for a protocol in which the broker cannot ping the client."""
        plain = self._socket()
        if plain is not None:
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def close(self, error: str = "", *, lingers: bool = False) -> None:
        """Send the queued frames and the `error`, if there is one, and close the connection.

        Closing a socket while the client still writes resets the connection, which destroys the
        last frames. So after an error, with `lingers`, or if bytes are still on their way, the
        broker closes only its own side, and waits for the client until a deadline.
        """
        if self.is_closing:
            return
        assert self._transport is not None
        if self._is_handshaking:
            # During the handshake, neither clear text nor encrypted text can be sent.
            self._transport.abort()
            return
        if error:
            self._out.append(encoder.error(error))
        self.is_held = False
        self._paused_bytes = 0  # the last frames go to the transport even if the socket is full
        self.flush()
        # The socket may never accept them, so they still count as pending.
        self.pending_bytes = self._paused_bytes = self._transport_bytes()
        if self._paused_bytes:
            self._start_closing(self._manager.settings.write_deadline_s)
        else:
            self._start_closing(self._manager.timing.linger_s)

        if self._transport.can_write_eof() and (error or lingers or not self._is_quiet()):
            self._transport.write_eof()
            # Read and ignore the input, until the client closes its side.
            self._transport.resume_reading()
        else:
            self._transport.close()
        self._session.on_closed(error or "closed")

    def discard_unsent_and_close(self) -> None:
        """Close without the bytes that the socket has not accepted."""
        if self.is_closing:
            return
        plain = self._socket()
        if plain is not None and plain.fileno() >= 0:
            LingeringSocket(self._manager, plain)  # It registers itself with the manager.
        self.drop("unsent bytes discarded")

    def drop_as_slow(self, buffered_bytes: int) -> None:
        """Free the memory, because the buffers of all connections together are too large."""
        if self.is_closing:
            self.abort()
            return
        self._manager.traffic.slow_consumers += 1
        log.info(
            "closing %s: all buffers together are too large, and this one has %d bytes",
            self._session.label,
            buffered_bytes,
        )
        self.discard_unsent_and_close()

    def drop(self, reason: str) -> None:
        """Close now, and free the file descriptor.

        The session is notified first, while `flushed_bytes` is still exact: the broker gives
        messages that were not flushed to other clients.
        """
        self._session.on_closed(reason)
        self._out.clear()
        self._start_closing(0)
        self.abort()

    def pause_reading(self) -> None:
        if self._transport is not None and not self.is_closing:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and not self.is_closing:
            self._transport.resume_reading()

    def tls_info(self) -> tuple[str, str] | None:
        """Return the TLS version and the cipher suite, or None without TLS."""
        tls = self._transport.get_extra_info("ssl_object") if self._transport is not None else None
        if tls is None:
            return None
        cipher = tls.cipher()
        return tls.version() or "", cipher[0] if cipher else ""

    def local_address(self) -> str:
        """Return the IP address at which the connection was accepted; empty if it is unknown."""
        if self._transport is None or self._transport.is_closing():
            return ""
        name = self._transport.get_extra_info("sockname")
        return str(plain_address(name[0])) if name else ""

    def client_certificate(self) -> Mapping[str, Any] | None:
        """Return the certificate of the client, if the server has demanded one."""
        certificate: Mapping[str, Any] | None = None
        if self._transport is not None:
            certificate = self._transport.get_extra_info("peercert")
        return certificate

    # --- Internal ---------------------------------------------------------------------------------

    def _is_quiet(self) -> bool:
        """Return whether the client has received everything, and nothing from it is unread.

        Only then can the broker close at once: closing a socket with unread input resets the
        connection, and the reset destroys bytes that are on their way to the client.
        """
        plain = self._socket()
        if plain is None or plain.fileno() < 0:
            return True
        count = array("i", [0])
        try:
            for request in (termios.TIOCOUTQ, termios.FIONREAD):
                fcntl.ioctl(plain.fileno(), request, count)
                if count[0]:
                    return False
        except OSError:
            return False  # unknown
        return True

    def _unconfirmed_bytes(self) -> int:
        """Return the bytes that the socket has accepted and the client has not; 0 if unknown."""
        count = array("i", [0])
        with suppress(OSError, ValueError):  # no socket, or a system without this request
            fcntl.ioctl(self.descriptor, termios.TIOCOUTQ, count)
        return count[0]

    def _socket(self) -> socket.socket | None:
        if self._transport is None:
            return None
        plain: socket.socket | None = self._transport.get_extra_info("socket")
        return plain

    def _start_closing(self, timeout_s: float) -> None:
        """Send and process nothing more. The connection is aborted after `timeout_s`."""
        self.is_closing = self.is_stopped = True
        self._high_water_bytes = _ALWAYS_EXCEEDED
        self._manager.stalled.discard(self)
        self._manager.closing.add(self)
        self._deadline_s = self._manager.clock.monotonic_s() + timeout_s

    def _transport_bytes(self) -> int:
        """Return the bytes that wait in the transport, and in the one below TLS."""
        assert self._transport is not None
        below = self._raw.get_write_buffer_size() if self._raw is not None else 0
        return self._transport.get_write_buffer_size() + below

    def _watch_progress(self) -> None:
        """Let the manager check at each tick whether the socket accepts bytes."""
        if self not in self._manager.stalled:
            self._manager.stalled.add(self)
            self._flushed_bytes = self.out_bytes - self._transport_bytes()
            self._progress_s = self._manager.clock.monotonic_s()

    def _on_high_water(self) -> None:
        """Apply the limits, because many bytes wait. A closing connection drops new frames."""
        if self.is_closing:
            self._out.clear()
            self.pending_bytes = self._paused_bytes
            return
        self.flush()  # If the socket accepts everything now, the client is not slow.
        if self.pending_bytes > self._manager.settings.max_pending:
            self._manager.traffic.slow_consumers += 1
            log.info(
                "closing %s: slow consumer, %d bytes pending",
                self._session.label,
                self.pending_bytes,
            )
            self._out.clear()
            self.pending_bytes = 0
            # As in nats-server, there is no error, because some clients do not reconnect after one.
            self.close()
        elif self.pending_bytes > self._high_water_bytes:
            self.is_stopped = True

    # --- Called at each tick of the manager -------------------------------------------------------

    def check_progress(self, now: float) -> None:
        """Abort the connection if the client has received nothing within the write deadline."""
        unsent = self._transport_bytes()
        if self._paused_bytes:
            self.pending_bytes += (unsent or 1) - self._paused_bytes
            self._paused_bytes = unsent or 1
        elif not unsent:
            self._manager.stalled.discard(self)
            self._session.on_writable()
            return
        # Flushed bytes show the progress. Unsent bytes do not, because a slow socket makes progress
        # while its queue grows.
        flushed = self.out_bytes - unsent
        # A full socket accepts bytes again only when a third of its buffer is free, which takes
        # longer than the deadline on a slow link. So a shrinking buffer is progress too.
        kernel_bytes = self._unconfirmed_bytes()
        if kernel_bytes < self._kernel_bytes:
            self._progress_s = now
        self._kernel_bytes = kernel_bytes
        if flushed > self._flushed_bytes:
            self._flushed_bytes = flushed
            self._progress_s = now
            self._session.on_writable()  # the broker records which part of a large write is flushed
        elif now - self._progress_s >= self._manager.settings.write_deadline_s:
            self._manager.traffic.write_timeouts += 1
            log.info(
                "closing %s: %d bytes wait, none accepted for %g s",
                self._session.label,
                unsent,
                now - self._progress_s,
            )
            self.discard_unsent_and_close()

    def check_closed(self, now: float) -> None:
        """Abort a closing connection if the client has not closed its side in time."""
        if now >= self._deadline_s:
            self.abort()

    def abort(self) -> None:
        """Close now, without the bytes that wait."""
        if self._transport is not None:
            self._transport.abort()


class LingeringSocket:
    """The socket of an aborted connection: the kernel still sends the bytes that it has accepted.

    Input is read and ignored meanwhile, because closing a socket with unread input would reset the
    connection and destroy these bytes.
    """

    __slots__ = ("_deadline_s", "_loop", "_manager", "_socket")

    def __init__(self, manager: ConnectionHost, plain: socket.socket) -> None:
        self._manager = manager
        self._deadline_s = manager.clock.monotonic_s() + manager.timing.linger_s
        self._loop = asyncio.get_running_loop()
        self._socket = socket.socket(fileno=os.dup(plain.fileno()))
        self._socket.setblocking(False)
        manager.closing.add(self)
        self._loop.add_reader(self._socket.fileno(), self._read)
        try:
            self._socket.shutdown(socket.SHUT_WR)
        except OSError:
            self.abort()  # the client has disconnected

    def _read(self) -> None:
        try:
            if self._socket.recv(READ_BYTES):
                return
        except BlockingIOError:
            return
        except OSError as failure:
            log.debug("the client reset a closing connection: %s", failure)
        self.abort()

    def check_closed(self, now: float) -> None:
        """Close if the client has not closed its side in time."""
        if now >= self._deadline_s:
            self.abort()

    def abort(self) -> None:
        """Close now."""
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket.fileno())
            self._socket.close()
            self._manager.on_connection_closed(self)
