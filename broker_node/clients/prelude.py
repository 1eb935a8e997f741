"""The stage before a socket has its protocol: reading a PROXY header, or a TLS handshake.

A transport reads all bytes that have arrived, but this stage must leave the client's bytes for the
next protocol. So a `Prelude` takes the socket away from its transport, works on it in a task, and
then gives it a new transport.
"""

import asyncio
import logging
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

from broker_node.clients.arrival import Arrival, copy_socket, with_arrival
from broker_node.clients.manager import ConnectionManager

log = logging.getLogger("mq9.clients")


def take_socket(transport: asyncio.BaseTransport) -> socket.socket:
    """End a new transport before the event loop reads from it, and return its socket."""
    plain = copy_socket(transport)
    cast(asyncio.Transport, transport).abort()
    return plain


class Prelude(asyncio.Protocol, ABC):
    """The base class of such a stage. It counts as a connection, which limits silent sockets."""

    def __init__(self, manager: ConnectionManager) -> None:
        self.arrival = Arrival()
        self._manager = manager
        self._peer = "", 0
        self._is_passed_on = False
        self._plain: socket.socket
        self._task: asyncio.Task[None]

    @abstractmethod
    async def _prepare(self) -> None:
        """Call `_pass_on`, or return to close the socket. May raise OSError and EOFError."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self._manager.add_handshake(self):
            self._peer = self.arrival.peer(transport)
            self._plain = take_socket(transport)
            self._task = asyncio.get_running_loop().create_task(self._run())
        else:
            cast(asyncio.Transport, transport).abort()

    def abort_handshake(self) -> None:
        """Shut the socket down, which ends the task, because a new connection needs its place."""
        with suppress(OSError):  # the client has disconnected
            self._plain.shutdown(socket.SHUT_RDWR)

    async def _run(self) -> None:
        try:
            await self._prepare()
        except OSError, EOFError:
            log.debug("a client from %s has left before its handshake", self._peer[0])
        finally:
            self._manager.handshakes.pop(self, None)
            if not self._is_passed_on:
                self._plain.close()

    async def _pass_on(self, make_protocol: Callable[[], asyncio.Protocol], **tls: Any) -> None:
        """Give the socket a transport with this protocol."""

        def make() -> asyncio.Protocol:
            self._manager.handshakes.pop(self, None)  # the connection is never counted twice
            return with_arrival(make_protocol(), self.arrival)

        self._is_passed_on = True
        await asyncio.get_running_loop().connect_accepted_socket(
            lambda: _Deferred(make), self._plain, **tls
        )


class _Deferred(asyncio.Protocol):
    """Creates the real protocol when the transport is ready."""

    def __init__(self, make_protocol: Callable[[], asyncio.Protocol]) -> None:
        self._make_protocol = make_protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        protocol = self._make_protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
