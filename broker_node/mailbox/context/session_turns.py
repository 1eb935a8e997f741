"""The order of the messages of a session, while one of them waits for its context.

Later messages of the same user with the same session wait behind it. So they keep their order, and
each context knows all earlier messages. Other users do not wait.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from broker_node.base.holdings import holds
from broker_node.base.timers import TimerHeap
from mq9.common.base.clock import Clock
from mq9.common.base.shares import Shares
from mq9.errors import Mq9Error, error

_REQUEST_BYTES: Final = 4096  # the objects of a waiting request, and the start of its text

# the session, and the user; without access control, all clients are one user
TurnKey = tuple[bytes, str]


class Turn(NamedTuple):
    """A message that waits."""

    begin: Callable[[], None]  # it is the first one now
    reject: Callable[[Mq9Error], None]
    account: str
    size_bytes: int


@holds(for_requests="_turns")
class SessionTurns:
    """The waiting messages of one partition."""

    def __init__(self, timers: TimerHeap, clock: Clock, waiting: Shares) -> None:
        """`waiting` counts the bytes of all partitions."""
        self._timers = timers
        self._clock = clock
        self._waiting = waiting
        self._turns: dict[TurnKey, deque[Turn]] = {}

    def __contains__(self, key: TurnKey) -> bool:
        return key in self._turns

    def add(self, key: TurnKey, turn: Turn) -> None:
        """Call `turn.begin` now or later.

        It must lead to `end` or `reject`. Raises LIMIT_EXCEEDED.
        """
        if not self._waiting.has_capacity(turn.account, turn.size_bytes + _REQUEST_BYTES):
            raise error("LIMIT_EXCEEDED", reason="messages that wait for their context; retry")
        self._waiting.add(turn.account, turn.size_bytes + _REQUEST_BYTES)
        turns = self._turns.setdefault(key, deque())
        turns.append(turn)
        if len(turns) == 1:
            turn.begin()

    def end(self, key: TurnKey) -> None:
        """End the turn of the first message, which is rejected or which the caller stages now.

        The next message begins in a later step of the event loop.
        """
        turns = self._turns[key]
        self._release(turns.popleft())
        if turns:
            self._timers.at(self._clock.monotonic_s(), self._begin, key)
        else:
            del self._turns[key]

    def reject(self, key: TurnKey, failure: Mq9Error) -> None:
        """Reject the first message and all later ones.

        Each of them would wait as long for the same error.
        """
        for turn in self._turns.pop(key):
            self._release(turn)
            turn.reject(failure)

    def _begin(self, key: TurnKey) -> None:
        if key in self._turns:  # otherwise the partition is closed
            self._turns[key][0].begin()

    def _release(self, turn: Turn) -> None:
        self._waiting.add(turn.account, -turn.size_bytes - _REQUEST_BYTES)

    def close(self) -> None:
        """Reject all messages in their order, so that they reach the next leader in this order.

        No turn may `end` later.
        """
        for key in list(self._turns):
            self.reject(key, error("UNAVAILABLE", reason="the mailbox is moving to another broker"))
