"""How many requests wait for messages or for events of tasks, on the whole broker.

A connection and an account have limits of their own, so that there always is a place for other clients. The feeds of extensions
wait as long as their client is connected, so they have places of their own. So have the callers of tasks: a message never wakes
them, and one connection of a web application has thousands.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from broker_node.base.holdings import holds
from broker_node.mailbox.model import ConnectionId, Mailbox
from mq9.errors import error
from mq9.limits import (
    FEEDS_MAX,
    FEEDS_PER_MAILBOX_MAX,
    TASK_WAITERS_MAX,
    WAITERS_MAX,
    WAITERS_PER_CONNECTION_MAX,
    WAITERS_PER_MAILBOX_MAX,
)
from mq9.shares import Shares, has_room

if TYPE_CHECKING:
    from broker_node.mailbox.reading.group_store import FetchParams


@holds(
    for_clients="_shares _of_connection _feeds _feeds_of _watches",
    for_partitions="_shares _of_connection _feeds _feeds_of _watches",
)
class Waits:
    """Counts the waiting requests of all partitions."""

    def __init__(self) -> None:
        self._shares = Shares(WAITERS_MAX)
        self._of_connection: Counter[ConnectionId] = Counter()
        self._feeds = Shares(FEEDS_MAX)
        self._feeds_of: Counter[Mailbox] = Counter()
        self._watches = Shares(TASK_WAITERS_MAX)

    def begin_fetch(self, mailbox: Mailbox, params: FetchParams) -> None:
        """`begin` for a FETCH, which also needs a place in its mailbox."""
        feeds, account = self._feeds_of[mailbox], params.account
        owners = (
            each.params.account
            for each in mailbox.waiters.long_polls
            if bool(each.params.feed) == bool(params.feed)
        )
        if not params.feed and has_room(
            account, WAITERS_PER_MAILBOX_MAX, len(mailbox.waiters.long_polls) - feeds, owners
        ):
            self.begin(params.owner, account)
        elif (
            params.feed
            and has_room(account, FEEDS_PER_MAILBOX_MAX, feeds, owners)
            and self._feeds.has_room(account)
        ):
            self._feeds.add(account)
            self._feeds_of[mailbox] += 1
        else:
            raise too_many_waits()

    def end_fetch(self, mailbox: Mailbox, params: FetchParams) -> None:
        """A request that `begin_fetch` has counted waits no more."""
        if not params.feed:
            self.end(params.owner, params.account)
            return
        self._feeds.add(params.account, -1)
        self._feeds_of[mailbox] -= 1
        if not self._feeds_of[mailbox]:
            del self._feeds_of[mailbox]

    def begin_watch(self, account: str) -> None:
        """A request begins to wait for a task or a task group. Raises LIMIT_EXCEEDED."""
        if not self._watches.has_room(account):
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{self._watches.used} requests wait for tasks on this broker",
            )
        self._watches.add(account)

    def end_watch(self, account: str) -> None:
        """A request that `begin_watch` has counted waits no more."""
        self._watches.add(account, -1)

    def begin(self, owner: ConnectionId, account: str) -> None:
        """A request begins to wait. Raises LIMIT_EXCEEDED."""
        if self._of_connection[owner] >= WAITERS_PER_CONNECTION_MAX or not self._shares.has_room(
            account
        ):
            raise too_many_waits()
        self._of_connection[owner] += 1
        self._shares.add(account)

    def end(self, owner: ConnectionId, account: str) -> None:
        """A request that `begin` has counted waits no more."""
        self._shares.add(account, -1)
        self._of_connection[owner] -= 1
        if not self._of_connection[owner]:
            del self._of_connection[owner]


def too_many_waits() -> Exception:
    """The error for a request that would have to wait."""
    return error("LIMIT_EXCEEDED", reason="requests waiting for messages")
