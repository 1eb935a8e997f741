"""A connection that reconnects automatically.

    connection.py     connects, reconnects and closes
    exchange.py       matches requests with their replies
    retry.py          deadlines and retries of one call
    pubsub.py         core publish and subscribe
    dialer.py         opens the next link; race.py tries several servers
    release_check.py  refuses a broker that is too old
    link.py           one socket to one server
    paths.py          the servers to which the client may connect
    monitoring/       the health of the client, and the congestion of its links

A `Connection` outlives its links. When a link breaks, every waiting request fails at once with
`ResponseLost`, and its caller retries on the next link. `generation` counts the links, so that
other modules can notice a reconnect, and renew what the broker has tied to the old link, such as
leases.

A connection belongs to the event loop that opened it, and only that loop touches its link and its
exchange. A call from another running loop of the process is handed to the owner. If the owner has
ended, or the process is the child of a `fork`, the caller's loop becomes the owner and connects
again.

A broker of a cluster can suggest a *move* to the broker that has the mailboxes of this connection.
The client then logs in there before it leaves the present broker, so that a failed move changes
nothing (docs/design/cluster.md#connection-moves).
"""

import asyncio
import contextlib
import logging
import ssl
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterable
from datetime import UTC, datetime
from functools import partial
from typing import Final

from mq9.access.tenants import inbox_prefix
from mq9.client.data.wire import NO_RESPONDERS, STATUS, json_body
from mq9.client.runtime.background import process_number, run_on
from mq9.client.runtime.green import log_in_program
from mq9.client.transport.dialer import CONNECT_TIMEOUT_S, ConnectOptions, Dialer
from mq9.client.transport.exchange import Exchange
from mq9.client.transport.link import Link
from mq9.client.transport.monitoring.congestion import Congestion
from mq9.client.transport.monitoring.health import HealthMonitor
from mq9.client.transport.pubsub import Msg, PubSub
from mq9.client.transport.retry import (
    Attempts,
    CallLimit,
    Closed,
    LinkRejected,
    Outage,
    ResponseLost,
)
from mq9.client.transport.servers import Server, other_server, redacted, server_list
from mq9.common.config.limits import HEADERS_BYTES_MAX, PAYLOAD_BYTES_MAX
from mq9.errors import Mq9Error, RequestTimeout, UnavailableError, error
from mq9.nats.replies import Delivery, header_block, publish, read_headers
from mq9.protocol.address import hide_owner_tokens
from mq9.protocol.moves import LEAVE
from mq9.protocol.request_ids import REQUEST_ID, needs_request_id, new_request_id
from mq9.protocol.task_references import hide_task_ids

__all__ = [
    "CONNECT_TIMEOUT_S",
    "DEFAULT_URL",
    "ConnectOptions",
    "Connection",
    "nats_connection",
    "redacted",
    "server_list",
]

log = logging.getLogger("mq9.client")


DEFAULT_URL: Final = "nats://127.0.0.1:4222"
NOT_CONNECTED: Final = (
    "not connected yet: write `async with mq9.connect() as client:` "
    "or `client = await mq9.connect()`"
)
SILENCE_S: Final = 2.0  # see ConnectOptions
# An idle link gets a PING after this many times `silence_s`: two minutes, as in the NATS libraries.
IDLE_SILENCES_MAX: Final = 60
MOVE_PAUSE_S: Final = 60.0  # between two suggestions that the client follows
LEAVE_TIMEOUT_S: Final = 2.0  # a broker closes the connection one second after LEAVE at the latest
# This is four times the longest address. Servers close the connection after a line of 4 KiB.
SUBJECT_BYTES_MAX: Final = 1024


def _filter_log(record: logging.LogRecord) -> bool:
    """Hide owner tokens and task ids, because a program's log has more readers than they."""
    record.msg, record.args = hide_task_ids(hide_owner_tokens(record.getMessage())), None
    return log_in_program(record)


log.addFilter(_filter_log)  # for the whole package, which uses one log
logging.getLogger("mq9.integrations").addFilter(_filter_log)


@contextlib.asynccontextmanager
async def nats_connection(
    servers: str | Iterable[str], options: ConnectOptions
) -> AsyncIterator[PubSub]:
    """Open a connection for core publish and subscribe, and close it after the block."""
    connection = Connection(server_list(servers), options)
    await connection.open()
    try:
        yield connection.nats
    finally:
        await connection.close()


class Connection:
    """Sends requests over the current link, and replaces that link when it is lost."""

    def __init__(
        self, urls: list[str], options: ConnectOptions, first: Connection | None = None
    ) -> None:
        """Create a connection.

        For a client's second one, pass the `first`: both share one monitor.
        """
        self.monitor: HealthMonitor = (
            HealthMonitor(options.get("on_connection")) if first is None else first.monitor
        )
        self.congestion = Congestion(options.get("silence_s", SILENCE_S))
        self._is_first = first is None
        self._outage = Outage()
        self._has_given_up = False  # after `reconnect_attempts`
        self.generation = 0
        self.on_reconnect: Callable[[], None] | None = None
        self.is_closed = True  # also before `open`, and after the last attempt to reconnect
        tenant = options.get("tenant")
        if tenant:
            self._inbox_prefix = inbox_prefix(tenant)
        else:
            self._inbox_prefix = options.get("inbox_prefix", "_INBOX")
        self.nats = PubSub(self, self._inbox_prefix, tenant or "")
        self.urls = urls
        self.payload_max: int = PAYLOAD_BYTES_MAX  # of the latest server
        self._options = options
        self.dialer = Dialer(urls, options, self, self.monitor, self.nats.new_inbox)
        self._next_move_s = 0.0
        # The remaining attributes belong to one event loop. `_bind_to_running_loop` sets them.
        self._process = -1
        self.loop: asyncio.AbstractEventLoop | None = None
        self.exchange: Exchange
        self._task: asyncio.Task[None]  # reconnects
        self._moving: asyncio.Task[None] | None
        self._next_link: Link | None  # while the client leaves its broker for this one
        self._waiting_for_link: int  # requests that wait for a link

    # --- Opening and closing ----------------------------------------------------------------------

    def _bind_to_running_loop(self) -> None:
        """Make the running loop the owner, and forget the requests of an earlier owner."""
        self._process = process_number()
        self.loop = asyncio.get_running_loop()
        self.monitor.check_process()
        if self._is_first:
            self.monitor.program = self.loop
        self.congestion.on_link_lost()
        self.dialer.read_certificates()
        self.exchange = Exchange(
            self._inbox_prefix, self.nats, self.congestion, self._on_suggestion
        )
        self._moving, self._next_link, self._waiting_for_link = None, None, 0

    async def open(self) -> None:
        """Connect to a server.

        Raises UNAVAILABLE if no server answers, FORBIDDEN if a server rejects the credentials, and
        BROKER_TOO_OLD.
        """
        # `async with await mq9.connect()` opens the connection twice.
        if not self.is_closed and self.loop is asyncio.get_running_loop():
            return
        self._bind_to_running_loop()
        self._start(await self.dialer.connect())

    def open_on_demand(self, other: Connection) -> None:
        """Prepare to connect with the first request, if the client's `other` connection is open."""
        self.is_closed, self.payload_max = other.is_closed, other.payload_max
        self.nats.stats = other.nats.stats
        self.dialer.certificates = other.dialer.certificates
        self.dialer.servers.learn_from(other.dialer.servers)

    def _start(self, link: Link | None) -> None:
        """Start the task that reconnects. Without a `link`, that task dials at once."""
        self.is_closed = self._has_given_up = False
        if link is not None:
            self._on_link(link)
        self._task = asyncio.create_task(self._run())

    def _claim_loop(self) -> asyncio.AbstractEventLoop:
        """Return the event loop that owns the connection.

        If the owner has ended, or belongs to the parent of this process, the caller's loop takes
        over and connects again.
        """
        if self.is_closed:
            return asyncio.get_running_loop()
        is_owner_running = (
            self.loop is not None and self.loop.is_running() and self._process == process_number()
        )
        if not is_owner_running or self._task.done():
            self._bind_to_running_loop()
            self._start(None)
        assert self.loop is not None
        return self.loop

    async def wait_idle(self) -> None:
        """Wait until every running request has its reply."""
        owner = self._claim_loop()
        if owner is not asyncio.get_running_loop():
            await run_on(owner, self.wait_idle())
        elif not self.is_closed:
            await self.exchange.wait_idle()

    async def close(self) -> None:
        """Close now. Waiting requests fail. Further calls have no effect."""
        if self.is_closed:
            return
        owner = self._claim_loop()
        if owner is not asyncio.get_running_loop():
            await run_on(owner, self.close())
            return
        self._stop()
        self.exchange.flush()
        link = self.exchange.link
        if link is not None:
            await link.close()
        self._on_closed()
        await self.monitor.wait_for_listener()

    def abort(self) -> None:
        """Close and discard unsent data. This has an effect only on the connection's loop."""
        if not self.is_closed and self.loop is asyncio.get_running_loop():
            self._stop()
            if self.exchange.link is not None:
                self.exchange.link.abort()
            self._on_closed()

    def _stop(self) -> None:
        self.is_closed = True
        self.nats.close()
        self._task.cancel()

    def _on_closed(self) -> None:
        self.is_closed = True
        self.monitor.on_closed(self, has_given_up=self._has_given_up)
        self.exchange.on_link_lost(self._closed_error())
        # Wake the callers that wait for a link. They will find that the connection is closed.
        self.exchange.connected.set()

    def check_open(self) -> None:
        """Raise Closed if the connection is closed, or not open yet."""
        if self.is_closed:
            raise self._closed_error()

    def _closed_error(self) -> Mq9Error:
        was_opened = self.loop is not None
        reason = f"the connection to {self.dialer.where} is closed" if was_opened else NOT_CONNECTED
        if self._has_given_up:
            reason += f" ({self.monitor.health.last_error})"
        return Closed("UNAVAILABLE", f"unavailable: {reason}", status=409)

    # --- Connecting -------------------------------------------------------------------------------

    async def _run(self) -> None:
        """Reconnect whenever the link is lost."""
        watcher = asyncio.create_task(self._watch_for_silence())
        try:
            while True:
                former = self.exchange.link
                if former is not None:
                    await asyncio.wait([former.lost])
                    self.exchange.on_link_lost(_response_lost(former))
                    self.dialer.servers.avoid(former.server)
                # A move has opened the next link already, and does not count as a disconnect.
                link, self._next_link = self._next_link, None
                if link is None or link.lost.done():
                    if former is not None:
                        self.monitor.on_disconnected(self, _loss_reason(former))
                    on_cause = partial(self.monitor.on_dial_failed, self, self.dialer.where)
                    link = await self.dialer.reconnect(on_cause)
                if link is None:
                    self._has_given_up = True
                    break
                self._on_link(link)
        finally:
            watcher.cancel()
            self._stop_moving()
            # If nobody has called `close`, the event loop is ending and has cancelled this task.
            if not self.is_closed and self.exchange.link is not None:
                self.exchange.link.abort()
        self._on_closed()

    def _on_link(self, link: Link) -> None:
        self.generation += 1
        self.payload_max = link.info.get("max_payload", PAYLOAD_BYTES_MAX)
        self.dialer.servers.on_link(link)
        self.exchange.on_link(link)
        self.monitor.on_connected(self, link.server.url)
        if self.on_reconnect is not None and self.generation > 1:
            self.on_reconnect()

    @property
    def is_online(self) -> bool:
        """Whether a broker is connected, or the connection is just moving to another one."""
        return self.exchange.link is not None or self._next_link is not None

    @property
    def needs_credentials(self) -> bool:
        """Whether the server checks who its clients are."""
        return self.exchange.link is not None and bool(self.exchange.link.info.get("auth_required"))

    @property
    def certificate_end_s(self) -> float | None:
        """When the server's certificate expires, in seconds since 1970. None without TLS."""
        certificate = self.exchange.link.certificate if self.exchange.link is not None else None
        return ssl.cert_time_to_seconds(certificate["notAfter"]) if certificate else None

    # --- Moving to another broker -----------------------------------------------------------------

    def _on_suggestion(self, payload: bytes) -> None:
        """Begin a move to the broker at the address in `payload`, if that is allowed."""
        link = self.exchange.link
        address = payload.decode(errors="replace")
        now_s = asyncio.get_running_loop().time()
        if link is None or now_s < self._next_move_s or not self.dialer.servers.may_follow:
            return
        # Other clients can publish to the inbox too, so trust only addresses from INFO.
        announced = link.info.get("connect_urls") or ()
        if address not in announced:
            return
        server = other_server(link.server, address)
        if server is not None:
            self._next_move_s = now_s + MOVE_PAUSE_S
            self._moving = asyncio.create_task(self._move(link, server))

    async def _move(self, link: Link, server: Server) -> None:
        """Log in at `server`, and then leave `link`. `_run` continues with the new link.

        Nothing changes for the program until the other broker has accepted the login.
        """
        other = await self.dialer.try_server(server, asyncio.Lock())
        if other is None:
            return
        exchange = self.exchange
        if exchange.link is not link:
            other.abort()
            return
        exchange.flush()
        # From here on, new requests wait. Replies to earlier ones still arrive on the old link.
        self._next_link, exchange.link = other, None
        exchange.connected.clear()
        link.write(publish(LEAVE, b"", b"", b""))
        try:
            await asyncio.wait([link.lost], timeout=LEAVE_TIMEOUT_S)
        finally:
            link.abort()

    def _stop_moving(self) -> None:
        if self._moving is not None:
            self._moving.cancel()
        if self._next_link is not None:
            self._next_link.abort()

    # --- Events of the link -----------------------------------------------------------------------

    def on_info(self, link: Link) -> None:
        """Take the announced servers and the payload limit, but only from the link in use."""
        if link is self.exchange.link:
            self.dialer.servers.on_info(link)
            self.payload_max = link.info.get("max_payload", PAYLOAD_BYTES_MAX)

    def on_server_error(self, text: str) -> None:
        self.exchange.on_server_error(text)

    def on_writable(self) -> None:
        self.exchange.write_while_writable()

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        self.exchange.on_deliveries(deliveries)

    async def _watch_for_silence(self) -> None:
        """Detect a broker that has disappeared without closing the connection.

        TCP reports this only after minutes. So while requests wait and no data arrives, send a
        PING. Without a PONG, abort the link: the client reconnects, and repeats the requests. An
        idle link is checked too, but rarely, so that `health` cannot stay wrong for ever.
        """
        silence_s = self._options.get("silence_s", SILENCE_S)
        silences = 0  # in a row
        while True:
            await self.exchange.connected.wait()
            link = self.exchange.link
            if link is None:
                return
            received = link.received
            await asyncio.sleep(silence_s)
            if link.received != received or link.lost.done():
                silences = 0
                continue
            silences += 1
            if not self.exchange.is_waiting and silences < IDLE_SILENCES_MAX:
                continue
            silences = 0
            self.exchange.ping(link)
            # Sleep twice, because a pause of this process, such as a garbage collection, can end
            # one sleep before the PONG is read.
            for _ in range(2):
                await asyncio.sleep(silence_s / 2)
            if link.received == received and not link.lost.done():
                log.warning("no response from %s; reconnecting", self.dialer.where)
                link.last_error = "no response from the server"
                link.abort()
                await asyncio.wait([link.lost])

    # --- Requests ---------------------------------------------------------------------------------

    async def _wait_connected(self, attempts: Attempts) -> None:
        """Wait until there is a link. Raises Closed if the client has stopped reconnecting."""
        self.check_open()
        if self.exchange.link is not None and not self._waiting_for_link:
            return
        attempts.set_blocked(self.why_not_connected())
        try:
            await self._wait_in_line()
        finally:  # at the deadline, the caller gets the latest cause
            attempts.set_blocked(self.why_not_connected())
        attempts.set_blocked("")

    def why_not_connected(self) -> str:
        """Return the reason for an UNAVAILABLE while there is no link."""
        cause = self.monitor.health.last_error
        return f"not connected to {self.dialer.where}" + (f" ({cause})" if cause else "")

    def error_at_limit(
        self, failure: UnavailableError, limit: CallLimit, patience_s: float
    ) -> UnavailableError:
        """Return the error of a waiting call whose own limit has passed with this failure.

        Programs poll until they get no TIMEOUT. They must outlast an outage that is shorter than
        `patience_s`, the deadline of their client, as each other call does.
        """
        age_s = self._outage.on_failure(limit.start_s, patience_s)
        health = self.monitor.health
        state_age_s = (datetime.now(UTC) - health.since).total_seconds()
        if not health.is_connected:
            age_s = max(age_s, state_age_s)
        is_short = age_s < patience_s and not isinstance(failure, Closed)
        if not isinstance(failure, RequestTimeout):
            return RequestTimeout("TIMEOUT", failure.text, status=409) if is_short else failure
        # A reply that was lost with its link is a timeout, also if each new link is lost.
        has_lost_link = health.reconnects and state_age_s < time.monotonic() - limit.start_s
        if is_short or not has_lost_link:
            return failure
        return UnavailableError("UNAVAILABLE", f"unavailable: {health.last_error}", status=409)

    async def _wait_in_line(self) -> None:
        """Wait for a link, and continue in the order of the calls.

        A request that arrives just after the new link must not overtake those that waited for it.
        """
        self._waiting_for_link += 1
        try:
            if self.exchange.link is not None:
                # The earlier requests have been woken already. Let them run first.
                await asyncio.sleep(0)
            while self.exchange.link is None and not self.is_closed:
                await self.exchange.connected.wait()
        finally:
            self._waiting_for_link -= 1
        self.check_open()

    async def call[Result](
        self,
        attempts: Attempts,
        subject: str,
        payload: bytes,
        decode: Callable[[bytes], Result],
        headers: dict[str, str] | None = None,
    ) -> Result:
        """Send a request, with retries, and return the decoded reply.

        `decode` raises the error that an error reply contains.

        Usually the link is ready, and the first attempt succeeds. A shortcut gives that attempt
        directly to the exchange, whose shared timer enforces the deadline. This saves a timer and
        several coroutines for each request. All other attempts go through `Attempts.run`.
        """
        if needs_request_id(subject):
            headers = {**(headers or {}), REQUEST_ID: new_request_id()}
        if self._is_ready(attempts):
            exchange = self.exchange
            header = header_block(headers) if headers else b""
            _check_sizes(subject, headers, header, payload, self.payload_max)
            token = exchange.new_token()
            replied = exchange.begin(token, subject, header, payload, attempts)
            try:
                reply = await replied
                if reply.header:
                    self._check_responder(reply, subject)
                return decode(reply.payload)
            except UnavailableError as failure:
                attempts.on_failure(failure)  # Raises the failure unless a retry can help.
            except TimeoutError as failure:
                raise attempts.deadline_error() from failure
            finally:
                exchange.end(token)
        return await attempts.run(
            partial(self._attempt, attempts, subject, payload, decode, headers)
        )

    def _is_ready(self, attempts: Attempts) -> bool:
        """Return whether `call` may use its shortcut.

        Each condition rules out one job of `request`: to hand over to another loop, to wait for a
        link, to connect again, to raise Closed, to queue behind earlier requests, or to trace.

        `attempts` knows the running loop. That saves asking asyncio for each request.
        """
        return (
            self.loop is attempts.loop
            and self.exchange.link is not None
            and self._process == process_number()
            and not (
                self.is_closed
                or self._waiting_for_link
                or self._task.done()
                or "opentelemetry.trace" in sys.modules
            )
        )

    async def _attempt[Result](
        self,
        attempts: Attempts,
        subject: str,
        payload: bytes,
        decode: Callable[[bytes], Result],
        headers: dict[str, str] | None,
    ) -> Result:
        """Make one attempt of `call`. A repeated long poll asks only for the rest of its wait."""
        fields = attempts.wait_fields
        if fields is not None:
            wait_ms = attempts.wait_left_ms(fields["max_wait_ms"])
            payload = json_body({**fields, "max_wait_ms": wait_ms})
        return decode((await self.request(attempts, subject, payload, headers)).data)

    async def request(
        self,
        attempts: Attempts,
        subject: str,
        payload: bytes,
        headers: dict[str, str] | None = None,
        parts: list[Msg] | None = None,
    ) -> Msg:
        """Publish a request once, and wait for the reply.

        The caller enforces the deadline, with `attempts.run`. With `parts`, the broker may stream
        its reply: `parts` collects the messages, and the end of the stream is returned.

        Raises ResponseLost if the connection breaks, UNAVAILABLE if no broker serves the subject,
        FORBIDDEN if the server rejects the subject, and PAYLOAD_TOO_LARGE.
        """
        if "opentelemetry.trace" not in sys.modules:
            return await self._send(attempts, subject, payload, headers, parts)
        from mq9.client.data.spans import trace_request  # noqa: PLC0415  # needs OpenTelemetry

        headers = dict(headers or {})  # the span of each attempt adds its own context
        with trace_request(subject, payload, headers, parts) as on_reply:
            msg = await self._send(attempts, subject, payload, headers, parts)
            on_reply(msg)
        return msg

    async def _send(
        self,
        attempts: Attempts,
        subject: str,
        payload: bytes,
        headers: dict[str, str] | None,
        parts: list[Msg] | None,
    ) -> Msg:
        owner = self._claim_loop()
        if owner is not asyncio.get_running_loop():
            return await run_on(owner, self._send(attempts, subject, payload, headers, parts))
        await self._wait_connected(attempts)
        header = header_block(headers) if headers else b""
        _check_sizes(subject, headers, header, payload, self.payload_max)
        if parts is not None:
            # All attempts of a FETCH share a reply subject, by which the broker recognises it.
            attempts.token = attempts.token or self.exchange.new_token()
        reply = await self.exchange.request(
            subject, header, payload, parts, token=attempts.token, is_suspect=attempts.is_suspect
        )
        self._check_responder(reply, subject)
        return Msg(reply, self.nats)

    def _check_responder(self, reply: Delivery, subject: str) -> None:
        """Raise UNAVAILABLE if the reply says that nobody has subscribed to the subject."""
        if not reply.payload and read_headers(reply.header).get(STATUS) == NO_RESPONDERS:
            raise error(
                "UNAVAILABLE",
                reason=f"{self.dialer.where} has no mq9 broker that answers on {subject}",
            )

    async def request_all[Result](
        self,
        subject: str,
        messages: Iterable[tuple[bytes, dict[str, str]]],
        decode: Callable[[bytes], Result],
        timeout_s: float,
    ) -> list[Result | Mq9Error]:
        """Send one request for each payload with its headers, all at once and without retries.

        Returns the decoded reply or the error of each request, in order. This takes a fifth of the
        processor time of single requests. Call it on the event loop of the connection.
        """
        self.check_open()
        if self._next_link is not None:
            await self._wait_in_line()
        link = self.exchange.link
        payload_max = link.info.get("max_payload", PAYLOAD_BYTES_MAX) if link else PAYLOAD_BYTES_MAX
        # A request that is too large has its error here. None keeps the place for a reply.
        results: list[Result | Mq9Error | None] = []
        requests = []
        for payload, headers in messages:
            header = header_block(headers)
            try:
                _check_sizes(subject, headers, header, payload, payload_max)
            except Mq9Error as failure:
                results.append(failure)
            else:
                results.append(None)
                requests.append((header, payload))
        replies = iter(await self.exchange.request_all(subject, requests, timeout_s))
        return [
            self._decoded(next(replies), subject, decode) if result is None else result
            for result in results
        ]

    def _decoded[Result](
        self, reply: Delivery | Mq9Error, subject: str, decode: Callable[[bytes], Result]
    ) -> Result | Mq9Error:
        if isinstance(reply, Mq9Error):
            return reply
        try:
            self._check_responder(reply, subject)
            return decode(reply.payload)
        except Mq9Error as failure:
            return failure


def _check_sizes(
    subject: str, headers: dict[str, str] | None, header: bytes, payload: bytes, payload_max: int
) -> None:
    """Raise an error for a request that exceeds the server's limits.

    The client must check them itself, because the server would close the connection.
    """
    subject_bytes = len(subject.encode())
    if subject_bytes > SUBJECT_BYTES_MAX:
        raise error(
            "INVALID_ADDRESS",
            reason=f"the subject has {subject_bytes} bytes, and the limit is {SUBJECT_BYTES_MAX}",
        )
    if headers and len(header) > HEADERS_BYTES_MAX:
        name, _ = max(headers.items(), key=lambda each: len(each[1]))
        reason = (
            f"all headers together have {len(header)} bytes, and the limit is {HEADERS_BYTES_MAX}"
        )
        raise error("INVALID_HEADER", name=name, reason=reason)
    if len(header) + len(payload) > payload_max:
        fits_without_header = len(payload) <= payload_max
        size = f"{len(payload)} + {len(header)} header" if fits_without_header else len(payload)
        raise error("PAYLOAD_TOO_LARGE", size=size, limit=payload_max)


def _loss_reason(link: Link) -> str:
    """Return why a link was lost, for the health report."""
    return link.last_error or "the server closed the connection"


def _response_lost(link: Link) -> Mq9Error:
    """Return the error for the requests that were waiting when a link was lost."""
    kind = LinkRejected if link.server_errors else ResponseLost
    return kind(
        "UNAVAILABLE",
        f"unavailable: the connection broke: {link.last_error or 'the server closed it'}",
        status=409,
    )
