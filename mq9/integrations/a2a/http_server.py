"""The HTTP server of the gateway: uvicorn with limits for its connections."""

import asyncio
import os
import signal
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from starlette.types import ASGIApp
from uvicorn import Config, Server
from uvicorn.protocols.http.h11_impl import H11Protocol, RequestResponseCycle

from mq9.common.base.shares import has_capacity, network_of
from mq9.common.config.limits import A2A_CONNECTIONS_MAX, A2A_HEADER_TIMEOUT_S
from mq9.common.net.certificates import Contents, Files, Renewed
from mq9.common.net.dual_stack import is_dual_stack

SHUTDOWN_S: Final = 5


class Connection(H11Protocol):
    """Closes connections whose clients do not complete the header of a request.

    If a network has its share of the connections, it gets the status 503 on further ones.
    """

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]  # as in the base class
        super().connection_made(transport)
        others = [_network(each) for each in self.connections if each is not self]
        if self.limit_concurrency and not has_capacity(
            _network(self), self.limit_concurrency, len(others), others
        ):
            self.limit_concurrency = 0
        self.loop.call_later(A2A_HEADER_TIMEOUT_S, self._check)

    def _check(self) -> None:
        cycle: RequestResponseCycle | None = self.cycle
        is_processing = cycle is not None and not cycle.response_complete
        if self.transport.is_closing():
            return
        # uvicorn closes idle connections itself
        if is_processing or self.timeout_keep_alive_task is not None:
            self.loop.call_later(A2A_HEADER_TIMEOUT_S, self._check)
        else:
            self.transport.close()


def _network(connection: Any) -> str:
    return network_of(connection.client[0]) if connection.client else ""


class _Server(Server):
    """A uvicorn server that exits with 0 on a signal, after `run` has cleaned up.

    By default, uvicorn ends the process with the same signal.
    """

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            if os.name == "nt":  # its event loops have no signal handlers
                signal.signal(number, self.handle_exit)
            else:
                loop.add_signal_handler(number, self.handle_exit, number, None)
        yield


def _context(files: Files, _: Contents) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    files.load_into(context)
    return context


class HttpServer:
    """The gateway's HTTP server. It listens at once, so `url` is known before the app exists."""

    def __init__(
        self,
        host: str,
        port: int,
        cert: str = "",
        key: str = "",
        *,
        connections_max: int = A2A_CONNECTIONS_MAX,
    ) -> None:
        """Bind the port.

        `cert` and `key` are files for HTTPS, which can be renewed. Raises INVALID_REQUEST if they
        cannot be used.
        """
        self._certificates = Renewed(Files(cert, key), _context) if cert else None
        is_ipv6 = ":" in host
        self._socket = socket.create_server(
            (host, port),
            family=socket.AF_INET6 if is_ipv6 else socket.AF_INET,
            dualstack_ipv6=is_dual_stack(host),
        )
        self._cert, self._key = cert or None, key or None
        self._connections_max = connections_max
        self.url = f"{'https' if cert else 'http'}://{f'[{host}]' if is_ipv6 else host}:{self._socket.getsockname()[1]}"

    async def run(self, application: ASGIApp) -> None:
        """Serve until the process gets SIGINT or SIGTERM."""
        config = Config(
            application,
            http=Connection,
            ws="none",
            lifespan="off",
            log_level="warning",
            server_header=False,
            limit_concurrency=self._connections_max,
            timeout_graceful_shutdown=SHUTDOWN_S,
            ssl_certfile=self._cert,
            ssl_keyfile=self._key,
        )
        config.load()
        if self._certificates is not None:
            assert config.ssl is not None
            config.ssl.sni_callback = self._use_latest
            if os.name != "nt":  # without SIGHUP, new files are noticed at the next handshake
                loop = asyncio.get_running_loop()
                loop.add_signal_handler(signal.SIGHUP, self._certificates.reload)
        await _Server(config).serve(sockets=[self._socket])

    def _use_latest(self, connection: Any, _name: str | None, _context: ssl.SSLContext) -> None:
        """Switch a TLS handshake to the latest certificates.

        uvicorn has one context for all connections, but OpenSSL lets this callback choose another.
        """
        assert self._certificates is not None
        connection.context = self._certificates.latest()
