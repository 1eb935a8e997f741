"""Renews this broker's lease by promises of the others, while the meta service does not reply.

A broker whose heartbeats are late asks all others. One that has exactly the same view promises:
"for this time, I will not serve a shard that I take over from you". Once every broker that could
take over has promised (`Promises._needed`), the asking broker may serve until the first promise
ends.

As with heartbeats, the asking broker counts from its question, and the other one from the arrival.
So a promise ends later for its giver than for its receiver.
See docs/design/replication.md#promises.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from broker_node.cluster.replication.host import Session
from broker_node.cluster.view import PeerLink
from meta_service.api.data_brokers import data_brokers
from meta_service.api.shards import shards_in
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.features import PROMISES
from mq9.common.config.limits import CLOCK_RATES

# An election by logs can select a broker that has promised nothing. So it waits longer than this
# (`elections.COMPARE_WAIT_MS`).
PROMISE_S: Final = 1.8
QUESTIONS_PER_PROMISE: Final = 8


class Promises:
    """The promises that this broker has got, and those that it has given."""

    def __init__(self, session: Session, now_s: Callable[[], float]) -> None:
        self._session = session
        self._now_s = now_s
        # The version of the view. The meta service makes none at a low recorded feature level.
        self._version: meta.ViewVersion | None = None
        self._asked_s = -math.inf
        # For each needed broker and its incarnation: when the last question it answered was asked.
        self._received: dict[tuple[str, int], float] = {}
        self._given_until_s: dict[str, float] = {}

    @property
    def _length_s(self) -> float:
        return min(PROMISE_S, self._session.lease_s)

    def on_view_changed(self, known: meta.KnownView | None) -> None:
        """Adopt a new view. Call this before the shards learn of the change."""
        self._version = None
        if known is not None and known.config.feature_level >= PROMISES:
            self._version = known.version
        self._received = {each: self._received.get(each, -math.inf) for each in self._needed()}
        now_s = self._now_s()
        self._given_until_s = {
            name: until_s for name, until_s in self._given_until_s.items() if now_s < until_s
        }
        self._renew()

    def _needed(self) -> list[tuple[str, int]]:
        """Return the brokers whose promises renew the lease, with their incarnations.

        The holders of a shard could take it over. So could a broker that is being added to it,
        because this view may lack the change that has made it a holder. Any running data broker
        could have seen a change of the rights of users. All other brokers can do neither.
        """
        session = self._session
        own = (
            shard for shard in shards_in(session.slots.values()) if shard.primary == session.node
        )
        holders, joining = set[str](), set[str]()
        for shard in own:
            holders.update(shard.isr, shard.eligible)
            joining.update(shard.adding)
        if_running = joining | data_brokers(session.brokers.values(), session.slots.values())

        def is_needed(broker: meta.Broker) -> bool:
            is_running = broker.state != meta.FENCED
            return broker.id in holders or (is_running and broker.id in if_running)

        others = (broker for broker in session.brokers.values() if broker.id != session.node)
        return [(broker.id, broker.incarnation) for broker in others if is_needed(broker)]

    def tick(self, links: Mapping[str, PeerLink]) -> None:
        """Ask the other brokers for promises, if the renewal of the lease is late."""
        now_s = self._now_s()
        is_due = now_s >= self._asked_s + self._length_s / QUESTIONS_PER_PROMISE
        if self._version is None or not is_due or not self._session.is_renewal_late():
            return
        self._asked_s, version = now_s, self._version
        question = peer.Promise(
            asked_s=now_s, length_s=self._length_s, run=version.run, rev=version.rev
        )
        for link in links.values():
            link.send("promises", question)
        self._renew()

    def on_promises(self, link: PeerLink, messages: Iterable[peer.Promise]) -> None:
        """Process the questions and the promises of another broker."""
        sender, version = (link.node, link.incarnation), self._version
        for message in messages:
            if message.is_given:
                if sender in self._received:
                    self._received[sender] = max(self._received[sender], message.asked_s)
                    self._renew()
            elif version is not None and (message.run, message.rev) == (version.run, version.rev):
                # The factor allows for clocks that run at different rates.
                until_s = self._now_s() + message.length_s * CLOCK_RATES
                self._given_until_s[link.node] = max(until_s, self.given_until_s(link.node))
                link.send("promises", peer.Promise(asked_s=message.asked_s, is_given=True))

    def _renew(self) -> None:
        """Renew the lease from the oldest needed promise. If none is needed, asking is enough."""
        asked_s = min(self._received.values(), default=self._asked_s)
        self._session.on_promised(asked_s, self._length_s)

    def given_until_s(self, node: str) -> float:
        """Return until when this broker must not serve a shard that it takes over from `node`.

        An empty name stands for any broker.
        """
        if not node:
            return max(self._given_until_s.values(), default=-math.inf)
        return self._given_until_s.get(node, -math.inf)
