"""Combines the stores of a stopped cluster into one, for the first broker of a new cluster.

A slot can be in several stores, because it has replicas or was being moved. The copy with the
newest log has every change that was acknowledged, as in an election (meta_service/elections.py).
See docs/design/deployment.md#growth.
"""

import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

from broker_node.access.latest_logins import LOGIN_ROWS, newest_rows
from broker_node.cluster.membership.conversion import begin_log
from broker_node.cluster.membership.disk_identity import DISK_KEY
from broker_node.cluster.membership.slot_rows import rows_of
from broker_node.cluster.replication.shard_log import ShardLog
from broker_node.cluster.replication.shard_logs import stored_shards
from broker_node.storage.interface import Batch, Row, Store, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.receipts import RECEIPTS_FILE
from broker_node.storage.records import with_checksum
from broker_node.storage.timekeeper import TIME_KEY
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import SLOTS
from mq9.errors import error
from mq9.lmdb_format.lmdb_file import DATA_FILE

_ROWS: Final = internal_bound("cluster.combined_store.rows", 10_000)  # of one read
_BYTES: Final = 16 * 1024 * 1024  # of one read, and of one commit


def combine_stores(sources: Sequence[Path], target: Path) -> None:
    """Create a store in the new directory `target`, in the form that `convert` produces.

    The rows of `sources` do not change. Raises INVALID_REQUEST if a store is missing or a slot has
    only incomplete copies, and the errors of a store. The caller must then delete `target`.
    """
    if missing := [source for source in sources if not (source / DATA_FILE).exists()]:
        raise error(
            "INVALID_REQUEST",
            reason=f"{missing[0] / DATA_FILE} is missing, which has some slots: restore a backup",
        )
    with ExitStack() as stack:
        stores = [stack.enter_context(closing(LmdbStore(source))) for source in sources]
        newest = _newest_copies(stores)
        merged = stack.enter_context(closing(LmdbStore(target, reserve_bytes=0)))
        batch = Batch()
        for (store, shard), slots in newest.items():
            for row in rows_of(partial(_read, store), shard, slots):
                batch.put(*row)
                if batch.bytes_staged >= _BYTES:
                    merged.commit(batch)
                    batch = Batch()
            for slot in slots:
                if (receipts := store.directory / (RECEIPTS_FILE % f"-{slot}")).exists():
                    shutil.copy(receipts, target)
        for slot in range(SLOTS):
            begin_log(batch, slot)
        logins = (row for store in stores for row in _read(store, Table.META, *LOGIN_ROWS))
        for login in newest_rows(logins):
            batch.put(Table.META, *login)
        # All brokers have the time of their cluster, so any stored time will do.
        times = (store.get(Table.META, TIME_KEY) for store in stores)
        if time := next(filter(None, times), None):
            batch.put(Table.META, TIME_KEY, time)
        batch.put(Table.META, DISK_KEY, with_checksum(DISK_KEY, secrets.token_bytes(16)))
        merged.commit_together([batch])  # Then the data file is complete without its journal.


def _newest_copies(stores: Sequence[LmdbStore]) -> dict[tuple[LmdbStore, range], set[int]]:
    """Return, by store and shard, the slots whose newest complete copy is there.

    The stores can divide the slots into different shards.
    """
    store_of: dict[ShardLog, LmdbStore] = {}
    for store in stores:
        for shard in stored_shards(store):
            log = ShardLog(store, shard)
            if not log.is_empty:
                store_of[log] = store

    complete = [log for log in store_of if not log.needs_snapshot]
    uncovered = {slot for log in store_of for slot in log.shard}
    copies: dict[tuple[LmdbStore, range], set[int]] = {}
    for log in sorted(complete, key=lambda each: (each.last_epoch, each.last), reverse=True):
        copies[store_of[log], log.shard] = uncovered.intersection(log.shard)
        uncovered.difference_update(log.shard)
    if uncovered:
        remedy = "start the brokers as before, and see `mq9 cluster status`"
        reason = f"no broker has a complete copy of slot {min(uncovered)}: {remedy}"
        raise error("INVALID_REQUEST", reason=reason)
    return copies


def _read(store: Store, table: Table, start: bytes, stop: bytes) -> Iterator[Row]:
    while rows := store.scan(table, start, stop, _ROWS, _BYTES):
        yield from rows
        start = rows[-1][0] + b"\0"
