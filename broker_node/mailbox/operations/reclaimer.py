"""Deletes expired data and the rows of removed mailboxes, in the background.

Readers never return expired messages, so deleting them is not urgent. A SEND that finds no space
because of them calls `expire_now`.

Each *run* does a limited amount of these jobs:

1. Handle the due EXPIRY rows (expired_rows.py). Their kind says what has expired or is due.
2. Delete the rows of the removed mailboxes that the TRASH table lists.
3. Make space in mailboxes that will soon be full (tasks/pressure.py and retention.py).
4. Delete old events of the audit log.

A run alternates with the scans of clients, so a million rows that expire together cause many small
commits and no long pause. While there is more to delete, the next run begins when the last one is
durable. Each call of `step` also updates `is_writable` of the two backends.
"""

import logging
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Final

from broker_node.base.scans import Scan
from broker_node.mailbox.archive.archiver import Archiver
from broker_node.mailbox.files import ROWS_PER_LINK
from broker_node.mailbox.former_settings import check_settings
from broker_node.mailbox.model import Mailbox, StorageBackend
from broker_node.mailbox.routing.pins import Pins
from broker_node.mailbox.tasks.copies import continue_sweep
from broker_node.mailbox.tasks.keep_changes import continue_keep_change
from broker_node.mailbox.tasks.labels import expire_identity
from broker_node.mailbox.tasks.ledger import set_tombstone, tombstone_end_ms
from broker_node.mailbox.tasks.pressure import EvictionPolicy
from broker_node.mailbox.tasks.step_log import delete_dropped
from broker_node.mailbox.tasks.tasks import Tasks
from broker_node.mailbox.writing.expired_rows import ExpiredRows
from broker_node.mailbox.writing.opened_tasks import expire_block
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import (
    ExpiryKind,
    mailbox_range,
    shard_range,
    unpack_expiry_key,
    unpack_u64,
)
from broker_node.storage.records import MessageMetadata, unpack_metadata, verified_payload
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import RECLAIM_PER_TICK
from mq9.errors import Mq9Error, StorageError

log = logging.getLogger("mq9.reclaim")

# The tables whose keys begin with a mailbox id. A removed mailbox leaves rows in them.
_MAILBOX_TABLES: Final = (
    Table.MESSAGE,
    Table.KEY,
    Table.DEDUP,
    Table.IDS,
    Table.DELAYED,
    Table.GROUP,
    Table.ACKED,
    Table.DELIVERY,
    Table.TASK,
    Table.TASK_ORDER,
    Table.ARCHIVE,
    Table.SCHEDULE,
    Table.FAIR_KEY,
    Table.TASK_GROUP,
    Table.DELAY_ID,
    Table.WEBHOOK,
    Table.SUBJECT,
    Table.CONSUMER,
    Table.STEP,
)
# The kinds of EXPIRY rows whose target begins with a mailbox id, and that need this mailbox loaded.
_OF_MAILBOX: Final = (
    ExpiryKind.TASK,
    ExpiryKind.TASK_GROUP,
    ExpiryKind.STEPS,
    ExpiryKind.UPLOAD,
    ExpiryKind.DELAYED,
    ExpiryKind.TOMBSTONE,
    ExpiryKind.OPENED,
    ExpiryKind.KEEP_CHANGE,
    ExpiryKind.IDENTITY,
    ExpiryKind.SWEEP,
)

# rows that are examined between two checks of the time
_SLICE_ROWS: Final = internal_bound("mailbox.reclaimer.slice_rows", 32)
_ROWS_PER_EXPIRED: Final = 2  # a scan reads this many rows in the time in which one is deleted
_KEYS_PER_ROW: Final = 4  # a key is deleted this much faster than an expired message
# removed mailboxes that one run works on
_TRASH_PER_RUN: Final = internal_bound("mailbox.reclaimer.trash_per_run", 16)
# The pause after a search of a shard has found nothing, because a broker has up to 256 shards.
_SHARD_REST_S: Final = 1.0


class Reclaimer:
    """Reclaims the space of one partition. Call `step` every RECLAIM_TICK_S, and `close` once."""

    def __init__(
        self,
        writer: MessageWriter,
        archiver: Archiver,
        tasks: Tasks,
        pressure: EvictionPolicy,
        pins: Pins,
    ) -> None:
        self.mailboxes = mailboxes = writer.mailboxes
        self.writer = writer
        self.deleter = writer.deleter
        self.archiver = archiver
        self.tasks = tasks
        self.retention = writer.retention
        self.pressure = pressure
        self.pins = pins
        # The backends whose current run has not ended, or is not durable yet.
        self.running: set[StorageBackend] = set()
        self.expired = {
            backend: ExpiredRows(backend) for backend in (mailboxes.durable, mailboxes.memory)
        }
        self.rests_until_s: dict[StorageBackend, float] = {}
        # Extensions add a function that gets the key of each row of a removed mailbox, and deletes
        # what refers to that row.
        self.before_deletion: dict[Table, Callable[[StorageBackend, bytes], None]] = {}
        # The packed ids of mailboxes whose rows must stay as they are: see disk_move.py.
        self.spared_ids: set[bytes] = set()
        self.is_closed = False
        self.last_failure = ""
        self.reported_corruption: set[str] = set()

    def step(self, *, writable: bool) -> None:
        """Begin a run where there is work and none is under way. `writable`: the disk has space."""
        durable, memory = self.mailboxes.durable, self.mailboxes.memory
        durable.is_writable = writable
        memory_stat = memory.store.stat()
        memory.is_writable = memory_stat.writable
        if self.mailboxes.audit is not None:
            self.mailboxes.audit.commit_waiting()
        backends = (durable, memory) if memory_stat.used_bytes else (durable,)
        for backend in backends:
            if backend not in self.running and self._has_work(backend):
                self._run(backend)

    def close(self) -> None:
        """Stop deleting, and drop the runs that are under way."""
        self.is_closed = True
        for backend in (self.mailboxes.durable, self.mailboxes.memory):
            self.mailboxes.scans.drop(self._scan_owner(backend))

    @staticmethod
    def _scan_owner(backend: StorageBackend) -> int:
        """Return the id under which a backend alternates with the scans of clients.

        Each backend of a broker has its own negative id, because no connection has such an id.
        """
        first_slot = backend.shard.start if backend.shard else 0
        return -1 - 2 * first_slot - int(backend.is_memory)

    def _has_work(self, backend: StorageBackend) -> bool:
        """Return whether there may be something to delete.

        A broker with many idle partitions asks this often, so the store is read last.
        """
        is_memory_full = backend.is_memory and not backend.is_writable
        if is_memory_full or self.mailboxes.full_accounts:
            return True
        if backend.crowded or self.pressure.has_work or self.mailboxes.audit is not None:
            return True
        clock = self.mailboxes.clock
        # A rest does not delay due rows, because a task may sleep until this time.
        if backend.next_expiry_ms <= clock.wall_ms():
            return True
        now_s = clock.monotonic_s()
        if now_s < self.rests_until_s.get(backend, now_s):
            return False
        try:
            if backend.store.keys(Table.TRASH, *shard_range(backend.shard), 1):
                return True
        except StorageError:
            return True  # `_reclaim` reports the failure.
        if backend.shard is not None:
            self.rests_until_s[backend] = now_s + _SHARD_REST_S
        return False

    def _run(self, backend: StorageBackend) -> None:
        self.running.add(backend)
        self.mailboxes.scans.run(
            self._scan_owner(backend), self._reclaim(backend), partial(self._on_failed, backend)
        )

    def _reclaim(self, backend: StorageBackend) -> Scan:
        """Do one run: up to RECLAIM_PER_TICK rows for each job. Yields the work of each step."""
        expired = 0
        while expired < RECLAIM_PER_TICK:
            used = self._try(self._expire, backend, _SLICE_ROWS)
            if not used:
                break
            expired += used
            yield _ROWS_PER_EXPIRED * used

        removed = self._try(self._empty_trash, backend, RECLAIM_PER_TICK)
        yield removed // _KEYS_PER_ROW

        relieved = yield from _one_tick_of(self.pressure.relieve(backend))
        relieved += yield from _one_tick_of(self.retention.relieve(backend))

        audit = self.mailboxes.audit if backend is self.mailboxes.durable else None
        old_events = audit.delete_old(RECLAIM_PER_TICK) if audit is not None else 0

        self.expired[backend].end_pass()
        if expired or removed or relieved or old_events:
            has_more = max(expired, removed, relieved) >= RECLAIM_PER_TICK
            backend.commit.then(self._on_committed, backend, has_more)
        else:
            self.running.discard(backend)

    def _try(
        self, job: Callable[[StorageBackend, int], int], backend: StorageBackend, limit: int
    ) -> int:
        """Run a job, and return its rows. If a table cannot be read, the next run tries again."""
        try:
            used = job(backend, limit)
        except StorageError as failure:
            self._log_failure(failure)
            self.mailboxes.events.on_corruption(failure)
            return 0
        self.mailboxes.counters.reclaimed += used
        return used

    def _on_committed(
        self, failure: Mq9Error | None, backend: StorageBackend, has_more: bool
    ) -> None:
        if failure is not None:
            self._on_failed(backend, failure)
            return
        self.last_failure = ""
        if has_more and not self.is_closed:
            self._run(backend)
        else:
            self.running.discard(backend)

    def _on_failed(self, backend: StorageBackend, failure: Mq9Error) -> None:
        self._log_failure(failure)
        self.expired[backend].reset()
        self.running.discard(backend)

    def expire_now(self, backend: StorageBackend) -> bool:
        """Delete some expired data at once, for a message that does not fit.

        Returns whether there may be more.
        """
        used = 0
        while used < RECLAIM_PER_TICK:
            more = self._try(self._expire, backend, RECLAIM_PER_TICK - used)
            if not more:
                break
            used += more
        self.expired[backend].end_pass()
        return used >= RECLAIM_PER_TICK

    def _log_failure(self, failure: Mq9Error) -> None:
        """Log a failure, unless it is the same as the last one."""
        if failure.text != self.last_failure:
            self.last_failure = failure.text
            log.warning("expired data cannot be deleted, will retry: %s", failure.text)

    def _report_corruption(self, failure: StorageError) -> None:
        """Report a corrupt row and leave it for `mq9 verify`. The other rows are reclaimed."""
        if failure.text not in self.reported_corruption:
            self.reported_corruption.add(failure.text)
            self.mailboxes.counters.damaged_records += 1
            log.error("damaged record in expired data: %s; run `mq9 verify`", failure.text)
        self.mailboxes.events.on_corruption(failure)

    # --- Expired data -----------------------------------------------------------------------------

    def _expire(self, backend: StorageBackend, limit: int) -> int:
        """Handle the next `limit` due EXPIRY rows. Returns the rows that were read or changed."""
        expired = self.expired[backend]
        rows = expired.read(self.mailboxes.clock.wall_ms(), limit)
        if not rows:
            return 0
        rows_read = rows_changed = 0
        # Expired messages are collected by mailbox id, and then deleted together.
        messages: dict[bytes, list[bytes]] = {}
        deleted: dict[bytes, None] = {}
        for row_key, row in rows:
            if rows_changed >= RECLAIM_PER_TICK:  # One row of a task group can change this many.
                break
            expired.skip(row_key)
            rows_read += 1
            try:
                # A corrupt key may name any message, so verify it before anything is deleted.
                verified_payload(row_key, row)
                _, kind, key = unpack_expiry_key(row_key)
                if key[:8] in self.spared_ids:
                    continue
                deleted[row_key] = None
                if kind == ExpiryKind.MESSAGE:
                    messages.setdefault(key[:8], []).append(key)
                else:
                    rows_changed += self._expire_other(backend, kind, key)
            except StorageError as failure:
                self._report_corruption(failure)
        backend.commit.batch.update({Table.EXPIRY: deleted})
        for mailbox_key, keys in messages.items():
            mailbox = self.mailboxes.by_mailbox_id(backend, unpack_u64(mailbox_key))
            self._expire_messages(backend, mailbox, keys)
        return rows_read + rows_changed

    def _expire_other(self, backend: StorageBackend, kind: int, key: bytes) -> int:
        """Handle an EXPIRY row that is not for a message. Returns the other rows that changed."""
        if kind in (ExpiryKind.IDS, ExpiryKind.DEDUP):
            self.mailboxes.ids.expire(backend, kind, key)
        elif kind == ExpiryKind.MAILBOX:
            self._expire_mailbox(backend, key)
        elif kind == ExpiryKind.ALARM:
            mailbox = self.mailboxes.by_mailbox_id(backend, unpack_u64(key))
            if mailbox is not None:
                self.mailboxes.events.on_alarm(mailbox)
        elif kind in _OF_MAILBOX:
            mailbox = self.mailboxes.by_mailbox_id(backend, unpack_u64(key[:8]))
            if mailbox is not None and not mailbox.is_removed:
                return self._expire_in(mailbox, kind, key)
        elif kind == ExpiryKind.PIN:
            self.pins.expire(key)
        elif kind == ExpiryKind.REPLY:
            backend.commit.batch.delete(Table.STEP, key)
        elif kind == ExpiryKind.FORMER_SETTINGS:
            check_settings(self.mailboxes, key, lambda: self.is_closed)
        elif kind == ExpiryKind.PARTS:
            return self.mailboxes.large_objects.delete_parts(backend, key)
        return 0

    def _expire_in(self, mailbox: Mailbox, kind: int, key: bytes) -> int:
        """Like `_expire_other`, for the kinds in `_OF_MAILBOX`. `key[8:]` names what is due."""
        if kind == ExpiryKind.TASK:
            return self.tasks.on_due(mailbox, key[8:])
        if kind == ExpiryKind.TASK_GROUP:
            return self.tasks.groups.on_due(mailbox, key[8:])
        if kind == ExpiryKind.STEPS:
            return delete_dropped(self.mailboxes, mailbox, key)
        if kind == ExpiryKind.SWEEP:
            return continue_sweep(self.writer, mailbox, key, self.tasks.erasure.on_note)
        if kind == ExpiryKind.UPLOAD:
            self.mailboxes.large_objects.on_upload_due(mailbox, key[8:])
            return ROWS_PER_LINK
        now_ms = self.mailboxes.clock.wall_ms()
        if kind == ExpiryKind.KEEP_CHANGE:
            return continue_keep_change(self.tasks, mailbox, key, now_ms)
        if kind == ExpiryKind.DELAYED:
            self.tasks.delays.on_expiry(mailbox, unpack_u64(key[8:]))
        elif kind == ExpiryKind.IDENTITY:
            expire_identity(mailbox, key, now_ms)
        elif kind == ExpiryKind.OPENED:
            expire_block(mailbox, key, now_ms)
        elif 0 < tombstone_end_ms(mailbox, key[8:]) <= now_ms:  # Only TOMBSTONE is left.
            with mailbox.backend.commit.atomic():
                set_tombstone(mailbox, key[8:], 0)
        return 0

    def _expire_messages(
        self, backend: StorageBackend, mailbox: Mailbox | None, keys: list[bytes]
    ) -> None:
        """Delete expired messages of one mailbox, which is None if it does not exist any more."""
        if mailbox is None:
            backend.commit.batch.update({Table.MESSAGE: dict.fromkeys(keys)})
            return
        if mailbox.definition.stream:
            if mailbox.stream is not None:  # Otherwise the state of the stream is corrupt.
                mailbox.stream.expire([unpack_u64(key[-8:]) for key in keys])
            return
        rows: list[tuple[Row, MessageMetadata]] = []
        records = backend.store.get_many([(Table.MESSAGE, key) for key in keys])
        for key, row in zip(keys, records, strict=True):
            try:
                if row is not None:
                    rows.append(((key, row), unpack_metadata(key, row)))
            except StorageError as failure:
                self.mailboxes.report_corruption(mailbox, failure)
        self.deleter.stage_rows(mailbox, rows, has_expiry=False)
        self.deleter.on_rows_deleted(mailbox, keys)

    def _expire_mailbox(self, backend: StorageBackend, key: bytes) -> None:
        mailbox = self.mailboxes.by_mailbox_id(backend, unpack_u64(key[:8]))
        if mailbox is not None and not mailbox.is_removed:
            self.mailboxes.retire(mailbox)

    # --- Removed mailboxes ------------------------------------------------------------------------

    def _empty_trash(self, backend: StorageBackend, limit: int) -> int:
        """Delete up to `limit` rows of removed mailboxes, and return their number.

        The TRASH row of a mailbox goes last, so an interrupted removal continues after a restart.
        """
        used = 0
        trash = backend.store.scan(Table.TRASH, *shard_range(backend.shard), _TRASH_PER_RUN)
        for trash_key, row in trash:
            if trash_key in self.spared_ids:
                continue
            try:
                verified_payload(trash_key, row)
            except StorageError as failure:
                self._report_corruption(failure)
                continue
            mailbox_id = unpack_u64(trash_key)
            start, stop = mailbox_range(mailbox_id)
            if used < limit:
                used += self.mailboxes.large_objects.release_all(backend, mailbox_id, limit - used)
            batch = backend.commit.batch
            for table in _MAILBOX_TABLES:
                if used >= limit:
                    return used
                keys = backend.store.keys(table, start, stop, limit - used)
                for row_key in keys:
                    if table == Table.ARCHIVE:
                        self.archiver.stage_removal(row_key)
                    elif table in self.before_deletion:
                        self.before_deletion[table](backend, row_key)
                    batch.delete(table, row_key)
                used += len(keys)
            if used < limit:
                batch.delete(Table.TRASH, trash_key)
                used += 1
        return used


def _one_tick_of(steps: Iterator[int]) -> Generator[int, None, int]:
    """Yield the work of each step until it reaches RECLAIM_PER_TICK, and return the sum."""
    work = 0
    for used in steps:
        work += used
        yield used
        if work >= RECLAIM_PER_TICK:
            break
    return work
