"""Writing rows to a corrupt data file."""

from pathlib import Path

import lmdb
import pytest

from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_tables import write_rows

SIZE = -6  # before a key: the upper half of the size of its value


def test_deletion_beside_a_corrupt_page_reports_corruption(tmp_path: Path) -> None:
    """After a deletion, the cursor moves on to the next page. A broker repairs itself only after an error of LMDB."""
    keys = [b"key%05d" % number for number in range(2000)]
    with lmdb.open(str(tmp_path)) as env, env.begin(write=True) as txn:
        size = env.stat()["psize"]
        txn.cursor().putmulti([(key, b"value") for key in keys], append=True)
    data = bytearray((tmp_path / "data.mdb").read_bytes())
    page = data.index(keys[1000] + b"value") // size * size
    first = next(number for number, key in enumerate(keys) if key in data[page : page + size])
    data[data.index(keys[first], page) + SIZE] = 0xFF
    (tmp_path / "data.mdb").write_bytes(data)
    batch = Batch()
    batch.delete(Table.META, keys[first - 1])
    with (
        lmdb.open(str(tmp_path)) as env,
        pytest.raises(lmdb.CorruptedError),
        env.begin(write=True) as txn,
    ):
        write_rows(txn, [env.open_db(txn=txn)] * len(Table), batch, 1)
