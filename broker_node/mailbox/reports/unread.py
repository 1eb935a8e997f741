"""Finds unread mailboxes: a message waits there for more than an hour, and no group has ever read the mailbox.

Groups that have stopped are in lag_reporter.py. Mailboxes with an archive are records, and those with copies or dead letters are
read by people: they are not reported. Neither are streams, which keep messages for readers that are no groups, nor
hidden mailboxes. A round visits the mailboxes that have changed, and those with messages and without a group: see watchlist.py.

The same walk finds the mailboxes that begin with a dead letter. The broker of the original mailbox may have no replica of them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from broker_node.mailbox.model import HIDDEN_PREFIX, INTERNAL_PREFIX, STREAM_PREFIX
from broker_node.mailbox.reports.watchlist import SEEK_ROWS, Watchlist
from broker_node.storage.interface import Row, Store, Table
from broker_node.storage.layout import mailbox_range, unpack_u64
from broker_node.storage.records import MailboxState, unpack_head, unpack_state
from mq9.clock import Clock
from mq9.errors import StorageError
from mq9.protocol.headers import has, value

UNREAD_MS: Final = 3_600_000
MAILBOXES_MAX: Final = 1000  # that are reported
ROUND_S: Final = 60.0  # minimum time from the beginning of one round to the next
REST: Final = 100  # after a round, the walk rests so many times as long as it has worked
# returns dead letters when a person asks for it, so it does not count as a reader
REDRIVE_GROUP: Final = b"mq9-redrive"
_ROWS_PER_TICK: Final = 300
_OF_COPIES: Final = ("mq9-dead-letter-*", "mq9-to", "mq9-original-id")


def dead_letter_reason(header: bytes) -> bytes:
    """Why a message is a dead letter, or empty if it is none."""
    return value(header, "mq9-dead-letter-reason")


class UnreadMailboxes:
    """Reads a part of the rows in each `step`. `found` is the result of the last complete round."""

    def __init__(
        self, store: Store, clock: Clock, has_archive: Callable[[int, bytes], bool]
    ) -> None:
        """`has_archive(id, address)`: whether a mailbox keeps its messages for years."""
        self.found: dict[int, int] = {}  # by mailbox id: its messages
        # by id, the mailboxes with dead letters: whether these wait for a review
        self.letters: dict[int, bool] = {}
        self.watchlist = Watchlist(store)  # the owner adds the mailboxes that change
        self._store = store
        self._clock = clock
        self._has_archive = has_archive
        self._walk: Iterator[int] | None = None
        self._next_round_s = 0.0
        self._worked_s = 0.0  # in this round

    def step(self, served: Collection[int]) -> None:
        """Examine some mailboxes of the slots that are served here."""
        now_s = self._clock.monotonic_s()
        if self._walk is None and now_s >= self._next_round_s:
            self._next_round_s, self._worked_s = now_s + ROUND_S, 0.0
            self._walk = self._round(served)
        if self._walk is not None:
            try:
                rows = 0
                while rows < _ROWS_PER_TICK:
                    rows += next(self._walk)
            except StopIteration:
                self._walk = None
            except StorageError:  # the next request for these rows reports the damage
                self._walk = None
                self.watchlist.add_all()
            end_s = self._clock.monotonic_s()
            self._worked_s += end_s - now_s
            self._next_round_s = max(self._next_round_s, end_s + REST * self._worked_s)

    def _round(self, served: Collection[int]) -> Iterator[int]:
        """Yields how many rows each step has read."""
        found: dict[int, int] = {}
        letters: dict[int, bool] = {}
        self.watchlist.begin(served)
        yield from self.watchlist.read(Table.STATE, partial(self._visit, found, letters))
        self.found, self.letters = found, letters

    def _visit(self, found: dict[int, int], letters: dict[int, bool], row: Row) -> Iterator[int]:
        with suppress(StorageError):  # the next request for the damaged mailbox reports it
            self._examine(unpack_u64(row[0]), unpack_state(*row), found, letters)
        yield SEEK_ROWS

    def _examine(
        self, mailbox: int, state: MailboxState, found: dict[int, int], letters: dict[int, bool]
    ) -> None:
        if state.address.startswith((STREAM_PREFIX, HIDDEN_PREFIX, INTERNAL_PREFIX)):
            return
        rows = mailbox_range(mailbox)
        if not any(state.counts) or any(
            key[8:] != REDRIVE_GROUP for key in self._store.keys(Table.GROUP, *rows, 2)
        ):
            return
        self.watchlist.add((rows[0],))
        for key, row in self._store.scan(Table.MESSAGE, *rows, 1):
            head = unpack_head(key, row)
            reason = dead_letter_reason(head.header)
            if reason and len(letters) < MAILBOXES_MAX:
                letters[mailbox] = reason == b"policy"
            is_reported = (
                head.create_ms < self._clock.wall_ms() - UNREAD_MS and len(found) < MAILBOXES_MAX
            )
            if (
                is_reported
                and not has(head.header, *_OF_COPIES)
                and not self._has_archive(mailbox, state.address)
            ):
                found[mailbox] = sum(state.counts)
