"""Moves a stream's mailbox from the store in memory to the durable one, which is replicated.

The mailbox is frozen, and its requests wait. Its rows are copied under a new id, one step for each
commit. A TRASH row covers the copy until the last commit defines it, so an interrupted move leaves
nothing behind. See docs/design/jetstream.md#adding-replicas.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from broker_node.base.callbacks import Done
from broker_node.base.loops import pack_states
from broker_node.mailbox.model import Mailbox
from broker_node.partitions.partition import Partition
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import (
    ExpiryKind,
    mailbox_id,
    mailbox_range,
    pack_u64,
    slot_range,
    unpack_expiry_key,
)
from broker_node.storage.records import moved, with_checksum
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import STREAM_STEP_BYTES
from mq9.errors import Mq9Error, error

_STEP_ROWS: Final = internal_bound("partitions.disk_move.step_rows", 1024)
# The tables of a stream and its readers that have the id of the mailbox only in their keys.
_TABLES: Final = (
    Table.MESSAGE,
    Table.SUBJECT,
    Table.CONSUMER,
    Table.GROUP,
    Table.ACKED,
    Table.DELIVERY,
    Table.STEP,
    Table.WEBHOOK,
)


class DiskMove:
    """One move. The caller closes the stream, and loads it again in `done`.

    `done` runs before the requests that have waited. After an error, the original stays.
    """

    def __init__(self, partition: Partition, source: Mailbox, done: Done) -> None:
        self._partition = partition
        self._mailboxes = partition.mailboxes
        self._source = source
        self._done = done
        self._durable = durable = partition.durable
        durable.sequence += 1
        definition = msgspec.structs.replace(
            source.definition,
            mailbox=mailbox_id(source.address, durable.sequence, source.slot),
            memory=False,
            has_memory_sizes=True,
        )
        self._target = Mailbox(source.address, definition, source.state, durable)
        self._steps = self._copy()

    def start(self) -> None:
        """Freeze the mailbox, and copy it once the store has its last changes."""
        source = self._source
        self._mailboxes.freeze(source)
        self._partition.reclaimer.spared_ids |= self._ids()
        reason = "the stream is moving to the disk, retry"
        self._partition.fetcher.reject_waiting(source, error("UNAVAILABLE", reason=reason))
        source.backend.commit.then(self._step)

    def _ids(self) -> set[bytes]:
        return {pack_u64(self._source.id), pack_u64(self._target.id)}

    def _step(self, failure: Mq9Error | None) -> None:
        """Stage the next rows, now that the previous commit has returned."""
        self._drop_groups()
        commit = self._durable.commit
        try:
            if failure is not None:
                raise failure
            self._partition.check_open()
            if not self._durable.is_writable:
                raise self._durable.refuse()
            with commit.atomic():
                has_more = next(self._steps, False)
                commit.then(self._step if has_more else self._on_copied)
        except Mq9Error as raised:
            self._end(raised)

    def _drop_groups(self) -> None:
        """Stop the timers that would change the frozen rows."""
        source = self._source
        for group in source.groups.values():
            group.end_all_leases()
        source.groups.clear()

    def _copy(self) -> Iterator[bool]:
        """Stage the copy, and yield wherever a commit must follow."""
        durable, source, target = self._durable, self._source, self._target
        old_id, new_id = pack_u64(source.id), pack_u64(target.id)
        durable.commit.batch.put(Table.TRASH, new_id, with_checksum(new_id, b""))
        durable.count_mailbox(target.slot, 0)  # This stores the sequence of the new id.
        for table in _TABLES:
            for rows in self._chunks(table, *mailbox_range(source.id)):
                for row in rows:
                    key = new_id + row[0].removeprefix(old_id)
                    durable.commit.batch.put(table, key, moved(row, key))
                yield True
        for rows in self._chunks(Table.IDS, *mailbox_range(source.id)):
            for row in rows:
                self._mailboxes.ids.copy(row, target)
            yield True
        for rows in self._chunks(Table.EXPIRY, *slot_range(source.slot)):
            for key, _ in rows:
                time_ms, kind, expiring = unpack_expiry_key(key)
                if kind != ExpiryKind.IDS and expiring.startswith(old_id):
                    durable.put_expiry(time_ms, kind, new_id + expiring.removeprefix(old_id))
            yield True
        self._define_target()

    def _chunks(self, table: Table, start: bytes, stop: bytes) -> Iterator[list[Row]]:
        store = self._source.backend.store
        while rows := store.scan(table, start, stop, _STEP_ROWS, STREAM_STEP_BYTES):
            yield rows
            start = rows[-1][0] + b"\0"

    def _define_target(self) -> None:
        """Stage the rows that turn the copy into a mailbox."""
        durable, target = self._durable, self._target
        batch = durable.commit.batch
        batch.delete(Table.TRASH, pack_u64(target.id))
        batch.bytes_staged += pack_states(batch.tables[Table.STATE], [target])
        self._mailboxes.stage_definition(target)
        durable.count_mailbox(target.slot, 1)
        durable.accounts.adopt(
            self._source.backend.accounts, target.account_in_slot, target.size_bytes
        )

    def _on_copied(self, failure: Mq9Error | None) -> None:
        if failure is not None:
            self._end(failure)
            return
        self._source.stream = None  # Its removal must not delete the stream.
        self._mailboxes.remove(self._source, self._on_source_removed)

    def _on_source_removed(self, failure: Mq9Error | None) -> None:
        if failure is not None and failure.code == "STORAGE_FULL":
            self._on_copied(None)  # Other rows of that batch did not fit into the memory.
        else:
            self._end(failure)

    def _end(self, failure: Mq9Error | None) -> None:
        self._partition.reclaimer.spared_ids -= self._ids()
        waiting = self._mailboxes.frozen.pop(self._source.address)
        self._partition.on_moved(self._target if failure is None else self._source)
        self._done(failure)
        for resume in waiting:
            resume(None)
