"""The listening sockets for clients.

While the broker cannot serve, they refuse connections, which any load balancer notices.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from typing import Final, NamedTuple

from mq9.common.config.limits import ACCEPT_BACKLOG
from mq9.common.net.dual_stack import server_address
from mq9.common.process.program import naming_port_user

log = logging.getLogger("mq9.server")

_NUMERIC: Final = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV


class ClientPort(NamedTuple):
    """What is needed to bind a port."""

    make_protocol: Callable[[], asyncio.Protocol]
    host: str
    port: int
    option: str  # its flag, for errors


class _Binding(NamedTuple):
    """A port, with the numeric addresses to which its host has been resolved."""

    port: ClientPort
    addresses: list[str]


class ClientPorts:
    """The listening ports for clients.

    `bind` and `accept` raise OSError if another program has a port, or if its address is gone.

    A broker refuses clients when its network is broken. So `refuse` cannot fail, and only the
    first `bind` of a port asks a name server.
    """

    def __init__(self, *, reuse_port: bool) -> None:
        self._reuse_port = reuse_port
        self._listeners: dict[asyncio.Server, _Binding] = {}
        self._unbound: list[_Binding] = []  # `refuse` could not bind these again
        self._is_accepting = False
        self._is_closed = False

    async def bind(self, wanted: ClientPort) -> int:
        """Reserve a port, and return its number."""
        return await self._bind(wanted)

    async def _bind(self, wanted: ClientPort, resolved: list[str] | None = None) -> int:
        """Bind a port without listening, and return its number.

        `resolved` has the addresses of the host, if the port was bound before.
        """
        with naming_port_user(wanted.host, wanted.port, wanted.option):
            address = server_address(wanted.host, wanted.port, reuse_port=self._reuse_port)
            if resolved and "host" in address:
                address["host"] = resolved
            listener = await asyncio.get_running_loop().create_server(
                wanted.make_protocol, backlog=ACCEPT_BACKLOG, start_serving=False, **address
            )
        port: int = listener.sockets[0].getsockname()[1]
        # Unlike `getsockname` alone, this keeps the interface of a link-local address.
        addresses = [
            socket.getnameinfo(bound.getsockname(), _NUMERIC)[0] for bound in listener.sockets
        ]
        self._listeners[listener] = _Binding(wanted._replace(port=port), addresses)
        if self._is_closed:
            self.close()
        return port

    async def accept(self) -> None:
        """Begin to accept clients on all ports.

        Another program can take a port between `bind` and `listen`. uvloop would not report this,
        so this method calls `listen` itself first.
        """
        if self._is_accepting:
            return
        self._is_accepting = True
        while self._unbound and not self._is_closed:
            await self._bind(*self._unbound.pop())
        for listener, (each, _) in self._listeners.items():
            if self._is_closed:
                return
            for bound in listener.sockets:
                with (
                    naming_port_user(each.host, each.port, each.option),
                    socket.socket(fileno=os.dup(bound.fileno())) as copy,
                ):
                    copy.listen(ACCEPT_BACKLOG)
            await listener.start_serving()

    async def refuse(self) -> None:
        """Refuse new clients.

        Open connections stay. The ports are bound again, so that no outgoing connection takes one.
        """
        if self._is_closed or not self._is_accepting:
            return
        self._is_accepting = False
        for listener in list(self._listeners):
            listener.close()
            binding = self._listeners.pop(listener)
            try:
                await self._bind(*binding)
            except OSError as failure:
                log.warning("port %d cannot be reserved: %s", binding.port.port, failure)
                self._unbound.append(binding)

    def close(self) -> None:
        self._is_closed = True
        for listener in self._listeners:
            listener.close()
