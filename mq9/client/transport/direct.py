"""A blocking socket on which a synchronous thread waits for its reply itself.

This is a shortcut for speed: the two thread switches to the background thread and back cost more
than a small request. The socket opens after OPEN_AFTER requests within IDLE_S, and closes when it
is idle, or when the main connection loses its link.

The shortcut handles only success. In all other cases it returns None, and the caller repeats the
request over the main connection. That is safe because both requests have the same idempotency id.
"""

import secrets
import socket
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Final

from mq9.client.data.spans import trace_request
from mq9.client.runtime import green
from mq9.client.runtime.background import call_on, open_sockets, process_number
from mq9.client.runtime.blocking import run_in_background
from mq9.client.transport.connection import SILENCE_S, Connection
from mq9.client.transport.link import Link
from mq9.client.transport.pubsub import Msg
from mq9.client.transport.release_check import (
    PROBE_BODY,
    PROBE_SUBJECT,
    check_probe_reply,
    needs_probe,
)
from mq9.errors import Mq9Error
from mq9.nats import replies
from mq9.nats.frames import Ping, Pong, ProtocolError

OPEN_AFTER: Final = 20  # requests within IDLE_S
# An idle socket closes after this time. Only a request reads from it, so nobody would answer a
# PING, or notice that the broker wants to stop.
IDLE_S: Final = 5.0
PAUSE_S: Final = 30.0  # after a failure
BYTES_MAX: Final = 64 * 1024  # of a payload, and of one read


class Direct:
    """A blocking socket to the server of `connection`. It serves one thread at a time."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._process = process_number()
        self._lock = green.thread_lock()
        self._times_s: deque[float] = deque(maxlen=OPEN_AFTER)  # of the latest requests
        self._paused_until_s = 0.0
        self._socket: socket.socket | None = None
        self._link: Link | None = None  # of the first connection, when this one was opened
        self._frames: Iterator[replies.ServerFrame]
        self._inbox = b""

    def request(
        self, subject: str, payload: bytes, headers: dict[str, str], then: bytes = b""
    ) -> bytes | None:
        """Send a request, and return its reply if that is a success.

        After a success, the frames in `then` are sent too. After None, the caller must repeat the
        request, which the broker may or may not have received.
        """
        if not self._can_send(payload) or not self._lock.acquire(blocking=False):
            return None
        try:
            return self._request(subject, payload, headers, then) if self._prepare() else None
        except BaseException as failure:
            # Close also after Ctrl+C or a time limit: a late reply must not reach the next request.
            self._close()
            self._paused_until_s = time.monotonic() + PAUSE_S
            if isinstance(failure, OSError | ProtocolError | Mq9Error):
                return None
            raise
        finally:
            self._lock.release()

    def _can_send(self, payload: bytes) -> bool:
        """Return whether a request may use the shortcut.

        Greenlets never do, because they share the writes of the main connection.
        """
        return (
            len(payload) <= min(BYTES_MAX, self._connection.payload_max // 2)
            and self._process == process_number()
            and not (self._connection.is_closed or green.library())
        )

    def _prepare(self) -> bool:
        """Open or close the socket if this is due. Returns whether it is open."""
        now_s, link = time.monotonic(), self._connection.exchange.link
        self._times_s.append(now_s)
        if link is not self._link:
            self._close()
        if self._socket is not None:
            return True
        if link is None or link.server.is_websocket:
            return False
        is_busy = len(self._times_s) == OPEN_AFTER and now_s - self._times_s[0] < IDLE_S
        if is_busy and now_s >= self._paused_until_s:
            self._open(link)
            return True
        return False

    def _open(self, link: Link) -> None:
        """Connect and log in at the server of `link`, with the same kind of TLS."""
        dialer = self._connection.dialer
        login = run_in_background(dialer.read_login(link.server))
        self._socket = socket.create_connection((link.server.host, link.server.port), SILENCE_S)
        self._link = link
        open_sockets.add(self._socket.fileno())
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._frames = self._read_frames()
        if link.is_tls_first:
            self._start_tls(link)
        info = self._read_until(replies.Info).fields
        connect_frame = replies.connect(dialer.connect_fields(link.server, info, login))
        if not link.is_tls_first:
            self._start_tls(link)
        self._inbox = f"{self._connection.nats.new_inbox()}.".encode()
        self._socket.sendall(
            connect_frame + replies.subscribe(self._inbox + b"*", b"", b"1") + replies.PING
        )
        self._read_until(Pong)
        if needs_probe(info):  # A load balancer may have selected another broker than for `link`.
            inbox = self._inbox + b"probe"
            self._socket.sendall(replies.publish(PROBE_SUBJECT, inbox, b"", PROBE_BODY))
            check_probe_reply(self._read_until(replies.Delivery), link.server)
        call_on(link.lost.get_loop(), self._close_when_idle, link, self._socket)

    def _start_tls(self, link: Link) -> None:
        assert self._socket is not None
        if link.tls is not None:
            context = self._connection.dialer.tls_context(link.server) or link.tls[0]
            self._socket = context.wrap_socket(
                self._socket, server_hostname=link.tls[1], do_handshake_on_connect=False
            )
            self._socket.do_handshake()

    def _request(
        self, subject: str, payload: bytes, headers: dict[str, str], then: bytes
    ) -> bytes | None:
        assert self._socket is not None
        headers = dict(headers)  # the span adds its context, and the caller may repeat the request
        inbox = self._inbox + secrets.token_hex(16).encode()
        is_traced = "opentelemetry.trace" in sys.modules
        with (
            trace_request(subject, payload, headers, None) if is_traced else nullcontext() as trace
        ):
            self._socket.sendall(
                replies.publish(subject.encode(), inbox, replies.header_block(headers), payload)
            )
            reply = self._read_until(replies.Delivery)
            if trace is not None:
                trace(Msg(reply, self._connection.nats))
        if reply.subject != inbox:
            raise ConnectionError("the reply is for another request")
        if not reply.payload.startswith(b'{"error":""'):
            return None
        if then:
            self._socket.sendall(then)
        return reply.payload

    def _read_frames(self) -> Iterator[replies.ServerFrame]:
        """Yield the frames of the server until the socket closes, and answer its PINGs."""
        parser = replies.ReplyParser()
        while self._socket is not None and (data := self._socket.recv(BYTES_MAX)):
            for frame in parser.feed(data):
                if type(frame) is Ping:
                    self._socket.sendall(replies.PONG)
                else:
                    yield frame

    def _read_until[Frame](self, kind: type[Frame]) -> Frame:
        """Return the next frame of this kind, and skip others. Raises ConnectionError at -ERR."""
        for frame in self._frames:
            if isinstance(frame, kind):
                return frame
            if isinstance(frame, replies.ServerError):
                break
        raise ConnectionError("the server has sent an error, or closed the connection")

    def _close_when_idle(self, link: Link, opened: socket.socket) -> None:
        """Check on the background thread, until `opened` is closed, whether it is still needed."""
        if self._socket is opened:
            if link.lost.done() or time.monotonic() - self._times_s[-1] >= IDLE_S:
                self.close()
            link.lost.get_loop().call_later(IDLE_S / 10, self._close_when_idle, link, opened)

    def close(self) -> None:
        """Close the socket, unless a request uses it."""
        if self._lock.acquire(blocking=False):
            try:
                self._close()
            finally:
                self._lock.release()

    def _close(self) -> None:
        opened, self._socket = self._socket, None
        if opened is not None:
            open_sockets.discard(opened.fileno())
            opened.close()
