"""A client whose socket a test can control from message to message."""

import itertools
from collections.abc import Callable

from broker_node.pubsub.sublist import Subscription
from mq9.testing.broker import InProcessBroker, InProcessClient

_ids = itertools.count(1000)


def _do_nothing() -> None:
    """The default of all hooks."""


class HookedClient(InProcessClient):
    """Calls `before` and `after` for each message that the broker delivers, and `on_flush` for each write."""

    def __init__(self, broker: InProcessBroker) -> None:
        super().__init__(broker, next(_ids), "")
        self.before: Callable[[], object] = _do_nothing
        self.after: Callable[[], object] = _do_nothing
        self.on_flush: Callable[[], object] = _do_nothing

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        self.before()
        super().receive(sub, subject, reply, header, payload)
        self.after()

    def flush(self) -> None:
        self.on_flush()

    def accept_nothing(self) -> None:
        """Let the socket accept no message from now on. `unstall` lets it accept one batch."""
        self.before = self._stall_if_ready

    def _stall_if_ready(self) -> None:
        if self.ready:
            self.stall()
