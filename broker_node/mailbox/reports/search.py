"""Searches all mailboxes of a partition, even private ones, by name or by task states.

There is no index: the search reads the rows of the mailboxes, or those of the tasks, in the order
of the mailbox ids. So its positions contain no address. One page reads a limited number of rows,
and can therefore be empty before the end.

With the prefix of hidden mailboxes, it finds those instead. Their extension decides whether they
match the text.
"""

from collections.abc import Callable, Generator
from typing import Any, Final, Protocol

from broker_node.mailbox.listing import MailboxFilter, Page
from broker_node.mailbox.mailboxes import Mailboxes, read_definition
from broker_node.mailbox.model import HIDDEN_PREFIX, INTERNAL_PREFIX, Mailbox, StorageBackend
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reports.description import describe, describing_rows
from broker_node.mailbox.reports.having import DEAD_LETTERS, look_for
from broker_node.mailbox.reports.patterns import find_matches
from broker_node.mailbox.tasks.question_index import asking_tasks
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import slot_range, unpack_u64
from broker_node.storage.records import unpack_state, verified_payload
from mq9.common.config.bounds import internal_bound

_CHUNK: Final = internal_bound("mailbox.search.chunk", 128)
_ID_BYTES: Final = 8
_POSITION_BYTES_MAX: Final = 256  # The client sends the position, and the store rejects long keys.
_AFTER_ALL_ROWS: Final = b"\xff" * 9  # Appended to a mailbox id, this sorts after all its rows.

Found = list[tuple[bytes, dict[str, Any]]]


class Partition(Protocol):
    """What a search uses of a partition (broker_node/partitions/partition.py)."""

    mailboxes: Mailboxes
    groups: GroupStore

    def search_hidden(
        self, address: bytes, has_text: Callable[[bytes], bool]
    ) -> dict[str, Any]: ...

    def listed(self, having: str, mailbox: Mailbox) -> object: ...

    def find_public(self, page: Page, found: Found) -> Generator[int, None, bytes]: ...

    def check_open(self) -> None: ...


def find_mailboxes(partition: Partition, page: Page, found: Found) -> Generator[int, None, bytes]:
    """Scan that adds one page of mailboxes to `found`, each with its position.

    Its result is the position after which the next page begins, or b"" at the end.
    """
    search = page.search
    if search is not None and search.pattern:
        return (
            yield from find_matches(partition.mailboxes, partition.check_open, page, search, found)
        )
    if search is None or not search.is_of_all:
        return (yield from partition.find_public(page, found))
    return (yield from _find_among_all(partition, page, search, found))


def _find_among_all(
    partition: Partition, page: Page, search: MailboxFilter, found: Found
) -> Generator[int, None, bytes]:
    """Search the durable mailboxes, and then those in memory.

    A position is one byte with the number of the backend, followed by a row key.
    """
    mailboxes = partition.mailboxes
    is_of_hidden = page.prefix == HIDDEN_PREFIX and not search.task_states
    table = Table.TASK_ORDER if search.task_states else Table.STATE
    backends = (mailboxes.durable, mailboxes.memory)
    first = int.from_bytes(page.after[:1])
    after = page.after[1:_POSITION_BYTES_MAX]
    for number, backend in enumerate(backends[first:], first):
        start, stop = slot_range(page.slot)
        while rows := backend.store.scan(table, max(start, after + b"\0"), stop, _CHUNK):
            search.rows_left -= len(rows)
            for row in rows:
                if row[0] <= after:
                    continue  # This is another task of a mailbox that is already decided.
                after = row[0]
                if is_of_hidden:
                    session = partition.search_hidden(unpack_state(*row).address, search.has_text)
                    is_candidate = bool(session)
                else:
                    session, is_candidate = {}, _is_match(backend, row, search)
                if not is_candidate:
                    continue
                after = row[0][:_ID_BYTES] + _AFTER_ALL_ROWS
                if search.having and not (yield from _has(partition, backend, row, search)):
                    continue
                mailbox = _live_mailbox(mailboxes, backend, unpack_u64(row[0][:_ID_BYTES]))
                if mailbox is None or not _is_listed(
                    mailbox, page, search, is_of_hidden=is_of_hidden
                ):
                    yield 1
                    partition.check_open()
                    continue
                fields = _describe(partition, mailbox, search.having)
                position = bytes((number,)) + after
                found.append((position, {"id": str(mailbox.id), **fields, **session}))
                if len(found) >= page.limit:
                    return position
                yield describing_rows(mailbox)
                partition.check_open()
            if search.rows_left <= 0:
                return bytes((number,)) + after
            yield len(rows)
            partition.check_open()
        after = b""
    return b""


def _is_listed(mailbox: Mailbox, page: Page, search: MailboxFilter, *, is_of_hidden: bool) -> bool:
    """Check the conditions that need the loaded mailbox. A task's row has no address."""
    if mailbox.definition.is_hidden != is_of_hidden or mailbox.address.startswith(INTERNAL_PREFIX):
        return False
    is_index_asked = search.has_questions and mailbox.definition.has_question_index
    if is_index_asked and not asking_tasks(mailbox, b"", 1):
        return False
    if is_of_hidden:
        return True
    has_text = search.has_text(mailbox.address) or search.names_agent(mailbox.definition.agent)
    return has_text and mailbox.address.startswith(page.prefix)


def _has(
    partition: Partition, backend: StorageBackend, row: Row, search: MailboxFilter
) -> Generator[int, None, bool]:
    """Scan whose result is whether the mailbox of a row has what `search.having` names."""
    has, work = look_for(search.having, backend.store, unpack_u64(row[0][:_ID_BYTES]))
    search.rows_left -= work
    yield work
    partition.check_open()
    return has


def _describe(partition: Partition, mailbox: Mailbox, having: str) -> dict[str, Any]:
    fields = describe(mailbox, partition.groups, partition.mailboxes.clock, for_owner=True)
    if having:
        fields[having] = (
            mailbox.messages if having == DEAD_LETTERS else partition.listed(having, mailbox)
        )
    return fields


def _is_match(backend: StorageBackend, row: Row, search: MailboxFilter) -> bool:
    """Check the conditions that the stored rows decide, to avoid loading every mailbox."""
    if search.task_states:
        return verified_payload(*row).decode() in search.task_states
    address = unpack_state(*row).address
    if search.has_text(address):
        return True
    definition = read_definition(backend, address)
    return definition is not None and search.names_agent(definition.agent)


def _live_mailbox(mailboxes: Mailboxes, backend: StorageBackend, number: int) -> Mailbox | None:
    """Return the mailbox with this id, if its address still leads to it."""
    mailbox = mailboxes.by_mailbox_id(backend, number)
    if mailbox is None:
        return None
    lookup = mailboxes.lookup_hidden if mailbox.definition.is_hidden else mailboxes.lookup
    return mailbox if lookup(mailbox.address) is mailbox else None
