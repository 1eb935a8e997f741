"""The credit of the consumers of a queue: how many more messages they take now.

RabbitMQ passes a message to a consumer with credit before the message enters the queue, so no limit
of the queue applies to it. Here a message is stored first, and the consumer fetches it a moment
later. To give the same results, each FETCH tells the credit of its consumer, and queue_rules.py
leaves so many messages alone.

Storing first means that no crash undoes a delivery. The FETCH is sent again when the credit grows,
or when the queue first gets rules.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from broker_node.core import GroupQueue
from mq9.common.config.limits import AMQP_ROOM_S

VALID_MS: Final = round(1000 * AMQP_ROOM_S)  # so long may a consumer need for its next FETCH

_Consumer = tuple[int, int]  # the id of its connection, and the number of its feed


class _Grant(NamedTuple):
    messages: int
    until_ms: int  # or as long as the FETCH of the consumer waits


class Credit:
    """The credit of all consumers of one queue. `_total` is the sum of `_grants`."""

    def __init__(self, queue: GroupQueue) -> None:
        self._queue = queue
        self._mailbox = queue.mailbox
        self._now_ms = queue.partition.clock.wall_ms
        self._grants: OrderedDict[_Consumer, _Grant] = OrderedDict()  # The oldest is first.
        self._total = 0
        self._seen_id = queue.mailbox.visible_id
        # The ids of the latest messages that have arrived while a consumer had credit for them.
        self._covered_ids = range(0)

    @property
    def has_consumers(self) -> bool:
        """Whether a consumer has told a credit, which may have ended."""
        return bool(self._grants)

    def grant(self, consumer: _Consumer, messages: int) -> None:
        """Replace the credit of a consumer."""
        self.revoke(consumer)
        self._total += messages
        self._grants[consumer] = _Grant(messages, self._now_ms() + VALID_MS)

    def revoke(self, consumer: _Consumer) -> bool:
        """Remove the credit of a consumer, and return whether it had any."""
        grant = self._grants.pop(consumer, None)
        if grant is None:
            return False
        self._total -= grant.messages
        return True

    def total(self) -> int:
        """How many more messages the consumers take."""
        now_ms = self._now_ms()
        if self._grants and next(iter(self._grants.values())).until_ms <= now_ms:
            self._expire(now_ms)
        return self._total

    def _expire(self, now_ms: int) -> None:
        """Drop expired credit, because a consumer that has failed must not suspend the limits.

        A consumer whose FETCH still waits is alive, and its credit is renewed.
        """
        fetching = {
            (poll.params.owner, poll.params.feed) for poll in self._mailbox.waiters.long_polls
        }
        for consumer, grant in list(self._grants.items()):
            if consumer in fetching:
                self.grant(consumer, grant.messages)
            elif grant.until_ms <= now_ms:
                self.revoke(consumer)

    def queue_length(self) -> int:
        """Return the length that RabbitMQ would count: the waiting messages without credit.

        A negative result means that at least so much credit is left.
        """
        credit = self.total()
        if self._mailbox.messages < credit:
            # This saves the exact count, which can read rows.
            return self._mailbox.messages - credit
        return self._queue.count() - credit

    def on_arrival(self) -> None:
        """Note the new messages for which a consumer has credit."""
        first_id = self._seen_id + 1
        self._seen_id = self._mailbox.last_id
        if first_id > self._seen_id or not self._grants:
            return
        stop_id = self._seen_id + 1 - max(self.queue_length(), 0)
        if first_id < stop_id:
            is_adjacent = self._covered_ids.stop == first_id
            self._covered_ids = range(self._covered_ids.start if is_adjacent else first_id, stop_id)

    def covers(self, msg_id: int) -> bool:
        """Whether RabbitMQ would have delivered a message at once, and credit is still left."""
        return msg_id in self._covered_ids and self.total() > 0
