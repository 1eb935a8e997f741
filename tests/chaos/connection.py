"""A light client connection for tests that load a server and then break it. Callbacks receive the replies.

    connection = await ClientConnection.dial(port)
    connection.request("MSG.SEND.box", b"hello", header, done=callback)  # callback(payload); None: the connection was lost
    connection.subscribe("$mq9.AI.MAILBOX.MSG.box.*", "crew", callback)  # callback(header, payload)
    await connection.closed

It does little work, because it shares two cores with the server that it loads.
"""

import asyncio
import itertools
from collections.abc import Callable
from typing import Final

from tests.support.raw import header_block

HOST: Final = "127.0.0.1"
DIAL_TIMEOUT_S: Final = 20.0

OnReply = Callable[[bytes | None], None]
OnPush = Callable[[bytes, bytes], None]

_numbers = itertools.count(1)


class ClientConnection(asyncio.Protocol):
    """One client connection. The last token of a reply subject identifies the request."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.number = next(_numbers)
        self.ready: asyncio.Future[None] = loop.create_future()
        self.closed: asyncio.Future[None] = loop.create_future()
        self.last_received_s = loop.time()
        self._inbox = b"_INBOX.%d." % self.number
        self._buffer = b""
        self._waiting: dict[bytes, tuple[str, OnReply]] = {}
        self._on_push: dict[bytes, OnPush] = {}
        self._tokens = itertools.count(1)
        self._sids = itertools.count(2)
        self._transport: asyncio.Transport
        self._out: list[bytes] = []
        self._loop = loop

    @classmethod
    async def dial(
        cls, port: int, name: str = "chaos", *, host: str = HOST, timeout_s: float = DIAL_TIMEOUT_S
    ) -> ClientConnection:
        """Connect, and return after the server's PONG. Raises OSError or TimeoutError."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(timeout_s):
            _, connection = await loop.create_connection(cls, host, port)
            connection.write(
                b'CONNECT {"verbose":false,"pedantic":false,"headers":true,"no_responders":true,"name":"%b"}\r\n'
                b"SUB %b* 1\r\nPING\r\n" % (name.encode(), connection._inbox)
            )
            await connection.ready
        return connection

    @property
    def waiting(self) -> list[str]:
        """The requests without a reply: command and token."""
        return [f"{command} ({token.decode()})" for token, (command, _) in self._waiting.items()]

    # --- Sending --------------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Queue bytes. All bytes of one iteration of the loop are written together."""
        if not self._out:
            self._loop.call_soon(self._flush)
        self._out.append(data)

    def _flush(self) -> None:
        out, self._out = self._out, []
        if not self._transport.is_closing():
            self._transport.write(b"".join(out))

    def request(
        self, command: str, payload: bytes, headers: dict[str, str] | None = None, *, done: OnReply
    ) -> bytes:
        """Send a command. `done` gets the payload of the reply, or None when the connection is lost first.
        Returns the reply subject."""
        token = b"%d" % next(self._tokens)
        self._waiting[token] = (command, done)
        reply_subject = self._inbox + token
        if headers:
            header = header_block(headers)
            control_line = b"HPUB $mq9.AI.%b %b %d %d\r\n" % (
                command.encode(),
                reply_subject,
                len(header),
                len(header) + len(payload),
            )
            self.write(control_line + header + payload + b"\r\n")
        else:
            self.write(
                b"PUB $mq9.AI.%b %b %d\r\n" % (command.encode(), reply_subject, len(payload))
                + payload
                + b"\r\n"
            )
        return reply_subject

    def subscribe(self, subject: str, queue: str, on_push: OnPush) -> None:
        sid = b"%d" % next(self._sids)
        self._on_push[sid] = on_push
        self.write(b"SUB %b %b %b\r\n" % (subject.encode(), queue.encode(), sid))

    def close(self) -> None:
        self._flush()
        self._transport.close()

    def abort(self) -> None:
        self._transport.abort()

    # --- Receiving ------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        waiting, self._waiting = self._waiting, {}
        for _, done in waiting.values():
            done(None)
        if not self.ready.done():
            self.ready.set_exception(exc or ConnectionResetError("closed before it was ready"))
        if not self.closed.done():
            self.closed.set_result(None)

    def data_received(self, data: bytes) -> None:
        self.last_received_s = self._loop.time()
        data = self._buffer + data
        position = 0
        while (end := data.find(b"\r\n", position)) >= 0:
            words = data[position:end].split(b" ")
            verb = words[0]
            if verb not in (b"MSG", b"HMSG"):
                self._on_control(verb, data[position:end])
                position = end + 2
                continue
            stop = end + 2 + int(words[-1])
            if len(data) < stop + 2:
                break
            start = end + 2 + (int(words[-2]) if verb == b"HMSG" else 0)
            position = stop + 2
            self._deliver(words[1], words[2], data[end + 2 : start], data[start:stop])
        self._buffer = data[position:]

    def _on_control(self, verb: bytes, line: bytes) -> None:
        if verb == b"PING":
            self.write(b"PONG\r\n")
        elif verb == b"PONG" and not self.ready.done():
            self.ready.set_result(None)
        elif verb == b"-ERR" and b"no clients are served here now" in line:
            # otherwise an isolated broker closes this connection like all others
            if not self.ready.done():
                self.ready.set_exception(ConnectionRefusedError(line.decode()))
        elif verb == b"-ERR" and b"Slow Consumer" not in line:
            raise AssertionError(line)

    def _deliver(self, subject: bytes, sid: bytes, header: bytes, payload: bytes) -> None:
        if sid == b"1":
            request = self._waiting.pop(subject.rpartition(b".")[2], None)
            if request is not None:
                request[1](payload)
        else:
            self._on_push[sid](header, payload)
