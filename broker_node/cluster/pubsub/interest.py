"""Exchanges subscriptions (the interest) with other brokers, and core NATS messages for them.

Each broker sends the subscriptions of its own clients to every other broker, over the link that it
opened: all of them when the link opens, then the changes. It never forwards what it has received,
and delivers a message from another broker only to local subscribers. So no message circles.

A change is sent before every later message. Therefore a broker that receives a request also knows
the reply subject to which the client has subscribed before.

While a link is congested, changes wait in `InterestPeer.pending_updates`, one for each subject.
Messages do not wait, but are dropped, because core NATS delivers at most once.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, cast

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.base.subjects import COMMAND_PREFIX
from broker_node.cluster.view import PeerLink
from broker_node.pubsub.sublist import Match, Sublist, Subscription
from meta_service.api.v1 import peer_pb2 as wire
from mq9.common.config.bounds import internal_bound

REMOVED_PER_SLICE: Final = internal_bound("cluster.interest.removed_per_slice", 1000)  # takes 2 ms
CONGESTED_RETRY_S: Final = 0.02

Key = tuple[bytes, bytes]  # the subject, and the queue group (empty for plain subscriptions)


@dataclass(slots=True, eq=False)
class InterestPeer:
    """Another broker: its interest, and what it does not know yet of this broker's interest."""

    # The link that this broker has opened. It carries the interest and the messages from here.
    link: PeerLink | None = None
    source: PeerLink | None = None  # the link that it opened, and that `remote_interest` arrived on
    remote_interest: dict[Key, RemoteSub] = field(default_factory=dict)
    # The keys whose local count has changed, each with the count that the peer still knows.
    pending_updates: dict[Key, int] = field(default_factory=dict)

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        """Never called: `InterestExchange.forward` sends a message once for each peer."""


class RemoteSub(Subscription):
    """All subscriptions of one broker to a subject.

    `count` is the number of members of the queue group, or 1 for plain subscriptions.
    """

    __slots__ = ("count", "peer")

    def __init__(self, peer: InterestPeer, subject: bytes, queue: bytes, count: int) -> None:
        super().__init__(peer, subject, queue, b"")
        self.peer = peer
        self.count = count  # 0: ended, and soon removed from the tree


@holds(for_sockets="_local")
class InterestExchange:
    """Tracks the interest of all other brokers, and tells them that of this broker."""

    def __init__(
        self,
        deliver: Callable[[wire.CoreMessage], None],
        hooks: LoopHooks,
        random_unit: Callable[[], float] = random.random,
    ) -> None:
        """`deliver` gets messages for local subscribers. `random_unit` returns from [0, 1)."""
        self._deliver = deliver
        self._hooks = hooks
        self._random = random_unit
        self._local: dict[Key, int] = {}  # the number of local subscriptions
        self._peers: dict[str, InterestPeer] = {}
        self._remote = Sublist()
        self._ended: list[RemoteSub] = []  # still in `_remote`: see `_forget`
        self._is_update_scheduled = False  # for the end of this iteration of the event loop
        self._is_retry_scheduled = False  # for a time when a congested link may have capacity
        self.match = self._remote.match
        self.messages_in = 0
        self.messages_out = 0
        self.messages_dropped = 0
        self.interests_in = 0
        self.interests_out = 0

    def watch(self, on_change: Callable[[bytes], None]) -> None:
        """Call `on_change` with the subject of each remote subscription that begins or ends."""
        self._remote.on_change = on_change

    # --- Links ------------------------------------------------------------------------------------

    def on_link_up(self, link: PeerLink) -> None:
        """Send all local subscriptions over a link that this broker has opened."""
        peer = self._peers.setdefault(link.node, InterestPeer())
        peer.link = link
        peer.pending_updates = dict.fromkeys(self._local, 0)
        link.send("interests", wire.Interest(first=True))
        self._send_updates(peer, link)

    def on_link_down(self, link: PeerLink) -> None:
        """Stop sending if this broker had opened the link; otherwise drop the peer's interest."""
        peer = self._peers.get(link.node)
        if peer is None:
            return
        if peer.link is link:
            peer.link = None
            peer.pending_updates = {}
        elif peer.source is link:
            peer.source = None
            self._forget(peer)
        if peer.link is None and peer.source is None:
            del self._peers[link.node]

    # --- Subscriptions here -----------------------------------------------------------------------

    def on_local_change(self, subject: bytes, queue: bytes, delta: int) -> None:
        """Count a local subscription that begins (`delta` is 1) or ends (-1)."""
        if subject.startswith(COMMAND_PREFIX):  # Commands are forwarded by ../routing/.
            return
        key = (subject, queue)
        old_count = self._local.get(key, 0)
        new_count = old_count + delta
        if new_count:
            self._local[key] = new_count
        else:
            del self._local[key]
        # Of plain subscriptions, the other brokers must know only whether there are any.
        if old_count and new_count and not queue:
            return
        for peer in self._peers.values():
            if peer.link is None:
                continue
            known_count = peer.pending_updates.setdefault(key, old_count)
            if known_count == new_count:  # The change was undone before it was sent.
                del peer.pending_updates[key]
            elif not self._is_update_scheduled:
                self._is_update_scheduled = True
                self._hooks.call_soon(self._on_updates_due)

    def _on_updates_due(self) -> None:
        self._is_update_scheduled = False
        self.send_updates()

    def _on_retry_due(self) -> None:
        self._is_retry_scheduled = False
        self.send_updates()

    def send_updates(self) -> None:
        """Send the changes that the other brokers do not know yet."""
        for peer in self._peers.values():
            if peer.link is not None and peer.pending_updates:
                self._send_updates(peer, peer.link)

    def _send_updates(self, peer: InterestPeer, link: PeerLink) -> bool:
        """Send changes to a peer. Return False if the link is congested, and the rest must wait."""
        updates = peer.pending_updates
        while updates:
            if link.is_congested:
                if not self._is_retry_scheduled:
                    self._is_retry_scheduled = True
                    self._hooks.call_later(CONGESTED_RETRY_S, self._on_retry_due)
                return False
            (subject, queue), _ = updates.popitem()
            count = self._local.get((subject, queue), 0)
            if not queue:
                count = min(count, 1)
            self.interests_out += 1
            link.send("interests", wire.Interest(subject=subject, queue=queue, count=count))
        return True

    # --- Subscriptions on other brokers -----------------------------------------------------------

    def on_interests(self, link: PeerLink, interests: Iterable[wire.Interest]) -> None:
        """Apply changes of another broker's interest, and ignore those from its older links."""
        peer = self._peers.setdefault(link.node, InterestPeer())
        for interest in interests:
            self.interests_in += 1
            if interest.first:  # A new link begins, and repeats the whole interest.
                self._forget(peer)
                peer.source = link
            if peer.source is link and interest.subject:
                self._on_interest(peer, interest)

    def _on_interest(self, peer: InterestPeer, interest: wire.Interest) -> None:
        key = (interest.subject, interest.queue)
        known = peer.remote_interest.get(key)
        if known is None:
            if interest.count:
                peer.remote_interest[key] = sub = RemoteSub(peer, *key, interest.count)
                self._remote.add(sub)
        elif interest.count:
            known.count = interest.count
        else:
            del peer.remote_interest[key]
            self._remote.remove(known)

    def _forget(self, peer: InterestPeer) -> None:
        """End the whole interest of a peer.

        No message is sent for it any more. The tree is cleared in steps: it may contain many
        subscriptions, and the broker has other work when a peer disappears.
        """
        if not peer.remote_interest:
            return
        if not self._ended:
            self._hooks.call_soon(self._remove_ended)
        for sub in peer.remote_interest.values():
            sub.count = 0
        self._ended += peer.remote_interest.values()
        peer.remote_interest = {}

    def _remove_ended(self) -> None:
        for sub in self._ended[-REMOVED_PER_SLICE:]:
            self._remote.remove(sub)
        del self._ended[-REMOVED_PER_SLICE:]
        if self._ended:
            self._hooks.call_soon(self._remove_ended)

    # --- Messages ---------------------------------------------------------------------------------

    def forward(self, found: Match, served: Iterable[bytes], message: wire.CoreMessage) -> int:
        """Send a message once to each broker that has subscribers for it.

        `found` is the result of `match`. In the queue groups of `served`, a local member has
        received the message. Returns the number of brokers with plain subscriptions, plus the
        number of queue groups that get the message on another broker.
        """
        plain = {
            sub.peer
            for sub in cast("tuple[RemoteSub, ...]", found.plain)
            if sub.count and sub.peer.link is not None
        }
        queues: dict[InterestPeer, list[bytes]] = {}
        count = len(plain)
        for members in cast("tuple[tuple[RemoteSub, ...], ...]", found.queues):
            queue = members[0].queue
            if queue in served:
                continue
            peer = self._choose(members)
            if peer is not None:
                queues.setdefault(peer, []).append(queue)
                count += 1
        message.plain = True
        for peer in plain:
            if peer not in queues:
                self._send(peer, message)
        for peer, names in queues.items():
            # This broker gets its own copy, which names the queue groups that it must serve.
            for_groups = wire.CoreMessage(queues=names)
            for_groups.MergeFrom(message)
            for_groups.plain = peer in plain
            self._send(peer, for_groups)
        return count

    def _choose(self, members: tuple[RemoteSub, ...]) -> InterestPeer | None:
        """Choose a broker for a queue group, so that every remote member has the same chance."""
        alive = [sub for sub in members if sub.peer.link is not None and sub.count]
        if not alive:
            return None
        number = int(self._random() * sum(sub.count for sub in alive))
        for sub in alive:
            number -= sub.count
            if number < 0:
                return sub.peer
        raise AssertionError("random_unit returned a number that is not below 1")

    def _send(self, peer: InterestPeer, message: wire.CoreMessage) -> None:
        link = peer.link
        assert link is not None
        # Updates go first: a subscriber may reply at once, and its broker must know the reply
        # subject by then.
        has_unsent_updates = peer.pending_updates and not self._send_updates(peer, link)
        if has_unsent_updates or link.is_congested:
            self.messages_dropped += 1
        else:
            self.messages_out += 1
            link.send("messages", message)

    def on_messages(self, link: PeerLink, messages: Iterable[wire.CoreMessage]) -> None:
        """Deliver messages to local clients. The sending broker has chosen the queue groups."""
        for message in messages:
            self.messages_in += 1
            self._deliver(message)

    def stats(self) -> dict[str, int]:
        """Return the counters for monitoring."""
        return {
            "peers": sum(peer.link is not None for peer in self._peers.values()),
            "remote_subscriptions": sum(len(peer.remote_interest) for peer in self._peers.values()),
            "in_msgs": self.messages_in,
            "out_msgs": self.messages_out,
            "dropped_msgs": self.messages_dropped,
            "in_interests": self.interests_in,
            "out_interests": self.interests_out,
        }
