"""Which servers a client may dial: those of the program, and announced ones unless this bypasses its path.

See docs/design/clients.md#paths.
"""

from __future__ import annotations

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
# for so long, all connections of a process share the addresses of an announced name
LOOKUP_S: Final = 10


@dataclass(slots=True)
class _Entrance:
    """What the latest login at a configured address has shown."""

    cluster: object
    has_tls: bool
    remote_ip: str
    is_known_direct: bool
    # of the announced hosts that have the configured port
    lookups: dict[str, set[str]] = field(default_factory=dict)

    @property
    def is_direct(self) -> bool:
        return self.is_known_direct or any(self.remote_ip in each for each in self.lookups.values())


class Servers:
    """All known servers, in a random order, so that many clients use them evenly."""

    def __init__(self, urls: Iterable[str], mode: str | None = None) -> None:
        """Raises INVALID_REQUEST for an unknown `mode`."""
        self._mode = _read_mode(mode)
        self._entrance: _Entrance | None = None
        self.configured = [parse_server(url) for url in urls]
        self.announced: list[Server] = []  # only to be dialed if `may_follow`
        self.tls_first: set[Server] = set()  # where this has worked
        random.shuffle(self.configured)

    def learn_from(self, other: Servers) -> None:
        """A further connection of a client can begin when its configured broker has failed already."""
        self._mode, self._entrance = other._mode, other._entrance
        self.announced, self.tls_first = list(other.announced), set(other.tls_first)

    @property
    def may_follow(self) -> bool:
        """Whether the client may dial announced addresses. A running name lookup can make this true later."""
        if self._mode == "auto":
            return self._entrance is not None and self._entrance.is_direct
        return self._mode == "follow"

    def needs_tls(self, server: Server) -> bool:
        """An announced address is never less secure than the configured one."""
        return server.is_announced and self._entrance is not None and self._entrance.has_tls

    def check(self, server: Server, greeting: Mapping[str, Any]) -> None:
        """Raise ConnectionError if the server with this INFO must not get credentials."""
        if not server.is_announced:
            return
        assert self._entrance is not None
        # before release 0.6, brokers have no id
        is_member = greeting.get("cluster") or greeting.get("connect_urls")
        if not is_member or greeting.get("cluster") != self._entrance.cluster:
            raise ConnectionError("the announced address belongs to another cluster")

    def on_link(self, link: Link) -> None:
        """The client uses this link now."""
        if not link.server.is_announced:
            info = link.info
            is_unrelayed = (info.get("client_port"), info.get("server_ip"), info.get("port")) == (
                link.local_port,
                *link.remote,
            )
            self._entrance = _Entrance(
                cluster=info.get("cluster"),
                has_tls=link.tls is not None or bool(info.get("tls_required")),
                remote_ip=link.remote[0],
                is_known_direct=is_unrelayed,
            )
            self.announced = []
        self.on_info(link)

    def on_info(self, link: Link) -> None:
        """Remember the other servers of the cluster. They have the credentials and the transport of this one."""
        if "connect_urls" not in link.info or self._mode == "ignore":
            return
        others = [
            each
            for address in link.info["connect_urls"] or ()
            if (each := other_server(link.server, address))
        ]
        if not (link.server.is_announced or self.may_follow):
            self._look_for(link.server, others)
        known = {(each.host, each.port) for each in self.configured}
        self.announced = [each for each in others if (each.host, each.port) not in known]
        random.shuffle(self.announced)

    def _look_for(self, configured: Server, others: list[Server]) -> None:
        """Names are resolved now, because that of a failed broker can disappear."""
        assert self._entrance is not None
        hosts = {each.host for each in others if each.port == configured.port}
        if configured.host in hosts:
            self._entrance.is_known_direct = True
        else:
            period = time.monotonic() // LOOKUP_S
            self._entrance.lookups = {
                host: _addresses(host, period) for host in hosts
            } | self._entrance.lookups

    def avoid(self, server: Server) -> None:
        """Try this server last in its group."""
        for servers in (self.configured, self.announced):
            if server in servers:
                servers.remove(server)
                servers.append(server)


def _read_mode(option: str | None) -> str:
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
    """The IP addresses of a host. For a name, a thread adds them later.

    A private name can take seconds to fail. In the executor of the event loop, it would delay dials, and the end of the program.
    """
    with suppress(ValueError):
        return {str(ip_address(host))}
    found: set[str] = set()

    def resolve() -> None:
        with suppress(OSError, UnicodeError):
            found.update(
                [
                    str(each[4][0])
                    for each in _socket.getaddrinfo(host, None, type=_socket.SOCK_STREAM)
                ]
            )

    green.start_thread(resolve, ())
    return found
