"""Counts the messages in dead-letter mailboxes, for the lag reporter.

A *source* is a mailbox with groups that names a dead-letter mailbox, or keeps its own letters. Many
idle sources can share one dead-letter mailbox, or each can have its own. So a dead-letter mailbox
is read without its sources, and an empty or missing one is read again only after it has changed.
"""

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
    """Remembers the dead-letter mailbox of each source. A source is named by its STATE key."""

    def __init__(self, store: Store, definition_of: Callable[[bytes], Definition | None]) -> None:
        self._store = store
        self._definition_of = definition_of
        self._named: dict[bytes, bytes] = {}  # The dead-letter address of each source.
        self._sources: Counter[bytes] = Counter()  # How many sources name each address.
        self._to_read: set[bytes] = set()  # The addresses that may have messages.
        self._empty: dict[bytes, bytes] = {}  # The addresses found empty, by their STATE key.

    def add(self, source: bytes, address: bytes) -> None:
        """Record that a source names this dead-letter mailbox."""
        if source not in self._named:
            self._named[source] = address
            self._sources[address] += 1
            self._to_read.add(address)

    def forget(self, sources: Iterable[bytes]) -> None:
        """Forget sources that may have changed. The caller adds those again that still are."""
        for source in self._named.keys() & sources:
            address = self._named.pop(source)
            self._sources[address] -= 1
            if not self._sources[address]:
                del self._sources[address]
                self._to_read.discard(address)

    def on_changes(self, changed: ChangedRows) -> None:
        """Read the dead-letter mailboxes again that have got messages, or were created."""
        addresses = [self._empty.pop(key) for key in self._empty.keys() & changed.mailboxes]
        addresses += [key[2:] for key in changed.definitions]  # Each key is a slot and an address.
        self._to_read.update(self._sources.keys() & addresses)

    def count(self, counts: dict[int, int], mailboxes_max: int) -> Iterator[int]:
        """Add the mailboxes with messages to `counts`, by id. Yield the work in rows."""
        for address in list(self._to_read):
            if len(counts) >= mailboxes_max:
                return
            yield 2 * SEEK_ROWS
            with suppress(StorageError):  # The next request for the corrupt mailbox reports it.
                self._count(address, counts)

    def _count(self, address: bytes, counts: dict[int, int]) -> None:
        definition = self._definition_of(address)
        if definition is not None:
            key = pack_u64(definition.mailbox)
            row = self._store.get(Table.STATE, key)
            messages = sum(unpack_state(key, row).counts) if row is not None else 0
            if messages:
                counts[definition.mailbox] = messages
                return
            self._empty[key] = address
        self._to_read.discard(address)
