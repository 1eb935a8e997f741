"""Older data with a name that belongs to dead letters is refused, and stays as it is."""

from contextlib import closing

import pytest

from broker_node.restoration.data_files import FileReader
from broker_node.storage.format import read_format
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import mailbox_key
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.lmdb_tables import existing_tables, open_environment, write_rows
from mq9.errors import Mq9Error
from mq9.lmdb_format.lmdb_file import DATA_FILE
from tests.storage.stored_directories import needs_this_machine, unpack_fixture

OF_0_11 = "v4-35-12"


def _row(table, name):
    batch = Batch()
    batch.put(table, mailbox_key(name), b"record")
    return batch


@needs_this_machine
@pytest.mark.parametrize("table", [Table.MAILBOX, Table.AGENT])
def test_older_name_with_the_ending_stops_the_upgrade(table, tmp_path):
    directory = tmp_path / "data"
    unpack_fixture(OF_0_11, directory)
    with open_environment(directory, 1 << 24, sync=False) as env:
        tables = existing_tables(env)
        with env.begin(write=True) as txn:
            write_rows(txn, tables, _row(table, b"jobs:mq9-dead"), commit=1)

    text = f"{table.name.lower()} 'jobs:mq9-dead'"
    with pytest.raises(Mq9Error, match=text):
        LmdbStore(directory, ballast_bytes=0)
    with pytest.raises(Mq9Error, match=text):
        FileReader(directory / DATA_FILE)
    assert read_format(directory / DATA_FILE).level == 12  # so that release still opens it


def test_own_dead_letters_do_not_stop_a_restart(tmp_path):
    with closing(LmdbStore(tmp_path, ballast_bytes=0)) as store:
        store.commit(_row(Table.MAILBOX, b"jobs:mq9-dead"))
    with closing(LmdbStore(tmp_path, ballast_bytes=0)) as store:
        assert store.get(Table.MAILBOX, mailbox_key(b"jobs:mq9-dead")) == b"record"
