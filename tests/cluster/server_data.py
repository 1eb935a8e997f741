"""Creates the data of a single server, directly or from a cluster, and reads its rows."""

from contextlib import closing
from pathlib import Path

from broker_node.cluster.membership.disk_identity import check_single
from broker_node.restoration.data_files import FileReader, FileWriter
from broker_node.restoration.other_slots import change_slots
from broker_node.restoration.single_form import write_single
from broker_node.storage.interface import Batch, Row, Store, Table
from broker_node.storage.layout import slot_range
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.memory_store import MemoryStore
from mq9.testing.broker import InProcessBroker
from tests.cluster.in_process_cluster import SLOTS


def serve(directory: Path, *payloads: bytes, **headers: float) -> Path:
    """Run a single server that gets these messages."""
    broker = InProcessBroker(directory)
    check_single(broker.broker.store)
    user = broker.client()
    user.command("MAILBOX.CREATE", {"name": "orders"})
    assert [user.send("orders", payload, **headers)["error"] for payload in payloads] == [""] * len(
        payloads
    )
    broker.close()
    return directory


def rows_in_directory(directory: Path, *tables: Table) -> dict[Table, list[Row]]:
    """The rows of some tables of a data directory; by default, of all tables."""
    with closing(LmdbStore(directory)) as store:
        return {table: store.scan(table, *slot_range(None), 1 << 30) for table in tables or Table}


def rows(store: Store, table: Table) -> dict[bytes, bytes]:
    return dict(store.scan(table, *slot_range(None), 1 << 30))


def merged(store: Store, folder: Path, slots: int = SLOTS) -> MemoryStore:
    """The store of a single server with the rows of a cluster."""
    with closing(FileWriter(folder / "cluster")) as target:
        for table in Table:
            for key, value in rows(store, table).items():
                target.put(table, key, value)
        target.flush()
    for old, new, step in (
        ("cluster", "changed", change_slots),
        ("changed", "single", write_single),
    ):
        with (
            closing(FileReader(folder / old)) as source,
            closing(FileWriter(folder / new)) as target,
        ):
            step(source, target, slots)
    batch, single = Batch(), MemoryStore()
    with closing(FileReader(folder / "single")) as source:
        batch.update({table: dict(source.rows(table)) for table in Table})
    single.commit(batch)
    return single
