"""Whose input the event loop processes next.

The input of a connection is processed for a short time (TURN_S), then the connection waits for its next turn. The connections of
one user share their time too: when they have used ACCOUNT_TURN_S in one iteration of the event loop, the others of them wait.
In each iteration, one user with waiting connections continues. So a client with little input has its turn in every iteration,
however many connections others have, and a user that is alone on the broker does not wait for anybody.
"""

from __future__ import annotations

from collections import deque
from typing import Protocol

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from mq9.limits import ACCOUNT_TURN_S
from mq9.shares import Shares


class TurnTaker(Protocol):
    """A connection with input."""

    def on_next_turn(self) -> None:
        """Process the input."""


@holds(for_clients="_waiting")
class InputScheduler:
    """The time of the event loop, by user. The empty name stands for clients that share nothing: each of them has its turn."""

    def __init__(self, hooks: LoopHooks, accounts: Shares) -> None:
        """`accounts`: the users that are connected."""
        self._call_soon = hooks.call_soon
        self._accounts = accounts
        self._waiting: dict[str, deque[TurnTaker]] = {}  # the next turn is first
        self._used_s: dict[str, float] = {}  # in this iteration, if others are connected
        self._is_scheduled = False

    def may_begin(self, user: str) -> bool:
        """Whether a connection may process new input at once. Otherwise it must wait."""
        is_spent = user in self._waiting or self._used_s.get(user, 0.0) >= ACCOUNT_TURN_S
        return not (is_spent and user and self._accounts.has_others(user))

    def on_used(self, user: str, seconds: float) -> None:
        """A connection has processed input for this long."""
        if user and self._accounts.has_others(user):
            self._used_s[user] = self._used_s.get(user, 0.0) + seconds
            self._schedule()

    def wait(self, user: str, client: TurnTaker) -> None:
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
            clients.popleft().on_next_turn()
            # they have little input
            while clients and 0 < self._used_s.get(user, 0.0) < ACCOUNT_TURN_S:
                clients.popleft().on_next_turn()
        finally:
            if clients:
                clients.extend(self._waiting.pop(user, ()))
                self._waiting[user] = clients  # at the end
