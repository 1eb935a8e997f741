"""Finds unread mailboxes: a message waits there for more than an hour, and no group has ever read the mailbox.

Groups that have stopped are in lag_reporter.py. Mailboxes with an archive are records, and those with copies or dead letters are
read by people: they are not reported. Neither are streams, which keep messages for readers that are no groups, nor
hidden mailboxes. The walk is slower than that of the groups, because there are many more mailboxes.

The same walk finds the mailboxes that begin with a dead letter. The broker of the original mailbox may have no replica of them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

from broker_node.mailbox.model import HIDDEN_PREFIX, INTERNAL_PREFIX, STREAM_PREFIX
from broker_node.storage.interface import Store, Table
from broker_node.storage.layout import mailbox_range, slot_range, unpack_u64
from broker_node.storage.records import MailboxState, unpack_head, unpack_state
from mq9.clock import Clock
from mq9.errors import StorageError
from mq9.protocol.headers import has, value

UNREAD_MS: Final = 3_600_000
MAILBOXES_MAX: Final = 1000  # that are reported
ROUND_S: Final = 60.0  # minimum time from the beginning of one round to the next
REST: Final = 100  # after a round, the walk rests so many times as long as it has worked
REDRIVE_GROUP: Final = b"mq9-redrive"  # returns dead letters when a person asks for it, so it does not count as a reader
_CHUNK: Final = 50
_OF_COPIES: Final = ("mq9-dead-letter-*", "mq9-to", "mq9-original-id")


def dead_letter_reason(header: bytes) -> bytes:
    """Why a message is a dead letter, or empty if it is none."""
    return value(header, "mq9-dead-letter-reason")


class UnreadMailboxes:
    """Reads a part of the rows in each `step`. `found` is the result of the last complete round."""

    def __init__(self, store: Store, clock: Clock, has_archive: Callable[[int, bytes], bool]) -> None:
        """`has_archive(id, address)`: whether a mailbox keeps its messages for years."""
        self.found: dict[int, int] = {}  # by mailbox id: its messages
        self.letters: dict[int, bool] = {}  # by id, the mailboxes with dead letters: whether these wait for a review
        self._store = store
        self._clock = clock
        self._has_archive = has_archive
        self._walk: Iterator[None] | None = None
        self._next_round_s = 0.0
        self._worked_s = 0.0  # in this round

    def step(self, served: Collection[int]) -> None:
        """Examine some mailboxes of the slots that are served here."""
        now_s = self._clock.monotonic_s()
        if self._walk is None and now_s >= self._next_round_s:
            self._next_round_s, self._worked_s = now_s + ROUND_S, 0.0
            self._walk = self._round(sorted(served))
        if self._walk is not None:
            try:
                next(self._walk)
            except (StopIteration, StorageError):  # the next request for a damaged mailbox reports the damage
                self._walk = None
            end_s = self._clock.monotonic_s()
            self._worked_s += end_s - now_s
            self._next_round_s = max(self._next_round_s, end_s + REST * self._worked_s)

    def _round(self, slots: Iterable[int]) -> Iterator[None]:
        found: dict[int, int] = {}
        letters: dict[int, bool] = {}
        for slot in slots:
            start, stop = slot_range(slot)
            while rows := self._store.scan(Table.STATE, start, stop, _CHUNK):
                for key, row in rows:
                    self._examine(unpack_u64(key), unpack_state(key, row), found, letters)
                start = rows[-1][0] + b"\0"
                yield
        self.found, self.letters = found, letters

    def _examine(self, mailbox: int, state: MailboxState, found: dict[int, int], letters: dict[int, bool]) -> None:
        if state.address.startswith((STREAM_PREFIX, HIDDEN_PREFIX, INTERNAL_PREFIX)):
            return
        rows = mailbox_range(mailbox)
        if not any(state.counts) or any(key[8:] != REDRIVE_GROUP for key in self._store.keys(Table.GROUP, *rows, 2)):
            return
        for key, row in self._store.scan(Table.MESSAGE, *rows, 1):
            head = unpack_head(key, row)
            reason = dead_letter_reason(head.header)
            if reason and len(letters) < MAILBOXES_MAX:
                letters[mailbox] = reason == b"policy"
            is_reported = head.create_ms < self._clock.wall_ms() - UNREAD_MS and len(found) < MAILBOXES_MAX
            if is_reported and not has(head.header, *_OF_COPIES) and not self._has_archive(mailbox, state.address):
                found[mailbox] = sum(state.counts)
