"""Lists of mailboxes: the index of the public ones, the request for one page, and the type of its result."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
from sortedcontainers import SortedSet

from broker_node.storage.layout import shard_range
from mq9.errors import Mq9Error
from mq9.limits import QUERY_SCAN_MAX


class Search(msgspec.Struct, array_like=True):
    """Which mailboxes a list contains. Brokers send it to each other: append fields with defaults."""

    text: str = ""  # a part of the address, in the form of `str.casefold`
    is_of_all: bool = False  # also private mailboxes: see search.py
    # of all mailboxes, those with a task in one of these states
    task_states: frozenset[str] = frozenset()
    rows_left: int = QUERY_SCAN_MAX  # that this broker may still read for the page
    having: str = ""  # of all mailboxes, those that have this: see having.py
    pattern: bytes = b""  # of the addresses: see patterns.py

    def has_text(self, address: bytes) -> bool:
        """Whether the address contains the text."""
        return self.text in address.decode("utf-8", "replace").casefold()


class Page(NamedTuple):
    """A request for a page of mailboxes."""

    # where the previous page ended; empty for the first page. Only the component that replies can
    # read it
    after: bytes
    prefix: bytes  # of the addresses
    limit: int
    full: bool  # all fields of each mailbox, not only its address, description and TTL
    owner: int = 0  # the id of the connection that requests the page
    account: str = ""  # the user or network of this connection
    search: Search | None = None  # None: the public mailboxes
    # in a cluster, lists are ordered by slot, so that their positions are valid for any shards
    slot: int | None = None


# Called once, perhaps immediately: (error or None, mailboxes, `after` of the next page: empty at the end).
Listed = Callable[[Mq9Error | None, list[dict[str, Any]], bytes], None]


class PublicIndex:
    """The addresses of the public mailboxes in one store.

    Lists read nothing else, so neither their results nor their cursors depend on private mailboxes. The index
    is only in memory: the first list fills it from the store, in steps (`Mailboxes.index_public`).
    """

    def __init__(self, shard: range | None) -> None:
        self.addresses: dict[int | None, SortedSet[bytes]] = defaultdict(SortedSet)  # by slot
        self.next_key: bytes = shard_range(shard)[0]  # the MAILBOX rows before this key are indexed
        self.is_complete = False

    def find_next(self, slot: int | None, after: bytes, prefix: bytes) -> bytes | None:
        """The first address of a slot after `after` that begins with `prefix`, or None."""
        addresses = self.addresses.get(slot)
        if not addresses:
            return None
        position = (
            addresses.bisect_right(after) if after >= prefix else addresses.bisect_left(prefix)
        )
        address: bytes | None = addresses[position] if position < len(addresses) else None
        return address if address is not None and address.startswith(prefix) else None
