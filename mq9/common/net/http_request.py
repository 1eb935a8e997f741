"""One HTTP request to a URL that somebody else has chosen: for webhooks and for imports of cards.

The host is resolved once, and the connection goes to an address that the caller has accepted. The
request uses a bare connection of urllib3, because a pool would resolve the host again, and
normalize the URL. So it has no proxy, redirect, retry, cookie or decompression.

The timeout of a socket starts again with each byte, and a name lookup has none. Therefore the
request runs on a thread of its own. The caller waits until its deadline, and then aborts it.
"""

import http.client
import logging
import socket
import ssl
import string
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from functools import cache
from io import BufferedReader
from threading import Lock, Thread
from typing import Final, NamedTuple, cast
from urllib.parse import quote, urlsplit

import urllib3
from urllib3.connection import HTTPConnection

from mq9.common.config.limits import WEBHOOK_CONNECT_S, WEBHOOK_RESPONSE_BYTES_MAX

_THREAD_NAME: Final = "mq9-http"
_HEADERS: Final = {"User-Agent": "mq9", "Accept-Encoding": "identity", "Connection": "close"}
_READ_BYTES: Final = 64 * 1024
_INTERIM_STATUSES: Final = range(102, 200)  # http.client skips 100, and no response follows 101.

# The warning of urllib3 about a malformed header contains the URL, which can be a secret.
logging.getLogger("urllib3.connection").addFilter(lambda record: record.threadName != _THREAD_NAME)


class Url(NamedTuple):
    """The parts of a URL that a request needs."""

    host: str  # in ASCII
    port: int
    is_https: bool
    authority: str  # for the header Host
    target: str  # the path and the query


class Request(NamedTuple):
    """What to send, and how much of the response to read."""

    method: str
    url: Url
    headers: Mapping[str, str]
    body: bytes | None = None
    reply_bytes_max: int = 0  # The reading of the body stops here.


class Response(NamedTuple):
    """The final response."""

    status: int
    headers: urllib3.HTTPHeaderDict
    body: bytes


class RequestFailed(Exception):
    """A request got no response. Unlike its cause, the text has no words of the URL or server."""


class UnknownHost(RequestFailed):
    """The name lookup has failed."""


def split_url(url: str, encode_host: Callable[[str], bytes]) -> Url:
    """Split a URL, or raise ValueError. `encode_host` converts a host that is not ASCII.

    A signature can cover the path and the query, so they are not normalized: only characters that a
    request line cannot carry are escaped.
    """
    parts = urlsplit(url)
    host, authority, port = parts.hostname or "", parts.netloc, parts.port
    if not host.isascii():
        host = encode_host(host).decode()
        authority = f"{host}:{port}" if port else host
    has_query = "?" in url.partition("#")[0]  # It can be empty.
    target = (parts.path or "/") + (f"?{parts.query}" if has_query else "")
    is_https = parts.scheme == "https"
    port = port or (443 if is_https else 80)
    return Url(host, port, is_https, authority, quote(target, safe=string.punctuation))


def resolve(host: str) -> list[str]:
    """Return the IP addresses of a host. Raises UnknownHost."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, ValueError) as cause:
        raise UnknownHost("the host cannot be resolved") from cause
    # This form keeps the scope of a link-local address.
    return [socket.getnameinfo(each[4], socket.NI_NUMERICHOST)[0] for each in found]  # type: ignore[arg-type]


@contextmanager
def sending(
    request: Request, accept: Callable[[list[str]], Sequence[str]], timeout_s: float
) -> Iterator[Future[Response]]:
    """Start a request, and abort it at the end of the block, which waits for at most `timeout_s`.

    `accept` gets the addresses of the host. It returns those that may be tried, or raises an error.
    The future fails with that error, with RequestFailed, or with TimeoutError.
    """
    exchange = _Exchange(request, accept, timeout_s)
    Thread(target=exchange.run, name=_THREAD_NAME, daemon=True).start()
    try:
        yield exchange.response
    finally:
        exchange.abort()


class _Exchange:
    """A request on its thread. Only `abort` is called from another one."""

    def __init__(
        self, request: Request, accept: Callable[[list[str]], Sequence[str]], timeout_s: float
    ) -> None:
        self.response: Future[Response] = Future()
        self.response.set_running_or_notify_cancel()
        self._request = request
        self._accept = accept
        self._timeout_s = timeout_s
        self._lock = Lock()
        self._is_aborted = False
        # A duplicate for `abort`: TLS takes over the socket, and urllib3 closes it at any time.
        self._duplicate: socket.socket | None = None

    def run(self) -> None:
        try:
            with self._connect() as plain, self._abortable(plain), self._secure(plain) as stream:
                response = self._send(stream)
        except OSError as failure:  # For example, the process has no more file descriptors.
            is_timeout = isinstance(failure, TimeoutError)
            self.response.set_exception(failure if is_timeout else RequestFailed("cannot connect"))
        except Exception as failure:  # noqa: BLE001  # The caller gets it.
            self.response.set_exception(failure)
        else:
            self.response.set_result(response)

    def abort(self) -> None:
        with self._lock, suppress(OSError):
            self._is_aborted = True
            if self._duplicate is not None:
                self._duplicate.shutdown(socket.SHUT_RDWR)

    def _connect(self) -> socket.socket:
        """Connect to the first accepted address that answers."""
        url, cause = self._request.url, None
        addresses = self._accept(resolve(url.host))
        for number, address in enumerate(addresses, 1):
            if self._is_aborted:
                raise TimeoutError
            timeout_s = WEBHOOK_CONNECT_S if number < len(addresses) else self._timeout_s
            try:
                return socket.create_connection((address, url.port), timeout_s)
            except OSError as failure:
                cause = failure
        raise RequestFailed("cannot connect") from cause

    @contextmanager
    def _abortable(self, plain: socket.socket) -> Iterator[None]:
        with self._lock:
            if self._is_aborted:
                raise TimeoutError
            self._duplicate = duplicate = plain.dup()
        try:
            yield
        finally:
            with self._lock:
                duplicate.close()

    def _secure(self, plain: socket.socket) -> socket.socket:
        url = self._request.url
        plain.settimeout(self._timeout_s)
        # The head and the body are two writes, and the second must not wait for an acknowledgment.
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if not url.is_https:
            return plain
        try:
            return _tls_context().wrap_socket(plain, server_hostname=url.host.rstrip("."))
        except TimeoutError:
            raise
        except ssl.SSLCertVerificationError as cause:
            raise RequestFailed("the certificate of the host is not valid") from cause
        except (OSError, ValueError) as cause:
            raise RequestFailed("the TLS handshake failed") from cause

    def _send(self, stream: socket.socket) -> Response:
        method, url, headers, body, reply_bytes_max = self._request
        headers = {"Host": url.authority, **_HEADERS, **headers}
        try:
            with closing(_Connection(url.host, url.port, timeout=self._timeout_s)) as connection:
                connection.sock = stream
                # A server can respond and close the connection before it has read the body.
                with suppress(ConnectionError, ssl.SSLEOFError):
                    connection.request(method, url.target, body, headers, preload_content=False)
                with connection.getresponse() as reply:
                    return Response(reply.status, reply.headers, _read(reply, reply_bytes_max))
        except TimeoutError, urllib3.exceptions.ReadTimeoutError:
            raise TimeoutError from None
        except (
            OSError,
            ValueError,
            http.client.HTTPException,
            urllib3.exceptions.HTTPError,
        ) as cause:
            raise RequestFailed("no valid HTTP response") from cause


def _read(reply: urllib3.HTTPResponse, bytes_max: int) -> bytes:
    body = bytearray()
    while left := bytes_max - len(body):
        chunk = reply.read1(min(left, _READ_BYTES), decode_content=False)
        if not chunk:
            break
        body += chunk
    return bytes(body)


class _HeadLines:
    """Limits the size of all heads together, and refuses one that the server has cut off."""

    def __init__(self, stream: BufferedReader) -> None:
        self._stream = stream
        self._left_bytes = WEBHOOK_RESPONSE_BYTES_MAX
        self.close = stream.close

    def readline(self, _size: int) -> bytes:
        line = self._stream.readline(self._left_bytes)
        self._left_bytes -= len(line)
        if not line.endswith(b"\n"):
            raise http.client.HTTPException("the head of the response is too long, or incomplete")
        return line


class _FinalResponse(http.client.HTTPResponse):
    """The parser that urllib3 uses takes `103 Early Hints`, or half a head, for the response."""

    def begin(self) -> None:
        stream = self.fp
        self.fp = cast(BufferedReader, _HeadLines(stream))
        try:
            super().begin()
            while self.status in _INTERIM_STATUSES:
                self.headers = None  # type: ignore[assignment]  # Otherwise `begin` does nothing.
                super().begin()
        finally:
            self.fp = None if stream.closed else stream  # type: ignore[assignment]


class _Connection(HTTPConnection):
    auto_open = False  # It must never connect by itself, to an address that nobody has checked.
    response_class = _FinalResponse


@cache
def _tls_context() -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.set_alpn_protocols(["http/1.1"])
    return context
