"""The positions of the tag filters with which the members of one group fetch.

A filter reads the mailbox on its own, and lets the group reach only the messages that match, ahead
of the group's position (group.py). The others stay on disk for other members. A filter also
examines each READY delivery once, and again whenever it returns.

This module knows only ids, and tag_taker.py reads the messages. All of it is a cache: a filter
without a position begins at that of its group, and finds the same messages.

All requests with the same tags share a position. Members with and without tags get plain messages
in the order of the ids.

A group keeps the positions of its open requests and of its 1,024 latest filters. After a restart or
failover, a filter reads the unacknowledged messages once more, in steps like other scans.

Each run of acknowledged messages between two waiting ones is one range. The number of ranges has no
limit of its own, because a limit would stop the reader.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from hashlib import blake2b
from heapq import heappop, heappush
from typing import Final
from weakref import WeakValueDictionary

from sortedcontainers import SortedSet

from broker_node.mailbox.state.delivery import READY, Delivery
from broker_node.storage.layout import TIERS
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import FAIR_KEYS_MAX

# The positions that a group keeps besides those of open requests. Each takes about 1 kB.
FILTERS_KEPT: Final = internal_bound("mailbox.filters.kept", 1024)
# If more deliveries return behind a filter, it goes back to the first instead of listing them.
_RETURNED_MAX: Final = internal_bound("mailbox.filters.returned", 128)
_OBSOLETE_SLACK: Final = internal_bound("mailbox.filters.obsolete_slack", 1024)


def filter_key(tags: tuple[bytes, ...]) -> bytes:
    """Return a short key that is equal for all ways to write one filter."""
    return blake2b(b",".join(sorted(set(tags))), digest_size=16).digest()


@dataclass(slots=True)
class FilterCursor:
    """The position of one filter in one tier."""

    read_id: int = 0  # The group has reached every matching message up to this id.
    # The filter has examined the READY deliveries up to this id, except those in `returned`.
    examined_id: int = 0
    returned: list[int] = field(default_factory=list)  # A heap of ids.

    def on_ready(self, msg_id: int) -> None:
        """Make sure that the filter examines this delivery."""
        if msg_id > self.examined_id:
            return
        heappush(self.returned, msg_id)
        if len(self.returned) > _RETURNED_MAX:
            self.examined_id = self.returned[0] - 1
            self.returned.clear()

    def on_examined(self, msg_id: int) -> None:
        """Pass the delivery that `Filters.next_ready` has returned."""
        while self.returned and self.returned[0] == msg_id:
            heappop(self.returned)
        self.examined_id = max(self.examined_id, msg_id)


@dataclass(slots=True, eq=False, weakref_slot=True)
class FilterPosition:
    """The position of one filter, which all requests with the same tags share."""

    tiers: list[FilterCursor]


class Filters:
    """The filter positions of one group."""

    def __init__(self, deliveries: dict[int, Delivery]) -> None:
        """`deliveries` has the group's unacknowledged deliveries by id, and changes with them."""
        self.reached = 0  # How many messages the group has reached through its filters.
        self._deliveries = deliveries
        self._ready_ids = self._find_ready_ids()  # By tier. Some may no longer be READY.
        # An open request refers to its position, so that no other filter can undo its search.
        self._positions: WeakValueDictionary[bytes, FilterPosition] = WeakValueDictionary()
        self._recent: OrderedDict[bytes, FilterPosition] = OrderedDict()
        self._key_ids: OrderedDict[tuple[int, bytes], int] = OrderedDict()

    def position_of(self, tags: tuple[bytes, ...]) -> FilterPosition:
        """Return the position of a filter, which stays at least while the caller refers to it."""
        key = filter_key(tags)
        position = self._positions.get(key)
        if position is None:
            position = self._positions[key] = FilterPosition([FilterCursor() for _ in range(TIERS)])
        self._recent[key] = position
        self._recent.move_to_end(key)
        if len(self._recent) > FILTERS_KEPT:
            self._recent.popitem(last=False)
        return position

    # --- READY deliveries -------------------------------------------------------------------------

    def on_ready(self, delivery: Delivery) -> None:
        """Let every filter examine a delivery that has become READY."""
        ready_ids = self._ready_ids[delivery.tier]
        ready_ids.add(delivery.msg_id)
        if len(ready_ids) > _OBSOLETE_SLACK + 2 * len(self._deliveries):
            self._ready_ids = self._find_ready_ids()
        for position in self._positions.values():
            position.tiers[delivery.tier].on_ready(delivery.msg_id)

    def next_ready(self, tier: int, cursor: FilterCursor) -> Delivery | None:
        """Return the first READY delivery that a filter has not examined."""
        while cursor.returned:
            if delivery := self._if_ready(cursor.returned[0]):
                return delivery
            heappop(cursor.returned)
        ready_ids = self._ready_ids[tier]
        index = ready_ids.bisect_right(cursor.examined_id)
        while index < len(ready_ids):
            if delivery := self._if_ready(ready_ids[index]):
                return delivery
            del ready_ids[index]
        return None

    def _if_ready(self, msg_id: int) -> Delivery | None:
        delivery = self._deliveries.get(msg_id)
        return delivery if delivery is not None and delivery.state == READY else None

    def _find_ready_ids(self) -> list[SortedSet]:
        ready = [each for each in self._deliveries.values() if each.state == READY]
        return [
            SortedSet(each.msg_id for each in ready if each.tier == tier) for tier in range(TIERS)
        ]

    # --- Fair keys --------------------------------------------------------------------------------

    def reached_id_of_key(self, tier: int, digest: bytes) -> int:
        """Return an id up to which the group has reached all messages of a fair key."""
        return self._key_ids.get((tier, digest), 0)

    def on_key_reached(self, tier: int, digest: bytes, msg_id: int) -> None:
        """Record the result for `reached_id_of_key`."""
        self._key_ids[tier, digest] = msg_id
        self._key_ids.move_to_end((tier, digest))
        if len(self._key_ids) > FAIR_KEYS_MAX:
            self._key_ids.popitem(last=False)
