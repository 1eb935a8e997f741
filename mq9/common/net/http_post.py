"""One HTTP POST to a URL that a client has chosen.

Each request has its own connection, to an address that `networks.py` allows. It uses no proxy,
follows no redirect, and does not read the body of the response. Its outcome contains no text of the
other server, so the client may see it.
"""

import asyncio
import socket
import ssl
import string
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import cache
from threading import Thread
from typing import Any, Final, NamedTuple
from urllib.parse import quote, urlsplit

import idna

from mq9.common.base.clock import SystemClock
from mq9.common.config.limits import (
    WEBHOOK_CONNECT_S,
    WEBHOOK_RESPONSE_BYTES_MAX,
    WEBHOOK_RETRY_AFTER_S_MAX,
    WEBHOOK_TIMEOUT_S,
)
from mq9.common.net.http_response import Head, read_head
from mq9.common.net.networks import Networks, is_allowed

# The same for unknown names and private addresses, so that a client does not learn which internal
# names exist.
NO_ADDRESS: Final = "the host has no address that is public or allowed"


class Outcome(NamedTuple):
    """How a request has ended."""

    problem: str = ""  # empty: the status is 2xx
    status: int = 0  # 0: there was no response
    retry_after_s: float = 0.0  # the pause that the receiver asks for

    @property
    def is_gone(self) -> bool:
        """Whether the receiver wants no more requests."""
        return self.status == 410


class _UrlParts(NamedTuple):
    """The parts of a URL."""

    host: str  # in ASCII
    port: int
    is_https: bool
    authority: str  # for the header Host
    target: str  # the path and the query


class _FailedError(Exception):
    """The request has failed. The message becomes the `problem` of the `Outcome`."""


async def post(
    url: str,
    headers: Mapping[str, str],
    body: bytes,
    allowed: Networks,
    timeout_s: float = WEBHOOK_TIMEOUT_S,
) -> Outcome:
    """Send the request.

    `allowed`: networks that it may reach although they are not public. Raises nothing.
    """
    try:
        async with asyncio.timeout(timeout_s):
            place = _place(url)
            request = _request(place, headers, body)
            return _outcome(await _exchange(await _connect(place, allowed), place, request))
    except TimeoutError:
        return Outcome(f"no response in {timeout_s:g} s")
    except _FailedError as failure:
        return Outcome(str(failure))
    except OSError, ValueError:  # their texts can contain the URL, or a part of the response
        return Outcome("no valid HTTP response")


def _place(url: str) -> _UrlParts:
    """Split a URL into the parts that a request needs.

    A signature can cover the path and the query, so they are not normalized: only characters that a
    request line cannot carry are escaped.
    """
    try:
        parts = urlsplit(url)
        host, authority, port = parts.hostname or "", parts.netloc, parts.port
        if not host.isascii():
            # the codec of Python would turn `ß` into `ss`, which is another host
            host = idna.encode(host, uts46=True).decode()
            authority = f"{host}:{port}" if port else host
        target = quote(
            url.partition("#")[0].partition(f"//{parts.netloc}")[2], safe=string.punctuation
        )
    except ValueError:
        raise _FailedError(NO_ADDRESS) from None
    is_https = parts.scheme == "https"
    return _UrlParts(
        host, port or (443 if is_https else 80), is_https, authority, "/" + target.removeprefix("/")
    )


def _request(place: _UrlParts, headers: Mapping[str, str], body: bytes) -> bytes:
    fields = {"Host": place.authority, "User-Agent": "mq9", "Accept": "*/*", **headers}
    fields |= {"Content-Length": str(len(body)), "Connection": "close"}
    lines = [
        f"POST {place.target} HTTP/1.1",
        *(f"{name}: {value}" for name, value in fields.items()),
    ]
    if not all(line.isascii() and line.isprintable() for line in lines):
        raise _FailedError("a header of the request is not printable ASCII")
    return "\r\n".join([*lines, "", ""]).encode() + body


async def _connect(place: _UrlParts, allowed: Networks) -> socket.socket:
    """A connection to the first allowed address of the host that accepts one."""
    addresses = [each for each in await _resolve(place) if is_allowed(each[4][0], allowed)]
    for number, (family, kind, protocol, _, address) in enumerate(addresses, 1):
        with suppress(OSError), ExitStack() as on_failure:
            connection = on_failure.enter_context(socket.socket(family, kind, protocol))
            connection.setblocking(False)
            async with asyncio.timeout(WEBHOOK_CONNECT_S if number < len(addresses) else None):
                await asyncio.get_running_loop().sock_connect(connection, address)
            on_failure.pop_all()
            return connection
    raise _FailedError("cannot connect" if addresses else NO_ADDRESS)


async def _resolve(place: _UrlParts) -> list[Any]:
    """Resolve the host on a new thread, and return its addresses; none if the lookup fails.

    A lookup cannot be canceled, so a slow name server could occupy all threads of a pool.
    """
    found: Future[list[Any]] = Future()
    found.set_running_or_notify_cancel()

    def look_up() -> None:
        try:
            found.set_result(socket.getaddrinfo(place.host, place.port, type=socket.SOCK_STREAM))
        except OSError, ValueError:
            found.set_result([])

    Thread(target=look_up, name="mq9-resolver", daemon=True).start()
    return await asyncio.wrap_future(found)


async def _exchange(connection: socket.socket, place: _UrlParts, request: bytes) -> Head:
    """Send the request, and close the connection after the head of the response."""
    context, name = (_tls_context(), place.host.rstrip(".")) if place.is_https else (None, None)
    try:
        reader, writer = await asyncio.open_connection(
            sock=connection, ssl=context, server_hostname=name, limit=WEBHOOK_RESPONSE_BYTES_MAX
        )
    except ssl.SSLCertVerificationError:
        raise _FailedError("the certificate of the host is not valid") from None
    except OSError:
        raise _FailedError(
            "the TLS handshake failed" if place.is_https else "cannot connect"
        ) from None
    try:
        writer.transport.set_write_buffer_limits(1, 0)  # `drain` then waits for the last byte
        writer.write(request)
        head = await read_head(reader)
        if head.status // 100 == 2:  # a receiver can respond before it has read the body
            with suppress(OSError):
                await writer.drain()
        return head
    finally:
        writer.transport.abort()  # `close` would wait for a receiver that does not read


@cache
def _tls_context() -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.set_alpn_protocols(["http/1.1"])
    return context


def _outcome(head: Head) -> Outcome:
    """Convert the head of a response to the outcome of the request.

    An unknown status counts like the first one of its class, and one without a class like 500.
    """
    status = head.status
    if status // 100 == 2:
        return Outcome("", status)
    pause_s = min(head.retry_after_s(SystemClock().real_ms() / 1000), WEBHOOK_RETRY_AFTER_S_MAX)
    return Outcome(
        f"status {status}" + ("; redirects are not followed" if status // 100 == 3 else ""),
        status,
        pause_s,
    )
