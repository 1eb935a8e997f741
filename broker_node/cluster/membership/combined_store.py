"""Combines the stores of all brokers of a stopped cluster into one, for the first broker of a new cluster.

A slot can be in several stores, because it has replicas or was being moved. The copy with the newest log has every change
that was acknowledged, as in an election (meta_service/elections.py).
See docs/design/deployment.md#growth.
"""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

from broker_node.cluster.membership.conversion import begin_log
from broker_node.cluster.membership.disk_identity import DISK_KEY
from broker_node.cluster.membership.slot_rows import rows_of
from broker_node.cluster.replication.shard_log import ShardLog
from broker_node.cluster.replication.shard_logs import stored_shards
from broker_node.storage.interface import Batch, Row, Store, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.receipts import RECEIPTS_FILE
from broker_node.storage.records import seal
from broker_node.storage.timekeeper import TIME_KEY
from mq9.errors import error
from mq9.limits import SLOTS
from mq9.lmdb_format.lmdb_file import DATA_FILE

_ROWS: Final = 10_000  # of one read
_BYTES: Final = 16 * 1024 * 1024  # of one read, and of one commit


def combine_stores(sources: Sequence[Path], target: Path) -> None:
    """Create a store in the new directory `target`, in the form that `convert` produces. The rows of `sources` do not change.

    Raises INVALID_REQUEST if a store is missing or a slot has only incomplete copies, and the errors of a store. Then the
    caller deletes `target`.
    """
    if missing := [source for source in sources if not (source / DATA_FILE).exists()]:
        raise error(
            "INVALID_REQUEST",
            reason=f"{missing[0] / DATA_FILE} is missing, which has some slots: restore a backup",
        )
    with ExitStack() as stack:
        stores = [stack.enter_context(closing(LmdbStore(source))) for source in sources]
        newest = _newest(stores)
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
        if time := next(filter(None, (store.get(Table.META, TIME_KEY) for store in stores)), None):
            batch.put(Table.META, TIME_KEY, time)  # all brokers have the time of their cluster
        batch.put(Table.META, DISK_KEY, seal(DISK_KEY, secrets.token_bytes(16)))
        merged.commit_together([batch])  # then the data file is complete without its journal


def _newest(stores: Sequence[LmdbStore]) -> dict[tuple[LmdbStore, range], set[int]]:
    """By store and shard, the slots whose newest complete copy is there. The stores can have different shards."""
    logs = {
        log: store
        for store in stores
        for shard in stored_shards(store)
        if not (log := ShardLog(store, shard)).is_empty
    }
    complete = [log for log in logs if not log.needs_snapshot]
    left, found = {slot for log in logs for slot in log.shard}, {}
    for log in sorted(complete, key=lambda log: (log.last_epoch, log.last), reverse=True):
        found[logs[log], log.shard] = left.intersection(log.shard)
        left.difference_update(log.shard)
    if left:
        remedy = "start the brokers as before, and see `mq9 cluster status`"
        raise error(
            "INVALID_REQUEST", reason=f"no broker has a complete copy of slot {min(left)}: {remedy}"
        )
    return found


def _read(store: Store, table: Table, start: bytes, stop: bytes) -> Iterator[Row]:
    while rows := store.scan(table, start, stop, _ROWS, _BYTES):
        yield from rows
        start = rows[-1][0] + b"\0"
