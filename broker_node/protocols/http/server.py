"""The HTTP port of a broker, and the way of each request.

1. `_middleware` starts the deadline, and turns any error of the later steps into JSON.
2. `_serve` logs the client in: with credentials (login.py), or with a task token (pages.py).
3. `_serve_caller` checks the limits, and counts the request until its reply is written.
4. `_run` reads the body, and runs the operation (operations.py).

An operation returns JSON as bytes, or a response of its own, such as a stream of events.
"""

import asyncio
import logging
import math
import traceback
from contextlib import suppress
from functools import partial
from typing import Final, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.typedefs import Handler

from broker_node.core import ServerHost, holds
from broker_node.core.listeners import TlsFirst, available_bytes, end_requests
from broker_node.protocols.http import pages
from broker_node.protocols.http.caller import HEADERS, HttpCaller
from broker_node.protocols.http.connections import HttpConnection, HttpConnections
from broker_node.protocols.http.login import identify
from broker_node.protocols.http.openapi import description
from broker_node.protocols.http.operations import OPERATIONS, Operation
from broker_node.protocols.http.shapes import error_body
from mq9.common.base.shares import Shares
from mq9.common.config.limits import FETCH_BYTES_MAX, HTTP_MEMORY_SHARE, HTTP_REQUESTS_MAX
from mq9.errors import RETRY_AFTER, CapacityError, Mq9Error, error
from mq9.monitor.http import routing_error

log = logging.getLogger("mq9.http")

# For these errors, HTTP does not use `Mq9Error.status`.
_STATUSES: Final = {
    "PAYLOAD_TOO_LARGE": 413,
    "STORAGE_FAILED": 500,
    "DATA_DAMAGED": 500,
    "INTERNAL": 500,
}


@holds(for_clients="callers _open_requests _memory")
class HttpServer:
    """The port of one broker. It keeps nothing between two requests.

    Each request in progress is in `callers`, and counts for its account in `_open_requests`.
    `_memory` counts the bodies and the replies by account.
    """

    def __init__(self, server: ServerHost) -> None:
        self.connections = HttpConnections(server.broker.clock)
        # Each future is done when the request of its caller has ended.
        self.callers: dict[HttpCaller, asyncio.Future[None]] = {}
        self._server = server
        self._broker = server.broker
        self._open_requests = Shares(HTTP_REQUESTS_MAX)
        # The largest reply must fit, and JSON is longer than its payloads.
        largest_bytes = 4 * max(FETCH_BYTES_MAX, server.settings.max_payload)
        memory_bytes = server.settings.max_memory or available_bytes()
        self._memory = Shares(max(largest_bytes, memory_bytes * HTTP_MEMORY_SHARE))
        self._is_closing = False

    async def listen(self) -> None:
        """Bind the port. Raises OSError."""
        app = web.Application(middlewares=[self._middleware])
        app.router.add_get("/openapi.json", self._describe)
        app.add_routes(
            web.route(each.method, each.path, partial(self._serve, each)) for each in OPERATIONS
        )
        app.router.add_options(pages.PATH + "{rest:(/.*)?}", pages.preflight)
        app.on_response_prepare.append(self._add_origin)
        # A handler ends with its connection, because a client that has gone must not get a lease.
        runner = web.AppRunner(app, handler_cancellation=True)
        await runner.setup()
        assert runner.server is not None
        await self._server.listen(
            partial(self._accept, runner.server), self._server.settings.http_host, "http_port"
        )
        self._broker.access.watchers.add(self._on_access_changed)

    def _accept(self, server: web.Server) -> asyncio.Protocol:
        make_connection = partial(HttpConnection, self.connections, server)
        tls = self._server.tls()
        if tls is None:
            return make_connection()
        clients = self._server.clients
        return TlsFirst(clients, tls, clients.timing.handshake_s, make_connection)

    @web.middleware
    async def _middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = cast(HttpConnection, request.protocol)
        connection.on_request(request.content)
        wrong = routing_error(request)
        if connection.arrival.refusal:
            return self._error(error("FORBIDDEN", reason=connection.arrival.refusal))
        # Other clients can run between two requests that have arrived together.
        await asyncio.sleep(0)
        try:
            if pages.is_of_page(request):
                # This refuses an unlisted origin. `_add_origin` adds the headers to the reply.
                pages.origin_headers(request, self._server.settings)
            return await handler(request) if wrong is None else self._refuse_route(wrong)
        except Mq9Error as failure:
            # The frames of the traceback would keep the body alive in a reference cycle.
            return self._error(failure.with_traceback(None))
        except asyncio.CancelledError as cancellation:
            # The frame of a task group keeps the error whose traceback has this frame.
            traceback.clear_frames(cancellation.__traceback__)
            raise
        except OSError, web.RequestPayloadError, HttpProcessingError:
            return self._error(error("INVALID_REQUEST", reason="the body is incomplete"))
        except Exception:  # the log of aiohttp is off
            log.exception("a bug in a request of an HTTP client")
            self._broker.counters.errors += 1
            return self._error(error("INTERNAL"))

    def _refuse_route(self, wrong: web.HTTPException) -> web.StreamResponse:
        if not isinstance(wrong, web.HTTPMethodNotAllowed):
            unknown = error("UNKNOWN_COMMAND", subject="this path is not in /openapi.json")
            return self._error(unknown)
        allowed = wrong.headers["Allow"]
        body = error_body(error("INVALID_REQUEST", reason=f"use the method {allowed}"))
        return self._json(body, wrong.status, {"Allow": allowed})

    async def _describe(self, _: web.Request) -> web.Response:
        return self._json(description())

    async def _add_origin(self, request: web.Request, response: web.StreamResponse) -> None:
        if pages.is_of_page(request):
            with suppress(Mq9Error):  # the reply is this error
                response.headers.update(pages.origin_headers(request, self._server.settings))

    async def _serve(self, operation: Operation, request: web.Request) -> web.StreamResponse:
        if pages.is_of_page(request):
            return await self._serve_page(operation, request)
        identity = await identify(self._server, request)
        caller = HttpCaller(self._server, request, identity, self._memory)
        return await self._serve_caller(operation, caller)

    async def _serve_page(self, operation: Operation, request: web.Request) -> web.StreamResponse:
        """Serve the request of a web page, whose path has a task token in place of a login.

        A page must not learn the id of its task from an error. An EventSource reconnects only after
        the status 200, so a stream of events gets this status for a temporary error.
        """
        caller = None
        try:
            caller = await pages.log_in(self._server, request, self._memory)
            return await self._serve_caller(operation, caller)
        except Mq9Error as failure:
            if failure.retryable and operation.is_event_stream:
                return self._close_if_stopping(pages.try_again())
            return self._error(failure if caller is None else caller.shown_error(failure))

    async def _serve_caller(self, operation: Operation, caller: HttpCaller) -> web.StreamResponse:
        """Run the operation of a client that has logged in, and write its reply."""
        request = caller.request
        self._check_capacity(caller, operation)
        self._open_requests.add(caller.port.account.name)
        self.callers[caller] = asyncio.get_running_loop().create_future()
        caller.connection.set_busy(is_busy=True)
        try:
            reply = await self._run(caller, operation)
            caller.body = b""
            if not isinstance(reply, bytes):
                return reply
            # The reply is written here, so that it counts as memory while a slow client reads it.
            with caller.holding(len(reply)):
                response = self._json(reply)
                await response.prepare(request)
                await response.write_eof()
            response.body = None  # aiohttp keeps the response until the next request
            return response
        finally:
            caller.connection.set_busy(is_busy=False)
            self.callers.pop(caller).set_result(None)
            self._open_requests.add(caller.port.account.name, -1)
            caller.port.close()

    def _check_capacity(self, caller: HttpCaller, operation: Operation) -> None:
        """Raise an error that permits a retry, unless there is capacity for the request."""
        if self._is_closing or self._server.clients.is_rejecting_new:
            raise error("UNAVAILABLE", reason="this broker serves no clients now")
        stores_message = operation.body is bytes
        if stores_message and self._broker.is_overloaded():
            raise error("UNAVAILABLE", reason="too many messages wait for the disk")
        account = caller.port.account
        quota = self._broker.access.quota_of(account).connections if account.name else math.inf
        is_within_quota = self._open_requests.of(account.name) < quota
        if is_within_quota and self._open_requests.has_capacity(account.name):
            return
        if self._broker.audit is not None:
            self._broker.audit.add_refusal(caller.port.actor, "CONNECT", result="LIMIT_EXCEEDED")
        raise error("LIMIT_EXCEEDED", reason="HTTP requests at the same time")

    async def _run(self, caller: HttpCaller, operation: Operation) -> bytes | web.StreamResponse:
        """Read the body of a request within the limits, and run its operation."""
        request = caller.request
        limit = self._server.settings.max_payload
        if request.headers.get("Content-Encoding", "identity").lower() != "identity":
            raise error(
                "INVALID_HEADER",
                name="Content-Encoding",
                reason="send the body without compression",
            )
        size = request.content_length or 0
        if not size and request.body_exists:  # A chunked body can have any size up to the limit.
            size = limit
        if size > limit:
            raise error("PAYLOAD_TOO_LARGE", size=size, limit=limit)
        with caller.holding(size):
            body = bytearray()
            async for chunk in request.content.iter_any():
                body += chunk
                if len(body) > limit:
                    raise error("PAYLOAD_TOO_LARGE", size=len(body), limit=limit)
            caller.body = bytes(body)
            body.clear()
            caller.connection.renew()
            return await operation.run(caller, operation.parse(caller))

    def _error(self, failure: Mq9Error) -> web.Response:
        """Return the response for an error, with the headers that tell the client what to do."""
        body = error_body(failure)
        if failure.retryable:
            status = 429 if isinstance(failure, CapacityError) else 503
            return self._json(body, status, {"Retry-After": "1"})
        status = _STATUSES.get(failure.code, failure.status)
        if RETRY_AFTER in failure.fields:  # A rate limit starts to count again each second.
            return self._json(body, status, {"Retry-After": "1"})
        if status == web.HTTPUnauthorized.status_code:
            # With `Basic`, a browser would ask for a password, and remember it.
            return self._json(body, status, {"WWW-Authenticate": "Bearer"})
        return self._json(body, status)

    def _json(
        self, body: bytes, status: int = 200, headers: dict[str, str] | None = None
    ) -> web.Response:
        headers = HEADERS | (headers or {})
        response = web.Response(
            body=body + b"\n", status=status, headers=headers, content_type="application/json"
        )
        return self._close_if_stopping(response)

    def _close_if_stopping(self, response: web.Response) -> web.Response:
        if self._server.is_draining or self._server.clients.is_rejecting_new:
            response.force_close()  # the next request reaches another broker
        return response

    def _on_access_changed(self) -> None:
        for caller in self.callers:
            caller.update_access()

    def tick(self) -> None:
        """End the connections that stand still, and the waits whose credentials have expired."""
        self.connections.abort_late(self._broker.clock.monotonic_s())
        for caller in self.callers:
            if caller.identity.expires_ms and not caller.is_current():
                caller.update_access()

    async def close(self, wait_s: float) -> None:
        """End all requests and connections.

        Waits end at once. Other requests get their replies, and their clients have `wait_s` to read
        them.
        """
        self._is_closing = True
        self._broker.access.watchers.discard(self._on_access_changed)
        for caller in self.callers:
            caller.refuse(error("UNAVAILABLE", reason="the broker is stopping"))
        if self.callers and wait_s:
            await end_requests(list(self.callers.values()), wait_s)
        self.connections.abort_late(math.inf)
        if self.callers:  # the end of their connections cancels them
            await asyncio.wait(self.callers.values())
