"""A message as a consumer group sees it, and the lease of the client that processes it. group.py describes the states."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from broker_node.base.timers import Timer
from mq9.protocol.attempts import Attempts

READY: Final = 0
LEASED: Final = 1
DELAYED: Final = 2
ACKED: Final = 3
CLAIMED: Final = 4

NO_CONNECTION: Final = 0  # no connection has this id


class Delivery(msgspec.Struct, eq=False):
    """One message that a group has reached and not acknowledged, or several: see `Group.lease_new`."""

    tier: int
    # the id that the group reached before: an acknowledgement covers the range (low, msg_id]
    low: int
    msg_id: int
    count: int = 0  # deliveries so far; 0 also for a message that no FETCH has matched by its tags
    state: int = READY
    lease: Lease | None = None  # the latest one, also after it has ended
    index: int = 0  # position in that lease
    msg_ids: tuple[int, ...] = ()  # of a joined delivery; `msg_id` is the last one
    due_ms: int = 0  # the end of its latest delay


class StoredLease(msgspec.Struct, array_like=True, frozen=True):
    """A lease that continues after a restart until it expires."""

    until_ms: int
    msg_id: int  # one of its messages, or its fencing token: with the time, it identifies the lease


class StoredDelivery(msgspec.Struct, array_like=True):
    """A DELIVERY row. Stored as a msgpack array: append fields with defaults."""

    tier: int
    count: int
    fence: int = 0  # of the lease; 0: the message is not leased, or its lease has no token
    due_ms: int = 0  # no client gets the message before this time
    attempts: list[tuple[int, str]] = []  # the latest failed ones: time in ms, reason
    task: bytes = b""  # the task that the message belongs to
    request: bytes = b""  # the FETCH that has leased the message; see repeated_fetches.py
    limits: Attempts | None = None  # of the latest attempt; see attempts.py
    # when its time limit passes; 0: it has none, or its worker has returned the message
    ends_ms: int = 0
    # the message is gone, and had this digest of a fair key; see replaced.py
    replaced: bytes | None = None
    lease: StoredLease | None = None
    index: int = 0  # in that lease, for a cumulative ACK
    dead: str = ""  # the reason why it is a dead letter, which waits for its move
    is_ahead: bool = False  # the message of a task has passed others: see continued.py

    @property
    def is_bare(self) -> bool:
        """Whether the row has only a count and a pause: no lease, task, limits or history."""
        return self == StoredDelivery(self.tier, self.count, due_ms=self.due_ms)


class Release(NamedTuple):
    """What a worker says about its code."""

    version: str = ""
    journal: int = 0  # the format that it reads and writes


NO_RELEASE: Final = Release()


class Lease(msgspec.Struct, eq=False, weakref=True):
    """The messages that one FETCH returned to one connection."""

    owner: int  # the id of the connection; NO_CONNECTION: it has closed, and the worker may return
    # the number in the fencing token; 0: the lease has none, and ends with its connection
    fence: int = 0
    deliveries: list[Delivery] = []  # in the order of the reply
    started_ms: int = 0  # 0: unknown
    held: int = 0  # deliveries that are still LEASED under this lease
    length_ms: int = 0  # as the FETCH has requested; 0: unknown
    deadline_s: float = 0.0
    ends_ms: int = 0  # no time limit of its messages passes earlier; 0: they have none
    timer: Timer | None = None  # ends the lease
    # the messages that it held when it expired: its worker may still report them
    late: set[int] = set()
    request: bytes = b""  # the FETCH that has begun it; see repeated_fetches.py
    window: bytes = b""  # the name of the window that has got the messages
    is_deserted: bool = False  # its connection has closed, and the worker has not returned yet
    # a worker can fetch over one connection, and report over another one
    former_owner: int = NO_CONNECTION
    lasting: StoredLease | None = None  # only its client can end it early; see leases.py
    # of its FETCH. An ordinary lease gets its `request` only for a hand-over, because that takes
    # time
    reply_to: bytes = b""
    worker: str = ""  # the name of its client, for the attempts of tasks
    release: Release = NO_RELEASE


def ranges_of(deliveries: Iterable[Delivery]) -> list[tuple[int, int, int]]:
    """The ranges (tier, low, high) that an acknowledgement of the deliveries covers, joined if possible."""
    ranges: list[tuple[int, int, int]] = []
    tier = low = high = -1
    for delivery in deliveries:
        if delivery.low != high or delivery.tier != tier:
            ranges.append((tier, low, high))
            tier, low = delivery.tier, delivery.low
        high = delivery.msg_id
    return [*ranges[1:], (tier, low, high)] if ranges else ranges
