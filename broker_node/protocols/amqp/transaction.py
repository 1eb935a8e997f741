"""The transaction of one channel: its publications and acknowledgements wait for the commit.

As in RabbitMQ, a commit is not atomic if the broker fails meanwhile. The publications come first,
so no message is lost then.

Consumers fetch once more before a partial commit closes the channel.
"""

from collections import deque
from typing import TYPE_CHECKING, Final

from pamqp.commands import Tx

from broker_node.core import Outcome
from broker_node.protocols.amqp.errors import AmqpError, Code
from broker_node.protocols.amqp.wire.codec import Content, Method
from mq9.common.config.limits import AMQP_RUN_MAX, AMQP_TRANSACTION_BYTES_MAX

if TYPE_CHECKING:
    from broker_node.protocols.amqp.channel import Channel

_CONTENT_BYTES: Final = 256  # of a publication in memory, beside its properties and its body
_STEP_MESSAGES: Final = 4 * AMQP_RUN_MAX  # A commit begins so many, and awaits their results.


def _size_of(content: Content) -> int:
    return _CONTENT_BYTES + len(content.properties) + len(content.body)


class Transaction:
    """The transaction of one channel. Methods that serve a client raise AmqpError.

    `_size_bytes` is the size of `_contents`, and is included in the connection's
    `transaction_bytes`. The deliveries in `_outcomes` stay in `Unacked` until the commit.
    """

    def __init__(self, channel: Channel) -> None:
        self.is_partial = False  # a full queue has rejected a message of this commit
        self._channel = channel
        self._is_closing = False  # after a partial commit
        self._contents: deque[Content] = deque()
        self._size_bytes = 0
        self._outcomes: dict[int, Outcome] = {}  # by delivery tag

    def add(self, content: Content) -> None:
        bytes_max = (
            AMQP_TRANSACTION_BYTES_MAX + self._channel.connection.broker.settings.max_payload
        )
        if self._size_bytes + _size_of(content) > bytes_max:
            raise AmqpError(
                Code.PRECONDITION_FAILED,
                f"a transaction may have {AMQP_TRANSACTION_BYTES_MAX} bytes",
            )
        self._contents.append(content)
        self._add_bytes(_size_of(content))

    def _add_bytes(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        self._channel.connection.transaction_bytes += size_bytes

    def settle(self, tag: int, outcome: Outcome, *, is_multiple: bool) -> None:
        """Record an outcome for the commit. A delivery keeps its first outcome."""
        if tag in self._outcomes:
            raise AmqpError(Code.PRECONDITION_FAILED, f"unknown delivery tag {tag}")
        for each in self._channel.unacked.tags(tag, is_multiple=is_multiple):
            self._outcomes.setdefault(each, outcome)

    def recover(self) -> None:
        """Requeue the messages that have no outcome in this transaction, at once."""
        unacked = self._channel.unacked
        for tag in unacked.tags(0, is_multiple=True):
            if tag not in self._outcomes:
                unacked.settle(tag, Outcome.RETRY, is_multiple=False)

    def commit(self, method: Tx.Commit) -> None:
        """Publish the collected messages, and then apply the acknowledgements.

        If the commit must wait, the connection calls this method again when nothing is in progress.
        """
        channel = self._channel
        again = Method(channel.number, method)
        while self._contents:
            for _ in range(min(len(self._contents), _STEP_MESSAGES)):
                content = self._contents.popleft()
                self._add_bytes(-_size_of(content))
                channel.publisher.add(content)
            channel.publisher.flush()
            if channel.connection.defer(again) or not channel.is_open:
                return
        outcomes, self._outcomes = self._outcomes, {}
        for tag, outcome in outcomes.items():
            channel.unacked.settle(tag, outcome, is_multiple=False)
        channel.unacked.flush()
        if self.is_partial and not self._is_closing:
            self._is_closing = True
            # The error closes the channel, and must not overtake the accepted messages.
            channel.deliveries.catch_up()
        if channel.connection.defer(again):
            return
        if self.is_partial:
            raise AmqpError(Code.PRECONDITION_FAILED, "partial tx completion")
        channel.reply(method)

    def roll_back(self) -> None:
        """Discard the collected publications and outcomes. The deliveries stay unacknowledged."""
        self._contents.clear()
        self._outcomes.clear()
        self._add_bytes(-self._size_bytes)
