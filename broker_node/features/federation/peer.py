"""One other cluster as this broker sees it: the way there, and the queues of all partitions that wait for their turn."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Final, Protocol

import msgspec

from broker_node.core import LoopHooks, holds
from broker_node.features.federation.link import FederationLink
from broker_node.features.federation.wire import Answered, Call
from mq9.errors import Mq9Error, error
from mq9.limits import PARCELS_BYTES_MAX, PEER_CALL_BYTES, PEER_CALLS_BYTES_MAX
from mq9.peer_status import PeerStatus
from mq9.shares import Shares, TurnQueue

log = logging.getLogger("mq9.peers")

_BATCHES_PER_TURN: Final = 8  # of the event loop; a large one counts as several


class Backlog(Protocol):
    """The messages for one mailbox of the peer (outbox.py)."""

    oldest_ms: int  # when the first one was sent
    obstacle: str  # why they must wait, although there is a link

    @property
    def messages(self) -> int: ...

    def on_turn(self) -> None:
        """Pass the next batch to `Peer.send_batch`."""


@holds(for_requests="_batches_bytes", for_clients="_calls")
class Peer:
    """Sends calls over a link of this broker, or else through another broker that has one."""

    def __init__(self, name: str, bytes_max: int, problem: str, hooks: LoopHooks) -> None:
        self.name = name
        self.links: list[FederationLink] = []
        self.relay: Callable[[Call, Answered], None] | None = None
        self.outbox = Shares(bytes_max)  # bytes
        self.backlogs: set[Backlog] = set()
        self.marks_bytes = 0  # of its streams to this broker
        self.counts = PeerStatus(name)  # only the counters and the release
        self.problem = problem  # why there is no link
        self._turns: TurnQueue[Backlog] = TurnQueue()
        self._in_turns: set[Backlog] = set()
        self._batches_bytes = 0  # on their way
        self._calls = Shares(PEER_CALLS_BYTES_MAX)
        self._hooks = hooks
        self._given = 0  # turns in this turn of the event loop

    @property
    def is_connected(self) -> bool:
        return bool(self.links) or self.relay is not None

    def add_link(self, link: FederationLink, release: str) -> None:
        """Use a new link, whichever side has dialed."""
        if not self.links:
            log.info("connected to the peer %s", self.name)
        self.links.append(link)
        self.problem = ""
        self.counts.release = release
        self.pump()

    def report(self, problem: str) -> None:
        """Record why there is no link. The log gets each problem once."""
        if problem != self.problem and not self.links:
            log.warning("no link to the peer %s: %s", self.name, problem)
        self.problem = problem

    def status(self, now_ms: int) -> PeerStatus:
        """The state on this broker."""
        oldest_ms = min(map(attrgetter("oldest_ms"), self.backlogs), default=now_ms)
        return msgspec.structs.replace(
            self.counts,
            connected=self.is_connected,
            links=len(self.links),
            waiting_messages=sum(map(attrgetter("messages"), self.backlogs)),
            waiting_bytes=self.outbox.used,
            oldest_s=max(now_ms - oldest_ms, 0) / 1000,
            problem=next(filter(None, map(attrgetter("obstacle"), self.backlogs)), "")
            if self.is_connected
            else self.problem,
        )

    # --- Calls ----------------------------------------------------------------------------------------------------

    def call(self, call: Call, done: Answered, *, may_relay: bool = True) -> None:
        """Send a call to the peer. `done` gets UNAVAILABLE if there is no way to it."""
        if self.links:
            # another one may be broken, and not closed yet
            max(self.links, key=attrgetter("heard_s")).call(call, done)
        elif self.relay is not None and may_relay:
            self.relay(call, done)
        else:
            done(error("UNAVAILABLE", reason=f"there is no link to the cluster {self.name}"), b"")

    def call_for(self, account: str, call: Call, done: Answered) -> None:
        """Send a call for a client, unless its user has used up its share of open calls."""
        size = len(call.header) + len(call.body) + PEER_CALL_BYTES
        if not self._calls.has_room(account, size):
            done(
                error(
                    "UNAVAILABLE",
                    reason=f"too many requests wait for the cluster {self.name}, retry",
                ),
                b"",
            )
            return

        def on_answer(failure: Mq9Error | None, body: bytes) -> None:
            self._calls.add(account, -size)
            done(failure, body)

        self._calls.add(account, size)
        self.call(call, on_answer)

    # --- Batches --------------------------------------------------------------------------------------------------

    def wait_for_turn(self, backlog: Backlog, account: str) -> None:
        """Queue a backlog for its turn.

        It gets the turn when there is a way to the peer, and room on that way. Users alternate.
        """
        if backlog not in self._in_turns:
            self._in_turns.add(backlog)
            self._turns.add(account, backlog)
        self.pump()

    def drop_ended(self) -> None:
        """Drop ended backlogs from the turns, if they outnumber the others.

        Without a link, no turn removes the backlogs that have expired, or whose partition has
        closed.
        """
        if len(self._in_turns) > 2 * len(self.backlogs):
            self._in_turns &= self.backlogs
            self._turns = TurnQueue()
            for backlog in self._in_turns:
                self._turns.add("", backlog)

    def pump(self) -> None:
        """Give turns while there is room."""
        while (
            self._turns
            and self.is_connected
            and self._batches_bytes < PARCELS_BYTES_MAX
            and self._given < _BATCHES_PER_TURN
        ):
            if not self._given:
                self._hooks.call_soon(self._on_next_turn)
            self._given += 1
            backlog = self._turns.take()
            self._in_turns.discard(backlog)
            backlog.on_turn()

    def _on_next_turn(self) -> None:
        self._given = 0
        self.pump()

    def send_batch(self, call: Call, done: Answered) -> None:
        size = len(call.body) + PEER_CALL_BYTES
        self._batches_bytes += size
        self._given += len(call.body) // PEER_CALL_BYTES
        self.call(call, partial(self._on_receipt, size, done))

    def _on_receipt(self, size: int, done: Answered, failure: Mq9Error | None, body: bytes) -> None:
        self._batches_bytes -= size
        done(failure, body)
        self.pump()
