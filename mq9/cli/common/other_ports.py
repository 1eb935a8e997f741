"""Finds the monitoring pages or the meta service, for a command that knows only the clients' URL.

Such commands connect only to the hosts in this URL, and send none of its credentials.
"""

import json
import os
import socket
import ssl
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from mq9.client.transport.servers import DEFAULT_PORTS, server_list
from mq9.errors import error
from mq9.nats.tls_first import GREETING_WAIT_S, is_clear_text

_MONITOR_PORT: Final = 8222
_INFO_BYTES_MAX: Final = 65_536
_UPGRADE: Final = (
    "GET / HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
_UPGRADE_LINES_MAX: Final = 100


class Endpoint(NamedTuple):
    """Where a broker accepts clients."""

    scheme: str
    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.scheme}://{self.at(self.port)}"

    @property
    def needs_tls(self) -> bool:
        """Whether a client with this URL and this environment sends nothing in clear text."""
        return self.scheme in ("tls", "wss") or bool(os.environ.get("MQ9_TLS_CA"))

    def at(self, port: int) -> str:
        """`host:port` for another port of the same machine."""
        return f"[{self.host}]:{port}" if ":" in self.host else f"{self.host}:{port}"

    def monitor(self, timeout_s: float) -> str:
        """The URL of the monitoring pages, whose port is in the first line of the broker.

        Raises UNAVAILABLE.
        """
        try:
            port = (
                _MONITOR_PORT
                if self.scheme.startswith("ws")
                else int(self.info(timeout_s)["monitor_port"])
            )
        except (OSError, ValueError, KeyError, TypeError) as failure:
            if self.port != DEFAULT_PORTS["nats"]:
                problem = failure if isinstance(failure, OSError) else "it names none"
                raise error(
                    "UNAVAILABLE", reason=f"no monitoring pages of {self}: {problem}; see --monitor"
                ) from None
            port = _MONITOR_PORT  # The broker may still be starting.
        return f"http://{self.at(port)}"

    def info(self, timeout_s: float) -> dict[str, Any]:
        """Read INFO, whether the broker greets before or after the TLS handshake.

        Raises OSError, ValueError or TypeError.
        """
        if self.scheme.startswith("ws"):
            return self._read_info(timeout_s, is_tls_first=self.scheme == "wss")
        if not self.needs_tls:
            return self._read_info(timeout_s)
        with suppress(TimeoutError):
            return self._read_info(GREETING_WAIT_S)
        try:
            return self._read_info(timeout_s, is_tls_first=True)
        except ssl.SSLError as failure:
            if not is_clear_text(failure):
                raise
        return self._read_info(timeout_s)  # The broker was only slow.

    def _read_info(self, timeout_s: float, *, is_tls_first: bool = False) -> dict[str, Any]:
        connection = socket.create_connection((self.host, self.port), timeout_s)
        if is_tls_first:
            # These commands have no trusted certificates. They send nothing, and other brokers name
            # the port in clear text.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            connection = context.wrap_socket(connection, server_hostname=self.host)
        with connection, connection.makefile("rb") as lines:
            if not self.scheme.startswith("ws"):
                return dict(json.loads(lines.readline(_INFO_BYTES_MAX).removeprefix(b"INFO")))
            connection.sendall(_UPGRADE.format(host=self.at(self.port)).encode())
            # The greeting follows the headers of the reply, and that of its frame.
            for _ in range(_UPGRADE_LINES_MAX):
                if greeting := lines.readline(_INFO_BYTES_MAX).partition(b"INFO ")[2]:
                    return dict(json.loads(greeting))
        raise ValueError("the server sent no greeting")


def endpoints(servers: str) -> list[Endpoint]:
    """The brokers in the value of --server. Raises INVALID_REQUEST."""
    found = []
    for url in map(urlsplit, server_list(servers)):
        host = url.hostname or ""
        if host == "localhost":
            host = "127.0.0.1"
        found.append(Endpoint(url.scheme, host, url.port or DEFAULT_PORTS[url.scheme]))
    return found
