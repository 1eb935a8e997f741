"""The cluster parts of one broker on the test clock, without sockets or a meta service."""

from collections.abc import Mapping
from pathlib import Path

from broker_node.cluster.node import ClusterNode
from broker_node.cluster.pubsub.router import ClusterRouter
from broker_node.cluster.routing.mailbox_router import MailboxRouter
from broker_node.dispatch.broker import Broker
from broker_node.installed import FullBroker
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock, ManualLoop


class NoServer:
    """The events of a ClusterNode without a server."""

    def on_urls_changed(self, urls: list[str]) -> None:
        """There are no clients."""

    def on_websockets_changed(self, addresses: Mapping[str, str]) -> None:
        """There are no clients."""

    def on_isolation_changed(self, is_isolated: bool) -> None:
        """There are no clients."""


def make_node(directory: Path) -> tuple[ClusterNode, Broker]:
    """A broker whose meta service does not exist."""
    settings = Settings(
        data_dir=str(directory),
        node_id="a",
        meta="127.0.0.1:1",
        peer_port=0,
        embedding="none",
        disk_reserve=0,
    )
    nodes: list[ClusterNode] = []

    def make_cluster(broker: Broker) -> MailboxRouter:
        nodes.append(ClusterNode(broker, NoServer()))
        return nodes[0].router

    loop = ManualLoop(ManualClock())
    broker = FullBroker(
        settings, loop.clock, loop, make_cluster=make_cluster, core=ClusterRouter(loop)
    )
    return nodes[0], broker
