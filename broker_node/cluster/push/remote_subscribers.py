"""Pushes messages to clients of other brokers that subscribe to mailboxes here (v1 dialect).

The partition sees each of these subscriptions as a client of its own. `queued` counts the bytes
that were pushed, and the other broker reports how many of them the socket of the client has
accepted. routed_subscriptions.py contains an example.
"""

from collections.abc import Iterable
from typing import Final

from broker_node.access.rules.principal import Principal
from broker_node.base.holdings import holds
from broker_node.cluster.partitions import ServedPartitions
from broker_node.cluster.routing.remote_requests import RemoteClient
from broker_node.cluster.view import PeerLink
from broker_node.mailbox.model import Mailbox
from broker_node.partitions.partition import Partition
from broker_node.pubsub.sublist import Subscription
from broker_node.storage.layout import TIERS
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.limits import PUSH_AHEAD_BYTES
from mq9.protocol.message import Fetched

# The approximate size of a pushed message without its subject, header and payload.
_OVERHEAD_BYTES: Final = 64


class RemoteSubscriber(RemoteClient):
    """One subscription, as a `Client` for the partition."""

    def __init__(self, link: PeerLink, request: peer.RemoteSub, partition: Partition) -> None:
        super().__init__(request.client_name, request.dialect)
        self.account = Principal(request.account)
        self.link = link
        self.number = request.sub
        self.partition = partition
        self.sub = Subscription(self, request.subject, request.queue, b"")
        self.queued = 0
        self.flushed = 0
        self.is_client_ready = True
        # The partition waits for the link. No event reports free capacity, so `tick` retries.
        self.is_link_congested = False
        self._current = (0, 0, 0)  # mailbox, tier and id of the message that `receive` gets next

    def on_message(self, mailbox: Mailbox, item: Fetched) -> None:
        """Note which message the partition passes to `receive` next."""
        self._current = (mailbox.id, item.tier, item.msg_id)

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        mailbox, tier, msg_id = self._current
        self.queued += len(subject) + len(header) + len(payload) + _OVERHEAD_BYTES
        pushed = peer.Pushed(
            sub=self.number, subject=subject, header=header, payload=payload, offset=self.queued
        )
        pushed.mailbox, pushed.tier, pushed.msg_id = mailbox, tier, msg_id
        self.link.send("pushes", pushed)

    def is_ready(self) -> bool:
        if self.link.is_congested:
            self.is_link_congested = True
            return False
        return self.is_client_ready and self.queued - self.flushed < PUSH_AHEAD_BYTES

    def queued_offset(self) -> int:
        return self.queued

    def flushed_offset(self) -> int:
        return self.flushed


@holds(for_clients="_all")
class RemoteSubscribers:
    """The subscriptions of remote clients to mailboxes here, by link and number."""

    def __init__(self, partitions: ServedPartitions) -> None:
        self._partitions = partitions
        self._all: dict[tuple[PeerLink, int], RemoteSubscriber] = {}

    def __len__(self) -> int:
        return len(self._all)

    def on_subs(self, link: PeerLink, subs: Iterable[peer.RemoteSub]) -> None:
        """Begin and end subscriptions of another broker's clients."""
        for request in subs:
            if request.gone:
                self._on_gone(link, request)
                continue
            partition = self._partitions.get(request.slot)
            if partition is None:
                link.send("pushes", peer.Pushed(sub=request.sub, over=True))
                continue
            subscriber = self._all[link, request.sub] = RemoteSubscriber(link, request, partition)
            has_position = request.mailbox != 0 and len(request.after) == TIERS
            position = (request.mailbox, list(request.after)) if has_position else None
            partition.subscribe(subscriber, subscriber.sub, position, subscriber.on_message)

    def _on_gone(self, link: PeerLink, request: peer.RemoteSub) -> None:
        """Stop pushing. The subscriber stays until `closed` says what its client has received."""
        subscriber = self._all.get((link, request.sub))
        if subscriber is None:
            return
        subscriber.partition.unsubscribe(subscriber.sub)
        if request.closed:
            subscriber.flushed = max(subscriber.flushed, request.flushed)
            self._end(subscriber, is_known_undelivered=True)

    def _end(self, subscriber: RemoteSubscriber, *, is_known_undelivered: bool) -> None:
        del self._all[subscriber.link, subscriber.number]
        subscriber.partition.unsubscribe(subscriber.sub)
        subscriber.partition.client_closed(subscriber, is_known_undelivered=is_known_undelivered)

    def on_credits(self, link: PeerLink, credits_: Iterable[peer.PushCredit]) -> None:
        """Record what the sockets of remote clients have accepted, and push more messages."""
        for credit in credits_:
            subscriber = self._all.get((link, credit.sub))
            if subscriber is not None:
                subscriber.flushed = max(subscriber.flushed, credit.flushed)
                subscriber.is_client_ready = credit.ready
                subscriber.partition.push_dispatcher.client_writable(subscriber)

    def tick(self) -> None:
        """Retry the subscribers whose link was congested."""
        for subscriber in list(self._all.values()):
            if subscriber.is_link_congested:
                subscriber.is_link_congested = False
                subscriber.partition.push_dispatcher.client_writable(subscriber)

    def on_link_down(self, link: PeerLink) -> None:
        """End a link's subscriptions. Others get their unflushed messages, as maybe delivered."""
        for subscriber in [each for each in self._all.values() if each.link is link]:
            self._end(subscriber, is_known_undelivered=False)

    def on_closing(self, partition: Partition) -> None:
        """End the subscriptions to a closing partition. Their brokers go to the next leader."""
        for subscriber in [each for each in self._all.values() if each.partition is partition]:
            del self._all[subscriber.link, subscriber.number]
            subscriber.link.send("pushes", peer.Pushed(sub=subscriber.number, over=True))
