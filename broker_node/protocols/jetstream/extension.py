"""Attaches JetStream to a broker.

The extension builds what exists once in a broker: the directory of all streams, the entrance for
requests and publications, and the outlet for the messages of consumers. Each partition gets its
`Streams`. In a cluster, `join` connects the directory and the outlet with the other brokers.
"""

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, ClassVar, Final

from broker_node.core import (
    AnySession,
    Broker,
    Client,
    ClusterExtension,
    Definition,
    JoinedPage,
    Measure,
    Partition,
    ServerExtension,
    Session,
    StepQueue,
)
from broker_node.protocols.jetstream import monitoring
from broker_node.protocols.jetstream.api.entrance import StreamEntrance
from broker_node.protocols.jetstream.consumers.into_streams import IntoStreams
from broker_node.protocols.jetstream.consumers.outlet import Outlet
from broker_node.protocols.jetstream.streams import copy_reads
from broker_node.protocols.jetstream.streams.api_levels import API_LEVEL
from broker_node.protocols.jetstream.streams.config import stored_config
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.host import StreamHost
from broker_node.protocols.jetstream.streams.streams import Streams
from mq9.common.config.limits import STREAM_BATCH_BYTES_MAX

if TYPE_CHECKING:
    from broker_node.core.cluster import ClusterView, MailboxRouter, PeerLink
    from broker_node.protocols.jetstream.cluster.deliveries import RemoteDeliveries
    from broker_node.protocols.jetstream.cluster.directory_copies import DirectoryCopies


class JetStreamExtension(ClusterExtension, ServerExtension):
    """Gives each partition its streams, and the broker the subjects of all streams."""

    info: ClassVar = {"jetstream": True, "api_lvl": API_LEVEL}
    pages: ClassVar = {
        "/jsz": JoinedPage(monitoring.own_query, monitoring.own_streams, monitoring.jsz)
    }
    _copies: DirectoryCopies  # only in a cluster

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        steps = StepQueue(broker.clock, broker.hooks, STREAM_BATCH_BYTES_MAX)
        republishing = StepQueue(broker.clock, broker.hooks, STREAM_BATCH_BYTES_MAX)
        directory = broker.parts.add(Directory(broker.hooks, broker.scans, steps))
        self.api = entrance = broker.parts.add(StreamEntrance(broker, directory, republishing))
        outlet = Outlet(broker.core.sublist, broker.hooks, entrance.on_message)
        outlet.streams = IntoStreams(outlet, directory, broker.access, entrance.store_copy)
        self._host = broker.parts.add(
            StreamHost(
                directory=directory,
                outlet=outlet,
                publish=entrance.publish_own,
                has_subscribers=broker.core.has_subscribers,
                is_wanted=entrance.is_wanted,
                steps=steps,
                republishing=republishing,
            )
        )
        self._deliveries: RemoteDeliveries | None = None

    def open(self, partition: Partition) -> Streams:
        return Streams(partition, partition.parts.add(self._host))

    @classmethod
    def may_skip_ids(cls, definition: Definition) -> bool:
        """Whether the sequences of this stream may have a gap, which only a bucket permits.

        Programs read the sequences of other streams one by one, and a mirror has the sequences of
        its origin.
        """
        if not definition.stream:
            return False
        config = stored_config(definition.stream)
        return config.name.startswith(("KV_", "OBJ_")) and config.mirror is None

    def on_client_writable(self, client: Client) -> None:
        self._host.outlet.on_client_changed(client)

    def on_client_closed(self, client: Client) -> None:
        self._host.outlet.on_client_changed(client)

    # --- In a cluster -----------------------------------------------------------------------------

    def join(self, router: MailboxRouter, view: ClusterView) -> None:
        # A single broker does not load these modules.
        from broker_node.core.cluster import ClusterRouter  # noqa: PLC0415
        from broker_node.protocols.jetstream.cluster import deliveries, directory_copies  # noqa: PLC0415

        def on_read(slot: int, body: bytes, done: copy_reads.Replied) -> None:
            copy_reads.on_read(router.partition(slot).parts[Streams], body, done)

        broker = self.broker
        self._copies = directory_copies.DirectoryCopies(
            self._host.directory, view, router, broker.clock
        )
        router.internal_handlers.update({copy_reads.READ: on_read, **self._copies.handlers})
        if isinstance(broker.core, ClusterRouter):
            self._deliveries = deliveries.RemoteDeliveries(
                self._host.outlet, broker.core.interest, broker.hooks
            )
            router.notices.update(self._deliveries.notices)

    def on_leader(self, slot: int) -> None:
        self._copies.on_leader(slot)

    def on_link_up(self, link: PeerLink) -> None:
        self._copies.on_link_up(link.node)

    def on_link_down(self, link: PeerLink) -> None:
        if self._deliveries is not None:
            self._deliveries.on_link_down(link)

    # --- In a server ------------------------------------------------------------------------------

    def metrics(self) -> Iterator[Measure]:
        return monitoring.consumer_metrics(self.broker)

    def on_clients_leaving(self, sessions: Collection[AnySession], *, can_move: bool) -> None:
        """Tell these clients that their requests to consumers have ended.

        nats-py ignores this status. So if it can move to another broker, its requests follow it.
        """
        leaving: set[object] = {
            each
            for each in sessions
            if not (can_move and isinstance(each, Session) and each.is_nats_py)
        }
        if not leaving:
            return

        def is_leaving(reply_to: bytes) -> bool:
            match = self.broker.core.sublist.match(reply_to)
            return match is not None and any(sub.client in leaving for sub in match.plain)

        for stream in monitoring.served_streams(self.broker):
            stream.consumers.on_shutdown(is_leaving)


EXTENSION: Final = JetStreamExtension
