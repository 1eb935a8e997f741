"""One request of a program that has no NATS connection, for example one that uses HTTP.

The request passes through an ordinary connection whose socket is in memory. So logins, grants,
quotas, limits and the audit log need no code here. A `Port` would not do, because it begins after
the login, and does not count as a connection.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, Final, cast

import msgspec

from broker_node.access.control import ClientAccess
from broker_node.clients.base_session import AnySession
from broker_node.clients.connection import Connection
from broker_node.clients.manager import ConnectionManager
from mq9.errors import error, from_reply
from mq9.nats import replies

WRONG_CREDENTIALS: Final = "Authorization Violation"  # the text of the NATS protocol
_INBOX: Final = b"_INBOX.single"


async def send_request(
    manager: ConnectionManager,
    peer: tuple[str, int],
    options: Mapping[str, object],
    subject: bytes,
    body: Mapping[str, Any],
) -> dict[str, Any]:
    """Run a command for the client at the address `peer`, and return the fields of its reply.

    `options` are the client's credentials, as in CONNECT. Raises the error of the reply, FORBIDDEN
    with the text `WRONG_CREDENTIALS`, or UNAVAILABLE if there is no place for a client.
    """
    reply, _ = await _exchange(manager, peer, options, subject, body)
    return reply


async def access_of(
    manager: ConnectionManager, peer: tuple[str, int], options: Mapping[str, object]
) -> ClientAccess | None:
    """Log in, and return what the client may do now; None without access control.

    Raises the errors of `send_request`.
    """
    _, access = await _exchange(manager, peer, options, b"$mq9.AI.ACCESS.CHECK", {})
    return access


async def _exchange(
    manager: ConnectionManager,
    peer: tuple[str, int],
    options: Mapping[str, object],
    subject: bytes,
    body: Mapping[str, Any],
) -> tuple[dict[str, Any], ClientAccess | None]:
    """Log in, run one command, and return its reply and the grants of the client."""
    transport = _MemoryTransport(peer)
    connection = transport.connection = Connection(manager)
    connection.connection_made(transport)
    connection.data_received(
        replies.connect({"name": "single request", "verbose": False, **options})
        + replies.subscribe(_INBOX, b"", b"1")
        + replies.publish(subject, _INBOX, b"", msgspec.json.encode(body))
    )
    try:
        reply = msgspec.json.decode(await transport.reply, type=dict[str, Any])
        access = cast("AnySession", connection._session).access  # noqa: SLF001  # for this package
    finally:
        connection.close()
    if reply.get("error"):
        raise from_reply(reply.get("code"), reply["error"])
    return reply, access


class _MemoryTransport(asyncio.Transport):
    """A socket in memory. `reply` resolves to the first message that the broker writes to it."""

    connection: Connection

    def __init__(self, peer: tuple[str, int]) -> None:
        super().__init__({"peername": peer})
        self.reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._parser = replies.ReplyParser()
        self._is_closing = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        for frame in self._parser.feed(bytes(data)):
            if self.reply.done():
                continue
            if isinstance(frame, replies.Delivery):
                self.reply.set_result(frame.payload)
            elif isinstance(frame, replies.ServerError):
                code = "FORBIDDEN" if frame.text == WRONG_CREDENTIALS else "UNAVAILABLE"
                self.reply.set_exception(error(code, reason=frame.text))

    def close(self) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        if not self.reply.done():
            self.reply.set_exception(
                error("UNAVAILABLE", reason="the broker has closed the connection")
            )
        asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closing

    def can_write_eof(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because no output waits here."""

    def pause_reading(self) -> None:
        """Do nothing, because the whole request has already arrived."""

    def resume_reading(self) -> None:
        """Do nothing, as `pause_reading` does."""
