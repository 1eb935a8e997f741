"""Programs that the storage tests run as separate processes: python -m tests.storage.programs NAME ARGUMENTS

commit_workload DIR COUNT [OPTION...]
    Continues the workload in the store in DIR, and writes `ack N` after commit N has returned. Options:
    thread: commit on a thread; checkpoints: a small journal with many checkpoints; nosync, no_data_sync,
    no_transaction: without a part that a recovery needs.
check
    Each line of input is a directory. Opens its store, compares it with the workload, and writes `ok N` or
    `error CODE text`. A corrupt file may end this process; the test then sees the end of the output.
hold DIR
    Opens the store in DIR, writes `open`, and keeps the store open until the input ends.
read_all DIR
    Opens the store in DIR like a server, with a crash marker, reads all rows and closes the store.
inspect
    Each line of input is a directory with the workload. Writes `verify N` (the number of findings). Then
    reads the store like a broker, and writes `served WRONG CORRUPT MISSING` or `rejected CODE text`. The
    second line is missing if the process dies.
interactive DIR
    Opens the store in DIR and executes each line of input: `commit` the next batch of the workload, `read`
    and check everything, or report whether the store is `writable`. Writes `error CODE text` after a failure.
upgrade DIR...
    Opens each directory, stores a row in the newest table, opens the directory again, and reports how many
    rows each table has.
copy_and_upgrade FILE DIR
    Makes the directory from a data file, durably, reports `copied`, and opens it.
limited_memory DIR
    Fills the store in DIR in a process with little free address space, and writes the results.
"""

import os
import resource
import sys
import threading
from collections import deque
from collections.abc import Callable
from pathlib import Path

from broker_node.storage import records
from broker_node.storage.commit import GroupCommit
from broker_node.storage.directory import sync_directory
from broker_node.storage.findings import Finding
from broker_node.storage.interface import Batch, Table
from broker_node.storage.journal import Journal
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.spread_write import SpreadWrite
from broker_node.storage.verify_child import check_directory
from mq9.common.base.clock import SystemClock
from mq9.errors import Mq9Error
from mq9.lmdb_format.lmdb_file import DATA_FILE
from tests.storage import workload

BALLAST_BYTES = 64 * 1024
# commits of the workload in flight, because a server does not run ahead of its disk either
IN_FLIGHT_MAX = 64


def write_line(text: str) -> None:
    os.write(1, text.encode() + b"\n")


def open_store(directory: str, *, sync: bool = True, crash_marker: bool = False) -> LmdbStore:
    return LmdbStore(
        Path(directory),
        sync=sync,
        reserve_bytes=0,
        ballast_bytes=BALLAST_BYTES,
        crash_marker=crash_marker,
    )


def commit_workload(directory: str, count: str, *options: str) -> None:
    if "checkpoints" in options:
        Journal.ring_bytes_max = 100_000
        Journal.checkpoint_bytes = 500_000
        LmdbStore.recent_bytes_max = 20_000
        LmdbStore.spread_rows_min = SpreadWrite.rows_min = 1
        LmdbStore.spread_s_min = 0.0
    # The next two break the recovery on purpose: the replay of power failures must find the losses.
    if "no_data_sync" in options:
        Journal._sync_data = lambda self: None  # type: ignore[method-assign]
    if "no_transaction" in options:
        Journal.append = _end_transaction_and(Journal.append)  # type: ignore[assignment,method-assign]
    store = open_store(directory, sync="nosync" not in options)
    run = workload.Workload()
    for _ in range(workload.number_of(store)):
        run.next_batch()
    if "thread" not in options:
        for _ in range(int(count)):
            store.commit(run.next_batch())
            write_line(f"ack {run.number}")
    else:
        _commit_in_groups(store, run, int(count))
    store.close()


def _end_transaction_and(
    append: Callable[[Journal, Batch], None],
) -> Callable[[Journal, Batch], None]:
    """Let LMDB use the pages of the checkpoint again."""

    def changed(journal: Journal, batch: Batch) -> None:
        journal._transaction.abort()
        append(journal, batch)

    return changed


def _commit_in_groups(store: LmdbStore, run: workload.Workload, count: int) -> None:
    """The same with a GroupCommit, whose writer thread commits while this thread works."""
    ready: deque[Callable[[], None]] = deque()
    is_ready = threading.Event()

    def call_soon_threadsafe(call: Callable[[], None]) -> None:
        ready.append(call)
        is_ready.set()

    commit = GroupCommit(
        store,
        SystemClock(),
        call_soon=ready.append,
        call_soon_threadsafe=call_soon_threadsafe,
        mode="thread",
    )
    in_flight = 0

    def on_committed(failure: Mq9Error | None, number: int) -> None:
        nonlocal in_flight
        in_flight -= 1
        assert failure is None, failure
        write_line(f"ack {number}")

    for _ in range(count):
        batch = run.next_batch()
        commit.batch.add(batch)
        commit.then(on_committed, run.number)
        in_flight += 1
        while ready or in_flight >= IN_FLIGHT_MAX:
            if not ready:
                is_ready.wait()
            is_ready.clear()
            while ready:
                ready.popleft()()
    commit.close()


def check() -> None:
    for line in sys.stdin:
        try:
            store = open_store(line.strip(), crash_marker=True)
            try:
                number = workload.check(store)
            finally:
                store.close()
            write_line(f"ok {number}")  # now another process can open the directory
        except Mq9Error as failure:
            write_line(f"error {failure.code} {failure.text}")
        except workload.WorkloadError as failure:
            write_line(f"error WORKLOAD {failure}")


def hold(directory: str) -> None:
    store = open_store(directory)
    write_line("open")
    sys.stdin.read()
    store.close()


def read_all(directory: str) -> None:
    try:
        store = open_store(directory, crash_marker=True)
        for table in Table:
            store.scan(table, b"", workload.END, 1 << 30)
        store.close()
    except Mq9Error as failure:
        write_line(f"error {failure.code} {failure.text}")
        sys.exit(1)
    write_line("ok")


def inspect() -> None:
    for line in sys.stdin:
        directory = Path(line.strip())
        findings: list[Finding] = []
        check_directory(directory, findings.append)
        write_line(f"verify {len(findings)}")
        try:
            store = open_store(str(directory))
        except Mq9Error as failure:
            write_line(f"rejected {failure.code} {failure.text}")
            continue
        try:
            wrong, corrupt, missing = workload.compare(store)
            write_line(f"served {wrong} {corrupt} {missing}")
        except Mq9Error as failure:
            write_line(f"rejected {failure.code} {failure.text}")
        finally:
            store.close()


def limited_memory(directory: str) -> None:
    store = open_store(directory)
    store.commit(one_row(b"first", 1000))
    with Path("/proc/self/statm").open() as file:
        mapped = int(file.read().split()[0]) * os.sysconf("SC_PAGE_SIZE")
    resource.setrlimit(resource.RLIMIT_AS, (mapped + 64 * 1024 * 1024, resource.RLIM_INFINITY))
    number = 0
    try:
        for number in range(100):
            store.commit(one_row(b"%d" % number, 8_000_000))
    except Mq9Error as failure:
        write_line(failure.code)
    if store.get(Table.MESSAGE, b"first") is not None:
        write_line("readable")
    batch = Batch()
    batch.delete(Table.MESSAGE, b"0")
    store.commit(batch)
    write_line("deleted")
    store.close()


def one_row(key: bytes, size: int) -> Batch:
    batch = Batch()
    batch.put(Table.MESSAGE, key, os.urandom(size))
    return batch


def upgrade(*directories: str) -> None:
    newest = max(Table)
    for directory in directories:
        batch = Batch()
        batch.put(newest, b"key", records.with_checksum(b"key", b"value"))
        store = open_store(directory)
        store.commit(batch)
        store.close()
        store = open_store(directory)
        write_line(
            " ".join(str(len(store.scan(table, b"", workload.END, 1 << 30))) for table in Table)
        )
        store.close()


def copy_and_upgrade(source: str, directory: str) -> None:
    Path(directory).mkdir()
    with (Path(directory) / DATA_FILE).open("wb") as file:
        file.write(Path(source).read_bytes())
        file.flush()
        os.fsync(file.fileno())
    sync_directory(Path(directory))
    sync_directory(Path(directory).parent)
    write_line("copied")
    open_store(directory).close()


def interactive(directory: str) -> None:
    store = open_store(directory)
    run = workload.Workload()
    for line in sys.stdin:
        command = line.strip()
        try:
            if command == "commit":
                store.commit(run.next_batch())
                write_line(f"committed {run.number}")
            elif command == "read":
                write_line(f"read {workload.check(store)}")
            else:
                write_line(f"writable {store.stat().writable}")
        except Mq9Error as failure:
            write_line(f"error {failure.code} {failure.text}")
    store.close()


if __name__ == "__main__":
    programs: dict[str, Callable[..., None]] = {
        each.__name__: each
        for each in (
            commit_workload,
            check,
            hold,
            read_all,
            inspect,
            upgrade,
            copy_and_upgrade,
            limited_memory,
            interactive,
        )
    }
    programs[sys.argv[1]](*sys.argv[2:])
