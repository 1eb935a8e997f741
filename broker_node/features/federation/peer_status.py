"""PEER.STATUS: the links to other clusters, and the messages that wait for them."""

from __future__ import annotations

from broker_node.core import Request
from broker_node.features.federation.federation import Federation
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: `{error, cluster, peers}`, with the sums of all brokers."""
    if Federation not in request.broker.parts:
        request.respond(success(cluster="", peers=[]))
    else:
        request.broker.parts[Federation].on_status(request)
