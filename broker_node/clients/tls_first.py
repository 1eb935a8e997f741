"""TLS for the protocols that begin with the handshake.

NATS does so only with --tls-first. Otherwise its clients first get INFO in clear text.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final

from broker_node.clients.arrival import TLS_HELLO, WITHOUT_TLS, peek_within
from broker_node.clients.connection import Connection
from broker_node.clients.manager import ConnectionManager
from broker_node.clients.prelude import Prelude
from mq9.nats import encoder

log = logging.getLogger("mq9.clients")

EXPECTS_TLS_FIRST: Final = (
    "the server expects TLS first (--tls-first): use tls://, and begin with the handshake"
)


class TlsFirst(Prelude):
    """Does the TLS handshake of a socket, and then passes it to the protocol of its port."""

    def __init__(
        self,
        manager: ConnectionManager,
        context: ssl.SSLContext,
        timeout_s: float,
        make_protocol: Callable[[], asyncio.Protocol],
    ) -> None:
        """`make_protocol` returns the protocol that gets the decrypted bytes."""
        super().__init__(manager)
        self._context = context
        self._timeout_s = timeout_s
        self._make_protocol = make_protocol

    async def _prepare(self) -> None:
        address, mismatches = self._peer[0], self._manager.mismatches
        try:
            async with asyncio.timeout(self._timeout_s):
                start = await self.arrival.peek_start(self._plain, address, mismatches)
            if start[0] == TLS_HELLO[0]:
                await self._pass_on(
                    self._make_protocol, ssl=self._context, ssl_handshake_timeout=self._timeout_s
                )
            else:
                mismatches.report(address, WITHOUT_TLS)
        except OSError as failure:  # also ssl.SSLError, ConnectionError and TimeoutError
            log.info(
                "TLS handshake failed for a client from %s: %s",
                address,
                str(failure) or type(failure).__name__,
            )


class NatsTlsFirst(TlsFirst):
    """The NATS port with --tls-first.

    A silent client probably waits for INFO. It gets one after the fallback time, if that is set,
    and otherwise an error that explains the mismatch.
    """

    def __init__(self, manager: ConnectionManager, context: ssl.SSLContext) -> None:
        super().__init__(manager, context, manager.timing.handshake_s, partial(Connection, manager))

    async def _prepare(self) -> None:
        manager = self._manager
        if fallback_s := manager.settings.tls_first_fallback_s:
            if not await peek_within(self._plain, fallback_s):
                await self._pass_on(partial(Connection, manager, self._context))
                return
        elif not await peek_within(self._plain, self._timeout_s / 2):
            # Warn after half the time, because the client may give up before the rest is over.
            manager.mismatches.report(self._peer[0], EXPECTS_TLS_FIRST)
            if not await peek_within(self._plain, self._timeout_s / 2):
                self._plain.send(encoder.error(EXPECTS_TLS_FIRST))
                return
        await super()._prepare()
