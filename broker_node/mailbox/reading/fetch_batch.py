"""The batch of messages that one FETCH collects.

fetcher.py describes the stages of a request, and taker.py fills the batch.
"""

from functools import partial
from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fair_index import digest_in
from broker_node.mailbox.reading.key_places import KeyPlaces
from broker_node.mailbox.state.delivery import Delivery, Lease
from broker_node.mailbox.state.fetch_request import FetchDone, FetchParams
from broker_node.mailbox.state.filters import FilterPosition
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error
from mq9.protocol.headers import task_in
from mq9.protocol.message import Fetched

# After so many rows without a message, a FETCH returns what it has, or continues in a later
# iteration.
_SKIPPED_ROWS_MAX: Final = internal_bound("reply.fetch_skipped_rows", 1000, least=2)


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
        """End the search as incomplete, so that it is repeated after other work has run."""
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
