"""A small HTTP server for pages, health and metrics. It only reads.

The number of connections is limited, and the server closes a connection that does not complete a
request in time. So slow or idle peers cannot use up the file descriptors that clients need. At the
limit, a new connection replaces the one that has been idle longest, so that idle peers cannot block
`/healthz` either.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any, Final, cast

import msgspec
from aiohttp import web
from prometheus_client import CollectorRegistry, Metric
from prometheus_client.exposition import choose_encoder

from mq9.common.config.limits import MONITOR_CONNECTIONS_MAX, MONITOR_REQUEST_S
from mq9.common.config.settings import ENV_PREFIX, is_own_host, split_list, url_host
from mq9.common.net.dual_stack import server_address
from mq9.common.net.proxy_header import Header, parse_header
from mq9.monitor.queries import BadQuery

log = logging.getLogger("mq9.monitor")

_LOGGED_HOSTS_MAX: Final = 20  # a web page can send any number of names
_HOST_CHARS_MAX: Final = 253  # of a name in the DNS
_SAMPLES_PER_SLICE: Final = 30  # lines of metrics; about half a millisecond

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class RequestHandler(web.RequestHandler):
    """A connection of aiohttp that leaves no reference cycle after a malformed request."""

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        try:
            return super().handle_error(request, status, exc, message)
        finally:
            if exc is not None:
                exc.__traceback__ = None


def routing_error(request: web.Request) -> web.HTTPException | None:
    """Return the error for an unknown path or method. Then the handler must not be called.

    aiohttp makes a route for each such request, which refers to itself. This ends that cycle.
    """
    failure = request.match_info.http_exception
    if failure is not None:
        vars(request.match_info.route).clear()
    return failure


class _Guard(asyncio.Protocol):
    """Forwards all events to an aiohttp protocol, and disconnects if a request is too slow."""

    def __init__(self, inner: asyncio.Protocol, monitor: MonitorServer) -> None:
        self._inner = inner
        self._monitor = monitor
        self._transport: asyncio.Transport
        self._timer: asyncio.TimerHandle | None = None
        # the first bytes, while they can be an incomplete PROXY header
        self._start: bytes | None = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if len(self._monitor.guards) >= MONITOR_CONNECTIONS_MAX:
            next(iter(self._monitor.guards)).abort()
        self.renew()
        self._inner.connection_made(transport)

    def renew(self) -> None:
        """Restart the timer, because the connection is new or a complete request has arrived."""
        self.stop()
        self._monitor.guards[self] = None
        self._timer = asyncio.get_running_loop().call_later(self._monitor.request_s, self.abort)

    def stop(self) -> None:
        """Stop the timer. The connection does not count any more."""
        self._monitor.guards.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()

    def abort(self) -> None:
        self.stop()
        self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.stop()
        self._inner.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        if self._start is not None:
            data = self._without_proxy_header(self._start + data)
        if data:
            self._inner.data_received(data)

    def _without_proxy_header(self, start: bytes) -> bytes:
        """The input that follows a PROXY header, or all of it if there is none.

        Some load balancers send the header in their health checks too. Its address is never used,
        so it does not matter who has sent it.
        """
        try:
            header = parse_header(start)
        except ValueError:  # no header; aiohttp decides whether it is a request
            header = Header(size_bytes=0, source=None)
        if header is None:
            self._start = start
            return b""
        self._start = None
        return start[header.size_bytes :]

    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    def pause_writing(self) -> None:
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        self._inner.resume_writing()


class MonitorServer:
    """The server for a list of routes."""

    def __init__(
        self, routes: Iterable[web.RouteDef], request_s: float = MONITOR_REQUEST_S
    ) -> None:
        """Create the server.

        `request_s` is the maximum time from the start of a connection, or from its last request, to
        the next request.
        """
        self._routes = list(routes)
        self.request_s = request_s
        self._runner: web.AppRunner | None = None
        self._listener: asyncio.Server | None = None
        # the connections; the one that has been idle longest is the first
        self.guards: dict[_Guard, None] = {}
        self._hosts: list[str] = []
        self._setting = ""
        self._logged_hosts: set[str] = set()

    async def start(
        self, host: str, port: int, allowed_hosts: str, env_prefix: str = ENV_PREFIX
    ) -> int:
        """Listen, and return the port. Raises OSError.

        `allowed_hosts`: see the setting `monitor_allowed_hosts`. `env_prefix` begins the name of
        its variable.
        """
        self._setting = f"--monitor-allowed-hosts ({env_prefix}MONITOR_ALLOWED_HOSTS)"
        self._hosts = split_list(f"{host},{allowed_hosts}".lower())
        app = web.Application(middlewares=[self._middleware])
        app.add_routes(self._routes)
        runner = web.AppRunner(app, handle_signals=False)
        await runner.setup()
        self._runner = runner
        assert runner.server is not None
        loop = asyncio.get_running_loop()
        factory = partial(
            RequestHandler,
            runner.server,
            loop=loop,
            access_log=None,  # type: ignore[arg-type]  # aiohttp's own runner passes None too
            keepalive_timeout=self.request_s,
        )
        self._listener = await loop.create_server(
            lambda: _Guard(factory(), self), **server_address(host, port)
        )
        bound: int = self._listener.sockets[0].getsockname()[1]
        return bound

    async def close(self) -> None:
        """Stop listening, and close all connections."""
        if self._listener is not None:
            self._listener.close()
        if self._runner is not None:
            await self._runner.cleanup()

    @web.middleware
    async def _middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        protocol = request.transport.get_protocol() if request.transport is not None else None
        if isinstance(protocol, _Guard):
            protocol.renew()
        host = request.headers.get("Host")  # a browser always sends it
        wrong = routing_error(request)
        response: web.StreamResponse
        try:
            if host is not None and not is_own_host(url_host(f"//{host}"), self._hosts):
                response = self._refuse(url_host(f"//{host}")[:_HOST_CHARS_MAX])
            elif wrong is not None:
                response = web.Response(status=wrong.status, body=wrong.body, headers=wrong.headers)
            else:
                response = await handler(request)
        except BadQuery as problem:
            response = json_page({"error": str(problem)}, status=400)
        except ConnectionError:  # while the body arrives; no client reads this reply
            response = json_page({"error": "the connection has ended"}, status=400)
        response.headers["Cache-Control"] = "no-store"
        response.headers["X-Content-Type-Options"] = "nosniff"
        return response

    def _refuse(self, name: str) -> web.Response:
        """Refuse a request for a host name that is not permitted.

        Prometheus shows only the status line, so this line names the setting too.
        """
        if name not in self._logged_hosts and len(self._logged_hosts) < _LOGGED_HOSTS_MAX:
            self._logged_hosts.add(name)
            log.warning(
                "refused a monitoring request for the host name %r. To permit it, add it to %s",
                name,
                self._setting,
            )
        response = json_page({"error": f"the host name of this URL is not in {self._setting}"})
        response.set_status(403, f"Forbidden: add the host name to {self._setting}")
        return response


def json_page(page: dict[str, Any], status: int = 200) -> web.Response:
    """A page of JSON, formatted so that people can read it too."""
    body = msgspec.json.format(msgspec.json.encode(page), indent=2) + b"\n"
    return web.Response(body=body, status=status, content_type="application/json")


def page_with_status(page: dict[str, Any]) -> web.Response:
    """Return a JSON page, with HTTP status 503 if its `status` is `unavailable`."""
    return json_page(page, status=503 if page.get("status") == "unavailable" else 200)


async def metrics_page(accept: str, registry: CollectorRegistry) -> web.Response:
    """The metrics, in the format that the header `Accept` prefers.

    The library needs milliseconds for all of them, so this yields to the event loop after each
    part.
    """
    encode, content_type = choose_encoder(accept)
    ending = encode(_Families([]))  # OpenMetrics has a last line, which the page needs only once.
    parts = []
    samples = 0
    for family in registry.collect():
        parts.append(encode(_Families([family])).removesuffix(ending))
        samples += len(family.samples)
        if samples >= _SAMPLES_PER_SLICE:
            samples = 0
            await asyncio.sleep(0)
    return web.Response(body=b"".join(parts) + ending, headers={"Content-Type": content_type})


class _Families(CollectorRegistry):
    """Metrics that are already collected, in the form that an encoder takes."""

    def __init__(self, families: list[Metric]) -> None:
        super().__init__()
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families
