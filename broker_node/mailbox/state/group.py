"""The state of a consumer group: which messages it got, which it acknowledged, and which are next.

This module knows message ids, but no store, clock or IO. Only this module changes `Delivery.state`,
so the tables below are complete.

States of a delivery
====================
A group reads each tier in the order of the ids. Its *position* in a tier is
`TierCursor.last_delivered_id`. When the position passes a message, the group *reaches* it, and
creates a `Delivery`, which it keeps until the message is acknowledged or gone.

    READY    the next FETCH may return the message
    LEASED   a FETCH returned the message to a connection, and the lease has not ended
    DELAYED  no client gets the message until a delay ends, or until its copy in another mailbox
             is stored
    CLAIMED  reserved for one v1 subscriber (v1/push_dispatcher.py); ACK and nack of other clients
             ignore it
    ACKED    final: the message is acknowledged, deleted, replaced or expired

    event      from            to       cause
    track      -               READY    the group reaches the message
    lease      READY           LEASED   a FETCH returns the message; `count` increases
    restore    READY           LEASED   the group is loaded, and the message's row has a lease
    end_lease  LEASED          READY    the lease expired, or its connection closed or sent its
                                        next FETCH
    resume     READY, DELAYED  LEASED   the worker of an expired lease reports, and no other one
                                        got the message meanwhile
    nack       not CLAIMED     READY    a client returns the message
    delay      not CLAIMED     DELAYED  a client returns the message for later, or it was
                                        delivered too often
    end_delay  DELAYED         READY    the delay is over
    claim      LEASED          CLAIMED  the push dispatcher takes the message for a subscriber
    unclaim    CLAIMED         READY    the subscriber did not receive the message, or perhaps did
    ack        every           ACKED    a client acknowledged it, a subscriber received it, or it
                                        was moved
    untrack    every           ACKED    the message was deleted, expired or replaced (replaced.py)

Floors and ranges
=================
Most leases and delivery counts exist only in memory. The store has, for each tier:

- the floor: every message up to this id is acknowledged or gone. A floor never moves backwards;
- the acknowledged ranges above the floor. The range (low, high] contains each message of the tier
  with low < id <= high. When the floor reaches a range, its row is deleted;
- the highest claimed id. After a restart, unacknowledged messages up to this id count as delivered
  once.

After a restart, the group gets every message again that the floor and the ranges do not contain.
Its position starts at the floor, so the stored ranges lie ahead of it. Ranges ahead of the position
are called *unread*; the position jumps over them.

`Group.stored` contains the deliveries with a row of their own, which survive a restart: those of
fenced leases, and those that a worker has returned. leases.py writes these rows.

Example: one tier with the messages 1 to 5. L: leased, A: acknowledged, R: ready.

    event                                              1 2 3 4 5   floor  ranges
    connection X fetches 3 messages                    L L L         0
    connection Y fetches 2 messages                    L L L L L     0
    Y acknowledges 5 (cumulative: all of its lease)    L L L A A     0    (3, 5]
    X acknowledges 2 (single)                          L A L A A     0    (1, 2] (3, 5]
    X acknowledges 1 (single)                          A A L A A     2    (3, 5]
    X disconnects                                      A A R A A     2    (3, 5]
    Y fetches 2 messages and gets 3                    A A L A A     2    (3, 5]
    Y acknowledges 3                                   A A A A A     5

Messages ahead
==============
With fair keys (key_rotation.py), for continued tasks (continued.py) and for requests with tags
(filters.py), a group also reaches messages after its position (`track_ahead`). Such a delivery has
the same states, but is not in `TierCursor.order` until the position passes it (`catch_up`). Its
acknowledgement is an unread range.

Joined deliveries
=================
This is a shortcut for speed. Most consumers acknowledge all messages of a FETCH together, so
`lease_new` creates one *joined* `Delivery` for all of them, instead of one for each. The only event
that a joined delivery supports is an ACK of all its messages. Before anything else looks up a
single message or adds a delivery, `separate` replaces all joined deliveries by ordinary ones.
Therefore joined deliveries are always LEASED, and always the last ones of their tier and of their
lease. Use `separate_by_id` to find the delivery of a message.
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import filterfalse, repeat, zip_longest
from operator import attrgetter
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
from sortedcontainers import SortedList

from broker_node.mailbox.state.delivery import (
    ACKED,
    CLAIMED,
    DELAYED,
    LEASED,
    READY,
    Delivery,
    Lease,
    StoredDelivery,
    ranges_of,
)
from broker_node.mailbox.state.filters import Filters
from broker_node.mailbox.state.pace import Pace
from broker_node.mailbox.state.reserved import Decline, ReservedDeliveries, WorkerRequirements
from mq9.common.config.bounds import internal_bound
from mq9.errors import error
from mq9.protocol.message import Fetched

if TYPE_CHECKING:
    from broker_node.mailbox.state.parking import ParkedMembers

_msg_id: Final = attrgetter("msg_id")
_floor: Final = attrgetter("floor")
_maybe_delivered_id: Final = attrgetter("last_maybe_delivered_id")
# Obsolete entries stay in the heaps and in `TierCursor.order`, because removing one from the middle
# is slow. A collection is rebuilt when it exceeds a multiple of its live entries by this number.
_OBSOLETE_SLACK: Final = internal_bound("mailbox.group.obsolete_slack", 1024)
# `separate` cannot pause, so a group has about this many messages in joined deliveries at most.
_JOINED_MAX: Final = internal_bound("mailbox.group.joined", 8000)
# Few cursors ever have an unread range, and a SortedList is the most expensive part of a cursor.
# So they share this one, which must stay empty: `add_ahead` replaces it.
_NO_RANGES: Final[SortedList] = SortedList()


@dataclass(slots=True)
class TierCursor:
    """The position of a group in one tier."""

    floor: int  # Every message up to this id is acknowledged or gone.
    # A v1 subscriber may have received the unacknowledged messages up to this id.
    last_maybe_delivered_id: int = 0
    claimed_to: int = 0  # The highest id claimed since the group last had no claims, or 0.
    last_delivered_id: int = field(init=False)  # The group has reached every message up to here.
    # The deliveries up to the position, by id. Acknowledged ones leave when they are first.
    order: deque[Delivery] = field(default_factory=deque)
    # A heap of the READY deliveries, by id. It may contain some that are no longer READY.
    ready: list[tuple[int, Delivery]] = field(default_factory=list)
    # The stored ranges in three forms: low -> high, high -> low, and a heap of the lows.
    ranges: dict[int, int] = field(default_factory=dict)
    range_starts_by_end: dict[int, int] = field(default_factory=dict)
    range_starts: list[int] = field(default_factory=list)
    # The ranges (low, high) after the position. They do not overlap.
    unread_ranges: SortedList = field(default_factory=lambda: _NO_RANGES)
    ahead_id: int = 0  # The highest id that the group has reached ahead of its position.
    checked_id: int = 0  # With fixed tags: no other message up to this id waits; see fixed_tags.py.
    all_checked_at: int = 0  # The mailbox's latest id when no message followed `checked_id`.
    continued_id: int = 0  # The group has read the rows of continued.py up to this id.
    holder_id: int = 0  # Like `continued_id`, for the tasks that hold a place of `key_limit`.

    def __post_init__(self) -> None:
        self.last_delivered_id = self.floor

    def load_ranges(self, ranges: dict[int, int]) -> None:
        """Set the stored ranges, all of which are unread when a group is loaded."""
        self.ranges = dict(sorted(ranges.items()))
        self.range_starts_by_end = {high: low for low, high in self.ranges.items()}
        self.range_starts = list(self.ranges)
        merged: list[tuple[int, int]] = []
        for low, high in self.ranges.items():
            if merged and merged[-1][1] >= low:
                start, end = merged[-1]
                merged[-1] = (start, max(end, high))
            else:
                merged.append((low, high))
        self.unread_ranges = SortedList(merged)

    def acked_until(self, msg_id: int) -> int:
        """Return the end of the unread range that contains `msg_id`, or 0.

        This discards the unread ranges before `msg_id`, so callers must pass rising ids.
        """
        while self.unread_ranges and self.unread_ranges[0][1] < msg_id:
            self.unread_ranges.pop(0)
        if self.unread_ranges and self.unread_ranges[0][0] < msg_id:
            return int(self.unread_ranges[0][1])
        return 0

    def acked_ahead(self, msg_id: int) -> int:
        """Like `acked_until`, but for any id after the position, because it discards nothing."""
        index = self.unread_ranges.bisect_left((msg_id,))
        high: int = self.unread_ranges[index - 1][1] if index else 0
        return high if high >= msg_id else 0

    def unread_after(self, msg_id: int) -> int:
        """Return where a search that has passed `msg_id` continues, behind what the group has."""
        msg_id = max(msg_id, self.last_delivered_id)
        return self.acked_ahead(msg_id + 1) or msg_id

    def add_ahead(self, low: int, high: int) -> tuple[int, int, list[int]]:
        """Add a range that ends after the position, and merge it with touching unread ranges.

        Return the bounds of the merged range, and the starts of the stored ranges that it replaces.
        """
        if self.unread_ranges is _NO_RANGES:
            self.unread_ranges = SortedList()
        replaced: list[int] = []
        index = self.unread_ranges.bisect_left((high + 1,)) - 1
        while index >= 0 and self.unread_ranges[index][1] >= low:
            start, end = self.unread_ranges.pop(index)
            low, high = min(low, start), max(high, end)
            index -= 1
            if start in self.ranges:
                self.range_starts_by_end.pop(self.ranges.pop(start), None)
                replaced.append(start)
        self.unread_ranges.add((low, high))
        if low not in replaced:
            heapq.heappush(self.range_starts, low)
        self.ranges[low] = high
        self.range_starts_by_end[high] = low
        self.drop_obsolete_starts()
        return low, high, replaced

    def drop_obsolete_starts(self) -> None:
        """Rebuild `range_starts` if most of its entries belong to ranges that have been merged."""
        if len(self.range_starts) > _OBSOLETE_SLACK + 2 * len(self.ranges):
            self.range_starts = sorted(self.ranges)

    def raise_floor(self) -> None:
        """Move the floor to the id before the first unacknowledged delivery."""
        order = self.order
        while order and order[0].state == ACKED:
            order.popleft()
        self.floor = max(self.floor, order[0].low if order else self.last_delivered_id)


class AckChanges(msgspec.Struct):
    """The rows that an acknowledgement changes."""

    put: list[tuple[int, int, int]] = []  # The ranges to store, as (tier, low, high).
    forget: list[int] = []  # The messages whose DELIVERY row must be deleted.
    delete: list[tuple[int, int]] = []  # The ranges to delete, as (tier, low).
    is_group_changed: bool = False  # The GROUP row must be stored.


class FairState(Protocol):
    """What others need of a group's state for fair keys and limits. fair_taker.py owns it."""

    ended: int  # How many messages have ended.

    def on_ended(self, msg_ids: list[int]) -> None:
        """These messages are acknowledged or gone."""

    def key_of_place(self, msg_id: int, default: bytes) -> bytes:
        """Return the digest of the key whose place of `key_limit` the message has, or `default`."""

    def offer_place(self, digest: bytes) -> None:
        """A suspended task has given up its place of the key with this digest."""


class Role(IntEnum):
    """What a group is for the tasks of its mailbox. The numbers are on disk: never renumber.

    tasks/roles.py says how a group gets its role.
    """

    UNKNOWN = 0
    READER = 1  # It has got the message of a task as an ordinary one.
    PRESUMED = 2  # It takes tasks, because no worker has named itself.
    AGENT = 3  # The agent of the mailbox has fetched in it.
    NAMED = 4  # It has named workers, and keeps the tasks.
    STANDBY = 5  # It has named workers, but takes no tasks.
    PARTIAL = 6  # Like NAMED, but its workers want only tasks with their tags.
    CANDIDATE = 7  # Its named workers came first, and have not taken a task yet.


NAMED_ROLES: Final = frozenset((Role.AGENT, Role.NAMED, Role.PARTIAL, Role.CANDIDATE))
WORKING_ROLES: Final = NAMED_ROLES | {Role.PRESUMED}


class Group:
    """The cursors, deliveries and leases of one consumer group. See the module docstring."""

    __slots__ = (
        "_by_id",
        "_joined",
        "_joined_more",
        "account",
        "claimed",
        "declines",
        "fair",
        "filters",
        "group_id",
        "is_loaded",
        "is_start_durable",
        "leases",
        "name",
        "pace",
        "paced_ms",
        "parked",
        "pauses",
        "read_id",
        "read_returned",
        "reader",
        "reserved",
        "returned",
        "role",
        "saved_ms",
        "stored",
        "tags",
        "tiers",
        "used_ms",
        "wake_readers",
        "was_denied",
    )  # fmt: skip

    def __init__(
        self,
        name: str,
        group_id: int,
        floors: tuple[int, ...],
        maybe_delivered: tuple[int, ...] = (),
    ) -> None:
        self.name = name
        self.account = ""  # See `GroupRow.account`.
        self.tags: tuple[bytes, ...] = ()  # See `GroupRow.tags`.
        self.role = Role.UNKNOWN
        self.was_denied = False  # A member that may be a worker did not get a task. Not stored.
        self.group_id = group_id  # Names the group in the keys of its ACKED and DELIVERY rows.
        self.is_loaded = False  # It comes from the store, so an earlier leader may have used it.
        self.fair: FairState | None = None  # Only with fair keys or limits.
        self.filters: Filters | None = None  # Only after a request with tags.
        self.parked: ParkedMembers | None = None  # Only while a request is parked.
        self.pace: Pace | None = None  # Only with `rate_limit`.
        self.reserved: ReservedDeliveries | None = (
            None  # Only with tasks that not every worker may get.
        )
        self.declines: dict[int, Decline] | None = None  # By message id; see declines.py.
        self.paced_ms = 0  # See `GroupRow.paced_ms`.
        self.tiers = [
            TierCursor(floor, msg_id)
            for floor, msg_id in zip_longest(floors, maybe_delivered, fillvalue=0)
        ]
        # The unacknowledged deliveries. A joined one is listed under its last id only.
        self._by_id: dict[int, Delivery] = {}
        self._joined: dict[int, Delivery] = {}  # The joined deliveries of `_by_id`, oldest first.
        self._joined_more = 0  # How many of their messages have no entry in `_by_id`.
        # The DELIVERY rows, by message id. That of a message with limits may not be written yet.
        self.stored: dict[int, StoredDelivery] = {}
        # The leases that hold messages, by connection, oldest first.
        self.leases: dict[int, dict[Lease, None]] = {}
        # For a group with one reader at a time: the highest `FetchParams.stamp`, and its
        # connection.
        self.reader: tuple[tuple[int, ...], int] | None = None
        self.claimed = 0  # How many deliveries are CLAIMED.
        # How often a delivery became READY again. A change invalidates what earlier searches have
        # found out; see `has_read`.
        self.returned = 0
        self.pauses = 0  # How often a message had to wait for a retry; see waiting_work.py.
        # `on_read` records these two values for `has_read`.
        self.read_id = -1
        self.read_returned = 0
        # The group delivers nothing before its first floors are durable.
        self.is_start_durable = False
        self.used_ms = 0  # When a client last asked for messages.
        self.saved_ms = 0  # The value of `used_ms` in the GROUP row.
        # Set while UNACKED_PER_GROUP_MAX keeps readers waiting. It is called when a message leaves.
        self.wake_readers: Callable[[], None] | None = None

    # --- Delivering -------------------------------------------------------------------------------

    def track(self, tier: int, msg_id: int) -> Delivery:
        """Move the position to the next message of a tier, and return its new delivery.

        The caller must lease the delivery, delay it, or call `skip`.
        """
        cursor = self.tiers[tier]
        by_id = self.separate_by_id()
        delivery = Delivery(tier, cursor.last_delivered_id, msg_id)
        delivery.count = int(msg_id <= cursor.last_maybe_delivered_id)
        cursor.last_delivered_id = msg_id
        cursor.order.append(delivery)
        by_id[msg_id] = delivery
        return delivery

    def track_all(self, tier: int, msg_ids: list[int]) -> list[Delivery]:
        """Like `track`, for several consecutive messages of a tier."""
        cursor = self.tiers[tier]
        counts = (int(msg_id <= cursor.last_maybe_delivered_id) for msg_id in msg_ids)
        lows = [cursor.last_delivered_id, *msg_ids]
        deliveries = list(map(Delivery, repeat(tier), lows, msg_ids, counts))
        cursor.last_delivered_id = msg_ids[-1]
        cursor.order += deliveries
        self.separate_by_id().update(zip(msg_ids, deliveries, strict=True))
        return deliveries

    def track_ahead(self, tier: int, low: int, msg_id: int) -> Delivery:
        """Like `track`, for a message ahead of the position, which does not move.

        The tier must have no message between `low` and `msg_id`.
        """
        cursor = self.tiers[tier]
        count = int(msg_id <= cursor.last_maybe_delivered_id)
        delivery = Delivery(tier, low, msg_id, count)
        self.separate_by_id()[msg_id] = delivery
        cursor.ahead_id = max(cursor.ahead_id, msg_id)
        return delivery

    def catch_up(self, delivery: Delivery) -> None:
        """Move the position over the next message, which the group has already reached ahead."""
        cursor = self.tiers[delivery.tier]
        delivery.low = cursor.last_delivered_id
        cursor.last_delivered_id = delivery.msg_id
        cursor.order.append(delivery)

    def lease_new(self, lease: Lease, messages: list[Fetched]) -> None:
        """Reach the next messages of one tier, and lease them as one joined delivery."""
        if len(self._joined) + self._joined_more > _JOINED_MAX:
            self.separate()
        msg_ids = tuple(map(_msg_id, messages))
        tier, last_id = messages[0].tier, msg_ids[-1]
        cursor = self.tiers[tier]
        low = cursor.last_delivered_id
        cursor.last_delivered_id = last_id
        delivery = Delivery(tier, low, last_id, 1, LEASED, lease, len(lease.deliveries), msg_ids)
        self._by_id[last_id] = self._joined[last_id] = delivery
        self._joined_more += len(msg_ids) - 1
        cursor.order.append(delivery)
        lease.deliveries.append(delivery)
        lease.held += len(msg_ids)

    def separate_by_id(self) -> dict[int, Delivery]:
        """Separate all joined deliveries, and return the unacknowledged ones by message id."""
        if self._joined:
            self.separate()
        return self._by_id

    def separate(self) -> None:
        """Replace each joined delivery by one delivery for each of its messages."""
        joined, self._joined, self._joined_more = self._joined, {}, 0
        for tier, low, _, count, state, lease, _, msg_ids, _ in map(
            msgspec.structs.astuple, joined.values()
        ):
            order = self.tiers[tier].order
            # Joined deliveries are the last ones of their lease and their tier.
            for deliveries in (lease.deliveries, order):
                while deliveries and deliveries[-1].msg_ids:
                    deliveries.pop()
            bounds = zip((low, *msg_ids), msg_ids, strict=False)
            separated = [
                Delivery(tier, previous_id, msg_id, count, state, lease, index)
                for index, (previous_id, msg_id) in enumerate(bounds, len(lease.deliveries))
            ]
            lease.deliveries += separated
            order += separated
            self._by_id.update(zip(msg_ids, separated, strict=True))

    def make_ready(self, delivery: Delivery) -> None:
        """Make a delivery READY again, and count it as returned."""
        self.returned += 1
        self.skip(delivery)

    def skip(self, delivery: Delivery) -> None:
        """Make a delivery READY without counting it as returned.

        This is for a message that the group has reached but not leased, for example that of a
        continued task.
        """
        delivery.state = READY
        cursor = self.tiers[delivery.tier]
        heapq.heappush(cursor.ready, (delivery.msg_id, delivery))
        if self.filters is not None:
            self.filters.on_ready(delivery)
        if self.parked is not None:
            self.parked.on_available(delivery)
        # Deliveries that a filter finds stay in the heap when they are leased, so compact it.
        if len(cursor.ready) > _OBSOLETE_SLACK + 2 * len(self._by_id):
            still_ready = {each.msg_id: each for _, each in cursor.ready if each.state == READY}
            cursor.ready = sorted(still_ready.items())

    def ensure_filters(self) -> Filters:
        """Return the positions of the group's filters, which the first call creates."""
        if self.filters is None:
            self.filters = Filters(self._by_id)
        return self.filters

    def pop_ready(self, tier: int) -> Delivery | None:
        """Take the READY delivery with the lowest id out of the heap of a tier.

        The caller must lease the delivery, delay it, or call `make_ready`.
        """
        ready = self.tiers[tier].ready
        while ready:
            delivery = heapq.heappop(ready)[1]
            if delivery.state == READY:
                return delivery
        return None

    def lease(self, lease: Lease, delivery: Delivery) -> None:
        """Add the delivery to the end of the lease."""
        self.separate()
        delivery.state = LEASED
        delivery.count += 1
        delivery.lease = lease
        delivery.index = len(lease.deliveries)
        lease.deliveries.append(delivery)
        lease.held += 1

    def restore_lease(self, lease: Lease, deliveries: list[Delivery]) -> None:
        """Give a stored lease its deliveries again. Their counts already include this lease."""
        for index, delivery in enumerate(deliveries):
            delivery.state, delivery.lease, delivery.index = LEASED, lease, index
        lease.deliveries, lease.held = deliveries, len(deliveries)
        self.begin_lease(lease)

    def resume(self, delivery: Delivery, lease: Lease) -> None:
        """Give a message back to the expired lease whose worker has reported late."""
        lease.late.remove(delivery.msg_id)
        delivery.state = LEASED
        lease.held += 1

    def begin_lease(self, lease: Lease) -> None:
        """Register a lease, so that it ends with its connection."""
        self.leases.setdefault(lease.owner, {})[lease] = None

    def end_lease(self, lease: Lease) -> list[Delivery]:
        """Make the messages READY that the lease still holds, and return them."""
        self.separate()
        returned = lease.held_deliveries()
        for delivery in returned:
            self.make_ready(delivery)
        lease.held = 0
        self._drop_lease(lease)
        return returned

    def end_leases_of(self, owner: int) -> list[Delivery]:
        """End all leases of a connection. Returns the messages that became READY."""
        return [
            delivery
            for lease in list(self.leases.get(owner, ()))
            for delivery in self.end_lease(lease)
        ]

    def move_lease(self, lease: Lease, owner: int) -> None:
        """Pass a lease to another connection, or to NO_CONNECTION until its worker returns."""
        self._unregister_lease(lease)
        lease.owner = owner
        self.begin_lease(lease)

    def take_over(self, stamp: tuple[int, ...], owner: int) -> int | None:
        """Make a connection the only reader, and return the connection that it replaces, if any.

        Raises UNAVAILABLE if a connection with a higher stamp already reads.
        """
        current_stamp, current_owner = self.reader or (stamp, owner)
        if stamp < current_stamp:
            raise error("UNAVAILABLE", reason="a newer connection reads for this group")
        self.reader = stamp, owner
        return current_owner if stamp > current_stamp else None

    def end_all_leases(self) -> None:
        """End the leases of all connections, before the group object is dropped.

        The group delivers nothing afterwards, so their messages do not enter the heaps.
        """
        for leases in list(self.leases.values()):
            for lease in list(leases):
                lease.held = 0
                self._drop_lease(lease)
        self.returned += 1
        for delivery in self.separate_by_id().values():
            if delivery.state == LEASED:
                delivery.state = READY
            # Break the reference cycle, because the garbage collector rarely examines old objects.
            delivery.lease = None
        self.fair = None
        if self.parked is not None:
            self.parked.on_group_ended()

    def _drop_lease(self, lease: Lease) -> None:
        """Forget an empty lease. Its deliveries still refer to it, for a cumulative ACK."""
        if lease.timer is not None:
            lease.timer.cancel()
            lease.timer = None
        self._unregister_lease(lease)

    def _unregister_lease(self, lease: Lease) -> None:
        if self.parked is not None:
            self.parked.on_lease_shrunk(lease)
        leases = self.leases.get(lease.owner)
        if leases is not None:
            leases.pop(lease, None)
            if not leases:
                del self.leases[lease.owner]

    def nack(self, deliveries: list[Delivery]) -> None:
        """Deliver the messages again as soon as possible."""
        for delivery in deliveries:
            self._release(delivery)
            self.make_ready(delivery)

    def delay(self, deliveries: list[Delivery]) -> None:
        """Deliver the messages to no client until `end_delay`."""
        for delivery in deliveries:
            self._release(delivery)
            delivery.state = DELAYED

    def end_delay(self, deliveries: list[Delivery]) -> None:
        """Make those deliveries READY that are still DELAYED."""
        for delivery in deliveries:
            if delivery.state == DELAYED:
                self.make_ready(delivery)

    def reserve(self, delivery: Delivery, terms: WorkerRequirements) -> None:
        """Let a DELAYED delivery wait for a worker that meets the terms."""
        self.reserved = self.reserved or ReservedDeliveries()
        self.reserved.add(delivery, terms)
        if self.parked is not None:
            self.parked.on_available(delivery)

    def is_reserved(self, msg_id: int) -> bool:
        return self.reserved is not None and msg_id in self.reserved

    def unreserve(self, deliveries: list[Delivery]) -> None:
        """Make reserved deliveries READY."""
        assert self.reserved is not None
        self.reserved.discard([each.msg_id for each in deliveries])
        self.end_delay(deliveries)

    def _release(self, delivery: Delivery) -> None:
        """Remove the delivery from its lease or from the claims. The caller sets its state."""
        if delivery.state == CLAIMED:
            self.claimed -= 1
            if not self.claimed:
                for cursor in self.tiers:
                    cursor.claimed_to = 0
            return
        lease = delivery.lease
        if delivery.state == LEASED and lease is not None:
            lease.held -= 1
            if not lease.held:
                self._drop_lease(lease)
            elif self.parked is not None:
                self.parked.on_lease_shrunk(lease)

    # --- Claims of the push dispatcher ------------------------------------------------------------

    def claim(self, deliveries: list[Delivery]) -> None:
        """Reserve leased messages until `unclaim` or `ack`, instead of calling `begin_lease`."""
        for delivery in deliveries:
            delivery.state = CLAIMED
            cursor = self.tiers[delivery.tier]
            cursor.claimed_to = max(cursor.claimed_to, delivery.msg_id)
        self.claimed += len(deliveries)

    def still_claimed(self, deliveries: Iterable[Delivery]) -> list[Delivery]:
        """Return the deliveries that this group still claims.

        The others may have been deleted, or belong to an earlier group of the same name.
        """
        return [
            each
            for each in deliveries
            if each.state == CLAIMED and self.separate_by_id().get(each.msg_id) is each
        ]

    def unclaim(self, deliveries: list[Delivery], *, is_known_undelivered: bool) -> None:
        """Deliver claimed messages again. They count as delivered if a client may have them."""
        for delivery in deliveries:
            if is_known_undelivered:
                delivery.count -= 1
            else:
                cursor = self.tiers[delivery.tier]
                cursor.last_maybe_delivered_id = max(
                    cursor.last_maybe_delivered_id, delivery.msg_id
                )
        self.nack(deliveries)

    # --- Acknowledging ----------------------------------------------------------------------------

    def deliveries_up_to(self, msg_ids: Iterable[int]) -> list[Delivery]:
        """Return the unacknowledged deliveries that a cumulative ACK of these messages covers.

        Each message covers itself and the messages before it in its latest lease. A message that
        was never delivered, or is already acknowledged, covers nothing.
        """
        # An unknown id may be inside a joined delivery, which the ACK then covers only in part.
        if not all(map(self._by_id.__contains__, msg_ids)):
            self.separate()
        covered: dict[Lease, int] = {}  # How many deliveries of each lease, from its start.
        for msg_id in msg_ids:
            delivery = self._by_id.get(msg_id)
            if delivery is not None and delivery.lease is not None and delivery.state != CLAIMED:
                covered[delivery.lease] = max(covered.get(delivery.lease, 0), delivery.index + 1)
        return [
            each
            for lease, count in covered.items()
            for each in lease.deliveries[:count]
            if each.state != ACKED and each.lease is lease
        ]

    def deliveries_of(self, msg_ids: tuple[int, ...]) -> list[Delivery]:
        """Return the delivered and unacknowledged deliveries of exactly these messages."""
        joined = self._joined.get(msg_ids[-1])
        if joined is not None and joined.msg_ids == msg_ids:
            return [joined]
        deliveries = map(self.separate_by_id().get, dict.fromkeys(msg_ids))
        return [
            each
            for each in deliveries
            if each is not None and each.count > 0 and each.state != CLAIMED
        ]

    def are_joined(self, msg_ids: tuple[int, ...], fence: int) -> bool:
        """Whether these messages are exactly one joined delivery of the lease with this token."""
        joined = self._joined.get(msg_ids[-1])
        return (
            joined is not None
            and joined.msg_ids == msg_ids
            and joined.lease is not None
            and joined.lease.fence == fence
        )

    def fenced(self, fence: int, msg_id: int) -> Delivery | None:
        """Return the delivery of the message, if the lease with this token still holds it."""
        delivery = self.separate_by_id().get(msg_id)
        if delivery is None or delivery.state != LEASED:
            return None
        lease = delivery.lease
        if lease is None or lease.fence != fence:
            return None
        return delivery

    def are_fenced(self, fence: int, msg_ids: Iterable[int]) -> bool:
        """Whether `fenced` would find all these messages. It saves two calls for each of them."""
        for delivery in map(self.separate_by_id().get, msg_ids):
            if delivery is None or delivery.state != LEASED:
                return False
            if delivery.lease is None or delivery.lease.fence != fence:
                return False
        return True

    def late(self, fence: int, msg_id: int) -> Delivery | None:
        """Return the delivery, if its lease with this token expired and no other lease followed."""
        delivery = self.separate_by_id().get(msg_id)
        if delivery is None or delivery.state not in (READY, DELAYED):
            return None
        lease = delivery.lease
        if lease is None or lease.fence != fence or msg_id not in lease.late:
            return None
        return delivery

    def undelivered_tiers(self, msg_id: int) -> list[int]:
        """Return the tiers in which the id is after the position, and not acknowledged."""
        return [
            tier
            for tier, cursor in enumerate(self.tiers)
            if cursor.last_delivered_id < msg_id and not cursor.acked_ahead(msg_id)
        ]

    def ack(self, deliveries: list[Delivery]) -> AckChanges:
        """Acknowledge the deliveries, and return the rows that this changes."""
        changes = AckChanges(is_group_changed=bool(deliveries))
        highest: dict[int, int] = {}  # The highest acknowledged id of each tier.
        by_id, stored = self._by_id, self.stored
        if (parked := self.parked) is not None:
            for delivery in deliveries:
                parked.on_lease_shrunk(delivery.lease)
        for delivery in deliveries:
            lease = delivery.lease
            if delivery.msg_ids and lease is not None:
                # The delivery is joined. Remove all its messages but one; the usual steps follow.
                del self._joined[delivery.msg_id]
                self._joined_more -= len(delivery.msg_ids) - 1
                lease.held -= len(delivery.msg_ids) - 1
            if delivery.state == LEASED and lease is not None and lease.held > 1:
                lease.held -= 1  # This is the usual case of `_release`, inlined to save a call.
            else:
                self._release(delivery)
            delivery.state = ACKED
            delivery.lease = None  # This breaks a reference cycle, as in `end_all_leases`.
            msg_id = delivery.msg_id
            by_id.pop(msg_id, None)
            if msg_id > highest.get(delivery.tier, -1):
                highest[delivery.tier] = msg_id
            if stored and stored.pop(msg_id, None) is not None:
                changes.forget.append(msg_id)

        # Usually the floors rise above all these messages, and no range needs a row.
        needs_ranges = False
        for tier, msg_id in highest.items():
            self._advance(tier, changes)
            needs_ranges |= msg_id > self.tiers[tier].floor
        if needs_ranges:
            self._add_ranges(deliveries, changes)
        if self.fair is not None or self.reserved or self.declines:
            self.on_ended([delivery.msg_id for delivery in deliveries])
        self._on_capacity()
        return changes

    def _on_capacity(self) -> None:
        if self.wake_readers is not None:
            wake_readers, self.wake_readers = self.wake_readers, None
            wake_readers()

    def _add_ranges(self, deliveries: list[Delivery], changes: AckChanges) -> None:
        """Add the ranges for the deliveries that are still above their floor."""
        for tier, low, high in ranges_of(deliveries):
            if high > self.tiers[tier].floor:
                self._add_range(tier, low, high, changes)
        if changes.delete and changes.put:  # A later range may have replaced an earlier one.
            changes.put = [
                (tier, low, high)
                for tier, low, high in changes.put
                if low in self.tiers[tier].ranges
            ]

    def _add_range(self, tier: int, low: int, high: int, changes: AckChanges) -> None:
        cursor = self.tiers[tier]
        if high > cursor.last_delivered_id:
            low, high, replaced = cursor.add_ahead(low, high)
            changes.delete += [(tier, start) for start in replaced]
        else:
            # A message that was acknowledged ahead may have left a range with the same start.
            high = max(high, cursor.ranges.get(low, 0))
            if high < cursor.ranges.get(high, 0) <= cursor.last_delivered_id:
                # A range follows. Without merging, descending ACKs or a group with tags would keep
                # a row for each message, and one rise of the floor would delete them all.
                changes.delete.append((tier, high))
                high = cursor.ranges.pop(high)
            low = self._merge_range(cursor, low, high)
        changes.put.append((tier, low, high))

    def dismiss(self, tier: int, low: int, high: int) -> AckChanges:
        """Count the messages in (low, high] as acknowledged. None of them may have a delivery."""
        changes = AckChanges(is_group_changed=True)
        cursor = self.tiers[tier]
        position = cursor.unread_after(0)
        if low <= position:
            cursor.last_delivered_id = max(position, high)
            cursor.acked_until(cursor.last_delivered_id + 1)  # This discards the passed ranges.
            self._advance(tier, changes)
        if high > max(cursor.floor, position):
            self._add_range(tier, max(low, position), high, changes)
        return changes

    def untrack(self, msg_id: int) -> AckChanges:
        """Forget a message that no longer exists, and return the rows that this changes."""
        changes = AckChanges()
        delivery = self.separate_by_id().pop(msg_id, None)
        if delivery is None:
            return changes
        self._release(delivery)
        delivery.state = ACKED
        delivery.lease = None
        if self.stored.pop(msg_id, None) is not None:
            changes.forget.append(msg_id)
        self._advance(delivery.tier, changes)
        if msg_id > self.tiers[delivery.tier].last_delivered_id:
            # The message was reached ahead, and its MESSAGE row may still exist. A range keeps the
            # position from reaching it again.
            changes.is_group_changed = True
            self._add_range(delivery.tier, delivery.low, msg_id, changes)
        self.on_ended([msg_id])
        self._on_capacity()
        return changes

    def on_ended(self, msg_ids: list[int]) -> None:
        """Free the reservations and the places of `key_limit` that these messages have."""
        if self.reserved:
            self.reserved.discard(msg_ids)
        if self.declines:
            for msg_id in msg_ids:
                self.declines.pop(msg_id, None)
        if self.fair is not None:
            self.fair.on_ended(msg_ids)

    def advance(self, tier: int) -> AckChanges:
        """Raise the floor of a tier whose position has moved, and return the changed rows."""
        changes = AckChanges()
        self._advance(tier, changes)
        return changes

    @staticmethod
    def _merge_range(cursor: TierCursor, low: int, high: int) -> int:
        """Add a range, or extend the one that ends at `low`. Return the start of the result."""
        start = cursor.range_starts_by_end.pop(low, None)
        if start is None or cursor.ranges.get(start) != low:
            start = low
            heapq.heappush(cursor.range_starts, low)
        cursor.ranges[start] = high
        cursor.range_starts_by_end[high] = start
        cursor.drop_obsolete_starts()
        return start

    def _advance(self, tier: int, changes: AckChanges) -> None:
        """Raise the floor of a tier, and remove the ranges below it."""
        cursor = self.tiers[tier]
        floor_before = cursor.floor
        cursor.raise_floor()
        if len(cursor.order) > _OBSOLETE_SLACK + 4 * len(self._by_id):
            cursor.order = deque(each for each in cursor.order if each.state != ACKED)
        if cursor.floor == floor_before:
            return
        changes.is_group_changed = True
        while cursor.range_starts and cursor.range_starts[0] < cursor.floor:
            low = cursor.range_starts[0]
            if cursor.ranges.get(low, 0) > cursor.floor:
                # The range ends above the floor, so it is still needed. A later floor removes it.
                break
            heapq.heappop(cursor.range_starts)
            high = cursor.ranges.pop(low, None)
            if high is not None:
                cursor.range_starts_by_end.pop(high, None)
                changes.delete.append((tier, low))

    def on_read(self, msg_id: int) -> None:
        """Record that a FETCH without filters has found no more messages up to this id."""
        self.read_id, self.read_returned = msg_id, self.returned

    # --- Queries ----------------------------------------------------------------------------------

    def has_read(self, msg_id: int) -> bool:
        """Whether it is certain that the next FETCH finds no message up to this id.

        This lets windows skip the search. What `on_read` has recorded holds only until a delivery
        returns, and not with reserved messages, which another worker may be able to get.
        """
        return self.read_id >= msg_id and self.read_returned == self.returned and not self.reserved

    def has_reached(self, tier: int, msg_id: int) -> bool:
        """Whether the group has a delivery for a message, or has acknowledged it."""
        cursor = self.tiers[tier]
        return (
            msg_id <= cursor.last_delivered_id
            or msg_id in self._by_id
            or bool(cursor.acked_ahead(msg_id))
        )

    def count_unreached(self, msg_ids: Iterable[int]) -> int:
        """Count the ids without a delivery. They must follow the position, and be in no range."""
        return len(list(filterfalse(self._by_id.__contains__, msg_ids)))

    def held_by(self, owner: int, window: bytes) -> int:
        """Return how many messages are leased to one window of this connection."""
        leases = self.leases.get(owner)
        return sum([lease.held for lease in leases if lease.window == window]) if leases else 0

    @property
    def floors(self) -> tuple[int, ...]:
        """The floor of each tier, as the GROUP row stores it."""
        return tuple(map(_floor, self.tiers))

    @property
    def claims(self) -> tuple[int, ...]:
        """For each tier, the id up to which unacknowledged messages may have been pushed.

        The id is 0 for a tier without such messages. The tuple is empty if the group has no claims,
        and none that ended in doubt.
        """
        if not self.claimed and not any(map(_maybe_delivered_id, self.tiers)):
            return ()
        highest = [max(cursor.claimed_to, cursor.last_maybe_delivered_id) for cursor in self.tiers]
        return tuple(
            high if high > cursor.floor else 0
            for high, cursor in zip(highest, self.tiers, strict=True)
        )

    @property
    def unacked_count(self) -> int:
        """The number of messages that the group has reached and not acknowledged."""
        return len(self._by_id) + self._joined_more
