"""The types for listing mailboxes: the request for a page, and the index of the public ones."""

import unicodedata
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
from sortedcontainers import SortedSet

from broker_node.storage.layout import shard_range
from mq9.common.config.limits import QUERY_SCAN_MAX
from mq9.errors import Mq9Error


class MailboxFilter(msgspec.Struct, array_like=True):
    """The filter of a list. Brokers send it to each other: append fields with defaults."""

    text: str = ""  # A part of the address or the agent's name, in the form of `str.casefold`.
    is_of_all: bool = False  # Include private mailboxes; see search.py.
    # With `is_of_all`: only mailboxes with a task in one of these states.
    task_states: frozenset[str] = frozenset()
    rows_left: int = QUERY_SCAN_MAX  # How many rows this broker may still read for the page.
    having: str = ""  # With `is_of_all`: only mailboxes that have this; see having.py.
    pattern: bytes = b""  # A pattern of addresses; see patterns.py.
    # With all `task_states`: only mailboxes in which a task may have an open question.
    has_questions: bool = False

    def has_text(self, address: bytes) -> bool:
        """Whether the address contains the text."""
        return self.text in address.decode("utf-8", "replace").casefold()

    def names_agent(self, agent: str) -> bool:
        """Whether the name of an agent contains the text. Its address has only Latin letters."""
        return bool(agent) and _dotted(self.text) in _dotted(agent)


def _dotted(text: str) -> str:
    """Return the text in the form in which names compare. A space equals the dot of an address."""
    return ".".join(unicodedata.normalize("NFC", text.casefold()).split())


class Page(NamedTuple):
    """A request for a page of mailboxes."""

    # Where the previous page ended; empty for the first. Only its producer can interpret it.
    after: bytes
    prefix: bytes  # All addresses must begin with this.
    limit: int
    full: bool  # Return all fields of each mailbox, not only its address, description and TTL.
    owner: int = 0  # The connection that requests the page.
    account: str = ""  # The user or network of this connection.
    search: MailboxFilter | None = None  # None lists the public mailboxes.
    # In a cluster, lists are ordered by slot, so that positions stay valid when shards change.
    slot: int | None = None


# Receives (error or None, mailboxes, `after` of the next page) once, perhaps immediately. At the
# end of the list, `after` is empty.
Listed = Callable[[Mq9Error | None, list[dict[str, Any]], bytes], None]


class PublicIndex:
    """The addresses of the public mailboxes in one store.

    Lists read nothing else, so neither their results nor their cursors depend on private mailboxes.
    The index exists only in memory: the first list fills it from the store, in steps
    (`Mailboxes.index_public`).
    """

    def __init__(self, shard: range | None) -> None:
        self.addresses: dict[int | None, SortedSet[bytes]] = defaultdict(SortedSet)  # By slot.
        self.next_key: bytes = shard_range(shard)[0]  # MAILBOX rows before this key are indexed.
        self.is_complete = False

    def find_next(self, slot: int | None, after: bytes, prefix: bytes) -> bytes | None:
        """Return the first address of a slot after `after` that begins with `prefix`, or None."""
        addresses = self.addresses.get(slot)
        if not addresses:
            return None
        position = (
            addresses.bisect_right(after) if after >= prefix else addresses.bisect_left(prefix)
        )
        if position >= len(addresses):
            return None
        address: bytes = addresses[position]
        return address if address.startswith(prefix) else None
