"""Counts the messages in the dead-letter mailboxes that mailboxes with groups have named. The lag reporter calls it.

Many idle mailboxes can share one dead-letter mailbox, or each can have its own. So it is read without them, and an empty or
missing one is read again only after it has changed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from broker_node.mailbox.model import Definition
from broker_node.mailbox.reports.watchlist import SEEK_ROWS, ChangedRows
from broker_node.storage.interface import Store, Table
from broker_node.storage.layout import pack_u64
from broker_node.storage.records import unpack_state
from mq9.errors import StorageError


class LetterCounts:
    """A *source* is a mailbox that names a dead-letter mailbox. It is identified by its STATE key."""

    def __init__(self, store: Store, definition_of: Callable[[bytes], Definition | None]) -> None:
        self._store = store
        self._definition_of = definition_of
        self._named: dict[bytes, bytes] = {}  # by source: the address of its dead-letter mailbox
        self._sources: Counter[bytes] = Counter()  # by this address
        self._to_read: set[bytes] = set()  # addresses
        self._empty: dict[bytes, bytes] = {}  # addresses, by STATE key

    def add(self, source: bytes, address: bytes) -> None:
        """The source names this dead-letter mailbox."""
        if source not in self._named:
            self._named[source] = address
            self._sources[address] += 1
            self._to_read.add(address)

    def forget(self, sources: Iterable[bytes]) -> None:
        """These mailboxes may have changed. The caller adds those again that still are sources."""
        for source in self._named.keys() & sources:
            address = self._named.pop(source)
            self._sources[address] -= 1
            if not self._sources[address]:
                del self._sources[address]
                self._to_read.discard(address)

    def on_changes(self, changed: ChangedRows) -> None:
        """Read the dead-letter mailboxes again that have got messages, or were created."""
        addresses = [self._empty.pop(key) for key in self._empty.keys() & changed.mailboxes]
        addresses += [key[2:] for key in changed.definitions]
        self._to_read.update(self._sources.keys() & addresses)

    def count(self, counts: dict[int, int], mailboxes_max: int) -> Iterator[int]:
        """Add the mailboxes with messages to `counts`, by id. Yields how many rows each step has read."""
        for address in list(self._to_read):
            if len(counts) >= mailboxes_max:
                return
            yield 2 * SEEK_ROWS
            with suppress(StorageError):  # the next request for the damaged mailbox reports it
                self._count(address, counts)

    def _count(self, address: bytes, counts: dict[int, int]) -> None:
        if (definition := self._definition_of(address)) is not None:
            key = pack_u64(definition.mailbox)
            row = self._store.get(Table.STATE, key)
            if row is not None and (messages := sum(unpack_state(key, row).counts)):
                counts[definition.mailbox] = messages
                return
            self._empty[key] = address
        self._to_read.discard(address)
