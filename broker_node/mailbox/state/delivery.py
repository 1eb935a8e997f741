"""The records of a consumer group: a delivery, its stored row, and the lease that holds it.

group.py describes the states of a delivery, and leases.py the life of a lease.
"""

from collections.abc import Iterable
from enum import Enum, auto
from typing import Final, NamedTuple

import msgspec

from broker_node.base.timers import Timer
from mq9.protocol.attempts import Attempts

READY: Final = 0
LEASED: Final = 1
DELAYED: Final = 2
ACKED: Final = 3
CLAIMED: Final = 4

NO_CONNECTION: Final = 0  # No connection has this id.


class Delivery(msgspec.Struct, eq=False):
    """A message that a group has reached and not acknowledged.

    A *joined* delivery stands for several messages of one FETCH: see `Group.lease_new`.
    """

    tier: int
    # The id that the group reached before this one. An acknowledgement covers (low, msg_id].
    low: int
    msg_id: int
    count: int = 0  # How often it was delivered.
    state: int = READY
    lease: Lease | None = None  # The latest lease, even after it has ended.
    index: int = 0  # The position in `lease.deliveries`.
    msg_ids: tuple[int, ...] = ()  # All ids of a joined delivery, which end with `msg_id`.
    due_ms: int = 0  # When the latest delay ends.


class StoredLease(msgspec.Struct, array_like=True, frozen=True):
    """The identity and the end of a lasting lease, which survives a restart."""

    until_ms: int
    # The id of one of its messages, or its fencing token. With `until_ms`, it identifies the lease.
    msg_id: int


class Holder(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The name of a connection in the whole cluster; see holders.py."""

    node: str
    incarnation: int  # A broker numbers its clients again after a restart.
    client: int


class Tenure(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Which connection has a lease, and until when. The next leader continues the lease with it."""

    holder: Holder
    until_ms: int
    msg_id: int  # One of its messages, which tells the ordinary leases of a connection apart.


class StoredDelivery(msgspec.Struct, array_like=True):
    """A DELIVERY row. Stored as a msgpack array: append fields with defaults."""

    tier: int
    count: int
    fence: int = 0  # The token of the lease; 0 if there is no lease, or it has no token.
    # Without `fence`, no client gets the message before this time. With `fence`, this is the end of
    # the lease, which only a hand-over stores.
    due_ms: int = 0
    attempts: list[tuple[int, str]] = []  # The latest failed attempts, as (time in ms, reason).
    task: bytes = b""  # The task that the message belongs to.
    request: bytes = b""  # The FETCH that leased the message; see repeated_fetches.py.
    limits: Attempts | None = None  # The limits of the latest attempt; see attempts.py.
    # When the attempt times out; 0 if it has no limit, or the worker has returned the message.
    ends_ms: int = 0
    # If a newer message has replaced this one: the digest of its fair key. See replaced.py.
    replaced: bytes | None = None
    lease: StoredLease | None = None  # Set if the lease is lasting.
    index: int = 0  # The position in that lease, which a cumulative ACK needs.
    dead: str = ""  # For a dead letter that waits for its move: the reason.
    is_ahead: bool = False  # The group has reached the message ahead of its position.
    tenure: Tenure | None = None  # Set in a cluster, while a connection has the message.

    @property
    def is_bare(self) -> bool:
        """Whether the row has only a count and a pause: no lease, task, limits or history."""
        bare = StoredDelivery(self.tier, self.count, due_ms=self.due_ms, is_ahead=self.is_ahead)
        return self == bare

    @property
    def has_only_tenure(self) -> bool:
        """Whether the row would be bare without its ordinary lease."""
        if self.tenure is None:
            return False
        return msgspec.structs.replace(self, tenure=None, index=0, request=b"").is_bare


class WorkerVersion(NamedTuple):
    """The version of its code and of its journal that a worker announces."""

    version: str = ""
    journal: int = 0  # The journal format that the worker reads and writes.


NO_RELEASE: Final = WorkerVersion()


class Claim(Enum):
    """What a FETCH says about the tasks of its mailbox. tasks/roles.py weighs it."""

    NONE = auto()
    READER = auto()  # The client never takes a task.
    # With the others, the client names itself or its version: it runs a function for each message.
    WORKER = auto()
    FILTER = auto()  # It wants only messages with its tags.
    GUEST = auto()  # The mailbox has an agent, and the client is not that agent.
    AGENT = auto()


WORKER_CLAIMS: Final = (Claim.WORKER, Claim.FILTER, Claim.GUEST, Claim.AGENT)


class Lease(msgspec.Struct, eq=False, weakref=True):
    """The messages that one FETCH returned to one connection."""

    owner: int  # The connection. NO_CONNECTION means that it has closed, and the worker may return.
    # The number in the fencing token; 0 for an ordinary lease, which ends with its connection.
    fence: int = 0
    deliveries: list[Delivery] = []  # In the order of the reply. Ended ones stay in the list.
    started_ms: int = 0  # 0 if unknown.
    held: int = 0  # How many messages are still LEASED under this lease.
    length_ms: int = 0  # The duration that the FETCH requested; 0 if unknown.
    deadline_s: float = 0.0  # When the lease expires, in monotonic time.
    ends_ms: int = 0  # No attempt of its messages times out earlier; 0 if none has a time limit.
    timer: Timer | None = None  # Fires at `deadline_s` or at `ends_ms`, whichever is first.
    # The messages that the lease held when it expired. Its worker may still report on them.
    late: set[int] = set()
    request: bytes = b""  # The FETCH that began the lease; see repeated_fetches.py.
    window: bytes = b""  # The name of the window that received the messages.
    is_deserted: bool = False  # The connection has closed, and the worker has not returned yet.
    # The previous `owner`. A worker can fetch over one connection, and report over another.
    former_owner: int = NO_CONNECTION
    lasting: StoredLease | None = None  # If set, only the client ends it early; see leases.py.
    # The reply subject of the FETCH. Hashing it takes time, so an ordinary lease derives its
    # `request` from it only for a hand-over or a connection move.
    reply_to: bytes = b""
    worker: str = ""  # The name of the client, which the attempts of tasks record.
    release: WorkerVersion = NO_RELEASE
    tenure: Tenure | None = None  # As its rows have it.
    claim: Claim = Claim.NONE
    is_sent: bool = False  # Its messages have left for the client.
    is_inherited: bool = False  # An earlier partition has begun it, and no worker has renewed it.

    def held_deliveries(self) -> list[Delivery]:
        """Return the deliveries that have not ended, and have not passed to another lease."""
        return [each for each in self.deliveries if each.state == LEASED and each.lease is self]


def ranges_of(deliveries: Iterable[Delivery]) -> list[tuple[int, int, int]]:
    """Return the ranges (tier, low, high) that acknowledge the deliveries, joining neighbors."""
    ranges: list[tuple[int, int, int]] = []
    # Each gap closes the current range. The loop starts with a placeholder range, which the first
    # delivery closes and the last line drops. This saves a test for each delivery.
    tier = low = high = -1
    for delivery in deliveries:
        if delivery.low != high or delivery.tier != tier:
            ranges.append((tier, low, high))
            tier, low = delivery.tier, delivery.low
        high = delivery.msg_id
    return [*ranges[1:], (tier, low, high)] if ranges else ranges
