"""The listening sockets for clients. While the broker cannot serve, they refuse connections, which any load balancer notices."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from typing import NamedTuple

from mq9.limits import ACCEPT_BACKLOG
from mq9.program import naming_port_user


class ClientPort(NamedTuple):
    """What is needed to bind a port."""

    make_protocol: Callable[[], asyncio.Protocol]
    host: str
    port: int
    option: str  # its flag, for errors


class ClientPorts:
    """The coroutines raise OSError if another program has a port."""

    def __init__(self, *, reuse_port: bool) -> None:
        self._reuse_port = reuse_port
        self._listeners: dict[asyncio.Server, ClientPort] = {}
        self._is_accepting = False
        self._is_closed = False

    async def bind(self, wanted: ClientPort) -> int:
        """Reserve a port, and return its number."""
        with naming_port_user(wanted.host, wanted.port, wanted.option):
            listener = await asyncio.get_running_loop().create_server(
                wanted.make_protocol,
                wanted.host or None,
                wanted.port,
                backlog=ACCEPT_BACKLOG,
                reuse_address=True,
                start_serving=False,
                reuse_port=self._reuse_port,
            )
        port: int = listener.sockets[0].getsockname()[1]
        self._listeners[listener] = wanted._replace(port=port)
        if self._is_closed:
            self.close()
        return port

    async def accept(self) -> None:
        """Another program can take a port between `bind` and `listen`. uvloop would not report this."""
        if self._is_accepting:
            return
        self._is_accepting = True
        for listener, each in self._listeners.items():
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
        """Open connections stay. The ports are bound again, so that no outgoing connection takes one."""
        if self._is_accepting and not self._is_closed:
            self._is_accepting = False
            for listener in list(self._listeners):
                listener.close()
                await self.bind(self._listeners.pop(listener))

    def close(self) -> None:
        self._is_closed = True
        for listener in self._listeners:
            listener.close()
