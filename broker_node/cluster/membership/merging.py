"""Merges the stores of all brokers of a stopped cluster into one store, for the first broker of a new cluster (decision 0078).

A slot can be in several stores, because it has replicas or was being moved. The copy with the newest log has every change
that was acknowledged, as in an election (meta_service/elections.py).
"""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from broker_node.cluster.membership.conversion import begin_log
from broker_node.cluster.membership.disk_identity import DISK_KEY
from broker_node.cluster.replication.slot_log import SLOT_TABLES, SlotLog
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.layout import sequence_key, slot_range
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.receipts import RECEIPTS_FILE
from broker_node.storage.records import seal
from broker_node.storage.timekeeper import TIME_KEY
from mq9.errors import error
from mq9.limits import SLOTS
from mq9.lmdb_format.lmdb_file import DATA_FILE

_ROWS: Final = 10_000  # of one read
_BYTES: Final = 16 * 1024 * 1024  # of one read, and of one commit


def merge_stores(sources: Sequence[Path], target: Path) -> None:
    """Create a store in the new directory `target`, in the form that `convert` produces. The rows of `sources` do not change.

    Raises INVALID_REQUEST if a store is missing or a slot has only incomplete copies, and the errors of a store. Then the
    caller deletes `target`.
    """
    if missing := [source for source in sources if not (source / DATA_FILE).exists()]:
        raise error("INVALID_REQUEST", reason=f"{missing[0] / DATA_FILE} is missing, which has some slots: restore a backup")
    with ExitStack() as stack:
        stores = [stack.enter_context(closing(LmdbStore(source))) for source in sources]
        newest = [_newest(stores, slot) for slot in range(SLOTS)]
        merged = stack.enter_context(closing(LmdbStore(target, reserve_bytes=0)))
        batch = Batch()
        for slot, store in enumerate(newest):
            if store is not None:
                batch = _copy_slot(store, slot, merged, batch)
                if (receipts := store.directory / (RECEIPTS_FILE % f"-{slot}")).exists():
                    shutil.copy(receipts, target)
            begin_log(batch, slot)
        if time := next(filter(None, (store.get(Table.META, TIME_KEY) for store in stores)), None):
            batch.put(Table.META, TIME_KEY, time)  # all brokers have the time of their cluster
        batch.put(Table.META, DISK_KEY, seal(DISK_KEY, secrets.token_bytes(16)))
        merged.commit_together([batch])  # then the data file is complete without its journal


def _newest(stores: Sequence[LmdbStore], slot: int) -> LmdbStore | None:
    """The store with the newest complete copy; None if no broker has ever served the slot."""
    logs = {store: log for store in stores if not (log := SlotLog(store, slot)).is_empty}
    complete = [store for store, log in logs.items() if not log.needs_snapshot]
    if logs and not complete:
        remedy = "start the brokers as before, and see `mq9 cluster status`"
        raise error("INVALID_REQUEST", reason=f"no broker has a complete copy of slot {slot}: {remedy}")
    return max(complete, key=lambda store: (logs[store].last_epoch, logs[store].last), default=None)


def _copy_slot(source: Store, slot: int, target: Store, batch: Batch) -> Batch:
    """Add the rows of a slot to `batch`, and commit it whenever it is full. Returns the batch that is not committed yet."""
    if (counters := source.get(Table.META, sequence_key(slot))) is not None:
        batch.put(Table.META, sequence_key(slot), counters)
    for table in SLOT_TABLES:
        start, stop = slot_range(slot)
        while rows := source.scan(table, start, stop, _ROWS, _BYTES):
            batch.update({table: dict(rows)})
            start = rows[-1][0] + b"\0"
            if batch.bytes_staged >= _BYTES:
                target.commit(batch)
                batch = Batch()
    return batch
