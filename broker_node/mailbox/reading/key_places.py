"""Enforces `key_limit`: a group gets only messages that have one of the places of their fair key.

A message keeps its place until it is acknowledged or gone, even while it waits for a retry. So a
later message of the key never starts before an earlier one is tried again, and the worker of an
expired lease can still continue.

Most messages without a place stay on disk (key_rotation.py). One that the group has already reached
is *parked*: it is DELAYED until it gets the next free place. The DELIVERY rows are the durable form
of the places. A suspended task can hold its place without a message (held_places.py).
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fair_index import digest_of
from broker_node.mailbox.reading.held_places import HeldPlaces
from broker_node.mailbox.state.delivery import CLAIMED, LEASED, Delivery
from broker_node.mailbox.state.group import Group
from mq9.common.config.bounds import internal_bound

# A heap may keep this many more obsolete entries before it is rebuilt.
_SLACK: Final = internal_bound("mailbox.key_places.slack", 16)
_position: Final = attrgetter("tier", "msg_id")


@dataclass(slots=True)
class _KeyState:
    """The used places and the parked messages of one fair key."""

    used: int = 0
    # A heap of (tier, msg_id). Some of these messages may be gone.
    parked: list[tuple[int, int]] = field(default_factory=list)


class KeyPlaces:
    """The places of all fair keys in one group, for one value of `key_limit`."""

    def __init__(self, mailbox: Mailbox, group: Group, on_free: Callable[[bytes], None]) -> None:
        """`on_free` is called with the digest of a key whose next message may be ready."""
        self.limit = mailbox.definition.key_limit
        self.holders: dict[int, bytes] = {}  # The digest of each message that has a place.
        self.held = HeldPlaces(mailbox, group.name)
        self._parked: set[int] = set()
        self._keys: dict[bytes, _KeyState] = {}
        self._group = group
        self._on_free = on_free
        self._count_delivered(mailbox)

    def _count_delivered(self, mailbox: Mailbox) -> None:
        """Give places to the messages that the group has already delivered.

        Those that workers have now come first, and get a place even above a new, lower limit.
        """
        stored = self._group.stored
        delivered = [
            each
            for each in self._group.separate_by_id().values()
            if each.count or each.lease or each.msg_id in stored
        ]
        delivered.sort(key=_position)
        for delivery in sorted(delivered, key=_is_at_worker, reverse=True):
            row = stored.get(delivery.msg_id)
            if row is not None and row.dead:
                continue
            digest = (row and row.replaced) or digest_of(mailbox, delivery.tier, delivery.msg_id)
            if not digest:
                continue
            if _is_at_worker(delivery) or not self.is_full(digest):
                self._hold(delivery.msg_id, digest)
            else:
                delivery.lease = None  # Without a place, its last worker must not resume.

    def is_full(self, digest: bytes) -> bool:
        """Whether the key has no free place."""
        key = self._keys.get(digest)
        free = self.limit - (key.used if key is not None else 0)
        return free <= 0 or self.held.count(digest) >= free

    def take(self, delivery: Delivery, digest: bytes, task: bytes) -> bool:
        """Return whether the group may get a READY message. If not, park it.

        It may if the message has no key, already has a place, or gets one now.
        """
        msg_id = delivery.msg_id
        if not digest:
            return True
        if msg_id in self.holders:
            if self._keys[self.holders[msg_id]].used <= self.limit:
                return True
            self._free(msg_id)  # The limit was lowered while a worker had the message.
        if not self.is_full(digest) or self.held.has(digest, task):
            self._parked.discard(msg_id)
            self._hold(msg_id, digest)
            return True
        self._group.delay([delivery])
        delivery.lease = None
        if msg_id not in self._parked:
            self._parked.add(msg_id)
            parked = self._keys.setdefault(digest, _KeyState()).parked
            heappush(parked, _position(delivery))
            if len(parked) > _SLACK + 2 * len(self._parked):
                parked[:] = [each for each in parked if each[1] in self._parked]
                heapify(parked)
        return False

    def _hold(self, msg_id: int, digest: bytes) -> None:
        self.holders[msg_id] = digest
        self._keys.setdefault(digest, _KeyState()).used += 1

    def release(self, msg_ids: list[int]) -> None:
        """Free the places of these messages, and forget those that are parked."""
        self._parked.difference_update(msg_ids)
        for msg_id in msg_ids:
            self._free(msg_id)

    def _free(self, msg_id: int) -> None:
        """Take the place from a message, if it has one."""
        digest = self.holders.pop(msg_id, None)
        if digest is None:
            return
        self._keys[digest].used -= 1
        self.offer(digest)

    def offer(self, digest: bytes) -> None:
        """Give the free places of a key to its first parked messages."""
        key = self._keys.setdefault(digest, _KeyState())
        while key.parked and not self.is_full(digest):
            next_id = heappop(key.parked)[1]
            if next_id in self._parked:
                self._parked.remove(next_id)
                self._hold(next_id, digest)
                self._group.end_delay([self._group.separate_by_id()[next_id]])
        if not (key.used or key.parked):
            del self._keys[digest]
        self._on_free(digest)

    def close(self) -> None:
        """Make the parked messages READY, because the limit has changed."""
        by_id = self._group.separate_by_id()
        self._group.end_delay([by_id[msg_id] for msg_id in self._parked])


def _is_at_worker(delivery: Delivery) -> bool:
    return delivery.state in (LEASED, CLAIMED)
