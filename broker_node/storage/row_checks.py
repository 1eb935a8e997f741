"""Checks the rows of a data file: each checksum, and the counts that other rows state.

verify_child.py passes the rows of a file, and a backup those that it streams.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from broker_node.storage import layout, records
from broker_node.storage.archive import decode_block
from broker_node.storage.findings import Finding, describe_key, mailbox_of
from broker_node.storage.format import COMMIT_KEY, FORMAT, check_format, read_format_row
from broker_node.storage.interface import Row, Table
from broker_node.storage.lmdb_tables import read_commit_row
from broker_node.storage.object_rows import ObjectRow, decode_header, part_key
from broker_node.storage.purged import PURGED
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE
from mq9.protocol.priority import NORMAL

Report = Callable[[Finding], None]

_BLOCK_KEY_BYTES: Final = len(layout.archive_key(0, 0, 0))
_DELAYED_COUNT: Final = layout.TIERS  # In the counts of a mailbox, this one follows the tiers.


class RowChecker:
    """One pass over the rows, in the order of the table numbers, so STATE comes before MESSAGE."""

    def __init__(self, txn: int, report: Report) -> None:
        """`txn` is the transaction that the meta page of the file names."""
        self._report = report
        # A range of corrupt records that the next record may extend.
        self._corrupt: Finding | None = None
        self._states: dict[int, records.MailboxState] = {}
        # For each mailbox, its messages of each tier, and then its delayed ones.
        self._counts: dict[int, list[int]] = {}
        # For each stream, its messages by the index rows of subjects, and by those of messages.
        self._indexed: dict[int, list[int]] = {}
        self._purged: dict[int, int] = {}  # by stream: rows up to this sequence do not count
        self._trash: set[int] = set()
        # The keys of the contents of archived blocks that have not been found yet.
        self._contents: set[bytes] = set()
        # How many parts of each object have not been found yet, by the start of their keys.
        self._parts: dict[bytes, int] = {}
        self._txn = txn
        self.format = FORMAT  # until the format row is read
        self._row_handlers: dict[Table, Callable[[bytes, bytes], None]] = {
            Table.META: self._on_meta,
            Table.STATE: self._on_state,
            Table.MESSAGE: self._on_message,
            Table.DELAYED: self._on_delayed,
            Table.TRASH: self._on_trash,
            Table.SUBJECT: self._on_subject,
            Table.ARCHIVE: self._on_archive,
            Table.OBJECT: self._on_object,
        }
        # If STATE is corrupt, a mailbox without a STATE row is no separate finding.
        self._is_state_corrupt = False

    @property
    def mailboxes(self) -> int:
        return len(self._states)

    # --- Tables -----------------------------------------------------------------------------------

    def checked(self, table: Table, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield all rows of a table, and report the corrupt ones.

        Raises STORAGE_FAILED for a newer release, whose rows may differ.
        """
        handle_row = self._row_handlers.get(table)
        for key, value in rows:
            try:
                if handle_row is not None:
                    handle_row(key, value)
                records.verified_payload(key, value)
            except (Mq9Error, struct.error) as failure:
                self._on_corrupt_record(table, key, failure)
            yield key, value
        self._report_corrupt_range()
        check_format(self.format, DATA_FILE)  # META, the first table, contains the format

    def on_missing_table(self, table: Table) -> None:
        if table < self.format.tables:  # An older release lacks the later tables.
            self._report(Finding("file", f"{DATA_FILE} has no table {table.name}", table.name))

    def on_bad_page(self, table: Table, finding: Finding) -> None:
        """The next rows of a table cannot be read."""
        if table == Table.STATE:
            self._is_state_corrupt = True
        self._report_corrupt_range()
        self._report(finding)

    def _on_corrupt_record(self, table: Table, key: bytes, failure: Exception) -> None:
        """Combine neighbouring corrupt records of one mailbox into one finding with a range."""
        if table == Table.STATE:
            self._is_state_corrupt = True
        mailbox = mailbox_of(table, key)
        last = self._corrupt
        if last is not None and last.table == table.name and last.mailbox == mailbox:
            last.count += 1
            last.last = describe_key(table, key)
            return
        self._report_corrupt_range()
        where = describe_key(table, key)
        detail = (
            failure.text.removeprefix("damaged data: ")
            if isinstance(failure, Mq9Error)
            else str(failure)
        )
        self._corrupt = Finding(
            "record", detail, table=table.name, mailbox=mailbox, first=where, last=where
        )

    def _report_corrupt_range(self) -> None:
        if self._corrupt is not None:
            self._report_with_address(self._corrupt)
            self._corrupt = None

    # --- Rows -------------------------------------------------------------------------------------

    # Each handler gets the row before its checksum is verified, so that a corrupt message counts as
    # corrupt, and not as missing.

    def _on_meta(self, key: bytes, value: bytes) -> None:
        if key == layout.FORMAT_KEY:
            self.format = read_format_row(value, DATA_FILE)
        elif key == COMMIT_KEY:
            number, _ = read_commit_row(value)
            if number != self._txn:
                detail = f"{DATA_FILE} names transaction {self._txn} but holds transaction {number}"
                self._report(Finding("file", detail))

    def _on_state(self, key: bytes, value: bytes) -> None:
        self._states[layout.unpack_u64(key)] = records.unpack_state(key, value)

    def _on_message(self, key: bytes, value: bytes) -> None:
        mailbox, tier, _ = layout.unpack_message_key(key)
        if tier >= layout.TIERS:
            raise error("DATA_DAMAGED", reason=f"record {key.hex()} is of tier {tier}")
        self._counts.setdefault(mailbox, [0] * (layout.TIERS + 1))[tier] += 1

    def _on_delayed(self, key: bytes, value: bytes) -> None:
        mailbox, _, _ = layout.unpack_delayed_key(key)
        self._counts.setdefault(mailbox, [0] * (layout.TIERS + 1))[_DELAYED_COUNT] += 1

    def _on_trash(self, key: bytes, value: bytes) -> None:
        self._trash.add(layout.unpack_u64(key))

    def _on_subject(self, key: bytes, value: bytes) -> None:
        """Count the index of a stream. protocols/jetstream/streams/stream_keys.py has its keys."""
        mailbox, kind = layout.unpack_u64(key[:8]), key[8:9]
        indexed = self._indexed.setdefault(mailbox, [0, 0])
        purged_id = self._purged.get(mailbox, 0)
        if key == layout.purged_key(mailbox):  # This row precedes the index.
            self._purged[mailbox], hidden = PURGED.unpack(records.verified_payload(key, value))
            if mailbox in self._counts:
                self._counts[mailbox][NORMAL] -= hidden
        elif kind == b"\1":  # The row of a subject ends with its last id, and its message count.
            last_id = layout.unpack_u64(value[-16:-8])
            if last_id > purged_id:
                indexed[0] += layout.unpack_u64(value[-8:])
        elif kind == b"\2":  # The key of one message of a subject ends with its id.
            msg_id = layout.unpack_u64(key[-8:])
            if msg_id > purged_id:
                indexed[1] += 1

    def _on_archive(self, key: bytes, value: bytes) -> None:
        if len(key) != _BLOCK_KEY_BYTES:
            return  # no block, but a row that marks a mailbox or names an unused object
        mailbox, tier, last_id = layout.unpack_message_key(key)
        if tier >= layout.TIERS:  # This is a content. Those of a mailbox follow its blocks.
            self._contents.discard(key)
            return
        block = decode_block(key, value)
        self._counts.setdefault(mailbox, [0] * (layout.TIERS + 1))[tier] += block.count
        if not block.object and block.ranges:
            self._contents.add(layout.archive_content_key(mailbox, tier, last_id))

    def _on_object(self, key: bytes, value: bytes) -> None:
        """Count the parts of objects, which follow their headers. Other parts await removal."""
        if key[8:9] == bytes((ObjectRow.HEADER,)):
            header = decode_header(records.verified_payload(key, value))
            self._parts[part_key(header.mailbox, header.number, 0)[:-4]] = header.parts
        elif key[:-4] in self._parts:
            self._parts[key[:-4]] -= 1

    # --- Counts -----------------------------------------------------------------------------------

    def check_counts(self) -> None:
        """Compare what the tables have promised with the rows that were found."""
        for key in self._contents:
            where = describe_key(Table.ARCHIVE, key)
            mailbox = mailbox_of(Table.ARCHIVE, key)
            detail = "the content is missing"
            self._report(Finding("record", detail, Table.ARCHIVE.name, mailbox, first=where))
        for start, missing in self._parts.items():
            if missing:
                detail = f"{missing} parts of an object are missing"
                mailbox = mailbox_of(Table.OBJECT, start)
                self._report_with_address(
                    Finding("count", detail, Table.OBJECT.name, mailbox, count=missing)
                )
        for mailbox, state in self._states.items():
            self._check_mailbox(mailbox, state)

        if self._is_state_corrupt:
            return
        for mailbox, counts in self._counts.items():  # `_check_mailbox` has removed the others.
            if mailbox not in self._trash:
                detail = "messages of a mailbox that has no STATE row"
                self._report(Finding("count", detail, mailbox=mailbox, count=sum(counts)))

    def _check_mailbox(self, mailbox: int, state: records.MailboxState) -> None:
        """Compare the STATE row of a mailbox with its messages, and with its index."""
        counts = self._counts.pop(mailbox, [0] * (layout.TIERS + 1))
        expected_counts = (*state.counts, state.delayed)
        for tier, (count, expected) in enumerate(zip(counts, expected_counts, strict=True)):
            if count != expected:
                self._report_count(mailbox, tier, count, expected)
        total = sum(state.counts)
        for count in set(self._indexed.get(mailbox, ())) - {total}:
            detail = f"the index has {count} messages of {total}"
            self._report_with_address(Finding("count", detail, Table.SUBJECT.name, mailbox))

    def _report_count(self, mailbox: int, tier: int, count: int, expected: int) -> None:
        table = Table.DELAYED if tier == _DELAYED_COUNT else Table.MESSAGE
        kind = "delayed messages" if table == Table.DELAYED else f"messages of tier {tier}"
        detail = f"{count} {kind} of {expected}"
        self._report_with_address(
            Finding("count", detail, table.name, mailbox, count=abs(expected - count))
        )

    def _report_with_address(self, finding: Finding) -> None:
        """Report a finding, with the address of its mailbox if that is known."""
        state = self._states.get(finding.mailbox) if finding.mailbox is not None else None
        if state is not None:
            finding.address = state.address.decode("utf-8", "replace")
        self._report(finding)
