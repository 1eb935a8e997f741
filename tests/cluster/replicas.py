"""Compares the disks of a cluster: all in-sync replicas of a slot must have the same rows."""

from collections import defaultdict
from pathlib import Path
from zlib import crc32

import lmdb

from broker_node.cluster.replication.shard_log import SLOT_TABLES
from broker_node.storage.interface import TABLE_COUNT
from tests.cluster.processes import Cluster
from tests.meta.cluster import until

State = dict[int, tuple[int, int]]  # slot -> (rows, checksum over them)


def state(directory: Path) -> State:
    """The data of each slot on a broker, which may be running. All rows are read in one transaction."""
    slots: dict[int, list[int]] = defaultdict(lambda: [0, 0])
    with lmdb.open(str(directory), readonly=True, max_dbs=TABLE_COUNT + 8) as env:
        tables = [env.open_db(table.name.encode(), create=False) for table in SLOT_TABLES]
        with env.begin() as txn:
            for table in tables:
                for key, value in txn.cursor(db=table):
                    totals = slots[int.from_bytes(key[:2])]
                    totals[0] += 1
                    totals[1] = crc32(value, crc32(key, totals[1]))
    return {slot: (count, checksum) for slot, (count, checksum) in slots.items()}


async def wait_until_equal(cluster: Cluster) -> None:
    """Wait until all in-sync replicas are equal. They become equal when there are no more writes."""
    differences: list[str] = []

    async def same() -> bool:
        view = await cluster.view()
        states = {
            name: state(cluster.brokers[name].data_dir)
            for name in cluster.names
            if cluster.brokers[name].running
        }
        differences[:] = [
            f"slot {slot.slot}: {replicas}"
            for slot in view.slots
            if len(
                set(
                    (
                        replicas := {name: states[name].get(slot.slot, (0, 0)) for name in slot.isr}
                    ).values()
                )
            )
            != 1
        ]
        return not differences

    try:
        await until("equal replicas", same)
    except AssertionError as failure:
        raise AssertionError(f"{failure}: {'; '.join(differences)}") from None
