"""The commands about agents in a cluster: the clients of every broker see the agents of all
brokers.

DISCOVER sends requests to all brokers that lead slots, this one included, and merges their replies
(broker_node/registry/shard.py):

    WEIGH  counts the agents that have each word of the query, so that it has the same weight
           everywhere. At the same time, this broker computes the embedding of the query for all.
    RANK   returns the best agents of each broker. If a slot is moving, its next leader gets the
           request too.
    SHOW   returns the agents of the requested page, from the brokers that have them.

An agent is registered when REGISTER has its reply, so the next DISCOVER on any broker finds it. If
a broker does not reply in time, the reply to the client lacks its agents and contains
`"partial": true`. The merged ranking is kept for later pages, as on a single broker.

An agent belongs to the slot of its name. But REPORT and UNREGISTER can also name it by its mailbox.
Then the broker that receives the command does not know the agent. It sends FIND to all brokers, and
forwards the command to the leader of the agent's slot.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Final

from broker_node.base.callbacks import Done
from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from broker_node.cluster.discovery.fit import ClusterFit
from broker_node.cluster.discovery.owners import OwnerLookups
from broker_node.cluster.discovery.query import DiscoverQuery
from broker_node.cluster.discovery.responder import DiscoveryResponder, Replies
from broker_node.cluster.view import ClusterView, PeerLink
from broker_node.registry.clients import NOBODY, Registrant
from broker_node.registry.discovery import OnReply
from broker_node.registry.fit.by_discover import fit_in_order
from broker_node.registry.fit.query import Fit, FitQuery, OnFit
from broker_node.registry.paging import RankingCache
from broker_node.registry.registry import Registry
from broker_node.registry.requests import parse_agent, parse_discover
from broker_node.registry.shard import AgentRef
from broker_node.registry.visibility import PUBLIC, Visibility
from broker_node.storage.layout import slot_of
from meta_service.api.v1 import peer_pb2 as wire
from mq9.common.base.clock import Clock
from mq9.common.config.limits import DISCOVER_GATHER_S
from mq9.errors import Mq9Error, NotFound, error, from_reply

RETRY_S: Final = 0.05  # before RANK is repeated for slots that no broker has covered
QUERIES_MAX: Final = 1000  # concurrent DISCOVERs of this broker's clients

OnDiscovered = Callable[[wire.Discovered | None], None]


@holds(for_requests="_in_flight _retries queries_in_progress")
class DiscoveryCoordinator:
    """Replaces the registry for the commands of clients, and has the same methods for them."""

    def __init__(
        self, registry: Registry, view: ClusterView, clock: Clock, hooks: LoopHooks
    ) -> None:
        self.registry = registry
        self.register = registry.register  # only the leader of the agent's slot gets this command
        self.view = view
        self.clock = clock
        self.hooks = hooks
        self.rankings: RankingCache[AgentRef] = RankingCache()
        self.responder = DiscoveryResponder(registry, view.may_serve)
        self._owners = OwnerLookups(view, hooks, self.request_from_all)
        self.find_mailbox_owner = self._owners.find
        self.queries_in_progress = 0
        self.is_closed = False
        self._numbers = count(1)
        # By the number of a request: the broker that has it, and the callback for its reply.
        self._in_flight: dict[int, tuple[str, OnDiscovered]] = {}
        self._retries: deque[Callable[[], None]] = deque()

    # --- Commands of clients ----------------------------------------------------------------------

    def report(self, payload: bytes, done: Done, *, client: Registrant = NOBODY) -> None:
        try:
            self.registry.report(payload, done, client=client)
        except NotFound as failure:
            self._change_by_mailbox(wire.Discover.REPORT, payload, done, failure)

    def unregister(self, payload: bytes, done: Done, *, client: Registrant = NOBODY) -> None:
        try:
            self.registry.unregister(payload, done, client=client)
        except NotFound as failure:
            self._change_by_mailbox(wire.Discover.UNREGISTER, payload, done, failure)

    def discover(
        self,
        payload: bytes,
        owner: int,
        done: OnReply,
        account: str = "",
        visibility: Visibility = PUBLIC,
    ) -> None:
        params = parse_discover(payload, visibility)
        self._check_load()
        DiscoverQuery(
            self, payload, params, owner, done, account or f"#{self.view.node}.{owner}"
        ).begin()

    def fit(self, query: FitQuery, done: OnFit) -> None:
        try:
            self._check_load()
        except Mq9Error as failure:
            done(failure, Fit())
            return
        query = self.registry.with_settings(query)
        if query.min_confidence == 0:
            fit_in_order(self.discover, query, done)
        else:
            ClusterFit(self, query, done).begin()

    def _change_by_mailbox(
        self, kind: wire.Discover.Kind, payload: bytes, done: Done, not_found: NotFound
    ) -> None:
        """Process a REPORT or UNREGISTER of an unknown agent.

        Named by its mailbox, it can be anywhere.
        """
        body = parse_agent(payload, name_only=True)
        if body.has_name:
            raise not_found

        def on_found(replies: Replies) -> None:
            agents = [
                (reply.orders[0], reply.names[0])
                for reply in replies
                if reply is not None and reply.names
            ]
            if agents:
                # Among agents with the same mailbox, the newest is meant, as on a single broker.
                _, name = max(agents)
                change = wire.Discover(kind=kind, body=payload, names=[name])
                self.request_all([(self.leader_of(name), change)], self.deadline_s(), on_changed)
            elif all(reply is not None and not reply.error for reply in replies):
                done(not_found)
            else:
                done(
                    error(
                        "UNAVAILABLE",
                        reason="not every broker replied whether it knows this mailbox",
                    )
                )

        def on_changed(replies: Replies) -> None:
            reply = replies[0]
            if reply is None:
                done(error("UNAVAILABLE", reason="the broker of this agent did not reply"))
            else:
                done(from_reply(reply.error, reply.text) if reply.error else None)

        self.request_from_all(wire.Discover(kind=wire.Discover.FIND, names=[body.name]), on_found)

    def _check_load(self) -> None:
        if self.queries_in_progress >= QUERIES_MAX:
            raise error("LIMIT_EXCEEDED", reason=f"{QUERIES_MAX} queries are waiting")

    # --- Requests to other brokers ----------------------------------------------------------------

    def nodes(self) -> list[str]:
        """Return all brokers that lead slots, and this one."""
        return sorted({self.view.node, *self.view.leaders().values()})

    def leader_of(self, name: str) -> str:
        """Return the broker that leads the slot of an agent; empty if none does."""
        return self.view.leader(self.slot_of(name))

    def slot_of(self, name: str) -> int:
        return slot_of(name.encode(), self.view.slots)

    def deadline_s(self) -> float:
        """Return the time until which replies to requests that are sent now are used."""
        return self.clock.monotonic_s() + DISCOVER_GATHER_S

    def request_from_all(self, request: wire.Discover, done: Callable[[Replies], None]) -> None:
        """Send the same request to all brokers."""
        self.request_all([(node, request) for node in self.nodes()], self.deadline_s(), done)

    def request_all(
        self,
        requests: Sequence[tuple[str, wire.Discover]],
        deadline_s: float,
        done: Callable[[Replies], None],
    ) -> None:
        """Send a request to each of these brokers. `done` gets the replies in the same order."""
        replies: list[wire.Discovered | None] = [None] * len(requests)
        missing = len(requests)
        timer: Cancellable | None = None

        def on_reply(index: int, reply: wire.Discovered | None) -> None:
            nonlocal missing
            replies[index] = reply
            missing -= 1
            if not missing:
                if timer is not None:
                    timer.cancel()
                done(replies)

        def on_timeout() -> None:
            for number in numbers:
                self._on_reply(number, None)

        numbers = [
            self._send(node, request, partial(on_reply, index))
            for index, (node, request) in enumerate(requests)
        ]
        if not requests:
            done(replies)
        elif missing:
            timer = self.hooks.call_later(
                max(0.0, deadline_s - self.clock.monotonic_s()), on_timeout
            )

    def _send(self, node: str, request: wire.Discover, on_reply: OnDiscovered) -> int:
        number = next(self._numbers)
        numbered = wire.Discover()
        numbered.CopyFrom(request)
        numbered.request = number
        self._in_flight[number] = (node, on_reply)
        if node == self.view.node:
            self.responder.process(numbered, partial(self._on_reply, number))
            return number
        link = self.view.link(node) if not self.is_closed else None
        if link is None:
            self._on_reply(number, None)
        else:
            link.send("discovers", numbered)
        return number

    def retry_later(self, retry: Callable[[], None]) -> None:
        """Call `retry` after RETRY_S, or when this broker stops."""
        self._retries.append(retry)
        self.hooks.call_later(RETRY_S, self._run_oldest_retry)

    def _run_oldest_retry(self) -> None:
        if self._retries:  # `close` may have run it already.
            retry = self._retries.popleft()
            retry()

    def _on_reply(self, number: int, reply: wire.Discovered | None) -> None:
        waiting = self._in_flight.pop(number, None)
        if waiting is not None:
            _, on_reply = waiting
            on_reply(reply)

    # --- Events of the links ----------------------------------------------------------------------

    def on_requests(self, link: PeerLink, requests: Iterable[wire.Discover]) -> None:
        """Answer the requests of another broker about the agents of this one."""
        for request in requests:
            self.responder.process(request, lambda reply: link.send("discovered", reply))

    def on_replies(self, link: PeerLink, replies: Iterable[wire.Discovered]) -> None:
        """Accept the replies of another broker, but only to requests that were sent to it."""
        for reply in replies:
            asked_node, _ = self._in_flight.get(reply.request, ("", None))
            if asked_node == link.node:
                self._on_reply(reply.request, reply)

    def on_link_down(self, link: PeerLink) -> None:
        """End the requests of a closed link, which will get no reply."""
        lost = [number for number, (node, _) in self._in_flight.items() if node == link.node]
        for number in lost:
            self._on_reply(number, None)

    def close(self) -> None:
        """Reply to all clients with what is known. The registry is closed before."""
        self.is_closed = True
        self._owners.flush()
        for number in list(self._in_flight):
            self._on_reply(number, None)
        while self._retries:
            self._run_oldest_retry()
