"""Parses the addresses of servers: the URLs of the program, and those that servers announce."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from typing import Final
from urllib.parse import unquote, urlsplit

from mq9.errors import Mq9Error, error

DEFAULT_PORTS: Final = {"nats": 4222, "tls": 4222, "ws": 80, "wss": 443}


@dataclass(frozen=True, slots=True)
class Server:
    """One address. A URL with a user and no password contains a token."""

    scheme: str
    host: str
    port: int
    path: str = ""  # of a WebSocket
    user: str | None = field(default=None, repr=False)
    password: str | None = field(default=None, repr=False)
    tls_name: str = ""  # the name in the certificate, if it is not the host
    is_announced: bool = False

    @property
    def is_websocket(self) -> bool:
        return self.scheme in ("ws", "wss")

    @property
    def url(self) -> str:
        """The URL without credentials."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}:{self.port}{self.path}"


def server_list(servers: str | Iterable[str]) -> list[str]:
    """Return the URLs in `servers`, which is an iterable, or one string with commas.

    Raises INVALID_REQUEST if one is not a server URL.
    """
    parts = servers.split(",") if isinstance(servers, str) else list(servers)
    urls = [
        part.strip() if "://" in part else f"nats://{part.strip()}"
        for part in parts
        if part.strip()
    ]
    for url in urls:
        try:
            parsed = urlsplit(url)
            is_valid = parsed.scheme in DEFAULT_PORTS and bool(parsed.hostname) and parsed.port != 0
        except ValueError:  # the port is not a number
            is_valid = False
        if not is_valid:
            # A comma in a password cuts its URL in two. The first part has no `@`, so `redacted`
            # would show the start of the password.
            is_cut = "@" not in url and any("@" in each for each in urls)
            shown = (
                "one of the list; in a password, write a comma as %2C" if is_cut else redacted(url)
            )
            raise error("INVALID_REQUEST", reason=f"not a server URL: {shown}")
    if not urls:
        raise error("INVALID_REQUEST", reason="no server URL")
    return urls


def are_among(urls: list[str], servers: str) -> bool:
    """Return whether each URL leads to one of `servers` by the same transport."""
    try:
        return set(map(_endpoint, urls)) <= set(map(_endpoint, server_list(servers)))
    except Mq9Error:
        return False


def _endpoint(url: str) -> tuple[str, str, int]:
    server = parse_server(url)
    return server.scheme, "127.0.0.1" if server.host == "localhost" else server.host, server.port


def redacted(url: str) -> str:
    """Return `url` without user, password and token, for errors and logs. It needs no scheme."""
    scheme, separator, rest = url.partition("://") if "://" in url else ("", "", url)
    return scheme + separator + rest.rpartition("@")[2].partition("?")[0]


def other_server(server: Server, address: str) -> Server | None:
    """Return the server at an address that `server` has announced, or None if it is invalid."""
    try:
        parsed = urlsplit(f"{server.scheme}://{address}")
        host, port = parsed.hostname or "", parsed.port or DEFAULT_PORTS[server.scheme]
    except ValueError:
        return None
    if not host:
        return None
    # A certificate rarely contains an IP address, so expect the name of the announcing server.
    tls_name = (server.tls_name or server.host) if _is_ip(host) else ""
    return replace(server, host=host, port=port, path="", tls_name=tls_name, is_announced=True)


def parse_server(text: str) -> Server:
    """Parse a URL that `server_list` has checked."""
    url = urlsplit(text)
    path = f"{url.path}?{url.query}" if url.query else url.path
    user = None if url.username is None else unquote(url.username)
    password = None if url.password is None else unquote(url.password)
    port = url.port or DEFAULT_PORTS[url.scheme]
    return Server(url.scheme, url.hostname or "", port, path, user, password)


def _is_ip(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
