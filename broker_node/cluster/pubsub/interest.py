"""Core NATS messages for other brokers, and the subscriptions of their clients (their interest).

Each broker sends the subscriptions of its own clients to every other broker, over the link that it opened:
all of them when the link opens, then the changes. It never forwards what it received. A message from another
broker is delivered to local subscribers only. So nothing travels in a circle.

A change is sent before every later message. Therefore a broker that receives a request also knows the reply
subject to which the client subscribed before.

While a link is congested, changes wait in `Peer.pending_updates`, one for each subject. Messages do not wait
and are dropped, because core NATS delivers at most once.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, cast

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.base.subjects import COMMAND_PREFIX
from broker_node.cluster.view import PeerLink
from broker_node.pubsub.sublist import Match, Sublist, Subscription
from mq9.v1 import peer_pb2 as wire

REMOVED_PER_TURN: Final = 1000  # takes 2 ms
CONGESTED_RETRY_S: Final = 0.02

Key = tuple[bytes, bytes]  # subject, and queue group or nothing


@dataclass(slots=True, eq=False)
class Peer:
    """Another broker."""

    # the open link to it: carries the interest and the messages from here
    link: PeerLink | None = None
    source: PeerLink | None = None  # the link that it opened, and that `remote_interest` arrived on
    remote_interest: dict[Key, RemoteSub] = field(default_factory=dict)
    # changed here since; the count that the peer knows
    pending_updates: dict[Key, int] = field(default_factory=dict)

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        """Never called: `Interest.forward` sends each message once for all subscriptions of a peer."""


class RemoteSub(Subscription):
    """All subscriptions of one broker to a subject.

    `count` is the number of members of the queue group, or 1 for plain subscriptions.
    """

    __slots__ = ("count", "peer")

    def __init__(self, peer: Peer, subject: bytes, queue: bytes, count: int) -> None:
        super().__init__(peer, subject, queue, b"")
        self.peer = peer
        self.count = count  # 0: ended, and soon removed from the tree


@holds(for_sockets="_local")
class Interest:
    """The interest of all other brokers."""

    def __init__(
        self,
        deliver: Callable[[wire.CoreMessage], None],
        hooks: LoopHooks,
        random_unit: Callable[[], float] = random.random,
    ) -> None:
        """`deliver` gets messages for local subscribers. `random_unit` returns numbers in [0, 1)."""
        self._deliver = deliver
        self._hooks = hooks
        self._random = random_unit
        self._local: dict[Key, int] = {}
        self._peers: dict[str, Peer] = {}
        self._remote = Sublist()
        self._ended: list[RemoteSub] = []  # still in the tree
        self._is_update_scheduled = False  # for the end of this turn of the event loop
        self._is_retry_scheduled = False  # for a time when a congested link may have room
        self.match = self._remote.match
        self.messages_in = 0
        self.messages_out = 0
        self.messages_dropped = 0
        self.interests_in = 0
        self.interests_out = 0

    def watch(self, on_change: Callable[[bytes], None]) -> None:
        """`on_change` gets the subject of each subscription that begins or ends on another broker."""
        self._remote.on_change = on_change

    # --- Links --------------------------------------------------------------------------------------------------

    def on_link_up(self, link: PeerLink) -> None:
        """This broker opened a link: send all subscriptions of its clients."""
        peer = self._peers.setdefault(link.node, Peer())
        peer.link = link
        peer.pending_updates = dict.fromkeys(self._local, 0)
        link.send("interests", wire.Interest(first=True))
        self._send_updates(peer, link)

    def on_link_down(self, link: PeerLink) -> None:
        """A link closed: without the own link nothing can be sent, without the other nothing is known."""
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

    # --- Subscriptions here -------------------------------------------------------------------------------------

    def on_local_change(self, subject: bytes, queue: bytes, delta: int) -> None:
        """A client of this broker subscribed (1) or unsubscribed (-1)."""
        if subject.startswith(COMMAND_PREFIX):  # commands are forwarded in another way
            return
        key = (subject, queue)
        before = self._local.get(key, 0)
        now = before + delta
        if now:
            self._local[key] = now
        else:
            del self._local[key]
        # only for queue groups does the number of subscriptions matter
        if before and now and not queue:
            return
        for peer in self._peers.values():
            if peer.link is None:
                continue
            # the change was undone before it was sent
            if peer.pending_updates.setdefault(key, before) == now:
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

    def _send_updates(self, peer: Peer, link: PeerLink) -> bool:
        """Send changes to a peer. False: the link is congested, and the rest is sent later."""
        updates = peer.pending_updates
        while updates:
            if link.is_congested:
                if not self._is_retry_scheduled:
                    self._is_retry_scheduled = True
                    self._hooks.call_later(CONGESTED_RETRY_S, self._on_retry_due)
                return False
            (subject, queue), _ = updates.popitem()
            count = self._local.get((subject, queue), 0)
            self.interests_out += 1
            link.send(
                "interests",
                wire.Interest(
                    subject=subject, queue=queue, count=count if queue else min(count, 1)
                ),
            )
        return True

    # --- Subscriptions on other brokers -------------------------------------------------------------------------

    def on_interests(self, link: PeerLink, interests: Iterable[wire.Interest]) -> None:
        """The interest of another broker has changed. Messages on its older links are ignored."""
        peer = self._peers.setdefault(link.node, Peer())
        for interest in interests:
            self.interests_in += 1
            if interest.first:
                self._forget(peer)
                peer.source = link
            if peer.source is link and interest.subject:
                self._on_interest(peer, interest)

    def _on_interest(self, peer: Peer, interest: wire.Interest) -> None:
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

    def _forget(self, peer: Peer) -> None:
        """End the whole interest of a peer.

        No message is sent for it any more. The tree is cleared in steps: it may contain many subscriptions,
        and the broker has other work when a peer disappears.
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
        for sub in self._ended[-REMOVED_PER_TURN:]:
            self._remote.remove(sub)
        del self._ended[-REMOVED_PER_TURN:]
        if self._ended:
            self._hooks.call_soon(self._remove_ended)

    # --- Messages -----------------------------------------------------------------------------------------------

    def forward(self, found: Match, served: Iterable[bytes], message: wire.CoreMessage) -> int:
        """Send a message once to each broker that has subscribers for it.

        `found` is the result of `match`. In the queue groups of `served`, a local member has received the
        message. Returns the number of brokers with plain subscriptions, plus the number of queue groups.
        """
        plain = {
            sub.peer
            for sub in cast("tuple[RemoteSub, ...]", found.plain)
            if sub.count and sub.peer.link is not None
        }
        queues: dict[Peer, list[bytes]] = {}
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
            special = wire.CoreMessage(queues=names)
            special.MergeFrom(message)
            special.plain = peer in plain
            self._send(peer, special)
        return count

    def _choose(self, members: tuple[RemoteSub, ...]) -> Peer | None:
        """A random broker for a queue group. Every member in the cluster has the same chance."""
        alive = [sub for sub in members if sub.peer.link is not None and sub.count]
        if not alive:
            return None
        number = int(self._random() * sum(sub.count for sub in alive))
        for sub in alive:
            number -= sub.count
            if number < 0:
                return sub.peer
        raise AssertionError("random_unit returned a number that is not below 1")

    def _send(self, peer: Peer, message: wire.CoreMessage) -> None:
        link = peer.link
        assert link is not None
        # Updates first: a subscriber may reply at once, and its broker must know the reply subject by then.
        if (peer.pending_updates and not self._send_updates(peer, link)) or link.is_congested:
            self.messages_dropped += 1
        else:
            self.messages_out += 1
            link.send("messages", message)

    def on_messages(self, link: PeerLink, messages: Iterable[wire.CoreMessage]) -> None:
        """Another broker sent messages for clients of this one. It has chosen the queue groups."""
        for message in messages:
            self.messages_in += 1
            self._deliver(message)

    def stats(self) -> dict[str, int]:
        """For monitoring."""
        return {
            "peers": sum(peer.link is not None for peer in self._peers.values()),
            "remote_subscriptions": sum(len(peer.remote_interest) for peer in self._peers.values()),
            "in_msgs": self.messages_in,
            "out_msgs": self.messages_out,
            "dropped_msgs": self.messages_dropped,
            "in_interests": self.interests_in,
            "out_interests": self.interests_out,
        }
