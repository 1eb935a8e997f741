"""Download of a document that describes agents.

They publish an A2A AgentCard at `/.well-known/agent-card.json` or `agent.json`.

The author of a URL must not be able to reach the private network of the user. Therefore:

- Only http and https are allowed.
- All addresses of the host must be public. The connection uses one of the checked addresses,
  without a second name lookup.
- Each redirect passes the same checks, and it must not lead from https to http.
- Size and time are limited.

This is blocking code for the command line, and it uses only the standard library.
"""

import http.client
import ipaddress
import socket
import ssl
from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import urljoin, urlsplit

from mq9.cards.documents import ENDINGS
from mq9.common.base.clock import Clock
from mq9.common.net import networks
from mq9.errors import error

# A2A 0.3 and later; 0.2
WELL_KNOWN: Final = ("/.well-known/agent-card.json", "/.well-known/agent.json")
DOCUMENT_BYTES_MAX: Final = 1024 * 1024
TIMEOUT_S: Final = 10.0  # for the whole import with name lookups, redirects and both URLs
REDIRECTS_MAX: Final = 3
READ_BYTES: Final = 16 * 1024
_REDIRECTS: Final = (301, 302, 303, 307, 308)

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
IsAllowed = Callable[[Address], bool]


class Download(NamedTuple):
    """A document, and the URL at which it was found."""

    url: str
    data: bytes


class _Target(NamedTuple):
    """A parsed URL and the checked address of its host."""

    url: str
    is_https: bool
    host: str
    port: int
    path: str
    address: str


class _Deadline(NamedTuple):
    """The deadline of the whole import."""

    clock: Clock
    deadline_s: float
    timeout_s: float

    def left_s(self, url: str) -> float:
        """The remaining seconds. Raises UNAVAILABLE after the deadline."""
        left_s = self.deadline_s - self.clock.monotonic_s()
        if left_s <= 0:
            raise error(
                "UNAVAILABLE", reason=f"{url}: no complete response within {self.timeout_s:g} s"
            )
        return left_s


class _PinnedConnection(http.client.HTTPConnection):
    """A connection to the checked address.

    The certificate and the Host header still use the name of the host.
    """

    def __init__(self, target: _Target, timeout_s: float) -> None:
        super().__init__(target.host, target.port, timeout=timeout_s)
        self._target = target

    def connect(self) -> None:
        raw = socket.create_connection((self._target.address, self._target.port), self.timeout)
        if self._target.is_https:
            raw = ssl.create_default_context().wrap_socket(raw, server_hostname=self._target.host)
        self.sock = raw


def is_public(address: Address) -> bool:
    """Whether an address belongs to the public internet."""
    return networks.is_allowed(str(address), ())


def download(
    url: str,
    clock: Clock,
    *,
    allow_private: bool = False,
    timeout_s: float = TIMEOUT_S,
    is_allowed: IsAllowed = is_public,
) -> Download:
    """Download the document at `url`.

    If there is none, or a web page, look for an AgentCard at the well-known paths below it.

    The default scheme of `url` is https.

    Raises FORBIDDEN if an address is not public, UNAVAILABLE if there is no response within
    `timeout_s`, and AGENT_NOT_FOUND if there is no document. `is_allowed` replaces the check of
    addresses, and `allow_private` allows all of them.
    """
    if "://" not in url:
        url = f"https://{url}"
    deadline = _Deadline(clock, clock.monotonic_s() + timeout_s, timeout_s)
    check: IsAllowed = (lambda _: True) if allow_private else is_allowed
    path = urlsplit(url).path
    well_known = (
        []
        if path.lower().endswith(ENDINGS)
        else [url.rstrip("/") + suffix for suffix in WELL_KNOWN]
    )
    for place in [url, *well_known] if path.strip("/") else well_known:
        status, body = _get(place, check, deadline)
        if status == 200 and place == url and well_known and body.lstrip()[:1] == b"<":
            continue  # this is a web page; the card may be at a well-known path
        if status == 200:
            return Download(place, body)
        if status not in (404, 410):
            raise error("UNAVAILABLE", reason=f"{place} returned the status {status}")
    raise error("AGENT_NOT_FOUND")


def is_same_source(url: str, other: str) -> bool:
    """Whether two URLs that a user typed lead to the same document."""
    return _place(url) == _place(other)


def _place(url: str) -> str:
    place = url if "://" in url else f"https://{url}"
    for suffix in WELL_KNOWN:
        place = place.removesuffix(suffix)
    return place.rstrip("/")


def _get(url: str, is_allowed: IsAllowed, deadline: _Deadline) -> tuple[int, bytes]:
    """Send a GET request and follow redirects. Returns the status and the body."""
    for _ in range(REDIRECTS_MAX + 1):
        target = _check(url, is_allowed)
        status, location, body = _request(target, deadline)
        if status not in _REDIRECTS or not location:
            return status, body
        target_url = urljoin(url, location)
        if target.is_https and urlsplit(target_url).scheme != "https":
            raise error("FORBIDDEN", reason=f"{url} redirects from https to {target_url}")
        url = target_url
    raise error("UNAVAILABLE", reason=f"more than {REDIRECTS_MAX} redirects")


def _check(url: str, is_allowed: IsAllowed) -> _Target:
    """Parse a URL and resolve its host.

    Every address must be allowed, because any of them could be used.
    """
    try:
        parts = urlsplit(url)
        port = parts.port or (443 if parts.scheme == "https" else 80)
    except ValueError as failure:
        raise error("INVALID_REQUEST", reason=f"not a URL: {failure}") from None
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.username is not None:
        raise error("INVALID_REQUEST", reason=f"not an http or https URL: {url}")
    try:
        infos = socket.getaddrinfo(parts.hostname, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as failure:
        raise error(
            "UNAVAILABLE", reason=f"{parts.hostname} cannot be resolved: {failure}"
        ) from None
    addresses = [str(info[4][0]) for info in infos]
    for address in addresses:
        if not is_allowed(ipaddress.ip_address(address.partition("%")[0])):
            raise error(
                "FORBIDDEN",
                reason=f"{parts.hostname} has the address {address}, which is not a public address",
            )
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    return _Target(url, parts.scheme == "https", parts.hostname, port, path, addresses[0])


def _request(target: _Target, deadline: _Deadline) -> tuple[int, str, bytes]:
    """Send a GET request. Returns the status, the Location header and the body.

    The timeout of a socket applies to a single step, so the function checks the deadline after each
    step.
    """
    connection = _PinnedConnection(target, deadline.left_s(target.url))
    try:
        connection.request(
            "GET",
            target.path,
            headers={"Accept": "application/json, */*;q=0.8", "User-Agent": "mq9"},
        )
        response = connection.getresponse()
        body = bytearray()
        while chunk := response.read1(READ_BYTES):
            body += chunk
            if len(body) > DOCUMENT_BYTES_MAX:
                raise error("PAYLOAD_TOO_LARGE", size=len(body), limit=DOCUMENT_BYTES_MAX)
            left_s = deadline.left_s(target.url)
            # http.client closes the socket after the last byte, unless the connection stays open
            if connection.sock is not None:
                connection.sock.settimeout(left_s)
        return response.status, response.getheader("Location") or "", bytes(body)
    except (OSError, http.client.HTTPException, ValueError) as failure:
        raise error(
            "UNAVAILABLE", reason=f"{target.url}: {type(failure).__name__} {failure}"
        ) from None
    finally:
        connection.close()
