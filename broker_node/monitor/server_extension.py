"""What an extension (extension.py) can do in a process with sockets.

It can listen on ports, and appear in the monitoring.
"""

import asyncio
import ssl
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import ClassVar, NamedTuple, Protocol

from broker_node.clients.base_session import AnySession
from broker_node.dispatch.extension import Extension
from broker_node.monitor.pages import Page, Query, Server
from mq9.common.config.settings import Settings


class ServerHost(Server, Protocol):
    """What an extension uses of server.py."""

    async def listen(
        self, make_connection: Callable[[], asyncio.Protocol], host: str, setting: str
    ) -> int:
        """Bind the port that this setting has, unless it is off.

        Returns the port, or 0. Raises OSError.
        """

    def tls(self) -> ssl.SSLContext | None:
        """Return the TLS context for a new connection of a client, or None without TLS."""


class Measure(NamedTuple):
    """One metric for Prometheus."""

    name: str
    doc: str
    value: float | Mapping[str, float] | None  # a mapping has one number for each value of `label`
    is_counter: bool = False
    label: str = ""


class JoinedPage(NamedTuple):
    """A monitoring page to which each broker adds its part."""

    # the parameters for `read`, from those of the HTTP request
    ask: Callable[[Server, Query], Query]
    read: Callable[[Server, Query], Page]  # on each broker
    # gets the parts by the name of their broker
    join: Callable[[Server, Query, dict[str, Page | None]], Page]


class ServerExtension(Extension):
    """An extension that gets the events of the server process.

    The server calls the methods in the order of this class. A broker without a server calls none.
    """

    info: ClassVar[Mapping[str, object]] = {}  # more fields of INFO for NATS clients
    pages: ClassVar[Mapping[str, JoinedPage]] = {}  # by path

    def reserved_descriptors(self) -> int:
        """Return the number of descriptors for connections outside the `ConnectionManager`."""
        return 0

    async def listen(self, server: ServerHost) -> None:
        """Bind ports. The broker has not joined its cluster yet. Raises OSError or an Mq9Error."""

    def on_joined(self, server: ServerHost) -> None:
        """The broker is a member of its cluster, if it has one. The ports accept clients next."""

    @staticmethod
    def addresses(settings: Settings, ports: Mapping[str, int]) -> Iterable[str]:  # noqa: ARG004  # for subclasses
        """Words for the ready line.

        `ports` has those that are bound, by the name of their setting.
        """
        return ()

    async def run(self) -> None:
        """Work in the background, until the server cancels it."""

    def tick(self) -> None:
        """Do periodic work. The server calls this a few times a second."""

    def metrics(self) -> Iterable[Measure]:
        """Return the metrics: always the same names, even while the extension is not in use."""
        return ()

    def page_fields(self, server: Server, path: str) -> Page:
        """More fields for the page /varz or /backlogz."""
        return {}

    def on_clients_leaving(self, sessions: Collection[AnySession], *, can_move: bool) -> None:
        """The server stops, and closes these connections soon.

        `can_move`: another broker accepts their clients.
        """

    async def close_connections(self, wait_s: float) -> None:
        """End the connections that the `ConnectionManager` does not have.

        Use `end_requests` of graceful_close.py.

        Their clients get `wait_s` to read the last replies. With 0, the broker does not wait for
        any reply.
        """


def url_address(host: str, port: int) -> str:
    """The address of a listener in the ready line."""
    return f"[{host}]:{port}" if ":" in host else f"{host or '0.0.0.0'}:{port}"  # noqa: S104  # only printed here
