"""A FETCH request: its parameters, and its state while it searches or waits for messages.

reading/fetcher.py describes the stages of a request. A request that waits is in `Mailbox.waiters`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from broker_node.base.callbacks import ignore_result
from broker_node.base.scans import Scan
from broker_node.base.timers import Timer
from broker_node.mailbox.model import (
    ConnectionId,
    Mailbox,
)
from broker_node.mailbox.state.delivery import NO_RELEASE, Claim, WorkerVersion
from broker_node.mailbox.state.filters import FilterPosition
from broker_node.registry.clients import DISCONNECTED, Presence
from broker_node.storage.layout import (
    TIERS,
)
from mq9.common.config.limits import (
    FETCH_BYTES_MAX,
)
from mq9.errors import Mq9Error
from mq9.protocol.message import Fetched

EARLIEST: Final = "earliest"
LATEST: Final = "latest"
FROM_ID: Final = "from_id"
FROM_TIME: Final = "from_time"
ALL_TIERS: Final = (1 << TIERS) - 1

# The result of a FETCH: (error or None, messages).
FetchDone = Callable[[Mq9Error | None, list[Fetched]], None]


class FetchParams(NamedTuple):
    """The parameters of a FETCH, or of the push dispatcher for a v1 queue group."""

    owner: ConnectionId
    group: str  # Empty for a reader without a group.
    limit: int = 1  # The highest number of messages.
    wait_ms: int = 0  # How long to wait if there are no messages.
    deliver: str = EARLIEST  # Where a new group, or a reader without a group, starts.
    start: int = 0  # The id for FROM_ID, or the time in ms for FROM_TIME.
    restart_group: bool = False  # Replace the group by a new one.
    tags: tuple[bytes, ...] = ()  # A message must have all of these tags.
    lease_ms: int = 0  # 0 only for the push dispatcher, which claims instead of leasing.
    fence: int = 0  # The number in the fencing token of the lease; 0 without a token.
    keep_leases: bool = False  # If False, the connection's earlier leases in this group end.
    # Identifies a FETCH with `fence`, even when it is repeated; see repeated_fetches.py.
    request: bytes = b""
    tiers: int = ALL_TIERS  # A bit set: bit n includes tier n.
    budget: int = FETCH_BYTES_MAX  # Stop when the messages have this many bytes.
    # Called with the messages before the commit, if the lease needs one.
    on_leased: Callable[[list[Fetched]], None] = ignore_result
    # Without a group: further steps of the search, which prepare the reply for these messages.
    prepare_reply: Callable[[list[Fetched]], Scan] | None = None
    account: str = ""  # The user or network whose share a wait or a new group uses.
    # Names the feed of an extension; 0 for other requests. The request of a feed waits until it has
    # messages, or until the next request of the same feed arrives.
    feed: int = 0
    # For each tier, the last id that a reader without a group already has.
    after: tuple[int, ...] = (0,) * TIERS
    # For a group with one reader at a time. Each connection has a higher stamp than the last.
    stamp: tuple[int, ...] = ()
    reply_to: bytes = b""  # Names the request for WAIT.END.
    presence: Presence = DISCONNECTED  # The request gets nothing while its worker is silent.
    worker: str = ""  # The name that the client has given itself.
    is_lasting: bool = False  # With `fence`: the lease does not depend on a connection.
    shares: bool = False  # Divide the messages equally among all such waiting requests.
    release: WorkerVersion = NO_RELEASE
    has_fixed_tags: bool = False  # `tags` is the filter of the whole group; see fixed_tags.py.
    claim: Claim = Claim.NONE


@dataclass(slots=True)
class Credit:
    """The bytes that a window forwarded by another broker may still receive.

    The credit keeps one window from filling the link between the brokers. When it is used up, the
    window ends, and the client's broker repeats the request.
    """

    size_bytes: int
    on_used: Callable[[], None]
    unsent: int = 0  # How many leases of the window still wait for their commit.

    def use(self, messages: list[Fetched]) -> None:
        """Charge the messages of one lease. Even an empty message costs one byte."""
        self.size_bytes -= sum(
            [1 + len(each.message.header) + len(each.message.payload) for each in messages]
        )
        self.unsent += 1


class Window(NamedTuple):
    """The parameters and callbacks of a FETCH that stays open."""

    name: bytes  # The reply subject of the request.
    size: int  # How many messages the client may have without an outcome.
    new_fence: Callable[[], int]  # Returns the number for the token of the next lease.
    is_ready: Callable[[], bool]  # Returns whether the client takes more messages now.
    # Sends messages with a token, and returns how many of them the client receives.
    send: Callable[[int, list[Fetched]], int]
    credit: Credit | None  # Only for a client of another broker.
    has_mailbox_lease: bool = False  # The window ends when the mailbox's lease time changes.


@dataclass(slots=True, eq=False, weakref_slot=True)
class LongPoll:
    """A FETCH that searches for messages, or waits for them."""

    mailbox: Mailbox
    params: FetchParams
    done: FetchDone | None  # None after the reply, or after the connection has closed.
    window: Window | None = None
    is_waiting: bool = False  # The request is in `Mailbox.waiters.long_polls`.
    after_id: int = 0  # A reader without a group continues after this id.
    timer: Timer | None = None  # Ends the wait. Windows and feeds have none.
    is_searching: bool = False
    position: FilterPosition | None = None  # That of its tags in its group, which this keeps alive.
    is_drained: bool = False  # Its latest search has shown that no request of its kind gets more.

    @property
    def worker(self) -> str:
        """The name of the worker in its leases."""
        return self.params.worker or self.params.account


def responding_polls(mailbox: Mailbox) -> list[LongPoll]:
    """Return the waiting requests of a mailbox, except those of silent workers."""
    return [poll for poll in mailbox.waiters.long_polls if not poll.params.presence.is_silent]
