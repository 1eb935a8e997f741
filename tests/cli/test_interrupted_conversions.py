"""After an interrupted conversion, a start deletes no directory that has the only copy of data."""

from contextlib import closing
from pathlib import Path

import pytest

from broker_node.cli.servers import directory_kinds
from broker_node.cluster.membership.disk_identity import join
from broker_node.cluster.membership.server_data import MERGING_FOLDER
from broker_node.maintenance import cluster_files
from broker_node.storage.lmdb_store import LmdbStore
from mq9.errors import Mq9Error
from mq9.lmdb_format.lmdb_file import DATA_FILE


def open_store(directory: Path) -> closing[LmdbStore]:
    return closing(LmdbStore(directory, ballast_bytes=0, reserve_bytes=0))


@pytest.mark.slow
def test_workers_stay_until_their_merge_is_complete(tmp_path: Path) -> None:
    cluster_files.prepare(tmp_path, brokers=1, metas=1, port=0, is_shared=True)
    with open_store(tmp_path / "broker1"), open_store(tmp_path / MERGING_FOLDER):
        pass
    assert directory_kinds.prepare_for_server(tmp_path, 1)
    directory_kinds.finish_merge(tmp_path)
    assert (tmp_path / "broker1" / DATA_FILE).exists()


@pytest.mark.slow
def test_meta_nodes_stay_once_the_data_is_converted(tmp_path: Path) -> None:
    with open_store(tmp_path):
        pass
    assert directory_kinds.prepare_for_cluster(tmp_path, "", has_brokers=True)
    cluster_files.prepare(tmp_path, brokers=3, metas=1, port=0)
    (tmp_path / "meta1").mkdir()
    with open_store(tmp_path) as store:
        join(store, b"cluster")
    with pytest.raises(Mq9Error, match="is the directory of `mq9 cluster up`"):
        directory_kinds.prepare_for_server(tmp_path, 1)
    assert (tmp_path / "meta1").exists()
