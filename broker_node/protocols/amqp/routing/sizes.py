"""The bytes in the bodies of the messages that wait in a queue, for x-max-length-bytes.

The mailbox counts whole records, also those that consumers have. So this file remembers the size of each body.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.delivery import Delivery
from broker_node.mailbox.reading.waiting import returned_to
from broker_node.partition import Partition
from broker_node.protocols.amqp.routing.model import GROUP
from broker_node.storage.layout import TIERS
from mq9.protocol.message import StoredMessage

_ROWS: Final = 1000  # of each tier in one call, for example after a restart


class BodySizes:
    """Those of one queue."""

    def __init__(self, partition: Partition, mailbox: Mailbox) -> None:
        self._partition, self._mailbox = partition, mailbox
        self.is_complete = True  # the last count has seen all messages
        self._unread: list[deque[tuple[int, int]]] = [deque() for _ in range(TIERS)]  # ids and sizes, by tier
        self._unread_bytes = 0
        self._known_ids = [0] * TIERS
        self._returned: dict[int, int] = {}  # by id
        self._staged: dict[int, int] = {}  # by id

    def on_staged(self, size_bytes: int) -> None:
        """The next message has this size."""
        self._staged[self._mailbox.last_id + 1] = size_bytes

    def staged_bytes(self) -> int:
        mailbox = self._mailbox
        self._staged = {each: size for each, size in self._staged.items() if mailbox.visible_id < each <= mailbox.last_id}
        return sum(self._staged.values())

    def waiting_bytes(self) -> int:
        """Without staged messages."""
        group = self._partition.groups.find(self._mailbox, GROUP)
        self.is_complete = True
        for tier in range(TIERS):
            self._follow(tier, group.tiers[tier].last_delivered_id if group is not None else 0)
        self._returned = {each.msg_id: self._size_of(each) for each in (returned_to(group) if group is not None else ())}
        return self._unread_bytes + sum(self._returned.values())

    def _follow(self, tier: int, reached_id: int) -> None:
        """Forget the messages that the group has reached, and read the new ones."""
        unread = self._unread[tier]
        while unread and unread[0][0] <= reached_id:
            self._unread_bytes -= unread.popleft()[1]
        rows = list(islice(self._partition.reader.tier(self._mailbox, tier, max(reached_id, self._known_ids[tier])), _ROWS))
        for msg_id, _, message, _ in rows:
            self._known_ids[tier] = msg_id
            if isinstance(message, StoredMessage):
                unread.append((msg_id, len(message.payload)))
                self._unread_bytes += len(message.payload)
        self.is_complete &= len(rows) < _ROWS

    def _size_of(self, delivery: Delivery) -> int:
        if (size := self._returned.get(delivery.msg_id)) is not None:
            return size
        message = self._partition.reader.read(self._mailbox, delivery.tier, delivery.msg_id, self._partition.clock.wall_ms())
        return len(message.payload) if message is not None else 0
