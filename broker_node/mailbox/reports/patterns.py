"""Finds the mailboxes of a partition whose addresses match a pattern.

The rows of a slot are in the order of their addresses, so the search reads only those that begin as
the pattern does. It loads no mailbox. Its positions contain addresses, and must not reach a client.
"""

from collections.abc import Callable, Generator, Iterator
from typing import Any, Final

import msgspec

from broker_node.mailbox.listing import MailboxFilter, Page
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Definition
from broker_node.storage.interface import Row, Store, Table
from broker_node.storage.layout import slot_range
from broker_node.storage.records import verified_payload
from mq9.common.config.bounds import internal_bound
from mq9.nats.subjects import matches_tokens

_CHUNK: Final = internal_bound("mailbox.patterns.chunk", 128)
_SLOT_BYTES: Final = 2
_definitions: Final = msgspec.msgpack.Decoder(Definition)


def find_matches(
    mailboxes: Mailboxes,
    check_open: Callable[[], None],
    page: Page,
    search: MailboxFilter,
    found: list[tuple[bytes, dict[str, Any]]],
) -> Generator[int, None, bytes]:
    """Like `find_mailboxes`, but a page can exceed its limit by one chunk.

    A position is one byte with the number of the backend, followed by a row key.
    """
    pattern = tuple(search.pattern.split(b"."))
    first, after = int.from_bytes(page.after[:1]), page.after[1:]
    for number, backend in enumerate((mailboxes.durable, mailboxes.memory)[first:], first):
        for rows in _chunks(backend.store, page, after):
            for key, row in rows:
                address = key[_SLOT_BYTES:]
                if not matches_tokens(pattern, address.split(b".")) or address in mailboxes.retired:
                    continue
                definition = _definitions.decode(verified_payload(key, row))
                if not _is_listed(definition, address, search):
                    continue
                has_expired = 0 < definition.expires_ms <= mailboxes.clock.wall_ms()
                if not has_expired:
                    found.append((bytes((number,)) + key, {"mail_address": address.decode()}))
            search.rows_left -= len(rows)
            if rows and (len(found) >= page.limit or search.rows_left <= 0):
                last_key, _ = rows[-1]
                return bytes((number,)) + last_key
            yield len(rows) + 1
            check_open()
        after = b""
    return b""


def _chunks(store: Store, page: Page, after: bytes) -> Iterator[list[Row]]:
    """Yield the MAILBOX rows whose address has the prefix of the page, slot after slot."""
    start, stop = slot_range(page.slot)
    start = max(start, after + b"\0")
    while keys := store.keys(Table.MAILBOX, start, stop, 1):
        slot = keys[0][:_SLOT_BYTES]
        prefix = slot + page.prefix
        rows = store.scan(Table.MAILBOX, max(start, prefix), prefix + b"\xff", _CHUNK)
        yield rows
        if len(rows) == _CHUNK:
            start = rows[-1][0] + b"\0"
        else:
            _, start = slot_range(int.from_bytes(slot))  # Continue after the end of this slot.


def _is_listed(definition: Definition, address: bytes, search: MailboxFilter) -> bool:
    if address.startswith(b"$"):  # This is a stream or a hidden mailbox.
        return False
    # A consumer of the wildcard would get its own failures again.
    if definition.is_for_dead_letters and search.pattern.endswith((b"*", b">")):
        return False
    if definition.public:
        return True
    return search.is_of_all and bool(definition.agent or not definition.owner_hash)
