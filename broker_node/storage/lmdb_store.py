"""The durable store: one LMDB environment per data directory, and one database per `Table`.

This module owns the files `data.mdb` and `lock.mdb`. `directory.py` owns the lock of the directory.

Durability. `commit` returns after the journal (journal.py) has written and synced the changes. They
then stay in memory as *recent changes* (recent.py), where all reads include them, until there are
enough for one transaction of LMDB. To *apply* them means to write this transaction; a long one runs
on a thread (spread_write.py). LMDB itself syncs nothing, so the first start after a crash repeats
the last commits. Only tests that need to lose data use `sync=False`, which has no journal.

Disk space. A commit must not be acknowledged if LMDB could not store it later. So the store
reserves space for all recent changes, both in the file and in the map. If it cannot, the commit
waits for its own transaction, and is removed from the journal if that fails.

Failures. A failed commit changes nothing. The error is STORAGE_FULL when the disk or the map had no
space. Any other error, above all a failed fsync, ends the store: it is unknown whether the kernel
still has the pages that it could not write, so a later success would prove nothing.

A full disk reports EIO or ENOSPC, so the error alone does not identify it. Therefore the file has
allocated pages ahead of its data, the *ballast*. With them, EIO means a failing disk; without, the
disk is full. It also counts as full at the hard floor (docs/design/storage.md#disk-space). The
store never uses `writemap`, with which a full disk would raise SIGBUS.

Threads. Readers hold `_map_lock`, and so does the writer while it changes the recent changes, ends
the shared read transaction, or resizes the map.
"""

import logging
import mmap
import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain, islice, repeat, takewhile
from math import inf
from operator import itemgetter
from pathlib import Path
from typing import ClassVar, Final

import lmdb

from broker_node.storage import layout
from broker_node.storage.directory import (
    CommitCounter,
    CrashMarker,
    DirectoryLock,
    Progress,
    make_directory,
)
from broker_node.storage.format import (
    COMMIT_KEY,
    FORMAT,
    KEY_BYTES_MAX,
    check_format,
    read_format_row,
)
from broker_node.storage.interface import Batch, Row, StoreStat, Table
from broker_node.storage.journal import Journal
from broker_node.storage.lmdb_tables import (
    CORRUPTION_ERRORS,
    create_data_file,
    finish,
    no_pause,
    open_environment,
    open_failure,
    open_tables,
    read_commit_row,
    read_failure,
    write_rows,
)
from broker_node.storage.recent import RecentChanges
from broker_node.storage.recovery import complete_data_file
from broker_node.storage.reserved_names import check_stored_names
from broker_node.storage.spread_write import SpreadWrite
from broker_node.storage.trimming import Trimmer
from mq9.common.config import limits
from mq9.errors import Mq9Error, StorageError, error
from mq9.lmdb_format.lmdb_file import DATA_FILE, DISK_FULL_ERRNOS, Ballast, check_file

log = logging.getLogger("mq9.storage")

# Space for the pages that LMDB writes besides rows: the roots and the free list.
_TRANSACTION_OVERHEAD_BYTES: Final = 1024 * 1024
# Small commits skip `_prepare_commit` until they add up to this size, which saves its checks.
_UNCHECKED_BYTES: Final = 8 * 1024
# Recent changes are applied after this many empty commits. The tick of a broker makes such commits,
# so under little load, the sizes in `stat` are at most two seconds old.
_EMPTY_COMMITS_MAX: Final = 8
# One step of trimming delays the next commit by about this time, and then rests as long.
_TRIM_STEP_S: Final = 0.02
_TRIM_CHECK_S: Final = 0.05  # between two checks whether there is something to trim
# With a set, one call checks all keys of a commit, which saves a loop over its tables.
_VALID_KEY_SIZES: Final = frozenset(range(1, KEY_BYTES_MAX + 1))


class LmdbStore:
    """A `Store` on disk. `sync_s` is how long the last commit waited for the journal.

    `reserve_bytes` is the free disk space that new data must leave; -1 stands for the larger of
    5 % and 1 GiB. With `crash_marker`, faulthandler writes the traceback of a fatal signal to the
    directory, and a small data file is checked first. Only one store per process may use this
    option: that of a server.

    Opening raises DATA_DAMAGED, or STORAGE_FAILED if the directory is in use, not writable, or
    written by a newer release.
    """

    recent_bytes_max: ClassVar[int] = limits.RECENT_BYTES_MAX
    # A transaction gets a thread only if it has this many rows (fewer take about a millisecond),
    # and if the last one took this long (one for a single mailbox does not).
    spread_rows_min: ClassVar[int] = 512
    spread_s_min: ClassVar[float] = 0.006
    journal_type: ClassVar[type[Journal]] = Journal

    def __init__(
        self,
        directory: Path | str,
        *,
        sync: bool = True,
        reserve_bytes: int = -1,
        ballast_bytes: int = limits.BALLAST_BYTES,
        map_bytes: int = limits.MAP_BYTES_INITIAL,
        crash_marker: bool = False,
    ) -> None:
        """Open the store in `directory`; create it if it does not exist."""
        self.directory = Path(directory).absolute()
        self.sync_s = 0.0
        # Why LMDB cannot continue. The next start then verifies the data file.
        self.corruption: Mq9Error | None = None
        self._sync = sync
        self._reserve_bytes = reserve_bytes
        self._map_bytes = map_bytes
        self._journal: Journal | None = None
        self._commit_counter: CommitCounter | None = None
        self._map_lock = threading.Lock()  # no read may run while the map is replaced
        # The shared transaction on the newest state of LMDB. Guarded by `_map_lock`.
        self._reader: lmdb.Transaction[bytes] | None = None
        self._failure: Mq9Error | None = None
        self._closed = False
        self._counted_pages = -1, 0  # a cache: id of a transaction, pages with rows after it

        # Disk space
        self.backup_fraction = 0.0  # The owner sets it; see `StoreStat`.
        self._reserved_bytes = 0  # Space is reserved for so many bytes of recent changes.
        self._recent_limit_bytes = 0  # So many may wait for LMDB. `_reserve_space` sets it.
        self._is_writable = True  # the result of the last `stat`
        self._last_stat = StoreStat(0, 0, 0, 0, writable=False)
        # After STORAGE_FULL, the store is not writable until more bytes than this are free.
        self._free_bytes_needed = 0
        # The growth of the file into the reserve although it had free pages: see `_on_growth`.
        self._needless_growth_bytes = 0
        self._unusable_bytes = 0  # the free pages that do not count as free space for this reason
        self._used_when_unusable = 0  # the size of the rows when these pages stopped counting
        # Batches up to this size are accepted on a full disk.
        self._small_bytes = max(ballast_bytes, _TRANSACTION_OVERHEAD_BYTES) // 256
        self._is_below_watermark = False  # by the last `stat`, and no transaction has begun since
        self._next_trim_s = 0.0

        # The way from the journal to LMDB
        self._recent = RecentChanges()  # the changes of commits that are not in LMDB yet
        self._unchecked_bytes = 0  # So many more may be committed without `_prepare_commit`.
        self._spread: SpreadWrite | None = None  # writes the older part of `_recent`
        self._write_s = inf  # processor time of the last transaction
        self._expected_bytes = 0  # where the last page may end after the running transaction
        self._end_before_bytes = 0  # where the last page ended before that transaction
        self._empty_commits = 0  # with recent changes, since the last transaction began
        self._is_idle = False  # The last commit was empty.
        self._txn = 0  # the id of the newest transaction of LMDB
        self._page_bytes = 0
        make_directory(self.directory)
        ballast_bytes = min(ballast_bytes, self._ballast_limit())
        # With so much free space inside the file, the store is writable even on a full disk.
        self._slack_bytes = 4 * max(ballast_bytes, _TRANSACTION_OVERHEAD_BYTES)
        self._lock = DirectoryLock(self.directory)
        self._crash = CrashMarker(self.directory)
        self.may_lack_commits = self._lock.previous.phase == "repaired"
        try:
            self._prepare(crash_marker=crash_marker)
            self._open(ballast_bytes)
        except BaseException:  # the directory must not stay locked after any error
            self._crash.disarm()
            self._lock.release()
            raise
        self._lock.mark(b"serving", self._progress(), sync=sync)

    def _ballast_limit(self) -> int:
        """Return the largest ballast for this disk. A small one must keep most space for data."""
        disk = os.statvfs(self.directory)
        above_reserve = disk.f_blocks * disk.f_frsize - self._reserve_of(disk)
        return max(int(limits.BALLAST_FRACTION * above_reserve), _TRANSACTION_OVERHEAD_BYTES)

    def _progress(self, data: str = "open") -> Progress:
        """Return the state of the store for the lock file. `data` is as in `Progress`."""
        journal = self._journal
        if journal is None:
            return Progress()
        return Progress(self._txn, journal.commit, journal.checkpoints, journal.id, data)

    # --- Opening ----------------------------------------------------------------------------------

    def _prepare(self, *, crash_marker: bool) -> None:
        """Create a missing data file, or complete an existing one from the journal.

        Changes nothing if acknowledged commits are lost. In particular, a data file that the lock
        file knows of is not created again.
        """
        if not (self.directory / DATA_FILE).exists() and not self._lock.previous.progress.txn:
            create_data_file(self.directory, self._map_bytes, sync=self._sync)
        complete_data_file(self._lock, self._crash, is_server=crash_marker)

    def _open(self, ballast_bytes: int) -> None:
        """Open LMDB, a new journal, the tables and the ballast."""
        path = self.directory / DATA_FILE
        meta = check_file(path)
        self._page_bytes = meta.page_bytes
        used_bytes = (meta.last_page + 1) * meta.page_bytes
        wanted_bytes = min(used_bytes + 2 * limits.MAP_RESERVE_BYTES, limits.MAP_BYTES_MAX)
        while self._map_bytes < wanted_bytes:
            self._map_bytes *= 2
        try:
            self._env = open_environment(self.directory, self._map_bytes, sync=False)
        except (OSError, lmdb.Error) as failure:
            raise open_failure(failure, path) from failure
        try:
            # Read the format before opening the tables: an older release lacks some of them.
            with self._env.begin(self._env.open_db(Table.META.name.encode(), create=False)) as txn:
                found = read_format_row(txn.get(layout.FORMAT_KEY), str(self.directory))
                check_format(found, str(self.directory))
                commit = self._check_commit_row(txn.get(COMMIT_KEY))
            check_stored_names(self._env, found, str(self.directory))
            if self._sync:
                self._journal = self.journal_type(
                    self.directory,
                    commit,
                    self._lock.previous.progress.checkpoint,
                    self._env.begin,
                    self._apply,
                )
            self._tables = open_tables(self._env, found, commit)
            if self._journal is not None and found != FORMAT:
                self._journal.checkpoint()  # No record of the journal could create the new tables.
            self._txn = self._env.info()["last_txnid"]
            self._ballast = Ballast(path, ballast_bytes)
            self.trimmer = Trimmer(self.directory, self._env, self._end_bytes())
            if self._journal is not None:
                self._commit_counter = CommitCounter(self.directory, self._journal.id)
        except (OSError, lmdb.Error) as failure:
            self._close_files(is_complete=False)
            raise open_failure(failure, path) from failure
        except Mq9Error:
            self._close_files(is_complete=False)
            # The phase `opening` would make the next start verify everything.
            self._lock.mark(b"closed", self._lock.previous.progress)
            raise

    def _check_commit_row(self, row: bytes | None) -> int:
        """Check that the rows belong to the newest meta page, and return the last commit number."""
        newest = self._env.info()["last_txnid"]
        written, commit = read_commit_row(row)
        if written != newest:
            raise error(
                "DATA_DAMAGED",
                reason=f"{DATA_FILE} names transaction {newest} but holds transaction {written}",
            )
        return commit

    # --- Reading ----------------------------------------------------------------------------------

    def _begin_reading(self) -> lmdb.Transaction[bytes]:
        """Begin the transaction that all reads share until LMDB changes.

        Beginning a transaction takes longer than most reads. The caller holds `_map_lock`.
        """
        self._reader = self._env.begin()
        return self._reader

    def _end_reading(self) -> None:
        if self._reader is not None:
            self._reader.abort()
            self._reader = None

    def _read_failure(self, failure: lmdb.Error, table: Table) -> Mq9Error:
        with self._map_lock:
            self._end_reading()  # after a corrupt page, a transaction can read nothing else
        return read_failure(failure, table)

    def get(self, table: Table, key: bytes) -> bytes | None:
        try:
            with self._map_lock:
                changes = self._recent.tables.get(table)
                if changes is not None and key in changes:
                    return changes[key]
                return (self._reader or self._begin_reading()).get(key, None, self._tables[table])
        except lmdb.Error as failure:
            raise self._read_failure(failure, table) from failure

    def get_many(self, keys: Iterable[tuple[Table, bytes]]) -> list[bytes | None]:
        # Neighboring keys mostly have the same table, so it is looked up only when it changes.
        table = previous_table = Table.META
        try:
            with self._map_lock:
                get = (self._reader or self._begin_reading()).get
                recent = self._recent.tables
                changes, database = recent.get(table, {}), self._tables[table]
                values: list[bytes | None] = []
                for table, key in keys:
                    if table is not previous_table:
                        previous_table = table
                        changes, database = recent.get(table, {}), self._tables[table]
                    values.append(changes[key] if key in changes else get(key, None, database))
                return values
        except lmdb.Error as failure:
            raise self._read_failure(failure, table) from failure

    def scan(
        self, table: Table, start: bytes, stop: bytes, limit: int, bytes_max: int = 1 << 62
    ) -> list[Row]:
        rows: list[Row] = []
        if limit <= 0:
            return rows
        try:
            with (
                self._map_lock,
                (self._reader or self._begin_reading()).cursor(self._tables[table]) as cursor,
            ):
                has_rows = cursor.set_range(start)
                stored = cursor.iternext(keys=True, values=True) if has_rows else iter(())
                size = 0
                for row in islice(self._recent.merge(table, stored, start, stop), limit):
                    if row[0] >= stop:
                        break
                    rows.append(row)
                    size += len(row[1])
                    if size >= bytes_max:
                        break
        except lmdb.Error as failure:
            raise self._read_failure(failure, table) from failure
        return rows

    def keys(self, table: Table, start: bytes, stop: bytes, limit: int) -> list[bytes]:
        if limit <= 0:
            return []
        try:
            with (
                self._map_lock,
                (self._reader or self._begin_reading()).cursor(self._tables[table]) as cursor,
            ):
                has_rows = cursor.set_range(start)
                stored = cursor.iternext(keys=True, values=False) if has_rows else iter(())
                # `merge` needs rows, so each key gets an empty value. The iterators and
                # `stop.__gt__` (key < stop) keep the loop over the keys in C.
                rows = self._recent.merge(table, zip(stored, repeat(b"")), start, stop)
                keys = islice(map(itemgetter(0), rows), limit)
                return list(takewhile(stop.__gt__, keys))
        except lmdb.Error as failure:
            raise self._read_failure(failure, table) from failure

    def last(self, table: Table, start: bytes, stop: bytes) -> Row | None:
        try:
            with (
                self._map_lock,
                (self._reader or self._begin_reading()).cursor(self._tables[table]) as cursor,
            ):
                # Move to the last row before `stop`.
                has_rows = cursor.prev() if cursor.set_range(stop) else cursor.last()
                stored = cursor.iterprev(keys=True, values=True) if has_rows else iter(())
                row = self._recent.last(table, stored, start, stop)
                return row if row is not None and row[0] >= start else None
        except lmdb.Error as failure:
            raise self._read_failure(failure, table) from failure

    # --- Writing ----------------------------------------------------------------------------------

    def commit(self, batch: Batch) -> None:
        """See `Store.commit`. The steps are: reserve space, write the journal, show the changes."""
        if self._failure is not None:
            raise self._failure
        if not batch.bytes_staged:
            self._on_empty_commit()
            return
        self._is_idle = False
        keys = chain.from_iterable(batch.tables.values())
        if not _VALID_KEY_SIZES.issuperset(map(len, keys)):
            raise ValueError(f"a key is empty or longer than {KEY_BYTES_MAX} bytes")

        self._unchecked_bytes -= batch.bytes_staged
        may_wait_in_memory = True
        if self._unchecked_bytes < 0 or not self._is_writable:
            may_wait_in_memory = self._prepare_commit(batch)

        if self._journal is not None:
            started_s = time.perf_counter()
            try:
                self._journal.append(batch)
            except (OSError, lmdb.Error) as failure:
                needed_bytes = self._needed_bytes(batch.bytes_staged)
                raise self._classify_failure(failure, needed_bytes) from failure
            self.sync_s = time.perf_counter() - started_s

        with self._map_lock:
            self._recent.add(batch)
        if self._spread is not None:
            self._spread.later.add(batch)
            self._spread.wait()
        if not may_wait_in_memory:
            self._apply_last()
        if self._commit_counter is not None and self._journal is not None:
            self._commit_counter.advance(self._journal.commit)

    def _on_empty_commit(self) -> None:
        """Apply the recent changes if the store is idle, or if its sizes must be exact.

        The tick of a broker makes empty commits. Two in a row show that no client waits.
        """
        was_idle, self._is_idle = self._is_idle, True
        if self._recent:
            self._empty_commits += 1
        self._unchecked_bytes = 0
        if was_idle or not self._is_writable or self._is_below_watermark:
            self.flush()
        self._trim(is_idle=was_idle)

    def _trim(self, *, is_idle: bool = False) -> None:
        """Take a step of returning free pages to the disk, if one is due (trimming.py)."""
        is_resting = not is_idle and time.monotonic() < self._next_trim_s
        if is_resting or self._spread is not None or self._failure is not None:
            return
        trimmer, has_more = self.trimmer, False
        trimmer.look_for_request()
        if trimmer.is_active:
            trimmer.plan(self.stat())
            has_more = trimmer.step(_TRIM_STEP_S)
        if trimmer.is_shrinking and not has_more:
            if trimmer.is_above_limit:
                self._checkpoint()  # The last checkpoint keeps the newest free pages in use.
                has_more = trimmer.step(_TRIM_STEP_S)
            if not has_more:
                trimmer.end_shrinking()
        self._next_trim_s = time.monotonic() + (_TRIM_STEP_S if has_more else _TRIM_CHECK_S)

    def flush(self) -> None:
        """Write all commits to LMDB, as the second empty commit in a row does."""
        if self._failure is not None:
            raise self._failure
        with suppress(Mq9Error):  # the next commit raises it
            self._apply()
        self._write_s = inf  # the next load may be different

    def _prepare_commit(self, batch: Batch) -> bool:
        """Reserve space for a batch, and begin, continue or end a transaction for earlier commits.

        Returns whether the batch may wait in memory. If not, LMDB has all earlier commits, so that
        a failure of the batch's own transaction concerns no other commit.

        LMDB only ever holds the state after a whole commit, so checkpoints, the growth of the map
        and the allocation of disk space begin between transactions. Near the disk reserve, a
        transaction holds at most 256 KiB.
        """
        journal, spread = self._journal, self._spread
        self._unchecked_bytes = 0
        is_due = False
        if spread is None:
            is_due = self._is_transaction_due()
        elif spread.has_ended or len(spread.later) > limits.RECENT_ROWS_MAX:
            self._end_transaction()
        if is_due:
            # Reserve again: the commits during the transaction need space too.
            self._reserved_bytes = 0

        self._trim()
        has_capacity = self._reserve_space(batch)
        if not has_capacity or journal is None or batch.bytes_staged > self._recent_limit_bytes:
            self._apply()
            return False

        if is_due:
            if len(self._recent) < self.spread_rows_min or self._write_s < self.spread_s_min:
                self._apply()  # The transaction is too short to be worth a thread.
            else:
                self._begin_transaction()
                write = partial(self._write, journal.commit)
                self._spread = SpreadWrite(self._recent, write, journal.prepare_checkpoint)

        if self._spread is not None:
            self._spread.allow(batch.bytes_staged)
        else:
            allowed_bytes = min(self._reserved_bytes, self._recent_limit_bytes)
            left_bytes = allowed_bytes - self._recent.bytes_staged - batch.bytes_staged
            self._unchecked_bytes = min(left_bytes, _UNCHECKED_BYTES)
        return True

    def _is_transaction_due(self) -> bool:
        """Whether the recent changes should go to LMDB now."""
        recent = self._recent
        if not recent.bytes_staged:
            return False
        if recent.bytes_staged > self._recent_limit_bytes or len(recent) > limits.RECENT_ROWS_MAX:
            return True
        # `stat` sees only what is in LMDB. Its sizes must not get old, and must be exact while the
        # broker deletes history by them.
        if self._empty_commits >= _EMPTY_COMMITS_MAX or self._is_below_watermark:
            return True
        return self._journal is not None and self._journal.is_checkpoint_due

    def _end_bytes(self) -> int:
        """Return where the last page of LMDB ends."""
        return (self._env.info()["last_pgno"] + 1) * self._page_bytes

    def _needed_bytes(self, more_bytes: int = 0) -> int:
        """Return how many bytes LMDB may need for the recent changes and `more_bytes` of others."""
        return 2 * (self._recent.bytes_staged + more_bytes) + _TRANSACTION_OVERHEAD_BYTES

    def _reserve_space(self, batch: Batch) -> bool:
        """Reserve space in the file and in the map, for the batch and the commits that follow it.

        Returns False if the space is not certain: LMDB must then write the changes at once. Raises
        STORAGE_FULL for a large batch on a full disk.
        """
        if (
            self._recent.bytes_staged + batch.bytes_staged <= self._reserved_bytes
            and self._is_writable
        ):
            return True
        if self._spread is not None:  # The file and the map must not change while it writes.
            self._end_transaction()

        # Near the reserve, fewer changes may wait in memory.
        disk = os.statvfs(self.directory)
        free_bytes = disk.f_bavail * disk.f_frsize
        if free_bytes >= self._reserve_of(disk) + limits.RECENT_FREE_BYTES:
            self._recent_limit_bytes = self.recent_bytes_max
        else:
            self._recent_limit_bytes = min(self.recent_bytes_max, limits.RECENT_BYTES_MIN)

        needed = self._needed_bytes(batch.bytes_staged + self._recent_limit_bytes)
        used = self._end_bytes()
        self._ballast.top_up(used, needed, self._bytes_above_hard_floor(disk))
        is_low = self._ballast.is_low(used)
        if self.trimmer.is_sparse and not self._reserve_for_holes(disk, needed):
            is_low = self._ballast.starved = True
        # The rest of the ballast is for deletions and acknowledgements, which put few bytes.
        would_drain_ballast = is_low and _put_bytes(batch) > self._small_bytes
        if would_drain_ballast and not self.stat().writable:
            raise self._on_full(needed)
        if self._map_bytes - used < limits.MAP_RESERVE_BYTES + needed:
            self._grow(used + limits.MAP_RESERVE_BYTES + needed)

        has_disk_space = self._is_writable and not self._ballast.starved
        has_map_space = self._map_bytes - used > needed
        if not (has_disk_space and has_map_space):
            self._reserved_bytes = 0
            return False
        self._reserved_bytes = (
            self._recent.bytes_staged + batch.bytes_staged + self._recent_limit_bytes
        )
        return True

    def _reserve_for_holes(self, disk: os.statvfs_result, needed_bytes: int) -> bool:
        """Prepare writes into the holes of a sparse file. Return whether the disk has space."""
        free_bytes = disk.f_bavail * disk.f_frsize
        is_full = free_bytes < needed_bytes
        if is_full:
            self.trimmer.step(inf, needed_bytes - free_bytes)
        if is_full or free_bytes > needed_bytes + 2 * self._ballast.size:
            self.trimmer.lend_ballast(self._end_bytes(), is_needed=is_full)
        spare_bytes = self._bytes_above_hard_floor(disk)
        if spare_bytes is None:
            spare_bytes = free_bytes - 2 * self._ballast.size
        return spare_bytes >= needed_bytes

    def _bytes_above_hard_floor(self, disk: os.statvfs_result) -> int | None:
        """Return how much the file may grow, or None if only the disk limits it."""
        reserve = self._reserve_of(disk)
        if not 0 < reserve < disk.f_blocks * disk.f_frsize:
            return None
        floor = int(limits.DISK_HARD_FLOOR_FRACTION * reserve)
        return max(disk.f_bavail * disk.f_frsize - floor, 0)

    def _apply(self) -> None:
        """Write all recent changes to LMDB. Raises as `commit` does.

        This can take several rounds: a running spread write lacks the later commits, and a
        transaction is repeated after the map has grown.
        """
        while self._recent.bytes_staged:
            if self._spread is None:
                self._begin_transaction()
            self._end_transaction()

    def _begin_transaction(self) -> None:
        """Note the state before a transaction. `_write` begins the transaction of LMDB itself."""
        self._end_before_bytes = self._end_bytes()
        self._expected_bytes = self._end_before_bytes + self._needed_bytes()
        self._empty_commits, self._is_below_watermark = 0, False
        if self._journal is not None:
            self._journal.on_applying()

    def _end_transaction(self) -> None:
        """Wait for the spread write or, without one, write all recent changes.

        After a failure, all recent changes stay in memory.
        """
        spread, self._spread = self._spread, None
        try:
            if spread is None:
                self._txn = self._write(self._progress().commit, [self._recent])
            else:
                self._txn = spread.result()
        except lmdb.MapFullError as failure:
            # This is rare: the changes need many more pages than their size suggests. Nothing is
            # written, so a later transaction can repeat them in a larger map.
            if not self._grow(2 * self._map_bytes):
                raise self._on_full(self._needed_bytes()) from failure
        except (OSError, lmdb.Error) as failure:
            raise self._classify_failure(failure, self._needed_bytes()) from failure
        else:
            # A read that began before the transaction ended still needs the old recent changes.
            with self._map_lock:
                self._recent = RecentChanges() if spread is None else spread.later
            self._reserved_bytes = self._unchecked_bytes = 0
            if self._journal is not None:
                self._journal.on_applied(self._end_bytes() - self._expected_bytes)
                self._lock.advance(self._progress())
            self._on_growth(self._end_bytes() - self._end_before_bytes)

    def _on_growth(self, growth_bytes: int) -> None:
        """A transaction has added pages. Notice if the free pages inside the file are of no use.

        A store with enough of them is writable also in the reserve, because it need not grow. But
        a large value needs adjacent pages, and a backup keeps all free pages in use. If the file
        keeps growing, its present free pages stop counting as space, or it would take the reserve.
        """
        stat = self._last_stat
        deep_in_reserve = (1 - limits.FOLLOWER_RESERVE_FRACTION) * stat.reserve_bytes
        is_writable_by_free_pages = stat.writable and stat.disk_free_bytes < deep_in_reserve
        if not growth_bytes or not is_writable_by_free_pages:
            return
        self._needless_growth_bytes += growth_bytes
        if self._needless_growth_bytes > self._slack_bytes // 2:
            self._needless_growth_bytes = 0
            self._used_when_unusable = stat.used_bytes
            # What is left lets accepted tasks finish.
            usable_bytes = self._slack_bytes * 7 // 8
            self._unusable_bytes = max(stat.file_bytes - stat.used_bytes - usable_bytes, 0)
            self._is_writable = False

    def _apply_last(self) -> None:
        """Write the last commit to LMDB, which has all earlier ones, or else undo that commit."""
        try:
            self._apply()
        except Mq9Error:
            self._recent = RecentChanges()
            if self._journal is not None:
                self._journal.undo()
            raise
        if self._ballast.starved:
            # LMDB can reuse freed pages only after a checkpoint, and the disk has no new ones.
            self._checkpoint()
            self._next_trim_s = 0.0

    def _write(
        self, commit: int, batches: Iterable[Batch], on_step: Callable[[float], None] = no_pause
    ) -> int:
        """Write batches that end with `commit` in one transaction of LMDB, and return its id.

        `on_step` gets the number of rows after each step, and infinity after the last row. A spread
        write pauses in these calls.
        """
        started_s, txn = time.thread_time(), self._env.begin(write=True)
        try:
            for batch in batches:
                write_rows(txn, self._tables, batch, commit, on_step)
            on_step(inf)
            number = txn.id()
            finish(txn)
        except BaseException:  # an open write transaction would block every later one
            txn.abort()  # no effect after a failed commit, which has aborted the transaction
            raise
        with self._map_lock:
            self._end_reading()
        self._write_s = time.thread_time() - started_s
        return number

    def commit_together(self, batches: Iterable[Batch]) -> None:
        """Commit many batches in one transaction, for a change that does not fit into memory.

        Later batches overwrite earlier ones. Until the end, reads return the rows from before the
        change. Raises as `commit` does.
        """
        self._apply()
        used = self._end_bytes()
        self._grow(4 * used + limits.MAP_RESERVE_BYTES)  # the transaction cannot use a page twice
        try:
            self._txn = self._write(self._progress().commit, batches)
        except lmdb.MapFullError as failure:
            raise self._on_full(used) from failure
        except lmdb.Error as failure:
            raise self._classify_failure(failure, _TRANSACTION_OVERHEAD_BYTES) from failure
        if self._journal is not None:
            # A checkpoint replaces the record in the journal. A crash before its end undoes the
            # whole transaction.
            self._checkpoint()
            self._lock.advance(self._progress())

    def _checkpoint(self) -> None:
        """Wait until the data file is complete on the disk. Raises STORAGE_FAILED."""
        if self._journal is None:
            return
        try:
            self._journal.checkpoint()
        except OSError as failure:
            raise self._fail(failure) from failure

    def _grow(self, size_bytes: int) -> bool:
        """Double the map until it has `size_bytes`, or its limit. Return whether it has grown."""
        size = self._map_bytes
        while size < size_bytes:
            size *= 2
        size = min(size, limits.MAP_BYTES_MAX)
        if size <= self._map_bytes:
            return False
        try:
            # LMDB removes the old map before it creates the new one. If that failed, it would have
            # no map at all, so test the size first.
            mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, prot=0).close()
        except OSError, ValueError:
            log.exception(
                "the map of %s cannot grow to %d bytes of address space", self.directory, size
            )
            return False
        self._checkpoint()  # The resize ends the read transaction that protects the last one.
        with self._map_lock:
            self._end_reading()
            self._env.set_mapsize(size)
            if self._journal is not None:
                self._journal.restart_transaction()
        self._map_bytes = size
        return True

    # --- Failing ----------------------------------------------------------------------------------

    @property
    def failure(self) -> Mq9Error | None:
        """Why the store accepts no commit until it is opened again."""
        return self._failure

    def _classify_failure(self, failure: OSError | lmdb.Error, needed_bytes: int) -> Mq9Error:
        """Return STORAGE_FULL if the disk had no space. Otherwise end the store: STORAGE_FAILED."""
        is_corruption = isinstance(failure, (lmdb.PanicError, *CORRUPTION_ERRORS))
        code = failure.errno if isinstance(failure, OSError) else getattr(failure, "code", 0)
        disk = os.statvfs(self.directory)
        is_disk_full = (
            self._ballast.starved
            or code in DISK_FULL_ERRNOS
            or disk.f_bavail * disk.f_frsize < needed_bytes
        )
        if is_corruption:
            self._on_corruption(failure)
        elif is_disk_full:
            return self._on_full(needed_bytes)
        return self._fail(failure)

    def _on_corruption(self, failure: Exception) -> None:
        if self.corruption is None:
            self.corruption = error(
                "DATA_DAMAGED", reason=f"LMDB cannot use {self.directory / DATA_FILE}: {failure}"
            )
            self._crash.report(self.corruption.text)

    def _fail(self, failure: Exception) -> Mq9Error:
        """Accept no more commits, and return the error for them."""
        self._failure = error("STORAGE_FAILED", reason=f"{self.directory}: {failure}")
        log.critical("%s; no write is accepted any more", self._failure.text)
        return self._failure

    def _on_full(self, needed_bytes: int) -> Mq9Error:
        """Reject new data until `needed_bytes` more are free than now, and return STORAGE_FULL."""
        stat = self.stat()
        free_bytes = stat.disk_free_bytes + stat.file_bytes - stat.used_bytes
        self._free_bytes_needed = free_bytes + needed_bytes
        log.warning(
            "storage full: %s has %d bytes free on disk", self.directory, stat.disk_free_bytes
        )
        return error("STORAGE_FULL")

    def stat(self) -> StoreStat:
        """See `Store.stat`. This also decides whether the store is writable."""
        if self._closed:
            return self._last_stat
        used = self._used_bytes()
        disk = os.statvfs(self.directory)
        free = disk.f_bavail * disk.f_frsize
        total = disk.f_blocks * disk.f_frsize
        reserve = self._reserve_of(disk)
        file_bytes = self.trimmer.file_bytes()

        # Free pages inside the file count as free space: LMDB never returns them to the disk, but
        # after enough deletions the store must accept new data again.
        free_in_file = file_bytes - used
        if free + free_in_file > self._free_bytes_needed:
            self._free_bytes_needed = 0
        # Only a commit allocates the ballast again, and while the store is not writable there may
        # be none. So the disk decides whether the ballast is still starved.
        is_starved = self._ballast.starved and free < 2 * self._ballast.size

        # Unusable pages (see `_on_growth`) count again when the disk has space, or when half of the
        # rows are gone, because the free pages have then probably merged.
        is_above_reserve = free >= reserve
        if is_above_reserve or used <= self._used_when_unusable // 2:
            self._unusable_bytes = self._used_when_unusable = 0
        if is_above_reserve:
            self._needless_growth_bytes = 0

        has_space_on_disk = is_above_reserve and not is_starved
        has_space_in_file = free_in_file - self._unusable_bytes >= self._slack_bytes
        has_capacity = has_space_on_disk or has_space_in_file
        failed = self._failure is not None
        self._is_writable = has_capacity and not self._free_bytes_needed and not failed
        self._last_stat = StoreStat(
            used,
            file_bytes,
            free,
            total,
            writable=self._is_writable,
            failed=failed,
            reserve_bytes=reserve,
            slack_bytes=self._slack_bytes,
            unusable_bytes=self._unusable_bytes,
            backup_fraction=self.backup_fraction,
        )
        self._is_below_watermark = (
            self._last_stat.free_space_bytes < self._last_stat.watermark_bytes
        )
        return self._last_stat

    def _reserve_of(self, disk: os.statvfs_result) -> int:
        """Return the free space that new data must leave on this disk."""
        if self._reserve_bytes >= 0:
            return self._reserve_bytes
        return max(
            int(disk.f_blocks * disk.f_frsize * limits.DISK_RESERVE_FRACTION),
            limits.DISK_RESERVE_BYTES,
        )

    def _used_bytes(self) -> int:
        """Return the size of the pages with rows.

        The result is 0 if LMDB allows no more reads, as after a failed write of its meta page.
        """
        try:
            # The read transaction of a killed backup would keep all free pages in use.
            self._env.reader_check()
            with self._map_lock, self._env.begin() as txn:
                counted_id, pages = self._counted_pages
                if counted_id != txn.id():
                    pages = sum(_pages(txn.stat(table)) for table in self._tables)
                    self._counted_pages = txn.id(), pages
        except lmdb.Error as failure:
            self._failure = self._failure or read_failure(failure, Table.META)
            self._on_corruption(failure)
            return 0
        return pages * self._page_bytes

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        if self._failure is None:
            self.flush()  # if this fails, the next start repeats the commits
        elif self._spread is not None:
            with suppress(OSError, lmdb.Error):  # the store has failed already
                self._spread.result()
        is_complete = self._failure is None and not self._recent.bytes_staged
        self._failure = self._failure or error(
            "STORAGE_FAILED", reason=f"{self.directory} is closed"
        )
        is_complete = self._close_files(is_complete=is_complete)
        if self._commit_counter is not None:
            self._commit_counter.close()
        self._ballast.close()
        self.trimmer.close()
        self._crash.disarm()
        self._lock.mark(
            b"closed", self._progress("complete" if is_complete else "open"), sync=self._sync
        )
        self._lock.release()

    def _close_files(self, *, is_complete: bool) -> bool:
        """Close the journal and LMDB. Return whether the data file is complete on the disk."""
        if self._journal is not None:
            try:
                self._journal.close(is_complete=is_complete)
            except (OSError, StorageError) as failure:
                # A StorageError means that the disk has corrupt a meta page.
                is_complete = False
                log.warning(
                    "%s: the next start repeats the last commits, because this one cannot end: %s",
                    self.directory,
                    failure,
                )
        with self._map_lock:
            self._end_reading()
        self._env.close()
        return is_complete


def _put_bytes(batch: Batch) -> int:
    """Return the size of the new values, without shard logs, to which deletions add too."""
    return sum(
        len(value)
        for table, changes in batch.tables.items()
        if table != Table.SLOT_LOG
        for value in changes.values()
        if value is not None
    )


def _pages(stat: lmdb._StatDict) -> int:
    return stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
