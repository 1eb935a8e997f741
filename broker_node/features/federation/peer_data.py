"""PEER.DATA: the next bytes of the link that this connection has opened with PEER.HELLO."""

from broker_node.core import Request
from broker_node.features.federation.federation import Federation
from mq9.errors import error


def handle(request: Request) -> None:
    """Pass the bytes to the link. There is no reply, except an error."""
    if Federation not in request.broker.parts:
        raise error("FORBIDDEN", reason="this connection is no link of a peer")
    request.broker.parts[Federation].on_data(request)
