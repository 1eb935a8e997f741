"""TLS for the protocols that begin with the handshake: WebSocket and MQTT. A NATS client first gets INFO in clear text."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final, cast

from broker_node.clients.manager import ConnectionManager

log = logging.getLogger("mq9.clients")

_WITHOUT_TLS: Final = ("WRONG_VERSION_NUMBER", "HTTP_REQUEST")  # errors of OpenSSL


def take_socket(transport: asyncio.BaseTransport) -> socket.socket:
    """End a new transport, and keep its socket. With `start_tls`, the event loop would read the first bytes before TLS."""
    plain = socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno()))
    cast(asyncio.Transport, transport).abort()
    return plain


class TlsFirst(asyncio.Protocol):
    """A socket until its handshake is done. It counts as a connection, so that silent ones have a limit too."""

    def __init__(
        self, manager: ConnectionManager, context: ssl.SSLContext, timeout_s: float, make_protocol: Callable[[], asyncio.Protocol]
    ) -> None:
        """`make_protocol` returns what gets the decrypted bytes."""
        self._manager = manager
        self._context = context
        self._timeout_s = timeout_s
        self._make_protocol = make_protocol
        self._address = ""
        self._plain: socket.socket
        self._handshake: asyncio.Task[None]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self._manager.add_handshake(self):
            self._address = (transport.get_extra_info("peername") or ("",))[0]
            self._plain = take_socket(transport)
            self._handshake = asyncio.get_running_loop().create_task(self._secure())
        else:
            cast(asyncio.Transport, transport).abort()

    def abort_handshake(self) -> None:
        with suppress(OSError):  # the client has disconnected
            self._plain.shutdown(socket.SHUT_RDWR)

    async def _secure(self) -> None:
        secured = _Secured(self._make_protocol, lambda: self._manager.handshakes.pop(self, None))
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                lambda: secured, self._plain, ssl=self._context, ssl_handshake_timeout=self._timeout_s
            )
        except OSError as failure:  # also ssl.SSLError and ConnectionError
            hint = " (the client does not use TLS)" if getattr(failure, "reason", "") in _WITHOUT_TLS else ""
            log.info("TLS handshake failed for a client from %s%s: %s", self._address, hint, failure)
        finally:
            self._manager.handshakes.pop(self, None)


class _Secured(asyncio.Protocol):
    """Passes the transport on when the handshake is done, so that the connection is never counted twice."""

    def __init__(self, make_protocol: Callable[[], asyncio.Protocol], on_done: Callable[[], None]) -> None:
        self._make_protocol = make_protocol
        self._on_done = on_done

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._on_done()
        protocol = self._make_protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
