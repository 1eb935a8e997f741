"""Counts and limits the requests that wait for messages or for tasks, on the whole broker.

Each connection and each account has a limit of its own, so that there is always capacity for other
clients. Two kinds of requests are counted separately from ordinary ones:

- The feeds of extensions, because they wait for as long as their client is connected.
- The callers of tasks (*watches*), because a message never wakes them, and one connection of a web
  application has thousands.
"""

from collections import Counter
from typing import TYPE_CHECKING

from broker_node.base.holdings import holds
from broker_node.mailbox.model import ConnectionId, Mailbox
from mq9.common.base.shares import Shares, has_capacity
from mq9.common.config.limits import (
    FEEDS_MAX,
    FEEDS_PER_MAILBOX_MAX,
    TASK_WAITERS_MAX,
    WAITERS_MAX,
    WAITERS_PER_CONNECTION_MAX,
    WAITERS_PER_MAILBOX_MAX,
)
from mq9.errors import error

if TYPE_CHECKING:
    from broker_node.mailbox.state.fetch_request import FetchParams


@holds(
    for_clients="_shares _of_connection _feeds _feeds_of _watches",
    for_partitions="_shares _of_connection _feeds _feeds_of _watches",
)
class WaitLimiter:
    """Counts the waiting requests of all partitions."""

    def __init__(self) -> None:
        self._shares = Shares(WAITERS_MAX)
        self._of_connection: Counter[ConnectionId] = Counter()
        self._feeds = Shares(FEEDS_MAX)
        self._feeds_of: Counter[Mailbox] = Counter()
        self._watches = Shares(TASK_WAITERS_MAX)

    def begin_fetch(self, mailbox: Mailbox, params: FetchParams) -> None:
        """Count a waiting FETCH, for the broker and for its mailbox. Raises LIMIT_EXCEEDED."""
        feeds, account = self._feeds_of[mailbox], params.account
        # The accounts of the mailbox's waiting requests of the same kind.
        owners = (
            each.params.account
            for each in mailbox.waiters.long_polls
            if bool(each.params.feed) == bool(params.feed)
        )
        if not params.feed:
            ordinary = len(mailbox.waiters.long_polls) - feeds
            if not has_capacity(account, WAITERS_PER_MAILBOX_MAX, ordinary, owners):
                raise too_many_waits()
            self.begin(params.owner, account)
            return

        mailbox_has_capacity = has_capacity(account, FEEDS_PER_MAILBOX_MAX, feeds, owners)
        if not mailbox_has_capacity or not self._feeds.has_capacity(account):
            raise too_many_waits()
        self._feeds.add(account)
        self._feeds_of[mailbox] += 1

    def end_fetch(self, mailbox: Mailbox, params: FetchParams) -> None:
        """Stop counting a request that `begin_fetch` has counted."""
        if not params.feed:
            self.end(params.owner, params.account)
            return
        self._feeds.add(params.account, -1)
        self._feeds_of[mailbox] -= 1
        if not self._feeds_of[mailbox]:
            del self._feeds_of[mailbox]

    def begin_watch(self, account: str) -> None:
        """Count a request that waits for a task or a task group. Raises LIMIT_EXCEEDED."""
        if not self._watches.has_capacity(account):
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{self._watches.used} requests wait for tasks on this broker",
            )
        self._watches.add(account)

    def end_watch(self, account: str) -> None:
        """Stop counting a request that `begin_watch` has counted."""
        self._watches.add(account, -1)

    def begin(self, owner: ConnectionId, account: str) -> None:
        """Count an ordinary waiting request. Raises LIMIT_EXCEEDED."""
        is_connection_full = self._of_connection[owner] >= WAITERS_PER_CONNECTION_MAX
        if is_connection_full or not self._shares.has_capacity(account):
            raise too_many_waits()
        self._of_connection[owner] += 1
        self._shares.add(account)

    def end(self, owner: ConnectionId, account: str) -> None:
        """Stop counting a request that `begin` has counted."""
        self._shares.add(account, -1)
        self._of_connection[owner] -= 1
        if not self._of_connection[owner]:
            del self._of_connection[owner]


def too_many_waits() -> Exception:
    """Return the error for a request that cannot wait for lack of capacity."""
    return error("LIMIT_EXCEEDED", reason="requests waiting for messages")
