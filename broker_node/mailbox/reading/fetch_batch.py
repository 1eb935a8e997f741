"""A FETCH that waits, the messages that a FETCH of a group finds, and the limits for how many and how long it reads."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from broker_node.base.timers import Timer
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.delivery import Delivery, Lease
from broker_node.mailbox.reading.fair_index import digest_in
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.reading.group_store import FetchParams
from broker_node.mailbox.reading.key_places import KeyPlaces
from broker_node.storage.layout import TIERS
from mq9.errors import Mq9Error
from mq9.limits import SCAN_ROWS
from mq9.protocol.headers import task_in
from mq9.protocol.message import Fetched

# The result of a FETCH: (error or None, messages).
FetchDone = Callable[[Mq9Error | None, list[Fetched]], None]


@dataclass(slots=True)
class Credit:
    """What a window of a client of another broker may still get. Then this broker repeats the request."""

    size_bytes: int
    on_used: Callable[[], None]
    unsent: int = 0  # leases that wait for their commit

    def use(self, messages: list[Fetched]) -> None:
        """These messages are one lease."""
        self.size_bytes -= sum(
            [1 + len(each.message.header) + len(each.message.payload) for each in messages]
        )
        self.unsent += 1


class Window(NamedTuple):
    """What a FETCH needs that stays open: see fetcher.py."""

    name: bytes  # its reply subject
    size: int  # messages that the client may have without an outcome
    new_fence: Callable[[], int]  # the number for the token of the next lease
    is_ready: Callable[[], bool]  # whether the client takes more messages now
    # send messages with this token; returns how many the client receives
    send: Callable[[int, list[Fetched]], int]
    credit: Credit | None
    has_mailbox_lease: bool = False  # it ends when the lease duration of the mailbox changes


@dataclass(slots=True, eq=False, weakref_slot=True)
class LongPoll:
    """A FETCH that searches for messages, or waits for them."""

    mailbox: Mailbox
    params: FetchParams
    done: FetchDone | None  # None after the reply, or after the connection has closed
    window: Window | None = None
    is_waiting: bool = False  # it is one of `Mailbox.waiters.long_polls`
    after_id: int = 0  # where a reader without a group continues
    timer: Timer | None = None  # ends the wait; a window has none
    is_searching: bool = False
    # With tags: by tier, the id up to which the messages of the group do not match. This is valid until a delivery
    # returns to the group; `searched` is the group and its number of returned deliveries when the search began.
    examined: list[int] = field(default_factory=lambda: [0] * TIERS)
    searched: tuple[Group, int] | None = None


def responding_polls(mailbox: Mailbox) -> list[LongPoll]:
    """The waiting requests of a mailbox, without those of silent workers."""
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
        "rows_skipped",
    )

    def __init__(self, params: FetchParams, lease: Lease, now_ms: int) -> None:
        self.params = params
        self.lease = lease
        lease.started_ms = now_ms
        lease.request, lease.reply_to = params.request, params.reply_to
        self.now_ms = now_ms
        self.messages: list[Fetched] = []
        self.budget = params.budget  # bytes that the batch may still add
        self.rows_skipped = 0  # rows without a message for this request
        # the new state of a task, or of a limit, must be durable before the reply
        self.needs_commit = False
        self.limit = params.limit  # messages; fair_taker.py lowers it for a moment
        self.places: KeyPlaces | None = None  # with `key_limit`
        self.is_key_limited = False  # a message waits because of it

    @property
    def room(self) -> int:
        """Messages that the batch may still add."""
        return self.limit - len(self.messages)

    @property
    def is_full(self) -> bool:
        return (
            len(self.messages) >= self.limit or self.budget <= 0 or self.rows_skipped >= SCAN_ROWS
        )

    @property
    def is_complete(self) -> bool:
        """Whether no more messages match, if the batch is not full of messages."""
        return self.rows_skipped < SCAN_ROWS

    def take_place(self, delivery: Delivery, header: bytes) -> bool:
        """Whether `key_limit` lets the group get a READY message. If not, the message waits for a place."""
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
        """`done`, or with `needs_commit`: a function that calls `done` after the commit."""
        if not self.messages or not self.needs_commit:
            return done

        def reply(_: Mq9Error | None, messages: list[Fetched]) -> None:
            self.params.on_leased(messages)
            mailbox.after_ack_commit(partial(_reply, done, messages))

        return reply


def _reply(done: FetchDone, messages: list[Fetched], failure: Mq9Error | None) -> None:
    done(failure, messages if failure is None else [])
