"""For commands that use the monitoring pages or the meta service, but know only the URL for clients.

They connect only to the hosts in this URL, and send none of its credentials.
"""

from __future__ import annotations

import json
import socket
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from mq9.client.transport.servers import DEFAULT_PORTS, server_list
from mq9.errors import error

_MONITOR_PORT: Final = 8222
_INFO_BYTES_MAX: Final = 65_536


class Endpoint(NamedTuple):
    """Where a broker accepts clients."""

    scheme: str
    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.scheme}://{self.at(self.port)}"

    def at(self, port: int) -> str:
        """`host:port` for another port of the same machine."""
        return f"[{self.host}]:{port}" if ":" in self.host else f"{self.host}:{port}"

    def monitor(self, timeout_s: float) -> str:
        """The URL of the monitoring pages, whose port is in the first line of the broker. Raises UNAVAILABLE."""
        try:
            port = _MONITOR_PORT if self.scheme.startswith("ws") else self._monitor_port(timeout_s)
        except (OSError, ValueError, KeyError, TypeError) as failure:
            if self.port != DEFAULT_PORTS["nats"]:
                problem = failure if isinstance(failure, OSError) else "it names none"
                raise error("UNAVAILABLE", reason=f"no monitoring pages of {self}: {problem}; see --monitor") from None
            port = _MONITOR_PORT  # of an earlier release, or of a broker that is still starting
        return f"http://{self.at(port)}"

    def _monitor_port(self, timeout_s: float) -> int:
        with socket.create_connection((self.host, self.port), timeout_s) as connection, connection.makefile("rb") as lines:
            return int(json.loads(lines.readline(_INFO_BYTES_MAX).removeprefix(b"INFO"))["monitor_port"])


def endpoints(servers: str) -> list[Endpoint]:
    """The brokers in the value of --server. Raises INVALID_REQUEST."""
    return [
        Endpoint(
            url.scheme, "127.0.0.1" if url.hostname == "localhost" else url.hostname or "", url.port or DEFAULT_PORTS[url.scheme]
        )
        for url in map(urlsplit, server_list(servers))
    ]
