"""One socket to one server: TLS, the NATS handshake, and frames in both directions.

A `Link` never reconnects: connection.py opens the next one.

    greet:   open socket -> TLS, if it comes first -> INFO
    log_in:  TLS, if either side requires it -> CONNECT, PING -> PONG: the link is ready
    request: SUB, PUB -> MSG, UNSUB: for the dialer, before the connection has the link
"""

import asyncio
import logging
import ssl
import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from mq9.client.runtime.background import open_sockets
from mq9.client.transport.servers import Server
from mq9.client.transport.sockets import open_socket
from mq9.nats import replies
from mq9.nats.frames import Ping, Pong, ProtocolError
from mq9.nats.replies import PING, PONG, Delivery, Info, ReplyParser, ServerError
from mq9.nats.tls_first import is_clear_text

if TYPE_CHECKING:
    from mq9.client.transport.websocket import WebSocket

log = logging.getLogger("mq9.client")

CLOSE_TIMEOUT_S: Final = 2.0  # for writing buffered data
READ_BYTES_MAX: Final = 256 * 1024  # as in asyncio
_REQUEST_SID: Final = b"0"  # The ids of a connection's subscriptions begin at 1.


class _ReadBuffer(threading.local):
    """The memory into which all links of a thread read.

    Without it, asyncio gets new memory from the system for each read. Sharing is safe because
    `Link.buffer_updated` copies the data before the next read.
    """

    def __init__(self) -> None:
        self.view = memoryview(bytearray(READ_BYTES_MAX))


_read_buffer: Final = _ReadBuffer()


class TlsMissing(ConnectionError):
    """The program requires TLS, and the server does not offer it. The client has sent nothing."""

    def __init__(self) -> None:
        super().__init__("the server has no TLS")


class NotTlsFirst(ConnectionError):
    """The client has begun with the TLS handshake, and the server with clear text."""

    def __init__(self) -> None:
        super().__init__("the server does not expect TLS first")


class Rejected(ConnectionError):
    """The server has ended the handshake with this error."""


class Unauthorized(Rejected):
    """The server has ended the handshake because of the credentials."""


class LinkEvents(Protocol):
    """The events that a link reports to its connection."""

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        """Messages have arrived."""

    def on_info(self, link: Link) -> None:
        """The server has sent INFO."""

    def on_server_error(self, text: str) -> None:
        """The server has sent -ERR on a link that is ready."""

    def on_writable(self) -> None:
        """The link was full, and accepts writes again."""


class Link(asyncio.BufferedProtocol):
    """The asyncio protocol of one socket. The future `lost` is done when the socket has closed."""

    def __init__(self, server: Server, events: LinkEvents, attempt: int = 0) -> None:
        """`attempt` counts the earlier links to this server."""
        self.server = server
        self.info: dict[str, Any] = {}
        self.received = 0  # how often data has arrived
        # The transport has asked for a pause, because its write buffer is too large.
        self.is_full = False
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.last_error = ""  # why the link is lost, for example the text of the last -ERR
        self.server_errors = 0  # how many -ERR the server has sent, except for expired tokens
        self.tls: tuple[ssl.SSLContext, str] | None = None  # with the name in the certificate
        self.is_tls_first = False
        self.local_port = 0  # until the socket is connected
        self.remote = ("", 0)  # IP address and port
        self._loop = asyncio.get_running_loop()
        self._events = events
        self._on_deliveries = events.on_deliveries
        self._attempt = attempt
        self._rejection_type = Rejected  # the kind of the last -ERR
        self._parser = ReplyParser()
        self._websocket: WebSocket | None = None
        self._transport: asyncio.Transport | None = None
        self._descriptor = -1
        self._has_info: asyncio.Future[None] = self._loop.create_future()
        self._pongs: list[asyncio.Future[None]] = []  # one for each unanswered PING, in order

    # --- Opening ----------------------------------------------------------------------------------

    async def greet(
        self, tls: ssl.SSLContext | None, tls_name: str, tls_after_s: float | None
    ) -> None:
        """Connect, and wait for the greeting, which is the server's first INFO.

        A NATS server greets before the TLS handshake, but a load balancer that terminates TLS waits
        for the handshake. So with `tls`, the client begins the handshake if the server is silent
        for `tls_after_s`: 0 means at once, and None means to wait for the greeting.

        Raises OSError, for example NotTlsFirst.
        """
        server = self.server
        try:
            if server.is_websocket:
                await self._open_websocket(tls, tls_name)
            elif tls is not None and tls_after_s == 0:
                await self._open_socket(tls, tls_name)
                self.tls = (tls, tls_name)
            else:
                await self._open_socket(None, "")
                await asyncio.wait(
                    [self._has_info, self.lost],
                    timeout=tls_after_s,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                if tls is not None and not self.received:
                    await self._start_tls(tls, tls_name)
            self.is_tls_first = self.tls is not None
            await self._wait_in_handshake(self._has_info)
        except BaseException as failure:  # also after a cancellation, the socket must close
            self.discard()
            if not is_clear_text(failure):
                raise
            if server.is_websocket:
                raise TlsMissing from failure
            raise NotTlsFirst from failure

    async def _open_socket(self, tls: ssl.SSLContext | None, tls_name: str) -> None:
        opened = await open_socket(self.server.host, self.server.port, self._attempt)
        await self._loop.create_connection(
            lambda: self, sock=opened, ssl=tls, server_hostname=tls_name if tls else None
        )

    async def _open_websocket(self, tls: ssl.SSLContext | None, tls_name: str) -> None:
        from mq9.client.transport.websocket import WebSocket  # noqa: PLC0415  # rarely needed

        server = self.server
        self._websocket = WebSocket(server)
        context = None
        if server.scheme == "wss":
            context = tls or ssl.create_default_context()
        await self._open_socket(context, tls_name)
        self._write_websocket()

    async def log_in(
        self, tls: ssl.SSLContext | None, tls_name: str, fields: Mapping[str, object]
    ) -> None:
        """Send CONNECT, and wait until the server has accepted it.

        With `tls`, the client sends nothing in clear text. Raises OSError, also if the server
        rejects the client, or has no certificate that the client trusts.
        """
        if self.server_errors:
            raise self._rejection_type(self.last_error)
        if not (self.server.is_websocket or self.is_tls_first):
            is_offered = self.info.get("tls_required") or self.info.get("tls_available")
            if tls is not None and not is_offered:
                raise TlsMissing
            if tls is not None or self.info.get("tls_required"):
                await self._upgrade(tls, tls_name)
        self.write(replies.connect(fields), PING)
        try:
            await self._wait_in_handshake(self.next_pong())
        except Rejected as failure:
            if self.is_tls_first and self.info.get("tls_required") and not self.server_errors:
                raise Rejected(
                    f"{failure}; if a load balancer terminates TLS, "
                    "the broker must not require TLS again"
                ) from None
            raise

    async def request(self, subject: bytes, inbox: bytes, payload: bytes) -> Delivery:
        """Send one request on a link that is not in use yet, and wait for its reply.

        Raises Rejected if the server refuses the subject or the inbox, or if the link is lost.
        """
        reply: asyncio.Future[Delivery] = self._loop.create_future()

        def on_deliveries(deliveries: list[Delivery]) -> None:
            if not reply.done():
                reply.set_result(deliveries[0])

        self._on_deliveries = on_deliveries
        self.write(
            replies.subscribe(inbox, b"", _REQUEST_SID),
            replies.publish(subject, inbox, b"", payload),
        )
        await self._wait_in_handshake(self.ping())  # A refusal arrives before the PONG.
        if self.server_errors:
            raise self._rejection_type(self.last_error)
        await self._wait_in_handshake(reply)
        self.write(replies.unsubscribe(_REQUEST_SID))
        self._on_deliveries = self._events.on_deliveries
        return reply.result()

    async def _upgrade(self, tls: ssl.SSLContext | None, tls_name: str) -> None:
        """Start TLS after the greeting.

        A broker behind TLS termination offers TLS also on a path that has none. Its answer in clear
        text raises TlsMissing.
        """
        try:
            await self._start_tls(tls, tls_name)
        except ssl.SSLError as failure:
            if is_clear_text(failure):
                raise TlsMissing from failure
            raise

    async def _start_tls(self, tls: ssl.SSLContext | None, tls_name: str) -> None:
        # On a closed transport, uvloop would raise RuntimeError, and callers expect OSError.
        if self._transport is None or self._transport.is_closing():
            raise ConnectionResetError("the server closed the connection")
        context = tls or ssl.create_default_context()
        transport = await self._loop.start_tls(
            self._transport, self, context, server_hostname=tls_name
        )
        if transport is None:
            raise ConnectionResetError("the connection was closed during the TLS handshake")
        self._transport, self.tls = transport, (context, tls_name)

    async def _wait_in_handshake(self, event: asyncio.Future[Any]) -> None:
        """Wait for an event of the handshake. Raises Rejected if the link is lost first."""
        await asyncio.wait([event, self.lost], return_when=asyncio.FIRST_COMPLETED)
        if event.done() and not event.cancelled():
            return
        raise self._rejection_type(self.last_error or "the server closed the connection")

    @property
    def certificate(self) -> dict[str, Any] | None:
        """The server's certificate, as `ssl` describes it. None without TLS."""
        return self._transport.get_extra_info("peercert") if self._transport is not None else None

    # --- Sending ----------------------------------------------------------------------------------

    def write(self, *frames: bytes) -> None:
        """Send frames. The transport keeps what the socket does not accept."""
        if self._transport is None or self._transport.is_closing():
            return
        if self._websocket is not None:
            self._websocket.send(frames)
            self._write_websocket()
        else:
            self._transport.write(frames[0] if len(frames) == 1 else b"".join(frames))

    def _write_websocket(self) -> None:
        assert self._websocket is not None
        assert self._transport is not None
        data = self._websocket.to_send()
        if data and not self._transport.is_closing():
            self._transport.write(data)

    def pause_writing(self) -> None:
        self.is_full = True

    def resume_writing(self) -> None:
        self.is_full = False
        self._events.on_writable()

    def next_pong(self) -> asyncio.Future[None]:
        """Return a future for the PONG to a PING that the caller sends itself.

        A PONG has no id, so the PINGs must leave in the order of these calls.
        """
        pong: asyncio.Future[None] = self._loop.create_future()
        self._pongs.append(pong)
        return pong

    def ping(self) -> asyncio.Future[None]:
        """Send a PING, and return a future for its PONG.

        The server answers after everything that was sent before. If the link is lost, the future is
        cancelled.
        """
        self.write(PING)
        return self.next_pong()

    # --- Receiving: called by the transport -------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._descriptor = transport.get_extra_info("socket").fileno()
        open_sockets.add(self._descriptor)
        self.local_port = (transport.get_extra_info("sockname") or ("", 0))[1]
        # A socket that was reset has no peer name.
        self.remote = (transport.get_extra_info("peername") or ("", 0))[:2]

    def get_buffer(self, sizehint: int) -> memoryview:
        return _read_buffer.view

    def buffer_updated(self, nbytes: int) -> None:
        """Parse the data that has arrived, and report consecutive messages as one batch."""
        data = _read_buffer.view[:nbytes].tobytes()
        self.received += 1
        try:
            if self._websocket is not None:
                data = self._websocket.receive(data)
                self._write_websocket()
            deliveries: list[Delivery] = []
            for frame in self._parser.feed(data):
                if type(frame) is Delivery:
                    deliveries.append(frame)
                    continue
                # Keep the order: a PONG promises that earlier messages have been delivered.
                if deliveries:
                    self._on_deliveries(deliveries)
                    deliveries = []
                self._on_frame(frame)
            if deliveries:
                self._on_deliveries(deliveries)
        except (ProtocolError, ConnectionError) as failure:
            self.last_error = self.last_error or f"this is no NATS server: {failure}"
            self.abort()

    def _on_frame(self, frame: object) -> None:
        match frame:
            case Ping():
                self.write(PONG)
            case Pong():
                if self._pongs:
                    pong = self._pongs.pop(0)
                    if not pong.done():
                        pong.set_result(None)
            case Info():
                self.info = frame.fields
                self._events.on_info(self)
                if not self._has_info.done():
                    self._has_info.set_result(None)
            case ServerError():
                self._on_server_error(frame.text)

    def _on_server_error(self, text: str) -> None:
        """Record an -ERR. The frame has no code, so its text decides what it means."""
        self.last_error = text
        lowered = text.lower()
        self._rejection_type = Unauthorized if "authorization" in lowered else Rejected
        # A counted error makes the waiting requests suspects (see exchange.py), but an expired
        # token is not the fault of a request.
        if "authentication expired" not in lowered:
            self.server_errors += 1
        log.debug("%s: %s", self.server.url, text)
        self._events.on_server_error(text)

    def connection_lost(self, exc: Exception | None) -> None:
        open_sockets.discard(self._descriptor)
        self._descriptor = -1
        if exc is not None and not self.last_error:
            self.last_error = str(exc) or type(exc).__name__
        for pong in self._pongs:
            pong.cancel()
        if not self.lost.done():
            self.lost.set_result(None)

    # --- Closing ----------------------------------------------------------------------------------

    def pause_reading(self) -> None:
        """Stop reading from the socket, so that further data waits at the server."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def abort(self) -> None:
        """Close now, and discard the data that the socket has not accepted."""
        if self._transport is not None:
            self._transport.abort()

    def discard(self) -> None:
        """Abort a link that is not ready, and mark it as lost.

        During a TLS handshake, the transport would not report its end.
        """
        self.abort()
        self.connection_lost(None)

    async def close(self) -> None:
        """Close when everything is sent, or after CLOSE_TIMEOUT_S."""
        if self._transport is None:
            return
        self._transport.close()
        await asyncio.wait([self.lost], timeout=CLOSE_TIMEOUT_S)
        self.abort()
