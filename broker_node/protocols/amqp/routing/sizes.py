"""The bytes in the bodies of the messages that wait in a queue, for x-max-length-bytes.

The mailbox counts whole records, also those that consumers have. So this file remembers the size of
each body, for three kinds of messages:

    staged     their commit has not ended
    unread     the consumer group has not reached them
    returned   the group has reached them, and they wait for a consumer
"""

from collections import deque
from itertools import islice
from typing import Final

from broker_node.core import TIERS, Delivery, GroupQueue
from mq9.common.config.bounds import internal_bound
from mq9.protocol.message import StoredMessage

# One call reads at most so many rows of each tier, for example after a restart.
_ROWS: Final = internal_bound("amqp.sizes.rows", 1000)


class BodySizes:
    """The body sizes of the messages in one queue. `_unread_bytes` is the sum of `_unread`."""

    def __init__(self, queue: GroupQueue) -> None:
        self._queue = queue
        self._mailbox = queue.mailbox
        self.is_complete = True  # the last count has seen all messages
        # For each tier, the ids and sizes of its unread messages, oldest first.
        self._unread: list[deque[tuple[int, int]]] = [deque() for _ in range(TIERS)]
        self._unread_bytes = 0
        self._known_ids = [0] * TIERS  # the last row that was read in each tier
        self._returned: dict[int, int] = {}  # by id
        self._staged: dict[int, int] = {}  # by id

    def on_staged(self, size_bytes: int) -> None:
        """Record the body size of the message that is staged next."""
        self._staged[self._mailbox.last_id + 1] = size_bytes

    def staged_bytes(self) -> int:
        """Return the total size of the staged bodies, and forget those whose commit has ended."""
        mailbox = self._mailbox
        self._staged = {
            each: size
            for each, size in self._staged.items()
            if mailbox.visible_id < each <= mailbox.last_id
        }
        return sum(self._staged.values())

    def waiting_bytes(self) -> int:
        """Return the total size of the waiting bodies, not counting staged messages."""
        self.is_complete = True
        for tier in range(TIERS):
            self._follow(tier, self._queue.reached_id(tier))
        self._returned = {each.msg_id: self._size_of(each) for each in self._queue.returned()}
        return self._unread_bytes + sum(self._returned.values())

    def _follow(self, tier: int, reached_id: int) -> None:
        """Forget the messages that the group has reached, and read the new ones."""
        unread = self._unread[tier]
        while unread and unread[0][0] <= reached_id:
            _, size_bytes = unread.popleft()
            self._unread_bytes -= size_bytes
        after_id = max(reached_id, self._known_ids[tier])
        rows = list(islice(self._queue.partition.reader.tier(self._mailbox, tier, after_id), _ROWS))
        for msg_id, _, message, _ in rows:
            self._known_ids[tier] = msg_id
            if isinstance(message, StoredMessage):
                unread.append((msg_id, len(message.payload)))
                self._unread_bytes += len(message.payload)
        if len(rows) == _ROWS:
            self.is_complete = False

    def _size_of(self, delivery: Delivery) -> int:
        if (size := self._returned.get(delivery.msg_id)) is not None:
            return size
        message = self._queue.read(delivery)
        return len(message.payload) if message is not None else 0
