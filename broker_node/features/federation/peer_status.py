"""PEER.STATUS: the links to other clusters, and the messages that wait for them."""

from __future__ import annotations

from broker_node.commands.request import Request
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: `{error, cluster, peers}`, with the sums of all brokers."""
    if request.broker.federation is None:
        request.respond(success(cluster="", peers=[]))
    else:
        request.broker.federation.on_status(request)
