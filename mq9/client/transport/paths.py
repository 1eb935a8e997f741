"""Decides which servers a client may dial (docs/design/clients.md#paths).

A *configured* address comes from the program, and may always be dialed. An *announced* address
comes from a server's INFO. Behind a load balancer or a tunnel, it can be dead, belong to another
server, or bypass encryption and firewalls. So in the default mode, `auto`, the client dials
announced addresses only if its configured address is *direct*. Either of two facts shows that:

- The cluster announces the configured address itself, with the same port, and the same host or a
  common IP address.
- Nothing relays the connection: the ports and the IP address that the server sees match the
  client's socket.

In every mode, an announced server gets credentials only if it belongs to the same cluster, and only
over TLS if the configured address used TLS.
"""

import _socket  # without monkey patches
import os
import random
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import ip_address
from typing import Any, Final

from mq9.client.runtime import green
from mq9.client.transport.link import Link
from mq9.client.transport.servers import Server, other_server, parse_server
from mq9.errors import error

MODE_VARIABLE: Final = "MQ9_ANNOUNCED_SERVERS"
MODES: Final = ("auto", "follow", "ignore")
# For this time, all connections of a process share the IP addresses of an announced name.
LOOKUP_S: Final = 10


@dataclass(slots=True)
class _Entrance:
    """What the latest login at a configured address has shown."""

    cluster: object
    has_tls: bool
    remote_ip: str
    is_known_direct: bool
    # The IP addresses of each announced host that has the configured port. A thread may still be
    # filling a set: see `_addresses`.
    lookups: dict[str, set[str]] = field(default_factory=dict)

    @property
    def is_direct(self) -> bool:
        return self.is_known_direct or any(self.remote_ip in each for each in self.lookups.values())


class Servers:
    """All known servers, in a random order, so that many clients use them evenly."""

    def __init__(self, urls: Iterable[str], mode: str | None = None) -> None:
        """Parse the configured URLs. Raises INVALID_REQUEST for an unknown `mode`."""
        self._mode = _read_mode(mode)
        self._entrance: _Entrance | None = None
        self.configured = [parse_server(url) for url in urls]
        self.announced: list[Server] = []  # only to be dialed if `may_follow`
        self.tls_first: set[Server] = set()  # where this has worked
        random.shuffle(self.configured)

    def learn_from(self, other: Servers) -> None:
        """Copy what the client's other connection knows about the cluster.

        A second connection may open only after the configured broker has failed.
        """
        self._mode, self._entrance = other._mode, other._entrance
        self.announced, self.tls_first = list(other.announced), set(other.tls_first)

    @property
    def may_follow(self) -> bool:
        """Whether the client may dial announced addresses.

        A name lookup that is still running can make this true later.
        """
        if self._mode == "auto":
            return self._entrance is not None and self._entrance.is_direct
        return self._mode == "follow"

    def needs_tls(self, server: Server) -> bool:
        """Return whether `server` is announced, and needs TLS as the configured address did."""
        return server.is_announced and self._entrance is not None and self._entrance.has_tls

    def check(self, server: Server, greeting: Mapping[str, Any]) -> None:
        """Raise ConnectionError if the server with this INFO must not get credentials."""
        if not server.is_announced:
            return
        assert self._entrance is not None
        cluster = greeting.get("cluster")
        if not cluster or cluster != self._entrance.cluster:
            raise ConnectionError("the announced address belongs to another cluster")

    def on_link(self, link: Link) -> None:
        """Learn from the greeting of a new link. A configured address resets what is known."""
        if not link.server.is_announced:
            info = link.info
            seen_by_server = (info.get("client_port"), info.get("server_ip"), info.get("port"))
            seen_by_client = (link.local_port, *link.remote)
            self._entrance = _Entrance(
                cluster=info.get("cluster"),
                has_tls=link.tls is not None or bool(info.get("tls_required")),
                remote_ip=link.remote[0],
                is_known_direct=seen_by_server == seen_by_client,
            )
            self.announced = []
        self.on_info(link)

    def on_info(self, link: Link) -> None:
        """Remember the announced servers. They inherit the link's credentials and transport."""
        if "connect_urls" not in link.info or self._mode == "ignore":
            return
        addresses = link.info["connect_urls"] or ()
        parsed = (other_server(link.server, address) for address in addresses)
        others = [server for server in parsed if server is not None]
        if not (link.server.is_announced or self.may_follow):
            self._look_for_configured(link.server, others)
        known = {(each.host, each.port) for each in self.configured}
        self.announced = [each for each in others if (each.host, each.port) not in known]
        random.shuffle(self.announced)

    def _look_for_configured(self, configured: Server, others: list[Server]) -> None:
        """Find out whether the configured address is among the announced ones.

        Names are resolved now, and not at a failover, when a failed broker's name can be gone.
        """
        assert self._entrance is not None
        hosts = {each.host for each in others if each.port == configured.port}
        if configured.host in hosts:
            self._entrance.is_known_direct = True
            return
        period = time.monotonic() // LOOKUP_S
        new_lookups = {host: _addresses(host, period) for host in hosts}
        self._entrance.lookups = new_lookups | self._entrance.lookups  # Earlier lookups win.

    def avoid(self, server: Server) -> None:
        """Move a server to the end of its list, so that the next race dials it last."""
        for servers in (self.configured, self.announced):
            if server in servers:
                servers.remove(server)
                servers.append(server)


def _read_mode(option: str | None) -> str:
    """Return the mode that the option or else the environment sets. The default is `auto`."""
    given = "" if option is None else str(option).strip()
    mode = given or os.environ.get(MODE_VARIABLE, "").strip() or "auto"
    if mode.lower() not in MODES:
        name = "`announced_servers`" if given else MODE_VARIABLE
        raise error(
            "INVALID_REQUEST", reason=f"{name} must be auto, follow or ignore, not {mode!r}"
        )
    return mode.lower()


@lru_cache(maxsize=256)
def _addresses(host: str, _period: float) -> set[str]:
    """Return the IP addresses of a host. For a name, a thread fills the set later.

    A private name can take seconds to fail. In the executor of the event loop, the lookup would
    delay dials, and the end of the program. `_period` is only a part of the cache key, which makes
    entries expire.
    """
    with suppress(ValueError):
        return {str(ip_address(host))}
    found: set[str] = set()

    def resolve() -> None:
        with suppress(OSError, UnicodeError):
            records = _socket.getaddrinfo(host, None, type=_socket.SOCK_STREAM)
            found.update([str(socket_address[0]) for *_, socket_address in records])

    green.start_thread(resolve, ())
    return found
