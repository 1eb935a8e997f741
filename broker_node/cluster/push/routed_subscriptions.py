"""Keeps the mailbox subscriptions of local clients (v1 dialect) attached to their slots' leaders.

    served by    event -> next state
    partition    the slot closes here -> link or nothing
    link         the slot opens here -> partition
                 the link closes, or the slot has another leader -> another link or nothing
                 the other broker stops serving the slot -> nothing
                 the client unsubscribes -> the end, when its socket has accepted all messages
    nothing      a partition, or a leader and a link to it, exist -> partition or link

A plain subscription continues after the last message that the client received. A member of a queue
group joins its group again.

The broker that leads the slot counts the bytes that it pushes for a subscription. It needs to know
how many of them the socket of the client has accepted: it pushes no more than PUSH_AHEAD_BYTES
beyond that, and gives messages that a member of a queue group did not receive to another member.
This is an example, with the count of the leader in `Pushed.offset`:

    <- Pushed(msg_id=7, offset=300)           the message ends at byte 5000 of the client's stream
                                              pending = [(5000, 300)]
    <- Pushed(msg_id=8, offset=650)           pending = [(5000, 300), (5400, 650)]
                                              received_offset = 650
       the socket accepts 5200 bytes          pending = [(5400, 650)], flushed_offset = 300
    -> PushCredit(received=650, flushed=300)  message 7 is delivered
       the client disconnects
    -> RemoteSub(closed=True, flushed=300)    another member of the group gets message 8
"""

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from broker_node.base.dialect import Dialect
from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from broker_node.base.subjects import subscribed_address
from broker_node.cluster.partitions import ServedPartitions
from broker_node.cluster.view import ClusterView, PeerLink
from broker_node.partitions.partition import Partition
from broker_node.pubsub.client import Client
from broker_node.pubsub.sublist import Subscription
from broker_node.storage.layout import TIERS, slot_of
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.limits import FORWARD_RETRY_S

_NEVER: Final = 1 << 62  # an offset that no socket reaches


@dataclass(slots=True, eq=False)
class RoutedSubscription:
    """One subscription, and where it is served. At most one of `partition` and `link` is set."""

    client: Client
    sub: Subscription
    slot: int
    partition: Partition | None = None
    link: PeerLink | None = None
    number: int = 0  # identifies the subscription on `link`
    mailbox: int = 0  # id of the mailbox that `after` is valid for; 0: unknown
    # For each tier, the id of the last message that the client has received.
    after: list[int] = field(default_factory=lambda: [0] * TIERS)
    # For each message that is not flushed: its offset in the client's stream, and on `link`.
    pending: deque[tuple[int, int]] = field(default_factory=deque)
    received_offset: int = 0  # of the last message that arrived on `link`
    # The offset of the last message that the client's socket has accepted; <= received_offset.
    flushed_offset: int = 0
    was_ready: bool = True  # whether the client accepted more messages, as last reported
    is_unsubscribed: bool = False  # it exists only until `pending` is empty


@holds(for_clients="_by_sub _by_number _by_slot _by_client _unattached _to_report")
class RoutedSubscriptions:
    """All mailbox subscriptions of this broker's clients. Dicts of None are ordered sets."""

    def __init__(self, view: ClusterView, partitions: ServedPartitions, hooks: LoopHooks) -> None:
        self._view = view
        self._partitions = partitions
        self._hooks = hooks
        self._numbers = count(1)
        self._by_sub: dict[Subscription, RoutedSubscription] = {}
        self._by_number: dict[int, RoutedSubscription] = {}
        self._by_slot: defaultdict[int, dict[RoutedSubscription, None]] = defaultdict(dict)
        self._by_client: dict[int, dict[RoutedSubscription, None]] = {}
        self._unattached: dict[RoutedSubscription, None] = {}  # served by nothing
        # The subscriptions that have received messages in this iteration of the event loop.
        self._to_report: dict[RoutedSubscription, None] = {}
        self._timer: Cancellable | None = None
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._by_sub)

    # --- Clients ----------------------------------------------------------------------------------

    def add(self, client: Client, sub: Subscription) -> None:
        """Add a subscription, and attach it where its mailbox is served."""
        client.dialect = client.dialect or Dialect.V1
        if sub.queue:
            client.limit_send_buffer()
        address = subscribed_address(sub.subject)[0]
        routed = RoutedSubscription(client, sub, slot_of(address, self._view.slots))
        self._by_sub[sub] = routed
        self._by_slot[routed.slot][routed] = None
        self._by_client.setdefault(client.id, {})[routed] = None
        self._attach(routed)

    def remove(self, sub: Subscription) -> None:
        """End a subscription. With unflushed messages, it stays until their fate is known."""
        routed = self._by_sub.pop(sub, None)
        if routed is None:
            return
        routed.is_unsubscribed = True
        if routed.link is not None and routed.pending:
            routed.link.send("subs", peer.RemoteSub(sub=routed.number, gone=True))
        else:
            self._forget(routed)

    def on_client_closed(self, client: Client) -> None:
        """End a client's subscriptions. Its queue groups get back what it has not accepted."""
        for routed in list(self._by_client.get(client.id, ())):
            self._update_flushed(routed)
            self._by_sub.pop(routed.sub, None)
            self._forget(routed)

    def _forget(self, routed: RoutedSubscription) -> None:
        """End a subscription where it is served, and remove it from the indexes."""
        if routed.link is not None:
            routed.link.send(
                "subs",
                peer.RemoteSub(
                    sub=routed.number, gone=True, closed=True, flushed=routed.flushed_offset
                ),
            )
            del self._by_number[routed.number]
        elif routed.partition is not None:
            routed.partition.unsubscribe(routed.sub)
        routed.link = routed.partition = None
        self._unattached.pop(routed, None)
        self._to_report.pop(routed, None)
        self._by_slot[routed.slot].pop(routed, None)
        of_client = self._by_client.get(routed.client.id, {})
        of_client.pop(routed, None)
        if not of_client:
            self._by_client.pop(routed.client.id, None)

    # --- Where they are served --------------------------------------------------------------------

    def _attach(self, routed: RoutedSubscription) -> None:
        """Subscribe where the slot is served. If that is nowhere, try again later."""
        partition = self._partitions.get(routed.slot)
        if partition is not None:
            routed.partition = partition
            position = (routed.mailbox, list(routed.after)) if routed.mailbox else None
            partition.subscribe(routed.client, routed.sub, position)
        else:
            node = self._view.leader(routed.slot)
            link = self._view.link(node) if node and node != self._view.node else None
            if link is None:
                self._attach_later(routed)
                return
            self._subscribe_over(link, routed)
        self._unattached.pop(routed, None)

    def _attach_later(self, routed: RoutedSubscription) -> None:
        self._unattached[routed] = None
        if self._timer is None and not self._is_closed:
            self._timer = self._hooks.call_later(FORWARD_RETRY_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        for routed in list(self._unattached):
            self._attach(routed)

    def _subscribe_over(self, link: PeerLink, routed: RoutedSubscription) -> None:
        """Subscribe at another broker, under a new number, so that earlier pushes are ignored."""
        routed.link = link
        routed.number = next(self._numbers)
        routed.received_offset = routed.flushed_offset = 0
        routed.was_ready = True
        self._by_number[routed.number] = routed
        client, sub = routed.client, routed.sub
        request = peer.RemoteSub(
            sub=routed.number,
            client=client.id,
            slot=routed.slot,
            subject=sub.subject,
            queue=sub.queue,
            dialect=client.dialect,
            client_name=client.name,
            account=client.account.name,
        )
        if routed.mailbox:
            request.mailbox = routed.mailbox
            request.after.extend(routed.after)
        link.send("subs", request)

    def _detach(self, routed: RoutedSubscription) -> None:
        if routed.link is not None:
            del self._by_number[routed.number]
        routed.link = routed.partition = None
        routed.pending.clear()
        if routed.is_unsubscribed:
            self._forget(routed)

    def _move(self, routed: RoutedSubscription) -> None:
        self._detach(routed)
        if not routed.is_unsubscribed:
            self._attach(routed)

    def on_slot_opened(self, slot: int) -> None:
        """Move the subscriptions of a slot to the partition that has opened here."""
        for routed in list(self._by_slot[slot]):
            self._move(routed)

    def on_closing(self, slot: int, partition: Partition) -> None:
        """Move subscriptions away from a closing partition, with the position of each client."""
        for routed in list(self._by_slot[slot]):
            if routed.partition is partition:
                push = partition.subscription_of(routed.sub)
                if push is not None and not routed.sub.queue:
                    routed.mailbox, routed.after = push.mailbox_id, list(push.after)
                self._move(routed)

    def on_slot_changed(self, slot: int) -> None:
        """Move the subscriptions of a slot that are not attached to its present leader."""
        link = self._view.link(self._view.leader(slot))
        for routed in list(self._by_slot[slot]):
            is_at_remote_leader = link is not None and routed.link is link
            if routed.partition is None and not is_at_remote_leader:
                self._move(routed)

    def on_link_up(self, link: PeerLink) -> None:
        """Attach the subscriptions that have waited for a link to this broker."""
        for routed in list(self._unattached):
            if self._view.leader(routed.slot) == link.node:
                self._attach(routed)

    def on_link_down(self, link: PeerLink) -> None:
        """Move the subscriptions that were served over a link that has closed."""
        for routed in [routed for routed in self._by_number.values() if routed.link is link]:
            self._move(routed)

    # --- Messages ---------------------------------------------------------------------------------

    def on_pushes(self, link: PeerLink, pushes: Iterable[peer.Pushed]) -> None:
        """Deliver the messages that another broker has pushed for local clients."""
        for pushed in pushes:
            routed = self._by_number.get(pushed.sub)
            if routed is None or routed.link is not link:
                continue  # Another broker serves the subscription now, and pushes this again.
            if pushed.over:  # That broker does not serve the slot any more.
                self._detach(routed)
                if not routed.is_unsubscribed:
                    self._attach_later(routed)
            else:
                self._on_push(routed, pushed)

    def _on_push(self, routed: RoutedSubscription, pushed: peer.Pushed) -> None:
        if routed.mailbox != pushed.mailbox:
            routed.mailbox, routed.after = pushed.mailbox, [0] * TIERS
        routed.after[pushed.tier] = pushed.msg_id
        routed.received_offset = pushed.offset
        if routed.is_unsubscribed:
            # The client does not get the message. The other broker learns that it was not flushed.
            return
        # The message first counts as never flushed, because `receive` can close the connection,
        # which reports `flushed_offset`. Its real offset is known only afterwards.
        routed.pending.append((_NEVER, pushed.offset))
        routed.client.receive(routed.sub, pushed.subject, b"", pushed.header, pushed.payload)
        if routed.pending:
            routed.pending[-1] = (routed.client.queued_offset(), pushed.offset)
        if not self._to_report:
            # This runs after the flush that `receive` has scheduled.
            self._hooks.call_soon(self._report_all)
        self._to_report[routed] = None

    def _report_all(self) -> None:
        to_report, self._to_report = self._to_report, {}
        for routed in to_report:
            self._report_flushed(routed)

    def _update_flushed(self, routed: RoutedSubscription) -> None:
        """Remove the messages that the client's socket has accepted from `pending`."""
        flushed = routed.client.flushed_offset()
        while routed.pending and routed.pending[0][0] <= flushed:
            routed.flushed_offset = routed.pending.popleft()[1]

    def _report_flushed(self, routed: RoutedSubscription) -> None:
        """Tell the other broker what the client's socket has accepted, if that has changed."""
        if routed.link is None:
            return
        before = routed.flushed_offset
        self._update_flushed(routed)
        if routed.is_unsubscribed:
            if not routed.pending:
                self._forget(routed)
            return
        is_ready = routed.client.is_ready()
        if routed.flushed_offset != before or is_ready != routed.was_ready:
            routed.was_ready = is_ready
            routed.link.send(
                "credits",
                peer.PushCredit(
                    sub=routed.number,
                    received=routed.received_offset,
                    flushed=routed.flushed_offset,
                    ready=is_ready,
                ),
            )

    def on_client_writable(self, client: Client) -> None:
        """Report that the socket of a client has accepted queued bytes."""
        for routed in list(self._by_client.get(client.id, ())):
            self._report_flushed(routed)

    def has_unflushed_messages(self, client: Client) -> bool:
        """Return whether messages of queue groups are not flushed to the client's socket yet."""
        flushed = client.flushed_offset()
        of_client = self._by_client.get(client.id, ())
        return any(
            routed.sub.queue and routed.pending and routed.pending[-1][0] > flushed
            for routed in of_client
        )

    def close(self) -> None:
        """Stop retrying, because the broker is stopping."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
