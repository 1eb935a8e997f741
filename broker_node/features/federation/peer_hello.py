"""PEER.HELLO: a broker of another cluster opens a link."""

from broker_node.core import Request
from broker_node.features.federation.federation import Federation
from mq9.errors import error


def handle(request: Request) -> None:
    """Reply: `{error, name, to, release}`. Further replies are the bytes of the link."""
    if Federation not in request.broker.parts:
        raise error(
            "FORBIDDEN", reason="this broker has no peers: start it with --cluster-name and --peers"
        )
    request.broker.parts[Federation].on_hello(request)
