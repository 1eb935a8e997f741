"""NATS clients on the simulated network: the `Target` of the workloads in ../consistency."""

import asyncio
from collections.abc import Callable
from itertools import count
from typing import Any, Final, cast

from mq9.nats import replies
from mq9.nats.frames import Ping
from tests.cluster.consistency.recorder import REPLY_S, Call
from tests.cluster.whole.world import WORLD

PORT: Final = 4222
_CONNECT_S: Final = 1.0


def _resolve(future: asyncio.Future[Any], result: object = None) -> None:
    if not future.done():
        future.set_result(result)


async def pause(seconds: float) -> None:
    """Let simulated time pass."""
    loop = asyncio.get_running_loop()
    passed = loop.create_future()
    loop.call_later(seconds, _resolve, passed)
    await passed


class Connection(asyncio.Protocol):
    """One connection to a broker. It retries nothing."""

    def __init__(self, broker: str, token: str, inbox: bytes) -> None:
        self.broker = broker
        self.transport: asyncio.Transport
        self.inbox = inbox
        self._token = token
        self._handlers: dict[bytes, Callable[[replies.Delivery], object]] = {}  # by subscription
        self._parser = replies.ReplyParser()
        self._numbers = count(1)
        self._waiting: dict[bytes, asyncio.Future[bytes | None]] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        options = {"verbose": False, "headers": True, "auth_token": self._token}
        self.transport.write(replies.connect(options))
        self.subscribe(self.inbox + b".*", self._on_reply)

    def subscribe(self, subject: bytes, handler: Callable[[replies.Delivery], object]) -> None:
        sid = b"%d" % next(self._numbers)
        self._handlers[sid] = handler
        self.transport.write(replies.subscribe(subject, b"", sid))

    def publish(self, subject: bytes, payload: bytes, reply: bytes = b"") -> None:
        self.transport.write(replies.publish(subject, reply, b"", payload))

    def data_received(self, data: bytes) -> None:
        for frame in self._parser.feed(data):
            if isinstance(frame, Ping):
                self.transport.write(b"PONG\r\n")
            elif isinstance(frame, replies.Delivery):
                self._handlers[frame.sid](frame)

    def _on_reply(self, reply: replies.Delivery) -> None:
        assert reply.subject in self._waiting, f"a second reply: {reply}"
        _resolve(self._waiting.pop(reply.subject), reply.payload)

    def connection_lost(self, exc: Exception | None) -> None:
        for reply in self._waiting.values():
            _resolve(reply)

    async def request(self, call: Call, timeout_s: float) -> bytes | None:
        """Return the reply; None after the timeout, or if the connection ends."""
        loop, inbox = asyncio.get_running_loop(), b"%b.%d" % (self.inbox, next(self._numbers))
        reply = self._waiting[inbox] = loop.create_future()
        header = replies.header_block(call.headers) if call.headers else b""
        subject = call.full_subject.encode()
        self.transport.write(replies.publish(subject, inbox, header, call.payload))
        timer = loop.call_later(timeout_s, _resolve, reply)
        try:
            return await reply
        finally:
            timer.cancel()


class Clients:
    """A connection for each broker and token, which is opened when a request needs it."""

    webhook_url = "http://192.0.2.250"  # It is never called.

    def __init__(self) -> None:
        self.ips: dict[str, str] = {}  # by the name of the broker
        self.names: list[str] = []  # the brokers that workloads use
        self._connections: dict[tuple[str, str], Connection] = {}
        self._numbers = count(1)

    def now_s(self) -> float:
        """Each call gets a later time, so that the events of one turn keep their order."""
        return WORLD.now_s + next(self._numbers) * 1e-9

    async def pause(self, seconds: float) -> None:
        await pause(seconds)

    async def request(self, broker: str, call: Call, timeout_s: float = REPLY_S) -> bytes | None:
        """Return None without a reply. Raises ConnectionError if nothing was sent."""
        connection = self._connections.get((broker, call.token))
        if connection is None or connection.transport.is_closing():
            connection = await self.connect(broker, call.token)
            self._connections[broker, call.token] = connection
        return await connection.request(call, timeout_s)

    async def connect(self, broker: str, token: str) -> Connection:
        """Open a further connection. Raises ConnectionError."""
        connection = Connection(broker, token, b"_INBOX.%d" % next(self._numbers))
        try:
            async with asyncio.timeout(_CONNECT_S):
                loop = asyncio.get_running_loop()
                await loop.create_connection(lambda: connection, self.ips[broker], PORT)
        except TimeoutError:
            raise ConnectionError(f"{broker} is silent") from None
        return connection
