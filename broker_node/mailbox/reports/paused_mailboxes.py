"""Counts the mailboxes whose delivery is paused, also those in which nothing waits yet.

All definitions are read only when the served slots change. Otherwise a round reads those that
commits have changed.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Final

import msgspec

from broker_node.mailbox.model import Definition
from broker_node.mailbox.reports.watchlist import SEEK_ROWS, ChangedRows, Watchlist
from broker_node.storage.interface import Row, Store, Table
from broker_node.storage.records import verified_payload
from mq9.common.base.clock import Clock
from mq9.errors import StorageError

_decode_definition: Final = msgspec.msgpack.Decoder(Definition).decode


class PausedMailboxes:
    """The paused mailboxes in the slots that one broker serves."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._paused: dict[bytes, Definition] = {}  # By the key of the MAILBOX row.
        self._changed: set[bytes] = set()  # The keys that the next round reads.
        self._slots: frozenset[int] | None = None  # None: the next round reads all rows.

    def count(self) -> int:
        """Return how many mailboxes are paused now. A pause can end without a commit."""
        return sum(each.current_pause(self._clock) is not None for each in self._paused.values())

    def on_changes(self, changed: ChangedRows) -> None:
        """Let the next round read the definitions that have changed."""
        self._changed |= changed.definitions
        if not changed.is_complete:
            self._slots = None

    def read(self, served: Collection[int]) -> Iterator[int]:
        """Read the definitions of one round, and yield the work in rows. Raises StorageError."""
        slots, changed, self._changed = frozenset(served), self._changed, set()
        needs_all, self._slots = slots != self._slots, None  # After a failure, all are read.
        if needs_all:
            self._paused = {}
            everything = Watchlist(self._store)
            everything.begin(slots)
            yield from everything.read(Table.MAILBOX, self._visit)
        else:
            for key in changed:
                self._paused.pop(key, None)
                if int.from_bytes(key[:2]) in slots and (
                    row := self._store.get(Table.MAILBOX, key)
                ):
                    self._visit((key, row))
                yield SEEK_ROWS
        self._slots = slots

    def _visit(self, row: Row) -> Iterable[int]:
        with suppress(StorageError):  # The next request for the corrupt mailbox reports it.
            definition = _decode_definition(verified_payload(*row))
            if definition.current_pause(self._clock) is not None:
                self._paused[row[0]] = definition
        return (1,)
