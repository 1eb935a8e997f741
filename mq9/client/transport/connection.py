"""A connection that reconnects automatically.

    connection.py  connects, reconnects and closes
    exchange.py    requests and their replies
    pubsub.py      core publish and subscribe
    link.py        one connection to one server
    servers.py     the servers to which the client can connect

It belongs to the event loop that opened it. Another running loop of the process can use it too, and if the loop has ended, the
next one that needs the connection opens it again; so does a process that was created by `fork`.

When the link to the server breaks, every waiting request fails at once with `ResponseLost`. `generation` counts the links. When
it changes, everything that the broker tied to the old one (leases) has ended.

A broker of a cluster can suggest another one, which has the mailboxes of this connection. The client then opens the next link
before it leaves the present one (decision 0132).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import math
import random
import ssl
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from functools import partial
from os import PathLike
from typing import Any, Final, TypedDict, TypeVar

from mq9.access.tenants import inbox_prefix
from mq9.certificates import Files, Renewed, client_tls
from mq9.client.data.wire import NO_RESPONDERS, STATUS
from mq9.client.runtime.background import process_number, run_on
from mq9.client.runtime.green import log_in_program
from mq9.client.transport.credentials import signed_fields
from mq9.client.transport.exchange import Exchange
from mq9.client.transport.link import Link
from mq9.client.transport.pubsub import Msg, PubSub
from mq9.client.transport.retry import Attempts, Closed, LinkRejected, ResponseLost
from mq9.client.transport.servers import Server, Servers, other_server, redacted, server_list
from mq9.client.transport.turns import connecting
from mq9.errors import Mq9Error, UnavailableError, error
from mq9.limits import HEADERS_BYTES_MAX, PAYLOAD_BYTES_MAX
from mq9.nats.replies import Delivery, header_block, publish, read_headers
from mq9.protocol.address import hide_owner_tokens
from mq9.protocol.moves import LEAVE

__all__ = ["DEFAULT_URL", "ConnectOptions", "Connection", "nats_connection", "redacted", "server_list"]

log = logging.getLogger("mq9.client")

Result = TypeVar("Result")

DEFAULT_URL: Final = "nats://127.0.0.1:4222"
NOT_CONNECTED: Final = "not connected yet: write `async with mq9.connect() as client:` or `client = await mq9.connect()`"
SILENCE_S: Final = 2.0  # see ConnectOptions
CONNECT_TIMEOUT_S: Final = 5.0
MOVE_PAUSE_S: Final = 60.0  # between two suggestions that the client follows
LEAVE_TIMEOUT_S: Final = 2.0  # a broker closes the connection one second after LEAVE at the latest
SUBJECT_BYTES_MAX: Final = 1024  # four times the longest address; servers close the connection after a line of 4 KiB


def _filter_log(record: logging.LogRecord) -> bool:
    """The log of a program has more readers than its mailboxes."""
    record.msg, record.args = hide_owner_tokens(record.getMessage()), None
    return log_in_program(record)


log.addFilter(_filter_log)  # for the whole package, which uses one log


class ConnectOptions(TypedDict, total=False):
    """How to connect. Times are in seconds.

    `credentials` is a `.creds` file, or a file with the seed of an nkey; it needs the package cryptography.
    `reconnect_attempts` below 0 (the default) means no limit. `tls_ca`, `tls_cert` and `tls_key` are PEM files; the client reads
    them again when it reconnects, because certificates are renewed. `tls` is an SSLContext, which replaces them. Without all of
    these, the client trusts the certificates of the operating system if the server requires TLS. When requests wait and no data
    arrives for `silence_s`, the client sends a PING. If the PONG takes longer than `silence_s` again, the client reconnects.

    `key` is the key file of this program for sealed messages, and `agents` the list of public keys; each is a file or its
    content. Without them, the client uses the variables MQ9_KEY and MQ9_AGENTS.
    """

    name: str
    user: str | None
    password: str | None
    token: str | None
    credentials: str | None
    tls: ssl.SSLContext | None
    tls_ca: str | None
    tls_cert: str | None
    tls_key: str | None
    tls_hostname: str | None
    connect_timeout_s: float
    reconnect_attempts: int
    reconnect_delay_s: float
    silence_s: float
    inbox_prefix: str
    tenant: str | None
    key: str | PathLike[str] | None
    agents: str | PathLike[str] | None


@contextlib.asynccontextmanager
async def nats_connection(servers: str | Iterable[str], options: ConnectOptions) -> AsyncIterator[PubSub]:
    """Core publish and subscribe, with the options and errors of this client."""
    connection = Connection(server_list(servers), options)
    await connection.open()
    try:
        yield connection.nats
    finally:
        await connection.close()


class Connection:
    """See the module."""

    def __init__(self, urls: list[str], options: ConnectOptions) -> None:
        self.generation = 0
        self.is_closed = True  # also before `open`, and after the last attempt to reconnect
        self._inboxes = inbox_prefix(tenant) if (tenant := options.get("tenant")) else options.get("inbox_prefix", "_INBOX")
        self.nats = PubSub(self, self._inboxes, tenant or "")
        self.urls = urls
        self.payload_max: int = PAYLOAD_BYTES_MAX  # of the latest server
        self._options = options
        self._servers = Servers(urls)
        self._last_failure: Exception | None = None
        self._certificates: Renewed[ssl.SSLContext] | None = None
        self._next_move_s = 0.0
        # The following belong to one event loop. `_begin` creates them.
        self._process = -1
        self.loop: asyncio.AbstractEventLoop | None = None
        self.exchange: Exchange
        self._task: asyncio.Task[None]  # reconnects
        self._moving: asyncio.Task[None] | None
        self._next_link: Link | None  # while the client leaves its broker for this one
        self._waiting: int  # requests that wait for a link

    # --- Opening and closing --------------------------------------------------------------------------------------

    def _begin(self) -> None:
        """Belong to this event loop, and forget what another one has sent."""
        self._process = process_number()
        self.loop = asyncio.get_running_loop()
        self._certificates = self._certificates or _read_certificates(self._options)
        self.exchange = Exchange(self._inboxes, self.nats, self._on_suggestion)
        self._moving, self._next_link, self._waiting = None, None, 0

    async def open(self) -> None:
        """Connect. Raises UNAVAILABLE if no server answers,
        and FORBIDDEN if a server rejects the credentials."""
        if not self.is_closed and self.loop is asyncio.get_running_loop():  # as in `async with await mq9.connect()`
            return
        self._begin()
        try:
            # A wrong address fails soon, because there are few attempts.
            async with connecting(), asyncio.timeout(self._timeout_s):
                link = await self._connect(max(1, self._options.get("reconnect_attempts", 1)), is_first=True)
        except TimeoutError as failure:
            raise self._connect_error(self._last_failure or failure) from failure
        if link is None:
            assert self._last_failure is not None
            raise self._connect_error(self._last_failure) from self._last_failure
        self._start(link)

    def open_on_demand(self, other: Connection) -> None:
        """Connect with the first request, if the `other` connection of the program is open."""
        self.is_closed, self.payload_max = other.is_closed, other.payload_max
        self.nats.stats = other.nats.stats

    def _start(self, link: Link | None) -> None:
        self.is_closed = False
        if link is not None:
            self._on_link(link)
        self._task = asyncio.create_task(self._run())

    def _owner(self) -> asyncio.AbstractEventLoop:
        """The event loop that has the connection. If it has ended, or belongs to the parent of this process, the caller's loop
        opens the connection again."""
        if self.is_closed:
            return asyncio.get_running_loop()
        is_current = self.loop is not None and self.loop.is_running() and self._process == process_number()
        if not is_current or self._task.done():
            self._begin()
            self._start(None)
        assert self.loop is not None
        return self.loop

    async def wait_idle(self) -> None:
        """Wait until every running request has its reply."""
        owner = self._owner()
        if owner is not asyncio.get_running_loop():
            await run_on(owner, self.wait_idle())
        elif not self.is_closed:
            await self.exchange.wait_idle()

    async def close(self) -> None:
        """Close now. Waiting requests fail. Further calls have no effect."""
        if self.is_closed:
            return
        owner = self._owner()
        if owner is not asyncio.get_running_loop():
            await run_on(owner, self.close())
            return
        self._stop()
        self.exchange.flush()
        link = self.exchange.link
        if link is not None:
            await link.close()
        self._on_closed()

    def abort(self) -> None:
        """`close` that discards unsent data. Call it on the event loop of the connection."""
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
        self.exchange.on_link_lost(self._closed_error())
        self.exchange.connected.set()  # wakes the callers that wait for a connection; they find that it is closed

    def check_open(self) -> None:
        """Raise Closed if the connection is closed, or not open yet."""
        if self.is_closed:
            raise self._closed_error()

    def _closed_error(self) -> Mq9Error:
        reason = NOT_CONNECTED if self.loop is None else f"the connection to {self._where} is closed"
        return Closed("UNAVAILABLE", f"unavailable: {reason}", status=409)

    # --- Connecting -----------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        """Reconnect whenever the link is lost."""
        attempts = self._options.get("reconnect_attempts", -1)
        watcher = asyncio.create_task(self._watch())
        try:
            while True:
                if (former := self.exchange.link) is not None:
                    await asyncio.wait([former.lost])
                    self.exchange.on_link_lost(_response_lost(former))
                link, self._next_link = self._next_link, None
                if link is None or link.lost.done():
                    link = await self._connect(math.inf if attempts < 0 else attempts, is_first=False)
                if link is None:
                    break
                self._on_link(link)
        finally:
            watcher.cancel()
            self._stop_moving()
            if not self.is_closed and self.exchange.link is not None:  # the event loop ends, and cancels all tasks
                self.exchange.link.abort()
        self._on_closed()

    def _on_link(self, link: Link) -> None:
        self.generation += 1
        self.payload_max = link.info.get("max_payload", PAYLOAD_BYTES_MAX)
        self.exchange.on_link(link)

    async def _connect(self, rounds: float, *, is_first: bool) -> Link | None:
        """The first link that becomes ready, or None after `rounds` through all servers."""
        count = 0
        while count < rounds:
            if count:
                # Random by 10 %, so that the clients of a restarted broker do not all reconnect at the same time.
                await asyncio.sleep(self._options.get("reconnect_delay_s", 0.25) * random.uniform(0.9, 1.1))
            count += 1
            for server in self._servers.round():
                try:
                    async with contextlib.nullcontext() if is_first else connecting():
                        return await self._connect_to(server)
                except OSError as failure:  # TimeoutError and SSLError too
                    log.debug("cannot connect to %s: %r", server.url, failure)
                    self._last_failure = failure
                    if is_first and (_is_auth_error(failure) or isinstance(failure, ssl.SSLError)):
                        # A retry cannot help, and servers delay the answer to each wrong password.
                        return None
        return None

    async def _connect_to(self, server: Server) -> Link:
        options = self._options
        if self._certificates is not None and not issubclass(type(self._certificates.latest()), ssl.SSLContext):
            self._certificates = _read_certificates(options)  # monkey patching has replaced the class
        tls = options.get("tls") if self._certificates is None else self._certificates.latest()
        if tls is None and any(url.startswith(("tls://", "wss://")) for url in self.urls):
            tls = ssl.create_default_context()
        tls_name = options.get("tls_hostname") or server.tls_name or server.host
        link = Link(server, self)
        async with asyncio.timeout(self._timeout_s / len(self.urls)):
            await link.open(tls, tls_name, partial(self.connect_fields, server))
        return link

    @property
    def _timeout_s(self) -> float:
        return self._options.get("connect_timeout_s", CONNECT_TIMEOUT_S)

    def connect_fields(self, server: Server, info: Mapping[str, Any]) -> dict[str, object]:
        """The fields of CONNECT. A server without `auth_required` may still give more permissions to known users."""
        given = self._options
        version = sys.modules["mq9"].__version__  # not an import, because this package imports the client
        fields: dict[str, object] = {
            "verbose": False, "pedantic": False, "echo": True, "headers": True, "no_responders": True, "protocol": 1,
            "lang": "python3", "version": version, "name": given.get("name", "mq9-python"),
        }  # fmt: skip
        if (file := given.get("credentials")) and info.get("nonce"):  # without a nonce, the server knows no nkeys
            fields.update(self._signed_fields(file, str(info["nonce"])))
        user, password, token = given.get("user"), given.get("password"), given.get("token")
        if user is None or password is None:
            user, password = server.user, server.password
            if user is not None and password is None:
                token = token or user  # as in `nats://TOKEN@host`
        if token is not None and password is None:
            return {**fields, "auth_token": token}
        return {**fields, "user": user, "pass": password} if user is not None else fields

    def _signed_fields(self, file: str, nonce: str) -> dict[str, str]:
        """Programs replace the file while the client runs. So after the first connection, an error is a reason to try again."""
        try:
            return signed_fields(file, nonce)
        except Mq9Error as failure:
            if self.generation:
                raise ConnectionError(failure.text) from failure
            raise

    def _connect_error(self, cause: Exception) -> Mq9Error:
        if _is_auth_error(cause):
            names = ("token", "user", "credentials", "tls_cert", "tls")
            if not any(map(self._options.get, names)) and not any("@" in url for url in self.urls):
                advice = "pass some, or set MQ9_TOKEN and name this server in MQ9_URL"
                return error("FORBIDDEN", reason=f"the server needs credentials, and the client has sent none: {advice}")
            return error("FORBIDDEN", reason="the server rejected these credentials")
        if f"[Errno {errno.ECONNREFUSED}]" in str(cause):  # asyncio joins the errors of several addresses to one text
            return error("UNAVAILABLE", reason=f"no server at {self._where}: start one with `mq9 server`")
        return error("UNAVAILABLE", reason=f"cannot connect to {self._where}: {str(cause) or type(cause).__name__}")

    @property
    def _where(self) -> str:
        """The servers, for messages."""
        return ", ".join(map(redacted, self.urls))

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
        """When the certificate of the server ends, in seconds since 1970; None without TLS."""
        certificate = self.exchange.link.certificate if self.exchange.link is not None else None
        return ssl.cert_time_to_seconds(certificate["notAfter"]) if certificate else None

    # --- Moving to another broker ---------------------------------------------------------------------------------

    def _on_suggestion(self, payload: bytes) -> None:
        link, address = self.exchange.link, payload.decode(errors="replace")
        now_s = asyncio.get_running_loop().time()
        if link is None or now_s < self._next_move_s:
            return
        is_announced = address in (link.info.get("connect_urls") or ())  # other clients can publish to the inbox too
        if is_announced and (server := other_server(link.server, address)) is not None:
            self._next_move_s = now_s + MOVE_PAUSE_S
            self._moving = asyncio.create_task(self._move(link, server))

    async def _move(self, link: Link, server: Server) -> None:
        """Until the other broker has accepted the login, nothing changes for the program. `_run` continues with its link."""
        try:
            async with connecting():
                other = await self._connect_to(server)
        except (OSError, Mq9Error) as failure:
            log.debug("cannot move to %s: %r", server.url, failure)
            return
        exchange = self.exchange
        if exchange.link is not link or not _is_same_cluster(link, other.info):
            other.abort()
            return
        exchange.flush()
        self._next_link, exchange.link = other, None  # new requests wait, and the replies to the others still arrive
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

    # --- Events of the link ---------------------------------------------------------------------------------------

    def on_info(self, server: Server, info: dict[str, Any]) -> None:
        """The server announces the other servers, or wants to stop."""
        if self.exchange.link is not None and not _is_same_cluster(self.exchange.link, info):
            return  # a suggested address leads somewhere else from here
        self._servers.on_info(server, info)
        if self.exchange.link is not None:  # a server can change its limit
            self.payload_max = self.exchange.link.info.get("max_payload", PAYLOAD_BYTES_MAX)
        if info.get("ldm"):
            self._servers.avoid(server)

    def on_server_error(self, text: str) -> None:
        self.exchange.on_server_error(text)

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        self.exchange.on_deliveries(deliveries)

    async def _watch(self) -> None:
        """Detect a broker that disappeared without closing the connection,
        which TCP reports only after minutes.

        While requests wait and no data arrives, send a PING. Without a PONG, abort the link: the client reconnects, and
        repeats the requests.
        """
        silence_s = self._options.get("silence_s", SILENCE_S)
        while True:
            await self.exchange.connected.wait()
            link = self.exchange.link
            if link is None:
                return
            received = link.received
            await asyncio.sleep(silence_s)
            if link.received != received or link.lost.done() or not self.exchange.is_waiting:
                continue
            link.ping()
            await asyncio.sleep(silence_s)
            if link.received == received and not link.lost.done():
                log.warning("no response from %s; reconnecting", self._where)
                link.abort()
                await asyncio.wait([link.lost])

    # --- Requests -------------------------------------------------------------------------------------------------

    async def _wait_connected(self, attempts: Attempts) -> None:
        """Wait until there is a link. Raises Closed if the client has stopped reconnecting."""
        self.check_open()
        if self.exchange.link is not None and not self._waiting:
            return
        attempts.set_blocked(f"not connected to {self._where}")
        await self._wait_in_line()
        attempts.set_blocked("")

    async def _wait_in_line(self) -> None:
        """Requests continue in the order of their calls, also one that arrives just after the new link."""
        self._waiting += 1
        try:
            if self.exchange.link is not None:
                await asyncio.sleep(0)  # those before it are woken already
            while self.exchange.link is None and not self.is_closed:
                await self.exchange.connected.wait()
        finally:
            self._waiting -= 1
        self.check_open()

    async def call(
        self,
        attempts: Attempts,
        subject: str,
        payload: bytes,
        decode: Callable[[bytes], Result],
        headers: dict[str, str] | None = None,
    ) -> Result:
        """Send a request, with retries, and return the decoded reply. `decode` raises the error that an error reply contains.

        Usually the link is ready, and the first attempt succeeds. It then waits only for its reply, and needs no timer.
        """
        if self._is_ready():
            exchange = self.exchange
            header = header_block(headers) if headers else b""
            _check_sizes(subject, headers, header, payload, self.payload_max)
            token = exchange.new_token()
            replied = exchange.begin(token, subject, header, payload, attempts.deadline_s)
            try:
                reply = await replied
                if reply.header:
                    self._check_responder(reply, subject)
                return decode(reply.payload)
            except UnavailableError as failure:
                attempts.on_failure(failure)
            except TimeoutError as failure:
                raise attempts.deadline_error() from failure
            finally:
                exchange.end(token)
        return await attempts.run(partial(self._attempt, attempts, subject, payload, decode, headers))

    def _is_ready(self) -> bool:
        """Whether the caller can give a request directly to the exchange: `request` would do nothing else."""
        return (
            self.loop is asyncio.get_running_loop()
            and self.exchange.link is not None
            and self._process == process_number()
            and not (self.is_closed or self._waiting or self._task.done() or "opentelemetry.trace" in sys.modules)
        )

    async def _attempt(
        self, attempts: Attempts, subject: str, payload: bytes, decode: Callable[[bytes], Result], headers: dict[str, str] | None
    ) -> Result:
        return decode((await self.request(attempts, subject, payload, headers)).data)

    async def request(
        self,
        attempts: Attempts,
        subject: str,
        payload: bytes,
        headers: dict[str, str] | None = None,
        parts: list[Msg] | None = None,
    ) -> Msg:
        """Publish a request and wait for the reply. `attempts` enforces the deadline.
        With `parts`, a stream reply is allowed.

        Raises ResponseLost if the connection breaks, UNAVAILABLE if no broker serves the subject, FORBIDDEN
        if the server rejects the subject, and PAYLOAD_TOO_LARGE.
        """
        if "opentelemetry.trace" not in sys.modules:
            return await self._send(attempts, subject, payload, headers, parts)
        from mq9.client.data.spans import trace_request  # noqa: PLC0415  # needs OpenTelemetry

        headers = headers or {}
        with trace_request(subject, payload, headers, parts) as on_reply:
            msg = await self._send(attempts, subject, payload, headers, parts)
            on_reply(msg)
        return msg

    async def _send(
        self, attempts: Attempts, subject: str, payload: bytes, headers: dict[str, str] | None, parts: list[Msg] | None
    ) -> Msg:
        owner = self._owner()
        if owner is not asyncio.get_running_loop():
            return await run_on(owner, self._send(attempts, subject, payload, headers, parts))
        await self._wait_connected(attempts)
        header = header_block(headers) if headers else b""
        _check_sizes(subject, headers, header, payload, self.payload_max)
        if parts is not None:  # a FETCH
            attempts.token = attempts.token or self.exchange.new_token()
        reply = await self.exchange.request(subject, header, payload, parts, token=attempts.token, is_suspect=attempts.is_suspect)
        self._check_responder(reply, subject)
        return Msg(reply, self.nats)

    def _check_responder(self, reply: Delivery, subject: str) -> None:
        if not reply.payload and read_headers(reply.header).get(STATUS) == NO_RESPONDERS:
            raise error("UNAVAILABLE", reason=f"{self._where} has no mq9 broker that answers on {subject}")

    async def request_all(
        self, subject: str, messages: Iterable[tuple[bytes, dict[str, str]]], decode: Callable[[bytes], Result], timeout_s: float
    ) -> list[Result | Mq9Error]:
        """Send requests with these payloads and headers at once, without retries. Returns the decoded reply or the error of each.

        This takes a fifth of the processor time of single requests. Call it on the event loop of the connection.
        """
        self.check_open()
        if self._next_link is not None:
            await self._wait_in_line()
        payload_max = self.exchange.link.info.get("max_payload", PAYLOAD_BYTES_MAX) if self.exchange.link else PAYLOAD_BYTES_MAX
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
        return [self._decoded(next(replies), subject, decode) if result is None else result for result in results]

    def _decoded(self, reply: Delivery | Mq9Error, subject: str, decode: Callable[[bytes], Result]) -> Result | Mq9Error:
        if isinstance(reply, Mq9Error):
            return reply
        try:
            self._check_responder(reply, subject)
            return decode(reply.payload)
        except Mq9Error as failure:
            return failure


def _read_certificates(options: ConnectOptions) -> Renewed[ssl.SSLContext] | None:
    """Those in the files of the options. Raises INVALID_REQUEST if a file cannot be used."""
    files = Files(options.get("tls_cert") or "", options.get("tls_key") or "", options.get("tls_ca") or "")
    if not any(files):
        return None
    if options.get("tls") is not None:
        raise error("INVALID_REQUEST", reason="`tls` replaces `tls_ca`, `tls_cert` and `tls_key`: use only one of both")
    if files.key and not files.cert:
        raise error("INVALID_REQUEST", reason="`tls_key` needs `tls_cert`")
    return Renewed(files, client_tls)


def _check_sizes(subject: str, headers: dict[str, str] | None, header: bytes, payload: bytes, payload_max: int) -> None:
    """A server closes the connection of a client that exceeds its limits, so the client must know them."""
    subject_bytes = len(subject.encode())
    if subject_bytes > SUBJECT_BYTES_MAX:
        raise error("INVALID_ADDRESS", reason=f"the subject has {subject_bytes} bytes, and the limit is {SUBJECT_BYTES_MAX}")
    if headers and len(header) > HEADERS_BYTES_MAX:
        name, _ = max(headers.items(), key=lambda each: len(each[1]))
        reason = f"all headers together have {len(header)} bytes, and the limit is {HEADERS_BYTES_MAX}"
        raise error("INVALID_HEADER", name=name, reason=reason)
    if len(header) + len(payload) > payload_max:
        size = f"{len(payload)} + {len(header)} header" if len(payload) <= payload_max else len(payload)
        raise error("PAYLOAD_TOO_LARGE", size=size, limit=payload_max)


def _is_same_cluster(link: Link, info: Mapping[str, Any]) -> bool:
    return link.info.get("cluster") == info.get("cluster")


def _is_auth_error(failure: Exception) -> bool:
    return "authorization" in str(failure).lower()


def _response_lost(link: Link) -> Mq9Error:
    kind = LinkRejected if link.server_errors else ResponseLost
    return kind("UNAVAILABLE", f"unavailable: the connection broke: {link.last_error or 'the server closed it'}", status=409)
