"""The state of a FETCH: the request while it waits, and the batch of messages that it collects.

fetcher.py describes the stages of a request, and taker.py fills the batch.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from broker_node.base.timers import Timer
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.delivery import Delivery, Lease
from broker_node.mailbox.reading.fair_index import digest_in
from broker_node.mailbox.reading.filters import FilterPosition
from broker_node.mailbox.reading.group_store import FetchParams
from broker_node.mailbox.reading.key_places import KeyPlaces
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error
from mq9.protocol.headers import task_in
from mq9.protocol.message import Fetched

# After so many rows without a message, a FETCH returns what it has, or continues in a later turn.
_SKIPPED_ROWS_MAX: Final = internal_bound("reply.fetch_skipped_rows", 1000, least=2)

# The result of a FETCH: (error or None, messages).
FetchDone = Callable[[Mq9Error | None, list[Fetched]], None]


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


class FetchBatch:
    """The messages that one FETCH has found so far, and the limits for more."""

    __slots__ = (
        "budget",
        "is_key_limited",
        "lease",
        "limit",
        "messages",
        "needs_commit",
        "now_ms",
        "params",
        "places",
        "position",
        "rows_skipped",
    )

    def __init__(self, params: FetchParams, lease: Lease, now_ms: int) -> None:
        self.params = params
        self.lease = lease
        lease.started_ms = now_ms
        lease.request, lease.reply_to = params.request, params.reply_to
        self.now_ms = now_ms
        self.messages: list[Fetched] = []
        self.budget = params.budget  # How many bytes the batch may still add.
        self.rows_skipped = 0  # The work that has yielded no message, measured in rows.
        # The new state of a task or of a limit must be durable before the reply.
        self.needs_commit = False
        self.limit = params.limit  # The number of messages. fair_taker.py lowers it temporarily.
        self.places: KeyPlaces | None = None  # Only with `key_limit`.
        self.position: FilterPosition | None = None  # Only with tags.
        self.is_key_limited = False  # A message has to wait because of `key_limit`.

    @property
    def capacity(self) -> int:
        """How many messages the batch may still add."""
        return self.limit - len(self.messages)

    @property
    def is_full(self) -> bool:
        """Whether the batch has reached its limit of messages, bytes or work."""
        return (
            len(self.messages) >= self.limit
            or self.budget <= 0
            or self.rows_skipped >= _SKIPPED_ROWS_MAX
        )

    @property
    def is_complete(self) -> bool:
        """False if the search stopped at its limit of work, so that more messages may match."""
        return self.rows_skipped < _SKIPPED_ROWS_MAX

    def postpone(self) -> None:
        """End the search as incomplete, so that it is repeated after other work has had a turn."""
        self.rows_skipped = _SKIPPED_ROWS_MAX

    def take_place(self, delivery: Delivery, header: bytes) -> bool:
        """Return whether `key_limit` admits a READY message. If not, it waits for a place."""
        if self.places is None or self.places.take(delivery, digest_in(header), task_in(header)):
            return True
        self.is_key_limited = True
        return False

    def add(self, item: Fetched, size: int) -> None:
        self.messages.append(item)
        self.budget -= size

    def add_all(self, messages: list[Fetched], size: int) -> None:
        self.messages += messages
        self.budget -= size

    def when_durable(self, mailbox: Mailbox, done: FetchDone) -> FetchDone:
        """Return `done`, wrapped to wait for the commit if the batch needs one."""
        if not self.messages or not self.needs_commit:
            self.lease.is_sent = True
            return done

        def reply(_: Mq9Error | None, messages: list[Fetched]) -> None:
            self.params.on_leased(messages)
            mailbox.after_ack_commit(partial(_reply, done, self.lease, messages))

        return reply


def _reply(
    done: FetchDone, lease: Lease, messages: list[Fetched], failure: Mq9Error | None
) -> None:
    lease.is_sent = failure is None
    done(failure, messages if failure is None else [])
