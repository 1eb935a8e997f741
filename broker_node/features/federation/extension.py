"""Attaches federation to a broker.

Without --cluster-name, it has only commands that say so, and metrics without values.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

import anyio
from msgspec.structs import asdict

from broker_node.core import (
    Broker,
    Client,
    ClusterExtension,
    Command,
    KeyRules,
    Measure,
    Page,
    Partition,
    Permission,
    Repeat,
    Route,
    Scope,
    Server,
    ServerExtension,
    ServerHost,
    SlotChange,
    Table,
)
from broker_node.features.federation import (
    lane_batches,
    peer_data,
    peer_hello,
    peer_purge,
    peer_status,
)
from broker_node.features.federation.dialer import Dialer, dialers_of
from broker_node.features.federation.federation import Federation
from broker_node.features.federation.rows import NewKeys

if TYPE_CHECKING:
    from broker_node.core.cluster import ClusterView, MailboxRouter


class _Metric(NamedTuple):
    """A metric with the label `peer`, which is a name in --peers."""

    name: str
    doc: str
    is_counter: bool = False


# The keys are fields of `PeerStatus`.
_METRICS: Final = {
    "connected": _Metric("mq9_peer_connected", "1 while this broker can reach the other cluster."),
    "waiting_messages": _Metric(
        "mq9_peer_waiting_messages", "Messages in the outbox for the other cluster."
    ),
    "waiting_bytes": _Metric(
        "mq9_peer_waiting_bytes", "Their size, as --peer-max-bytes counts it."
    ),
    "oldest_s": _Metric("mq9_peer_oldest_seconds", "Age of the oldest of them."),
    "sent": _Metric(
        "mq9_peer_sent_messages", "Messages that the other cluster has accepted.", is_counter=True
    ),
    "refused": _Metric(
        "mq9_peer_refused_messages",
        "Messages that have moved to the mailbox refused.NAME.",
        is_counter=True,
    ),
    "expired": _Metric(
        "mq9_peer_expired_messages",
        "Messages whose time to live has ended in the outbox.",
        is_counter=True,
    ),
    "received": _Metric(
        "mq9_peer_received_messages",
        "Messages from the other cluster that this broker has stored.",
        is_counter=True,
    ),
}


class FederationExtension(ClusterExtension, ServerExtension):
    """Passes the events of the broker to its `Federation`, if it has one."""

    commands: ClassVar = {
        # The first two need no grant: their handlers accept only the users that --peers names.
        (b"PEER", b"HELLO"): Command(peer_hello.handle, Scope.BROKER, None),
        (b"PEER", b"DATA"): Command(peer_data.handle, Scope.BROKER, None),
        (b"PEER", b"PURGE"): Command(peer_purge.handle, Scope.BROKER, Permission.MANAGE, b"$peers"),
        (b"PEER", b"STATUS"): Command(
            peer_status.handle, Scope.BROKER, Permission.RECEIVE, b"$peers", Repeat.ALWAYS
        ),
    }

    def __init__(self, broker: Broker) -> None:
        super().__init__(broker)
        names = broker.access.names
        self._federation: Federation | None = None
        if names is not None:
            self._federation = broker.parts.add(Federation(broker, names))
        self.rewriter = self._federation
        self._dialers: list[Dialer] = []

    @classmethod
    def key_rules(cls, change: SlotChange) -> KeyRules:
        return {Table.PEER: NewKeys(change.addresses).of}

    def resolve(self, subject: bytes) -> Route | None:
        return None if self._federation is None else lane_batches.resolve(subject)

    def join(self, router: MailboxRouter, view: ClusterView) -> None:
        if self._federation is not None:
            self._federation.join(router, view)

    def open(self, partition: Partition) -> None:
        if self._federation is not None:
            self._federation.on_partition(partition)

    def start(self) -> None:
        if self._federation is not None:
            self._federation.start()

    def on_client_closed(self, client: Client) -> None:
        if self._federation is not None:
            self._federation.client_closed(client)

    def close(self) -> None:
        if self._federation is not None:
            self._federation.close()

    async def listen(self, server: ServerHost) -> None:
        self._dialers = dialers_of(self._federation, server.settings)
        if self._federation is not None and server.node is not None:
            server.node.session.other_clusters = self._federation.own_status

    async def run(self) -> None:
        async with anyio.create_task_group() as tasks:
            for dialer in self._dialers:
                tasks.start_soon(dialer.run)

    def metrics(self) -> Iterator[Measure]:
        statuses = self._federation.own_status() if self._federation is not None else []
        for field, metric in _METRICS.items():
            by_peer = {each.name: getattr(each, field) for each in statuses}
            yield Measure(metric.name, metric.doc, by_peer, metric.is_counter, label="peer")
        limit = self.broker.settings.peer_max_bytes if statuses else None
        yield Measure("mq9_peer_limit_bytes", "Size of the outbox for each other cluster.", limit)

    def page_fields(self, server: Server, path: str) -> Page:
        if self._federation is None or path != "/backlogz":
            return {}
        return {"other_clusters": [asdict(each) for each in self._federation.status()]}


EXTENSION: Final = FederationExtension
