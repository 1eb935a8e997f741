"""Attaches AMQP to a broker."""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from broker_node.core import Measure, Page, Server, ServerExtension, ServerHost, url_address
from broker_node.protocols.amqp.routing.requests import RoutingExtension
from mq9.common.config.settings import Settings


class AmqpExtension(RoutingExtension, ServerExtension):
    """Opens the AMQP port, whose connections have the same limits as those of NATS clients."""

    connections = 0  # of clients that have logged in

    async def listen(self, server: ServerHost) -> None:
        if server.settings.amqp_port >= 0:
            # Most brokers have no AMQP port, and do not need this module.
            from broker_node.protocols.amqp.connection import accept  # noqa: PLC0415  # see above

            await server.listen(
                partial(accept, self, server), server.settings.amqp_host, "amqp_port"
            )

    @staticmethod
    def addresses(settings: Settings, ports: Mapping[str, int]) -> Iterator[str]:
        if "amqp_port" in ports:
            scheme = "amqps" if settings.tls_cert else "amqp"
            yield f"amqp={scheme}://{url_address(settings.amqp_host, ports['amqp_port'])}"

    def metrics(self) -> Iterator[Measure]:
        yield Measure(
            "mq9_amqp_connections",
            "Connected AMQP clients. The metrics above count them too.",
            self.connections,
        )

    def page_fields(self, server: Server, path: str) -> Page:
        if path != "/varz":
            return {}
        return {"amqp": {"port": server.ports.get("amqp_port", 0), "connections": self.connections}}


EXTENSION: Final = AmqpExtension
