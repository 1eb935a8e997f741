"""Finds the agents of a cluster that fit a description.

There is no partial answer, because the best agent can be in any slot. The query asks for the
missing slots until the replies cover all of them, or fails at its deadline.
"""

from typing import TYPE_CHECKING
from zlib import crc32

import msgspec

from broker_node.cluster.discovery.responder import unpack_slots
from broker_node.registry.fit.query import (
    KEYWORD,
    SEMANTIC,
    BrokerMatches,
    Fit,
    FitQuery,
    Match,
    OnFit,
)
from broker_node.registry.fit.verdicts import decide
from meta_service.api.v1 import peer_pb2 as wire
from mq9.errors import Mq9Error, error, from_reply

if TYPE_CHECKING:
    from broker_node.cluster.discovery.coordinator import DiscoveryCoordinator
    from broker_node.cluster.discovery.responder import Replies


class ClusterFit:
    """One query. One broker embeds the description, and all others get its vector."""

    def __init__(self, coordinator: DiscoveryCoordinator, query: FitQuery, done: OnFit) -> None:
        self._coordinator = coordinator
        self._query = query
        self._done = done
        self._request = wire.Discover(
            kind=wire.Discover.FIT, body=msgspec.msgpack.encode(query), mode=SEMANTIC
        )
        self._matches: list[Match] = []
        self._is_unreadable = False
        self._missing_slots = set(range(coordinator.view.slots))
        self._failure: Mq9Error | None = None
        self._deadline_s = coordinator.deadline_s()

    def begin(self) -> None:
        self._coordinator.queries_in_progress += 1
        self._ask()

    def _ask(self) -> None:
        coordinator = self._coordinator
        if coordinator.is_closed or coordinator.clock.monotonic_s() >= self._deadline_s:
            failure = self._failure or error(
                "UNAVAILABLE", reason="the agents of some brokers are out of reach, retry"
            )
            self._finish(failure, Fit())
            return
        nodes = sorted(
            {
                node
                for slot, node in coordinator.view.leaders().items()
                if slot in self._missing_slots
            }
        )
        needs_embedding = self._request.mode != KEYWORD and not self._request.vectors
        if nodes and needs_embedding:
            # The same description always goes to the same broker, which has its vector cached.
            nodes = [nodes[crc32(self._query.text.encode()) % len(nodes)]]
        coordinator.request_all(
            [(node, self._request) for node in nodes], self._deadline_s, self._on_replies
        )

    def _on_replies(self, replies: Replies) -> None:
        missing_before = len(self._missing_slots)
        shares = []
        for reply in replies:
            if reply is not None and reply.error:
                self._failure = from_reply(reply.error, reply.text)
            elif reply is not None and reply.items:
                share = msgspec.msgpack.decode(reply.items[0], type=BrokerMatches)
                shares.append((share, unpack_slots(reply.slots)))
        is_new_mode = self._request.mode != KEYWORD and any(
            share.mode == KEYWORD for share, _ in shares
        )
        if is_new_mode:
            # One broker has no working model. Scores of different modes cannot be compared, so
            # the query starts again with keywords.
            self._request.mode = KEYWORD
            self._matches.clear()
            self._missing_slots = set(range(self._coordinator.view.slots))
        for share, slots in shares:
            self._add(share, slots)
        if not self._missing_slots:
            whole = BrokerMatches(
                self._matches, self._request.mode, is_unreadable=self._is_unreadable
            )
            self._finish(None, decide(self._query, whole))
        elif is_new_mode or len(self._missing_slots) < missing_before:
            self._ask()
        else:
            self._coordinator.retry_later(self._ask)

    def _add(self, share: BrokerMatches, slots: frozenset[int]) -> None:
        """Take a broker's matches in the slots that it has led during its whole search."""
        if share.matches and share.mode != self._request.mode:
            return
        self._matches += [
            each
            for each in share.matches
            if self._coordinator.slot_of(each.candidate.name) in slots
        ]
        self._missing_slots -= slots
        self._is_unreadable |= share.is_unreadable
        if share.vectors is not None:
            self._request.space, self._request.vectors = share.vectors.space, share.vectors.data

    def _finish(self, failure: Mq9Error | None, fit: Fit) -> None:
        self._coordinator.queries_in_progress -= 1
        self._done(failure, fit)
