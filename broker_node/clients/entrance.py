"""The first protocol of each client socket: it decides whether a PROXY header must come.

A header is required from the addresses in --proxy-networks, and refused from all others, because it
would let a client choose the address to which grants and quotas apply.

After a missing or unexpected header, the broker completes the handshakes and rejects the login with
the cause, since only then can a library show it; Kafka has no field for it. A malformed header
closes the connection.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, cast

from broker_node.clients.arrival import NO_HEADER, TLS_HELLO, Arrival, peek_within, with_arrival
from broker_node.clients.early_greeting import Greeter, greet
from broker_node.clients.manager import ConnectionManager
from broker_node.clients.prelude import Prelude
from mq9.common.net.networks import Networks
from mq9.common.net.proxy_header import Header, may_be_header, parse_header, plain_address

_NO_TLS: Final = "the client begins with TLS, but the broker has no --tls-cert"
_NO_TLS_FIRST: Final = "the client begins with TLS, but the broker has no --tls-first"


class ListenerConfig(NamedTuple):
    """The configuration that all sockets of one listening port share."""

    manager: ConnectionManager
    make_protocol: Callable[[], asyncio.Protocol]
    proxies: Networks
    greeter: Greeter | None = None  # None: the client speaks first


class Entrance(asyncio.Protocol):
    """Passes all events to the protocol of the port, and steps aside after the first input.

    It stays until then in order to diagnose an unexpected PROXY header or TLS handshake.
    """

    def __init__(self, gateway: ListenerConfig) -> None:
        self.arrival = Arrival()
        self._gateway = gateway
        self._transport: asyncio.Transport
        self._protocol: asyncio.Protocol
        self._address = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._address, _ = self.arrival.peer(transport)
        if self._gateway.proxies and not self._address:
            # A health check has reset the socket, so nothing tells whether it may send a header.
            self._protocol = asyncio.Protocol()
            self._transport.abort()
            return
        if self._is_proxy():
            protocol: asyncio.Protocol = _ProxyHeaderReader(self._gateway)
        else:
            protocol = self._gateway.make_protocol()
        self._protocol = with_arrival(protocol, self.arrival)
        protocol.connection_made(transport)

    def _is_proxy(self) -> bool:
        return any(plain_address(self._address) in each for each in self._gateway.proxies)

    def data_received(self, data: bytes) -> None:
        manager = self._gateway.manager
        self._transport.set_protocol(self._protocol)
        if data.startswith(TLS_HELLO):
            cause = _NO_TLS_FIRST if manager.settings.tls_cert else _NO_TLS
            manager.mismatches.report(self._address, cause)

        skipped = self.arrival.check_start(data, self._address, manager.mismatches)
        rest = data[skipped:]
        if rest:
            self._protocol.data_received(rest)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)


class _ProxyHeaderReader(Prelude):
    """A socket from a load balancer, until its header is read.

    The header must precede the first bytes of the client, but need not arrive earlier than they do.
    So silence is no mismatch: a connection that stays silent, such as a health check, is closed
    without a warning.
    """

    def __init__(self, gateway: ListenerConfig) -> None:
        super().__init__(gateway.manager)
        self._gateway = gateway

    async def _prepare(self) -> None:
        make_protocol, greeter = self._gateway.make_protocol, self._gateway.greeter
        if greeter is not None and not await peek_within(self._plain, greeter.after_s):
            self.arrival.greeting = greet(self._manager, self._plain, self._peer[0])
            make_protocol = greeter.make_protocol

        start = await peek_within(self._plain, self._manager.timing.proxy_header_s)
        if not start:
            return
        if may_be_header(start):
            try:
                header = await self._take_header(start)
            except ValueError as failure:
                cause = "its PROXY header is not valid"
                self._manager.mismatches.report(self._peer[0], cause, failure)
                return
            self.arrival.proxied = header.source or self._peer
        else:
            self.arrival.refusal = NO_HEADER
            self._manager.mismatches.report(self._peer[0], NO_HEADER)
        # The socket passes a second entrance, which trusts nobody, and so refuses another header.
        await self._pass_on(
            partial(Entrance, ListenerConfig(self._manager, make_protocol, proxies=()))
        )

    async def _take_header(self, piece: bytes) -> Header:
        """Take only the header from the socket, whose input begins with `piece`.

        Raises ValueError with the cause if the header is not valid.
        """
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + self._manager.timing.proxy_header_s
        # `piece` is only peeked at. It is consumed once it is known to be all header, so that the
        # bytes of the client stay in the socket.
        taken = b""
        while (header := parse_header(taken + piece)) is None:
            taken += self._plain.recv(len(piece))
            piece = await peek_within(self._plain, end_s - now_s())
            if not piece:
                raise ValueError("it is incomplete")
        self._plain.recv(header.size_bytes - len(taken))
        return header
