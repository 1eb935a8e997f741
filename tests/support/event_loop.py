"""The event loop of async tests. It keeps races in gRPC and asyncio from failing a later test."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from contextvars import Context


class EventLoop(asyncio.SelectorEventLoop):
    def call_soon_threadsafe[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        """Ignore a callback for a closed loop.

        gRPC has one completion queue for all event loops of a process. It can report the end of a
        call after the test of the call has closed its loop, which raises an error in the next test.
        """
        if self.is_closed():
            return asyncio.Handle(callback, args, self)
        return super().call_soon_threadsafe(callback, *args, context=context)

    async def _accept_connection2(
        self,
        make_protocol: Callable[[], asyncio.BaseProtocol],
        connection: socket.socket,
        extra: dict[str, object],
        tls: ssl.SSLContext | None,
        server: asyncio.Server,
        *args: object,
        **options: object,
    ) -> None:
        """Close a connection whose server has closed since `accept`.

        asyncio leaves its socket to the garbage collector, which warns in any later test
        (https://github.com/python/cpython/issues/109564). This overrides a private method, because
        no public hook gets the socket.
        """
        if not server.is_serving():
            connection.close()
            return
        await super()._accept_connection2(
            make_protocol, connection, extra, tls, server, *args, **options
        )
