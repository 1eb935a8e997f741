"""PEER.DATA: the next bytes of the link that this connection has opened with PEER.HELLO."""

from __future__ import annotations

from broker_node.commands.request import Request
from mq9.errors import error


def handle(request: Request) -> None:
    """There is no reply, except an error."""
    if request.broker.federation is None:
        raise error("FORBIDDEN", reason="this connection is no link of a peer")
    request.broker.federation.on_data(request)
