"""What the core exports for requests between brokers. A single broker never imports this module."""

from broker_node.cluster.membership.isolation import IsolationDetector
from broker_node.cluster.pubsub.interest import CONGESTED_RETRY_S, InterestExchange, RemoteSub
from broker_node.cluster.pubsub.router import ClusterRouter
from broker_node.cluster.routing.envelopes import ROW_BYTES, Reply
from broker_node.cluster.routing.mailbox_router import MailboxRouter
from broker_node.cluster.routing.requests import InternalRequester
from broker_node.cluster.view import ClusterView, PeerLink

__all__ = [  # noqa: RUF022  # several in a line
    "CONGESTED_RETRY_S",
    "ClusterRouter",
    "ClusterView",
    "InterestExchange",
    "IsolationDetector",
    "MailboxRouter",
    "PeerLink",
    "ROW_BYTES",
    "RemoteSub",
    "Reply",
    "InternalRequester",
]
