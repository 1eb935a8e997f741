"""A transaction of LMDB runs beside later commits. Reads, a crash and a failure must not show this."""

import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import lmdb
import pytest

from broker_node.storage.interface import Batch, Row, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.lmdb_tables import no_pause
from tests.storage.conftest import OpenLmdb, batch_of
from tests.storage.copies import crash
from tests.storage.workload import END

OLD = [(b"%04d" % number, b"old") for number in range(1000)]
EXPECTED = [(b"0001", b"new"), *OLD[2:], (b"later", b"new")]


class HeldStore(LmdbStore):
    """Its first transaction puts the rows, and then waits for the test."""

    recent_bytes_max = 5000

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, reserve_bytes=0, ballast_bytes=0)
        self.may_end = threading.Event()
        self.failures: list[Exception] = []

    def _write(
        self, commit: int, batches: Iterable[Batch], on_step: Callable[[float], None] = no_pause
    ) -> int:
        def step(rows: float) -> None:
            on_step(rows)
            if rows > len(OLD):
                assert self.may_end.wait(20), "a commit waits for the whole transaction"
                if self.failures:
                    raise self.failures.pop()

        return super()._write(commit, batches, step)


def rows_of(store: LmdbStore) -> list[Row]:
    return store.scan(Table.MESSAGE, b"", END, 2000)


@pytest.fixture
def held(tmp_path: Path) -> Iterator[HeldStore]:
    """Three commits have followed those of the running transaction."""
    store = HeldStore(tmp_path / "held")
    for rows in (OLD[:500], OLD[500:], [(b"0000", None)], EXPECTED[:1], EXPECTED[-1:]):
        store.commit(batch_of(*((Table.MESSAGE, *row) for row in rows)))
    assert store._spread is not None
    yield store
    store.may_end.set()
    store.close()


def test_later_commits_win_before_and_after_its_end(
    held: HeldStore, open_lmdb: OpenLmdb, tmp_path: Path
) -> None:
    assert rows_of(held) == rows_of(open_lmdb(crash(held, tmp_path / "during"))) == EXPECTED
    held.may_end.set()
    held._end_transaction()
    held._checkpoint()  # it lacks the three commits
    assert rows_of(held) == rows_of(open_lmdb(crash(held, tmp_path / "after"))) == EXPECTED


@pytest.mark.parametrize(
    "failure", [None, lmdb.MapFullError("full"), lmdb.Error("input/output error")]
)
def test_no_commit_is_lost_if_it_fails(
    held: HeldStore, open_lmdb: OpenLmdb, failure: Exception | None
) -> None:
    held.failures += filter(None, [failure])
    held.may_end.set()
    held.flush()
    assert rows_of(held) == EXPECTED
    assert held.stat().failed == (type(failure) is lmdb.Error)
    held.close()
    assert rows_of(open_lmdb(held.directory)) == EXPECTED


def test_ticks_between_small_commits_share_a_transaction(open_lmdb: OpenLmdb) -> None:
    store = open_lmdb()
    first = store._txn
    for key, value in OLD[:10]:
        store.commit(batch_of((Table.MESSAGE, key, value)))
        store.commit(Batch())
    assert store._txn == first + 1
