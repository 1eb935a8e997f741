"""Attaches the port for HTTP clients to a server."""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, ClassVar, Final

from broker_node.core import Measure, Route, ServerExtension, ServerHost, url_address
from broker_node.protocols.http import task_token
from mq9.common.config.limits import HTTP_CONNECTIONS_MAX
from mq9.common.config.settings import Settings

if TYPE_CHECKING:
    from broker_node.protocols.http.server import HttpServer


class HttpExtension(ServerExtension):
    """Opens the HTTP port, and adds the command TASK.TOKEN.

    Only a broker with --http-port loads the server, but each broker can lead the mailbox of a
    token.
    """

    commands: ClassVar = {(b"TASK", b"TOKEN"): task_token.ISSUE}
    _server: HttpServer | None = None

    def resolve(self, subject: bytes) -> Route | None:
        return task_token.resolve(subject)

    def reserved_descriptors(self) -> int:
        return HTTP_CONNECTIONS_MAX if self.broker.settings.http_port >= 0 else 0

    async def listen(self, server: ServerHost) -> None:
        if server.settings.http_port >= 0:
            from broker_node.protocols.http.server import HttpServer  # noqa: PLC0415  # see the class

            self._server = HttpServer(server)
            await self._server.listen()

    @staticmethod
    def addresses(settings: Settings, ports: Mapping[str, int]) -> Iterator[str]:
        if "http_port" in ports:
            scheme = "https" if settings.tls_cert else "http"
            yield f"http={scheme}://{url_address(settings.http_host, ports['http_port'])}"

    def tick(self) -> None:
        if self._server is not None:
            self._server.tick()

    def metrics(self) -> Iterator[Measure]:
        server = self._server
        yield Measure(
            "mq9_http_connections",
            "Connected HTTP clients.",
            len(server.connections.open) if server else 0,
        )
        yield Measure(
            "mq9_http_open_requests",
            "HTTP requests and streams in progress.",
            len(server.callers) if server else 0,
        )

    async def close_connections(self, wait_s: float) -> None:
        if self._server is not None:
            await self._server.close(wait_s)


EXTENSION: Final = HttpExtension
