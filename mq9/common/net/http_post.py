"""One HTTP POST to a URL that a client has chosen.

Each request has its own connection, to an address that `networks.py` allows. It uses no proxy,
follows no redirect, and does not read the body of the response. Its outcome contains no text of the
other server, so the client may see it.
"""

import asyncio
import socket
import string
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import quote, urlsplit

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from mq9.common.base.clock import SystemClock
from mq9.common.base.daemon_calls import call_on_daemon_thread
from mq9.common.config.limits import (
    WEBHOOK_FIELD_BYTES_MAX,
    WEBHOOK_RETRY_AFTER_S_MAX,
    WEBHOOK_TIMEOUT_S,
)
from mq9.common.net.networks import Networks, is_allowed
from mq9.common.net.retry_after import retry_after_s

# The same for unknown names and private addresses, so that a client does not learn which internal
# names exist.
NO_ADDRESS: Final = "the host has no address that is public or allowed"
_HEADERS: Final = {"User-Agent": "mq9", "Accept-Encoding": "identity"}


class Outcome(NamedTuple):
    """How a request has ended."""

    problem: str = ""  # empty: the status is 2xx
    status: int = 0  # 0: there was no response
    retry_after_s: float = 0.0  # the pause that the receiver asks for

    @property
    def is_gone(self) -> bool:
        """Whether the receiver wants no more requests."""
        return self.status == 410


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
    if not all(text.isascii() and text.isprintable() for text in (*headers, *headers.values())):
        return Outcome("a header of the request is not printable ASCII")
    sockets = _Sockets(allowed, timeout_s)
    try:
        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(
                resolver=_Resolver(),
                socket_factory=sockets.create,
                use_dns_cache=False,
                force_close=True,
            ),
            headers=_HEADERS,
            timeout=aiohttp.ClientTimeout(total=timeout_s),
            cookie_jar=aiohttp.DummyCookieJar(),
            trust_env=False,
            auto_decompress=False,
            max_field_size=WEBHOOK_FIELD_BYTES_MAX,
        ) as session:
            response = await session.post(
                _as_given(url), headers=headers, data=body, allow_redirects=False
            )
            response.close()
            return _outcome(response)
    except TimeoutError:
        return Outcome(f"no response in {timeout_s:g} s")
    except (aiohttp.ClientError, OSError, ValueError) as failure:
        return Outcome(_problem(failure) if sockets.has_allowed_address else NO_ADDRESS)


def _as_given(url: str) -> URL:
    """Escape only the characters that a request line cannot carry.

    A signature can cover the path and the query, so they must not be normalized.
    """
    target = url.partition("#")[0].partition(f"//{urlsplit(url).netloc}")[2]
    return URL(url).origin().with_path(quote(target, safe=string.punctuation), encoded=True)


class _Sockets:
    """Checks each address at the moment of connecting. A resolver does not see IP literals."""

    def __init__(self, allowed: Networks, timeout_s: float) -> None:
        self._allowed = allowed
        self._timeout_ms = round(timeout_s * 1000)
        self.has_allowed_address = False

    def create(self, address_info: aiohttp.AddrInfoType) -> socket.socket:
        family, kind, protocol, _, address = address_info
        if not is_allowed(address[0], self._allowed):
            raise OSError(NO_ADDRESS)
        self.has_allowed_address = True
        created = socket.socket(family, kind, protocol)
        # A closed transport still sends the rest of the body, which a receiver may never read.
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            created.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, self._timeout_ms)
        return created


class _Resolver(AbstractResolver):
    """Resolves on a new thread, so that a slow name server cannot occupy the loop's pool."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        look_up = partial(socket.getaddrinfo, host, port, family, socket.SOCK_STREAM)
        infos = await asyncio.wrap_future(call_on_daemon_thread(look_up, "mq9-resolver"))
        result = partial(ResolveResult, hostname=host, port=port, proto=0, flags=0)
        return [result(host=str(each[4][0]), family=each[0]) for each in infos]

    async def close(self) -> None:
        """It holds nothing."""


def _problem(failure: Exception) -> str:
    """Describe a failure without its text, which can contain the URL or a part of the response."""
    if isinstance(failure, aiohttp.ClientConnectorCertificateError):
        return "the certificate of the host is not valid"
    if isinstance(failure, aiohttp.ClientSSLError):
        return "the TLS handshake failed"
    if isinstance(failure, aiohttp.ClientConnectorError):
        return "cannot connect"
    if isinstance(failure, aiohttp.ClientConnectionError):
        return "the connection closed before a response"
    return "no valid HTTP response: it is malformed, or its head is too large"


def _outcome(response: aiohttp.ClientResponse) -> Outcome:
    """Convert a response to the outcome of the request.

    An unknown status counts like the first one of its class, and one without a class like 500.
    """
    status = response.status
    if status // 100 == 2:
        return Outcome("", status)
    asked_s = retry_after_s(response.headers.items(), SystemClock().real_ms() / 1000)
    return Outcome(
        f"status {status}" + ("; redirects are not followed" if status // 100 == 3 else ""),
        status,
        min(asked_s, WEBHOOK_RETRY_AFTER_S_MAX),
    )
