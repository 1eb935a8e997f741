"""Download of a document that describes agents.

They publish an A2A AgentCard at `/.well-known/agent-card.json` or `agent.json`.

The author of a URL must not be able to reach the private network of the user. Therefore:

- Only http and https are allowed.
- All addresses of the host must be public. The connection uses one of the checked addresses,
  without a second name lookup.
- Each redirect passes the same checks, and it must not lead from https to http.
- Size and time are limited.

This is blocking code for the command line, which has urllib3 but not aiohttp.
"""

import ipaddress
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import SplitResult, urljoin, urlsplit

import urllib3

from mq9.cards.documents import ENDINGS
from mq9.common.base.clock import Clock
from mq9.common.base.daemon_calls import call_on_daemon_thread
from mq9.common.net import networks
from mq9.errors import Mq9Error, error

# A2A 0.3 and later; 0.2
WELL_KNOWN: Final = ("/.well-known/agent-card.json", "/.well-known/agent.json")
DOCUMENT_BYTES_MAX: Final = 1024 * 1024
TIMEOUT_S: Final = 10.0  # for the whole import with redirects and both URLs
REDIRECTS_MAX: Final = 3
_HEADERS: Final = {"Accept": "application/json, */*;q=0.8", "User-Agent": "mq9"}
_CONNECT_S: Final = 3.0  # for an address of a host that has another one
_READ_BYTES: Final = 16 * 1024
_REDIRECTS: Final = (301, 302, 303, 307, 308)

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
IsAllowed = Callable[[Address], bool]


class Download(NamedTuple):
    """A document, and the URL at which it was found."""

    url: str
    data: bytes


class _Deadline(NamedTuple):
    """The deadline of the whole import."""

    clock: Clock
    deadline_s: float
    timeout_s: float

    def left_s(self, url: str) -> float:
        """The remaining seconds. Raises UNAVAILABLE after the deadline."""
        left_s = self.deadline_s - self.clock.monotonic_s()
        if left_s <= 0:
            raise self.missed(url)
        return left_s

    def missed(self, url: str) -> Mq9Error:
        reason = f"{url}: no complete response within {self.timeout_s:g} s"
        return error("UNAVAILABLE", reason=reason)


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
    # No timeout of a socket ends a name lookup, or a head that arrives byte by byte.
    found = call_on_daemon_thread(lambda: _find(url, check, deadline), "mq9-download")
    try:
        return found.result(timeout_s)
    except TimeoutError:
        raise deadline.missed(url) from None


def _find(url: str, is_allowed: IsAllowed, deadline: _Deadline) -> Download:
    path = _split(url).path
    well_known = (
        []
        if path.lower().endswith(ENDINGS)
        else [url.rstrip("/") + suffix for suffix in WELL_KNOWN]
    )
    for place in [url, *well_known] if path.strip("/") else well_known:
        status, body = _get(place, is_allowed, deadline)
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
        status, location, body = _request(url, is_allowed, deadline)
        if status not in _REDIRECTS or not location:
            return status, body
        try:
            target_url = urljoin(url, location)
        except ValueError as failure:
            raise error("UNAVAILABLE", reason=f"{url} redirects to no URL: {failure}") from None
        if urlsplit(url).scheme == "https" and urlsplit(target_url).scheme != "https":
            raise error("FORBIDDEN", reason=f"{url} redirects from https to {target_url}")
        url = target_url
    raise error("UNAVAILABLE", reason=f"more than {REDIRECTS_MAX} redirects")


def _request(url: str, is_allowed: IsAllowed, deadline: _Deadline) -> tuple[int, str, bytes]:
    """Send a GET request. Returns the status, the Location header and the body."""
    parts = _split(url)
    addresses = _checked_addresses(parts.hostname or "", is_allowed)
    try:
        for address in addresses[:-1]:
            # This includes a refused connection, and a slow TLS handshake.
            with suppress(urllib3.exceptions.TimeoutError):
                return _request_at(address, parts, deadline, _CONNECT_S)
        return _request_at(addresses[-1], parts, deadline, deadline.timeout_s)
    except urllib3.exceptions.ReadTimeoutError:
        raise deadline.missed(url) from None
    except (urllib3.exceptions.HTTPError, OSError, ValueError) as failure:
        cause = failure.__cause__ or failure
        raise error("UNAVAILABLE", reason=f"{url}: {type(cause).__name__} {cause}") from None


def _request_at(
    address: str, parts: SplitResult, deadline: _Deadline, connect_s: float
) -> tuple[int, str, bytes]:
    """Connect to `address`. The certificate and the Host header use the name of the host."""
    url = parts.geturl()
    pool = (
        urllib3.HTTPSConnectionPool(
            address, parts.port or 443, server_hostname=_ascii(parts.hostname or "")
        )
        if parts.scheme == "https"
        else urllib3.HTTPConnectionPool(address, parts.port or 80)
    )
    with (
        pool,
        pool.urlopen(
            "GET",
            (parts.path or "/") + (f"?{parts.query}" if parts.query else ""),
            headers={"Host": _ascii(parts.netloc), **_HEADERS},
            timeout=urllib3.Timeout(total=deadline.left_s(url), connect=connect_s),
            retries=False,
            redirect=False,
            preload_content=False,
        ) as response,
    ):
        body = bytearray()
        while chunk := response.read1(_READ_BYTES, decode_content=False):
            body += chunk
            if len(body) > DOCUMENT_BYTES_MAX:
                raise error("PAYLOAD_TOO_LARGE", size=len(body), limit=DOCUMENT_BYTES_MAX)
            deadline.left_s(url)  # It raises if the caller has stopped waiting.
        return response.status, response.headers.get("Location", ""), bytes(body)


def _ascii(authority: str) -> str:
    """Convert a host, with or without a port, as `getaddrinfo` does."""
    host, colon, port = authority.partition(":")
    return host.encode("idna").decode() + colon + port


def _split(url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
        _ = parts.port  # checks it
    except ValueError as failure:
        raise error("INVALID_REQUEST", reason=f"not a URL: {failure}") from None
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.username is not None:
        raise error("INVALID_REQUEST", reason=f"not an http or https URL: {url}")
    return parts


def _checked_addresses(host: str, is_allowed: IsAllowed) -> list[str]:
    """Return the addresses of a host. Every one must be allowed, because any could be used."""
    try:
        infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, ValueError) as failure:
        raise error("UNAVAILABLE", reason=f"{host} cannot be resolved: {failure}") from None
    addresses = [str(info[4][0]) for info in infos]
    for address in addresses:
        if not is_allowed(ipaddress.ip_address(address)):
            reason = f"{host} has the address {address}, which is not a public address"
            raise error("FORBIDDEN", reason=f"{reason}; --allow-private permits it")
    return addresses
