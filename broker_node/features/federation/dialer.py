"""Opens the link to a peer that has an address in --peers, and opens it again when it has closed.

The connection is that of an ordinary NATS client. It goes only to the addresses of the setting, and
not to those that the peer names in INFO.

    the peer     INFO, before or after the TLS handshake
    this broker  CONNECT, two subscriptions, and PEER.HELLO
    the peer     its own hello, as the first reply on the subscription `_LINK`

From then on, this broker writes the bytes of the link with PEER.DATA, and the peer writes them as
further replies. A message on the subscription `_ERRORS` ends the connection.
"""

import asyncio
import logging
import random
import secrets
import ssl
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from itertools import cycle
from typing import Any, Final

import msgspec

from broker_node.core import Actor
from broker_node.features.federation.federation import Federation
from broker_node.features.federation.link import FederationLink
from broker_node.features.federation.wire import DATA, HELLO, Hello, one_line, read
from mq9 import __version__
from mq9.common.base.backoff import next_pause
from mq9.common.config.limits import (
    PEER_CHUNK_BYTES,
    PEER_DIAL_PAUSE_S_MAX,
    PEER_FRAME_BYTES_MAX,
    PEER_SILENCE_S_MAX,
    PENDING_BYTES_MAX,
)
from mq9.common.config.peers import Endpoint
from mq9.common.config.settings import Settings, host_port, is_local
from mq9.errors import Mq9Error, error
from mq9.nats import replies, seeds
from mq9.nats.frames import Ping, ProtocolError
from mq9.nats.tls_first import GREETING_WAIT_S, NO_GREETING, is_clear_text

log = logging.getLogger("mq9.peers")

_FIRST_PAUSE_S: Final = 0.25
_READ_BYTES: Final = 256 * 1024
_LINK, _ERRORS = b"1", b"2"  # the ids of the subscriptions
_hellos: Final = msgspec.json.Decoder(Hello)


class _Refusal(Exception):
    """There is no link; the text tells the operator why."""


def dialers_of(federation: Federation | None, settings: Settings) -> list[Dialer]:
    """Return a dialer for each peer that has an address."""
    if federation is None:
        return []
    return [
        Dialer(federation, settings, name)
        for name, peer in federation.settings.items()
        if peer.endpoints
    ]


class Dialer:
    """The link of this broker to one peer."""

    def __init__(self, federation: Federation, settings: Settings, name: str) -> None:
        """Prepare the credentials for the peer `name`.

        Raises INVALID_REQUEST if the key or a certificate cannot be used.
        """
        self._federation = federation
        self._peer = federation.peers[name]
        self._endpoints, self._key = federation.settings[name]
        self._settings = settings
        self._seed = seeds.private_key(self._key)
        if self._key.startswith("SU") and self._seed is None:
            raise error(
                "INVALID_REQUEST",
                reason=f"the nkey seed for {name} in MQ9_PEER_KEY has a typing error",
            )
        if not (self._key or settings.peer_cert):
            raise error(
                "INVALID_REQUEST",
                reason=f"set MQ9_PEER_KEY to the key of the user {settings.cluster_name} in {name}",
            )
        if settings.peer_ca or settings.peer_cert:
            self._tls()  # An unusable file must fail at the start.
        if not all(each.needs_tls or is_local(each.host) for each in self._endpoints):
            log.warning(
                "the link to %s does not demand TLS: "
                "who can read the network can read its key and its messages",
                name,
            )

    def _tls(self) -> ssl.SSLContext:
        """Return a new TLS context.

        Each connection reads the files again, because certificates are renewed.
        """
        try:
            context = ssl.create_default_context(cafile=self._settings.peer_ca or None)
            if self._settings.peer_cert:
                context.load_cert_chain(self._settings.peer_cert)
        except OSError as failure:
            raise error(
                "INVALID_REQUEST", reason=f"--peer-ca or --peer-cert cannot be used: {failure}"
            ) from None
        return context

    async def run(self) -> None:
        """Keep a link open, until the task is cancelled."""
        pause_s = _FIRST_PAUSE_S
        first = random.randrange(len(self._endpoints))  # This only distributes the links.
        for endpoint in cycle(self._endpoints[first:] + self._endpoints[:first]):
            if self._federation.is_closed:
                return
            connection = _Connection()
            problem = "the connection has ended"
            try:
                await self._serve(endpoint, connection)
            except TimeoutError:
                problem = _timeout_problem(endpoint, connection)
            except (OSError, ProtocolError, Mq9Error, _Refusal) as failure:
                problem = one_line(str(failure)) or type(failure).__name__
            except Exception:  # A bug must not end the broker, or the attempts.
                log.exception("a bug in the link to a peer")
            finally:
                connection.close(problem)
            if connection.link is None:
                self._peer.report(f"{host_port(endpoint.host, endpoint.port)}: {problem}")
            else:
                pause_s = 0  # The link has worked, so the backoff begins again.
            pause_s = next_pause(pause_s, _FIRST_PAUSE_S, PEER_DIAL_PAUSE_S_MAX)
            await asyncio.sleep(pause_s)

    async def _serve(self, endpoint: Endpoint, connection: _Connection) -> None:
        """Open one connection, and read it until it ends. The deadline covers the handshake."""
        async with asyncio.timeout(PEER_SILENCE_S_MAX) as deadline:
            reader = await self._greet(endpoint, connection, may_be_tls_first=endpoint.needs_tls)
            await self._say_hello(endpoint, connection)
            async with aclosing(_frames(reader)) as frames:
                async for frame in frames:
                    if (
                        isinstance(frame, replies.Delivery)
                        and frame.sid == _LINK
                        and connection.link is None
                    ):
                        self._open(endpoint, connection, read(_hellos, frame.payload))
                        deadline.reschedule(None)
                    else:
                        connection.on_frame(frame)

    async def _greet(
        self, endpoint: Endpoint, connection: _Connection, *, may_be_tls_first: bool
    ) -> asyncio.StreamReader:
        """Connect, and read the first line.

        A load balancer that terminates TLS sends it only after the handshake.
        """
        reader, connection.writer = await asyncio.open_connection(
            endpoint.host, endpoint.port, limit=replies.LINE_BYTES_MAX
        )
        try:
            async with asyncio.timeout(GREETING_WAIT_S if may_be_tls_first else None):
                connection.greeting = await _first_line(reader)
        except TimeoutError:
            if not may_be_tls_first:
                raise
            # Clear text that has just arrived must not count as a part of TLS.
            connection.writer.transport.abort()
            return await self._greet_in_tls(endpoint, connection)
        return reader

    async def _greet_in_tls(
        self, endpoint: Endpoint, connection: _Connection
    ) -> asyncio.StreamReader:
        """Connect with TLS from the first byte, and read the first line."""
        try:
            reader, connection.writer = await asyncio.open_connection(
                endpoint.host, endpoint.port, ssl=self._tls(), limit=replies.LINE_BYTES_MAX
            )
        except ssl.SSLError as failure:
            if not is_clear_text(failure):
                raise
            # The peer was only slow.
            return await self._greet(endpoint, connection, may_be_tls_first=False)
        connection.greeting = await _first_line(reader)
        return reader

    async def _say_hello(self, endpoint: Endpoint, connection: _Connection) -> None:
        """Start TLS if the peer's INFO demands it, log in, and send PEER.HELLO."""
        assert connection.writer is not None
        info = _info_in(connection.greeting)
        has_tls = connection.writer.get_extra_info("ssl_object") is not None
        if info.fields.get("tls_required") and not has_tls:
            await connection.writer.start_tls(self._tls(), server_hostname=endpoint.host)
        elif endpoint.needs_tls and not has_tls:
            raise _Refusal(
                "the peer has no TLS: start it with --tls-cert, or write nats:// in --peers"
            )
        limit = info.fields.get("max_payload")
        if isinstance(limit, int) and limit > 0:
            connection.chunk_bytes = min(limit, PEER_CHUNK_BYTES)
        hello = msgspec.json.encode(self._federation.hello(self._peer.name))
        connection.send(
            replies.connect(self._options(str(info.fields.get("nonce", ""))))
            + replies.subscribe(connection.inbox + b".link", b"", _LINK)
            + replies.subscribe(connection.inbox + b".errors", b"", _ERRORS)
            + replies.publish(HELLO, connection.inbox + b".link", b"", hello)
            + replies.PING  # A broker announces its stop only after the first one.
        )

    def _options(self, nonce: str) -> dict[str, Any]:
        """Return the fields of CONNECT. Without a key, the certificate identifies the user."""
        options = {
            "verbose": False,
            "name": f"peer {self._settings.cluster_name}",
            "lang": "mq9",
            "version": __version__,
        }
        if self._seed is not None:
            return options | seeds.sign(self._seed, nonce)
        return options | {"auth_token": self._key} if self._key else options

    def _open(self, endpoint: Endpoint, connection: _Connection, hello: Hello) -> None:
        """Open the link, or raise `_Refusal` if the peer's hello does not permit that."""
        if self._federation.is_closed:
            raise _Refusal("this broker stops")
        if hello.error or hello.name != self._peer.name:
            raise _Refusal(hello.error or f"this is the cluster {hello.name}")
        if problem := hello.release_problem():
            raise _Refusal(problem)
        assert connection.writer is not None
        method = "certificate" if connection.writer.get_extra_info("ssl_object") else "address"
        # A socket that has just closed has no peer.
        peername = connection.writer.get_extra_info("peername")
        address = peername[0] if peername else "0.0.0.0"  # noqa: S104  # Nothing listens on it.
        connection.link = self._federation.open_link(
            connection, Actor(hello.name, method, address), hello.release
        )


def _timeout_problem(endpoint: Endpoint, connection: _Connection) -> str:
    """Return the operator's text for a handshake that has taken too long."""
    problem = f"no reply within {PEER_SILENCE_S_MAX:g} s"
    is_open_but_silent = connection.writer is not None and not connection.greeting
    if is_open_but_silent and not endpoint.needs_tls:
        return f"{problem}: {NO_GREETING}"
    return problem


def _info_in(greeting: bytes) -> replies.Info:
    """Return the INFO in the first line of a connection. Raises `_Refusal` for anything else."""
    with suppress(ValueError, ProtocolError):
        [frame] = replies.ReplyParser().feed(greeting)
        if isinstance(frame, replies.Info):
            return frame
        if isinstance(frame, replies.ServerError):
            raise _Refusal(frame.text)
    raise _Refusal("no broker has answered: it does not run, or this is not its port for clients")


async def _first_line(reader: asyncio.StreamReader) -> bytes:
    with suppress(ValueError):  # It is too long.
        return await reader.readline()
    return b""


async def _frames(reader: asyncio.StreamReader) -> AsyncGenerator[replies.ServerFrame]:
    """Yield the NATS frames of a connection until it ends."""
    parser = replies.ReplyParser()
    incomplete = 0  # the bytes that were read since the last complete frame
    while data := await reader.read(_READ_BYTES):
        incomplete += len(data)
        if incomplete > PEER_FRAME_BYTES_MAX:
            raise _Refusal("it has sent a message that is too large")
        for frame in parser.feed(data):
            incomplete = 0
            yield frame
        await asyncio.sleep(0)  # `read` does not wait while bytes are buffered


class _Connection:
    """The `Pipe` of a link that this broker has dialed."""

    def __init__(self) -> None:
        self.writer: asyncio.StreamWriter | None = None
        self.greeting = b""
        self.link: FederationLink | None = None
        self.chunk_bytes = PEER_CHUNK_BYTES
        # The subject is secret, because a client of the peer could otherwise write into the link.
        self.inbox = b"_INBOX." + secrets.token_hex(16).encode()

    def on_frame(self, frame: replies.ServerFrame) -> None:
        """Handle a frame from the peer's broker. Raises `_Refusal` if the connection must end."""
        match frame:
            case replies.Delivery(sid=sid) if sid == _LINK and self.link is not None:
                self.link.feed(frame.payload)
            case replies.Delivery():
                raise _Refusal(read(_hellos, frame.payload).error)
            case replies.ServerError(text="Authorization Violation"):
                raise _Refusal("the peer does not accept the key in MQ9_PEER_KEY")
            case replies.ServerError():
                raise _Refusal(frame.text)
            case replies.Info() if frame.fields.get("ldm"):  # lame duck mode
                raise _Refusal("its broker stops")
            case Ping():
                self.send(replies.PONG)
        if self.unsent_bytes() > 2 * PENDING_BYTES_MAX:
            raise _Refusal("it sends, and does not read")

    def write(self, chunk: bytes) -> None:
        for start in range(0, len(chunk), self.chunk_bytes):
            payload = chunk[start : start + self.chunk_bytes]
            self.send(replies.publish(DATA, self.inbox + b".errors", b"", payload))

    def send(self, frames: bytes) -> None:
        """Write frames unless the connection is closing, where uvloop can raise RuntimeError."""
        if self.writer is not None and not self.writer.is_closing():
            self.writer.write(frames)

    def unsent_bytes(self) -> int:
        if self.writer is None or self.writer.is_closing():
            return 0
        return self.writer.transport.get_write_buffer_size()

    def on_link_closed(self, reason: str) -> None:
        if self.writer is not None:
            self.writer.transport.abort()

    def close(self, reason: str) -> None:
        if self.link is not None:
            self.link.close(reason)
        self.on_link_closed(reason)
