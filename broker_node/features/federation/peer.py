"""One other cluster as this broker sees it: the way there, and the queues that wait for it.

A queue with messages (a `Backlog`) asks for a *permit*, with which it may send one batch. The peer
gives permits while it is reachable, and while the batches without a receipt leave capacity. Each
receipt and each new link therefore calls `pump`.
"""

import logging
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Final, Protocol

import msgspec

from broker_node.core import LoopHooks, holds
from broker_node.features.federation.link import FIRST_BATCH_SIZES, BatchSizes, FederationLink
from broker_node.features.federation.wire import Answered, Call
from mq9.common.base.shares import RoundRobinQueue, Shares
from mq9.common.config.limits import ACCOUNT_SHARE, PEER_CALL_BYTES, PEER_CALLS_BYTES_MAX
from mq9.common.config.peer_status import BlockedMailbox, PeerStatus
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.peers")

_BATCHES_PER_SLICE: Final = 8  # of the event loop; a large one counts as several
_HEARD_S: Final = 3.0  # A link that is silent for longer than another one may be broken.


class Backlog(Protocol):
    """The messages for one mailbox of the peer (queue.py)."""

    address: bytes
    is_critical: bool
    oldest_ms: int  # when the first one was sent
    obstacle: str  # why they must wait, although there is a link

    @property
    def messages(self) -> int: ...

    @property
    def size_bytes(self) -> int: ...

    def on_permit(self, bytes_max: int) -> None:
        """Pass the next batch to `Peer.send_batch`."""


class Detour(Protocol):
    """The way to the peer through another broker (relay.py)."""

    def __call__(self, call: Call, done: Answered, *, is_bulk: bool) -> None: ...


@holds(for_requests="batches_bytes")
class _Traffic:
    """The critical backlogs or the others. Neither kind takes the capacity of the other one."""

    def __init__(self) -> None:
        self.waiting: RoundRobinQueue[Backlog] = RoundRobinQueue()
        self.batches_bytes = 0  # on their way


@holds(for_clients="_calls")
class Peer:
    """Sends calls over a link of this broker, or else through another broker that has one."""

    def __init__(self, name: str, bytes_max: int, problem: str, hooks: LoopHooks) -> None:
        self.name = name
        self.links: list[FederationLink] = []
        self.relay: Detour | None = None
        self.relay_sizes = FIRST_BATCH_SIZES  # those of the link of the other broker
        self.outbox = Shares(bytes_max)  # bytes of the waiting messages and their queues
        self.outcomes = Shares(bytes_max)  # bytes of the results in proxies
        self.backlogs: set[Backlog] = set()
        self.marks_bytes = 0  # of its streams to this broker
        self.counts = PeerStatus(name)  # only the counters and the release
        self.problem = problem  # why there is no link
        self.on_connected: Callable[[], None] = lambda: None  # for each new way to the peer
        self._by_address: dict[bytes, set[Backlog]] = {}
        self._critical = _Traffic()
        self._bulk = _Traffic()
        self._waiting: set[Backlog] = set()  # A backlog waits for at most one permit.
        self._calls = Shares(PEER_CALLS_BYTES_MAX)  # bytes of the open calls of clients
        self._hooks = hooks
        self._permits_given = 0  # in this iteration of the event loop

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
        self.on_connected()
        self.pump()

    def report(self, problem: str) -> None:
        """Record why there is no link. The log gets each problem once."""
        if problem != self.problem and not self.links:
            log.warning("no link to the peer %s: %s", self.name, problem)
        self.problem = problem

    def status(self, now_ms: int) -> PeerStatus:
        """The state on this broker."""
        oldest_ms = min(map(attrgetter("oldest_ms"), self.backlogs), default=now_ms)
        problem = self.problem
        if self.is_connected:
            obstacle = next(filter(None, map(attrgetter("obstacle"), self.backlogs)), "")
            problem = f"a mailbox waits: {obstacle}" if obstacle else ""
        return msgspec.structs.replace(
            self.counts,
            connected=self.is_connected,
            links=len(self.links),
            waiting_messages=sum(map(attrgetter("messages"), self.backlogs)),
            waiting_bytes=self.outbox.used,
            oldest_s=max(now_ms - oldest_ms, 0) / 1000,
            problem=problem,
        )

    # --- Backlogs ---------------------------------------------------------------------------------

    def add_backlog(self, backlog: Backlog) -> None:
        self.backlogs.add(backlog)
        self._by_address.setdefault(backlog.address, set()).add(backlog)

    def remove_backlog(self, backlog: Backlog) -> None:
        self.backlogs.remove(backlog)
        self._by_address[backlog.address].remove(backlog)
        if not self._by_address[backlog.address]:
            del self._by_address[backlog.address]

    def blocked(self, now_ms: int) -> Iterator[BlockedMailbox]:
        """Yield an entry for each queue of the mailboxes that take no messages."""
        obstacles = {each.address: each.obstacle for each in self.backlogs if each.obstacle}
        for address, obstacle in obstacles.items():
            name = address.decode(errors="replace")
            for backlog in self._by_address[address]:
                oldest_s = max(now_ms - backlog.oldest_ms, 0) / 1000
                yield BlockedMailbox(name, obstacle, backlog.messages, backlog.size_bytes, oldest_s)

    def has_capacity_for(self, address: bytes, account: str) -> bool:
        """Return whether a further message for a mailbox leaves space for other mailboxes.

        A mailbox leaves a ninth of its backlog, and at least two of its average messages, free in
        the outbox. A full remote mailbox thus cannot use up the capacity of the others.
        """
        if self.outbox.used < self.outbox.limit / 4:
            return True  # Then even the largest reserve fits.
        backlogs = self._by_address.get(address, ())
        size = sum(each.size_bytes for each in backlogs)
        average = size / max(sum(each.messages for each in backlogs), 1)
        # The new message itself takes about one average of the reserve.
        reserve = max(size / ACCOUNT_SHARE - size, 2 * average)
        return self.outbox.has_capacity(account, int(reserve))

    # --- Calls ------------------------------------------------------------------------------------

    def _link(self) -> FederationLink:
        """Return the newest link that works. With one link in use, one window limits the delay."""
        if len(self.links) == 1:
            return self.links[0]
        recent_s = max(link.heard_s for link in self.links) - _HEARD_S
        return next(link for link in reversed(self.links) if link.heard_s >= recent_s)

    def call(
        self, call: Call, done: Answered, *, may_relay: bool = True, is_bulk: bool = False
    ) -> None:
        """Send a call to the peer. `done` gets UNAVAILABLE if there is no way to it."""
        if self.links:
            self._link().call(call, done, is_bulk=is_bulk)
        elif self.relay is not None and may_relay:
            self.relay(call, done, is_bulk=is_bulk)
        else:
            done(error("UNAVAILABLE", reason=f"there is no link to the cluster {self.name}"), b"")

    def call_for(self, account: str, call: Call, done: Answered) -> None:
        """Send a call for a client, unless its user has used up its share of open calls."""
        size = len(call.header) + len(call.body) + PEER_CALL_BYTES
        if not self._calls.has_capacity(account, size):
            reason = f"too many requests wait for the cluster {self.name}, retry"
            done(error("UNAVAILABLE", reason=reason), b"")
            return

        def on_answer(failure: Mq9Error | None, body: bytes) -> None:
            self._calls.add(account, -size)
            done(failure, body)

        self._calls.add(account, size)
        self.call(call, on_answer)

    # --- Batches ----------------------------------------------------------------------------------

    @property
    def batch_sizes(self) -> BatchSizes:
        return self._link().batch_sizes if self.links else self.relay_sizes

    def _traffic(self, is_critical: bool) -> _Traffic:
        return self._critical if is_critical else self._bulk

    def wait_for_permit(self, backlog: Backlog, account: str) -> None:
        """Queue a backlog for a permit.

        It gets the permit when there is a way to the peer, and capacity on that way. Users
        alternate.
        """
        if backlog not in self._waiting:
            self._waiting.add(backlog)
            self._traffic(backlog.is_critical).waiting.add(account, backlog)
        self.pump()

    def drop_ended(self) -> None:
        """Drop ended backlogs from the queues, if they outnumber the others.

        Without a link, no permit removes the backlogs that have expired, or whose partition has
        closed.
        """
        if len(self._waiting) > 2 * len(self.backlogs):
            self._waiting &= self.backlogs
            self._critical.waiting = RoundRobinQueue()
            self._bulk.waiting = RoundRobinQueue()
            for backlog in self._waiting:
                self._traffic(backlog.is_critical).waiting.add("", backlog)

    def pump(self) -> None:
        """Give permits while there is capacity."""
        self._give_permits(self._critical)
        self._give_permits(self._bulk)

    def _give_permits(self, traffic: _Traffic) -> None:
        while traffic.waiting and self.is_connected and self._permits_given < _BATCHES_PER_SLICE:
            sizes = self.batch_sizes
            if traffic.batches_bytes >= sizes.all_bytes:
                return
            if not self._permits_given:
                self._hooks.call_soon(self._on_next_iteration)
            self._permits_given += 1
            backlog = traffic.waiting.take()
            self._waiting.discard(backlog)
            backlog.on_permit(sizes.one_bytes)

    def _on_next_iteration(self) -> None:
        self._permits_given = 0
        self.pump()

    def send_batch(self, call: Call, done: Answered, *, is_critical: bool) -> None:
        """Send the batch of a backlog that has a permit."""
        traffic = self._traffic(is_critical)
        # A large message counts as one batch, so that other mailboxes need not wait for it.
        size = min(len(call.body), self.batch_sizes.one_bytes) + PEER_CALL_BYTES

        def on_receipt(failure: Mq9Error | None, body: bytes) -> None:
            traffic.batches_bytes -= size
            done(failure, body)
            self.pump()

        traffic.batches_bytes += size
        self._permits_given += len(call.body) // PEER_CALL_BYTES
        self.call(call, on_receipt, is_bulk=not is_critical)
