"""Opens the store of a broker that does not run, before the command line starts it.

A running broker has locked its directory, and the store then raises STORAGE_FAILED.
"""

from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from broker_node.cluster.membership.conversion import convert, needs_conversion
from broker_node.cluster.membership.disk_identity import CLUSTER_KEY, read_id
from broker_node.cluster.replication.stored_view import load_view
from broker_node.storage.lmdb_store import LmdbStore
from mq9.errors import Mq9Error


def has_joined_cluster(directory: Path) -> bool:
    """Whether the store has the id of a cluster."""
    with closing(LmdbStore(directory)) as store:
        return bool(read_id(store, CLUSTER_KEY))


def stored_cluster(directory: Path) -> bytes:
    """The cluster in the stored view of a broker.

    Empty if there is none, or if the store does not open.
    """
    with suppress(Mq9Error), closing(LmdbStore(directory)) as store:
        known = load_view(store)
        return known.config.cluster_id if known is not None else b""
    return b""


def convert_for_workers(directory: Path, note: Callable[[str], None]) -> None:
    """Give the store of a single broker the form of a worker's, unless it has this form."""
    with closing(LmdbStore(directory)) as store:
        if needs_conversion(store):
            note(f"converting {directory} for several workers")
            convert(store)
