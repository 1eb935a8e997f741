"""Lets the windows of idle mailboxes wait, so that mailboxes with work are served first.

After a failover, the new leader gets the windows of all consumers of a shard together. Each needs
its mailbox and its group from the store, which takes many seconds for a large fleet. In the order
of their arrival, a task would wait for all idle consumers before its own.

But a window has no deadline, and its client notices nothing until there is a message. So a
partition loads only POSTPONED_WINDOWS_PER_ROUND mailboxes in a round for their windows. Further
windows are *postponed*: they wait here, at almost no cost, for the first of these events:

- Their round comes. So messages that were stored earlier are delivered too.
- Something else loads the mailbox, for example a new message.
- Another FETCH for the mailbox arrives. It waits behind them, because it may replace or end one of
  them, and must not overtake it.

Like a waiting FETCH, a postponed one ends with its connection and with the partition.

A window is not postponed if it would restart its group, or start it elsewhere than at the earliest
message.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from broker_node.base.holdings import holds
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import ConnectionId
from mq9.common.config.limits import (
    POSTPONED_WINDOWS_PER_ROUND,
    POSTPONED_WINDOWS_ROUND_S,
    WAITERS_MAX,
)
from mq9.errors import Mq9Error


@dataclass(slots=True, eq=False)
class PostponedFetch:
    """A FETCH whose handler has not looked at its mailbox yet."""

    address: bytes
    owner: ConnectionId
    run: Callable[[], None]  # processes the request from the beginning, and never raises
    fail: Callable[[Mq9Error], None]


@holds(for_clients="_by_address _by_owner")
class PostponedWindows:
    """Decides which FETCH requests of one partition wait, and runs them later."""

    def __init__(
        self, mailboxes: Mailboxes, call_soon: Callable[[Callable[[], None]], object]
    ) -> None:
        self._mailboxes = mailboxes
        self._call_soon = call_soon
        # Both have the same requests, the oldest first, and no empty values.
        self._by_address: OrderedDict[bytes, list[PostponedFetch]] = OrderedDict()
        self._by_owner: dict[ConnectionId, dict[PostponedFetch, None]] = {}
        self._loads = 0  # mailboxes that windows have loaded in this round; 0: no round is running
        self._is_releasing = False

    def admit(self, address: bytes, *, may_wait: bool) -> bool:
        """Return whether a FETCH runs now. If not, the caller must pass it to `add`."""
        if self._is_releasing:
            return True
        if address in self._by_address:
            self.hurry(address)
            return False
        if not may_wait or address in self._mailboxes.active:
            return True
        if self._loads < POSTPONED_WINDOWS_PER_ROUND:
            self._count_load()
            return True
        return len(self._by_address) >= WAITERS_MAX  # This limits the memory of the queue.

    def add(self, fetch: PostponedFetch) -> None:
        """Keep a request that `admit` has not admitted."""
        self._by_address.setdefault(fetch.address, []).append(fetch)
        self._by_owner.setdefault(fetch.owner, {})[fetch] = None

    def hurry(self, address: bytes) -> None:
        """Run the postponed requests of a mailbox after this iteration of the event loop."""
        if address in self._by_address:
            self._call_soon(partial(self._release, address))

    def _count_load(self) -> None:
        if not self._loads:
            next_round_s = self._mailboxes.clock.monotonic_s() + POSTPONED_WINDOWS_ROUND_S
            self._mailboxes.timers.at(next_round_s, self._begin_round)
        self._loads += 1

    def _begin_round(self) -> None:
        self._loads = 0
        while self._by_address and self._loads < POSTPONED_WINDOWS_PER_ROUND:
            self._count_load()
            self._release(next(iter(self._by_address)))

    def _release(self, address: bytes) -> None:
        """Run the postponed requests of a mailbox, in their order."""
        self._is_releasing = True
        # Take one at a time, because a reply can close the connection of the next one.
        while fetches := self._by_address.get(address):
            fetch = fetches[0]
            self._remove(fetch)
            fetch.run()
        self._is_releasing = False

    def _remove(self, fetch: PostponedFetch) -> None:
        self._by_address[fetch.address].remove(fetch)
        if not self._by_address[fetch.address]:
            del self._by_address[fetch.address]
        del self._by_owner[fetch.owner][fetch]
        if not self._by_owner[fetch.owner]:
            del self._by_owner[fetch.owner]

    def pop_all_of(self, owner: ConnectionId) -> list[PostponedFetch]:
        """Remove and return the postponed requests of a connection."""
        fetches = list(self._by_owner.get(owner, ()))
        for fetch in fetches:
            self._remove(fetch)
        return fetches

    def pop_all(self) -> list[PostponedFetch]:
        """Remove and return all postponed requests."""
        return [fetch for owner in list(self._by_owner) for fetch in self.pop_all_of(owner)]
