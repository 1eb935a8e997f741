"""Decides whose input the event loop processes next (docs/design/core.md#time-slices).

The input of a connection is processed for SLICE_S, and then the connection waits for its next
slice. The connections of one user also share their time: when they have used ACCOUNT_SLICE_S in one
iteration of the event loop, that user's other connections wait. In each iteration, one user with
waiting connections continues.

So a client with little input gets a slice in every iteration, however many connections others have.
A user that is alone on the broker does not wait for anybody.
"""

from collections import deque
from typing import Protocol

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from mq9.common.base.shares import Shares
from mq9.common.config.limits import ACCOUNT_SLICE_S


class InputSource(Protocol):
    """A connection with input."""

    def on_next_slice(self) -> None:
        """Process the input."""


@holds(for_clients="_waiting")
class InputScheduler:
    """Shares the time of the event loop between users.

    The empty name stands for clients without a user. They share no time: each has its own slice.
    """

    def __init__(self, hooks: LoopHooks, accounts: Shares) -> None:
        """`accounts` counts the connections of each user, and so tells whether one is alone."""
        self._call_soon = hooks.call_soon
        self._accounts = accounts
        # Both the users and the connections of each user are in round-robin order.
        self._waiting: dict[str, deque[InputSource]] = {}
        self._used_s: dict[str, float] = {}  # by user, in this iteration, if others are connected
        self._is_scheduled = False

    def may_begin(self, user: str) -> bool:
        """Return whether a connection may process new input at once. Otherwise it must `wait`."""
        has_time = user not in self._waiting and self._used_s.get(user, 0.0) < ACCOUNT_SLICE_S
        if has_time or not user:
            return True
        return not self._accounts.has_others(user)

    def on_used(self, user: str, seconds: float) -> None:
        """Charge a user for the time in which one of its connections has processed input."""
        if user and self._accounts.has_others(user):
            self._used_s[user] = self._used_s.get(user, 0.0) + seconds
            self._schedule()

    def wait(self, user: str, client: InputSource) -> None:
        """Continue the connection in a later iteration."""
        self._waiting.setdefault(user, deque()).append(client)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._call_soon(self._on_next_iteration)

    def _on_next_iteration(self) -> None:
        self._is_scheduled = False
        self._used_s.clear()
        if not self._waiting:
            return
        user = next(iter(self._waiting))
        clients = self._waiting.pop(user)
        self._schedule()
        try:
            clients.popleft().on_next_slice()
            # Further connections of the user continue while it has time left. If no time was
            # charged, the user has no budget to go by, and one connection per iteration continues.
            while clients and 0 < self._used_s.get(user, 0.0) < ACCOUNT_SLICE_S:
                clients.popleft().on_next_slice()
        finally:
            if clients:
                # The user goes to the end of the queue. Connections that have just had their slice
                # go behind those that still wait.
                clients.extend(self._waiting.pop(user, ()))
                self._waiting[user] = clients
