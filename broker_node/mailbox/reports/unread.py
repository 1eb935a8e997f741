"""Finds unread mailboxes: those in which a message has waited for an hour without any group.

lag_reporter.py reports groups that have stopped. These mailboxes are not reported:

- those with an archive, which are records;
- those with copies or dead letters, which people read;
- streams, which keep messages for readers that are not groups;
- hidden mailboxes.

A round visits the mailboxes that have changed, and those with messages but no group (watchlist.py).
It looks at the oldest message of each priority. It also finds the mailboxes in which one of these
is a dead letter, because the broker of the original mailbox may have no replica of them.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from broker_node.mailbox.model import HIDDEN_PREFIX, INTERNAL_PREFIX, STREAM_PREFIX
from broker_node.mailbox.reports.watchlist import SEEK_ROWS, Watchlist
from broker_node.storage.interface import Row, Store, Table
from broker_node.storage.layout import mailbox_range, tier_range, unpack_u64
from broker_node.storage.records import MailboxState, MessageMetadata, unpack_metadata, unpack_state
from mq9.common.base.clock import Clock
from mq9.errors import StorageError
from mq9.protocol.headers import has, value

UNREAD_MS: Final = 3_600_000
MAILBOXES_MAX: Final = 1000  # At most this many mailboxes are reported.
ROUND_S: Final = 60.0  # The minimum time from the beginning of one round to the next.
REST: Final = 100  # After a round, the walk rests this many times as long as it has worked.
# This group returns dead letters when a person asks for it, so it does not count as a reader.
REDRIVE_GROUP: Final = b"mq9-redrive"
_ROWS_PER_TICK: Final = 300
_COPY_HEADERS: Final = ("mq9-dead-letter-*", "mq9-to", "mq9-original-id")


def dead_letter_reason(header: bytes) -> bytes:
    """Return why a message is a dead letter, or b"" if it is not one."""
    return value(header, "mq9-dead-letter-reason")


class UnreadMailboxes:
    """Reads some rows in each `step`. `found` and `letters` show the last complete round."""

    def __init__(
        self, store: Store, clock: Clock, has_archive: Callable[[int, bytes], bool]
    ) -> None:
        """`has_archive(id, address)`: whether a mailbox keeps its messages for years."""
        self.found: dict[int, int] = {}  # The number of messages in each unread mailbox, by id.
        # For each mailbox with dead letters, by id: whether they wait for a review.
        self.letters: dict[int, bool] = {}
        self.watchlist = Watchlist(store)  # The lag reporter adds the mailboxes that change.
        self._store = store
        self._clock = clock
        self._has_archive = has_archive
        self._walk: Iterator[int] | None = None
        self._next_round_s = 0.0
        self._worked_s = 0.0  # The time spent on this round.

    def step(self, served: Collection[int]) -> None:
        """Examine some mailboxes of the slots that are served here."""
        now_s = self._clock.monotonic_s()
        if self._walk is None and now_s >= self._next_round_s:
            self._next_round_s, self._worked_s = now_s + ROUND_S, 0.0
            self._walk = self._round(served)
        if self._walk is None:
            return
        try:
            rows = 0
            while rows < _ROWS_PER_TICK:
                rows += next(self._walk)
        except StopIteration:
            self._walk = None
        except StorageError:  # The next request for these rows reports the corruption.
            self._walk = None
            self.watchlist.add_all()
        end_s = self._clock.monotonic_s()
        self._worked_s += end_s - now_s
        self._next_round_s = max(self._next_round_s, end_s + REST * self._worked_s)

    def _round(self, served: Collection[int]) -> Iterator[int]:
        """Make a new report, and yield how many rows each step has read."""
        found: dict[int, int] = {}
        letters: dict[int, bool] = {}
        self.watchlist.begin(served)
        yield from self.watchlist.read(Table.STATE, partial(self._visit, found, letters))
        self.found, self.letters = found, letters

    def _visit(self, found: dict[int, int], letters: dict[int, bool], row: Row) -> Iterator[int]:
        with suppress(StorageError):  # The next request for the corrupt mailbox reports it.
            self._examine(unpack_u64(row[0]), unpack_state(*row), found, letters)
        yield SEEK_ROWS

    def _examine(
        self, mailbox: int, state: MailboxState, found: dict[int, int], letters: dict[int, bool]
    ) -> None:
        if state.address.startswith((STREAM_PREFIX, HIDDEN_PREFIX, INTERNAL_PREFIX)):
            return
        if not any(state.counts):
            return
        start, stop = mailbox_range(mailbox)
        group_keys = self._store.keys(Table.GROUP, start, stop, 2)
        if any(key[8:] != REDRIVE_GROUP for key in group_keys):
            return

        # The mailbox can become old without a change, so the next round must visit it again.
        self.watchlist.add((start,))
        firsts = self._first_of_each_tier(mailbox, state)
        reasons = [reason for metadata in firsts if (reason := dead_letter_reason(metadata.header))]
        if reasons and len(letters) < MAILBOXES_MAX:
            letters[mailbox] = reasons[0] == b"policy"
        is_unread = any(map(self._has_waited_for_reader, firsts))
        if not is_unread or len(found) >= MAILBOXES_MAX:
            return
        if not self._has_archive(mailbox, state.address):
            found[mailbox] = sum(state.counts)

    def _first_of_each_tier(self, mailbox: int, state: MailboxState) -> list[MessageMetadata]:
        """Return the oldest message of each priority. Rows are sorted by priority, not by age."""
        firsts: list[MessageMetadata] = []
        for tier, count in enumerate(state.counts):
            if count:
                start, stop = tier_range(mailbox, tier, 0, state.last_id)
                rows = self._store.scan(Table.MESSAGE, start, stop, 1)
                firsts += [unpack_metadata(key, row) for key, row in rows]
        return firsts

    def _has_waited_for_reader(self, metadata: MessageMetadata) -> bool:
        is_old = metadata.create_ms < self._clock.wall_ms() - UNREAD_MS
        return is_old and not has(metadata.header, *_COPY_HEADERS)
