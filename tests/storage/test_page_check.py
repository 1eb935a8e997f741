"""The quick check of a large data file finds the lost and misplaced writes that the complete check finds."""

import random
from collections import Counter
from pathlib import Path

import pytest

from broker_node.storage.findings import Finding
from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.page_check import check_pages
from broker_node.storage.records import with_checksum
from broker_node.storage.verify_child import check_directory
from mq9.errors import StorageError
from mq9.lmdb_format.lmdb_file import DATA_FILE, META_PAGES, check_file
from tests.storage.corruption import overwrite

PAGE = 4096


def write_rows(directory: Path, rng: random.Random) -> bytes:
    """Add rows with random keys, and return the data file."""
    store, batch = LmdbStore(directory, ballast_bytes=0, reserve_bytes=0), Batch()
    for _ in range(100):
        key = rng.randbytes(16)
        batch.put(Table.DEDUP, key, with_checksum(key, bytes(200)))
    store.commit(batch)
    store.close()
    return (directory / DATA_FILE).read_bytes()


def is_found(directory: Path) -> bool:
    try:
        assert check_pages(directory, limit_s=600)
    except StorageError:
        return True
    return False


@pytest.mark.parametrize("way", ["zeros", "lost write", "misplaced write"])
@pytest.mark.slow
def test_each_page_that_hides_rows_is_found(tmp_path: Path, way: str) -> None:
    rng, path = random.Random(1), tmp_path / DATA_FILE
    *_, old, _, _, content = (write_rows(tmp_path, rng) for _ in range(7))
    source = {"zeros": b"", "lost write": old, "misplaced write": content[PAGE:]}[way]
    outcomes = Counter[bool]()
    for start in range(META_PAGES * PAGE, (check_file(path).last_page + 1) * PAGE, 3 * PAGE):
        overwrite(path, start, source[start : start + PAGE].ljust(PAGE, b"\0"))
        findings: list[Finding] = []
        check_directory(tmp_path, findings.append)
        hides_rows = any(each.kind in ("page", "count", "file") for each in findings)
        assert is_found(tmp_path) == hides_rows, (start // PAGE, findings)
        outcomes[hides_rows] += 1
        overwrite(path, start, content[start : start + PAGE])
    assert min(outcomes[True], outcomes[False]) >= 10, outcomes


def test_check_ends_after_its_time(tmp_path: Path) -> None:
    write_rows(tmp_path, random.Random(1))
    assert not check_pages(tmp_path, limit_s=0)
