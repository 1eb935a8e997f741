"""The storage contract of broker_node/storage/interface.py, for every implementation."""

import sys
import threading
from functools import partial

import hypothesis
import pytest
from hypothesis import strategies as st

from broker_node.storage.format import FORMAT, KEY_BYTES_MAX, read_format_row
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.layout import FORMAT_KEY
from broker_node.storage.memory_store import MemoryBudget, MemoryStore
from tests.storage.conftest import batch_of

END = b"\xff" * 32


def all_rows(store: Store, table: Table) -> list[tuple[bytes, bytes]]:
    return store.scan(table, b"", END, 1 << 30)


def test_new_store_contains_only_its_format(store: Store) -> None:
    for table in Table:
        rows = dict(all_rows(store, table))
        if table == Table.META:
            assert read_format_row(rows[FORMAT_KEY], "the store") == FORMAT
        else:
            assert rows == {}


def test_committed_rows_exist(store: Store) -> None:
    store.commit(batch_of((Table.MESSAGE, b"a", b"1"), (Table.GROUP, b"a", b"2")))
    assert store.get(Table.MESSAGE, b"a") == b"1"
    assert store.get(Table.GROUP, b"a") == b"2"
    assert store.get(Table.MESSAGE, b"b") is None
    assert store.get(Table.KEY, b"a") is None


def test_uncommitted_batch_is_invisible(store: Store) -> None:
    batch_of((Table.MESSAGE, b"a", b"1"))
    assert store.get(Table.MESSAGE, b"a") is None


def test_later_commit_replaces_and_deletes(store: Store) -> None:
    store.commit(batch_of((Table.KEY, b"a", b"1"), (Table.KEY, b"b", b"1")))
    store.commit(batch_of((Table.KEY, b"a", b"2"), (Table.KEY, b"b", None)))
    assert all_rows(store, Table.KEY) == [(b"a", b"2")]


def test_last_change_of_a_key_in_a_batch_wins(store: Store) -> None:
    store.commit(
        batch_of(
            (Table.KEY, b"a", b"1"),
            (Table.KEY, b"a", None),
            (Table.KEY, b"b", None),
            (Table.KEY, b"b", b"2"),
        )
    )
    assert all_rows(store, Table.KEY) == [(b"b", b"2")]


def test_deleting_missing_row_is_no_error(store: Store) -> None:
    store.commit(batch_of((Table.EXPIRY, b"missing", None)))
    assert all_rows(store, Table.EXPIRY) == []


def test_get_many_returns_values_in_order(store: Store) -> None:
    store.commit(batch_of((Table.MESSAGE, b"a", b"1"), (Table.GROUP, b"a", b"2")))
    keys = [(Table.GROUP, b"a"), (Table.MESSAGE, b"none"), (Table.MESSAGE, b"a")]
    assert store.get_many(keys) == [b"2", None, b"1"]
    assert store.get_many([]) == []


def test_empty_batch_commits(store: Store) -> None:
    store.commit(Batch())


def test_empty_value_is_stored(store: Store) -> None:
    store.commit(batch_of((Table.EXPIRY, b"k", b"")))
    assert store.get(Table.EXPIRY, b"k") == b""
    assert store.last(Table.EXPIRY, b"", END) == (b"k", b"")


def test_scan_returns_rows_in_byte_order(store: Store) -> None:
    keys = [b"b", b"a", b"ab", b"\x00", b"a\x00", b"\xff", b"aa"]
    for key in keys:
        store.commit(batch_of((Table.MESSAGE, key, key * 2)))
    assert [key for key, _ in all_rows(store, Table.MESSAGE)] == sorted(keys)


def test_scan_includes_start_and_excludes_stop(store: Store) -> None:
    store.commit(batch_of(*((Table.MESSAGE, bytes([n]), b"v") for n in range(10))))
    assert [key[0] for key, _ in store.scan(Table.MESSAGE, b"\x03", b"\x06", 100)] == [3, 4, 5]
    assert store.scan(Table.MESSAGE, b"\x03", b"\x03", 100) == []
    assert store.scan(Table.MESSAGE, b"\x06", b"\x03", 100) == []
    assert store.scan(Table.MESSAGE, b"\x0a", b"\x0b", 100) == []


def test_keys_are_those_of_scan(store: Store) -> None:
    store.commit(batch_of(*((Table.MESSAGE, bytes([n]), b"v" * n) for n in range(10))))
    for start, stop, limit in [
        (b"", END, 100),
        (b"", END, 4),
        (b"\x03", b"\x06", 100),
        (b"\x06", b"\x03", 100),
        (b"", END, 0),
    ]:
        assert store.keys(Table.MESSAGE, start, stop, limit) == [
            key for key, _ in store.scan(Table.MESSAGE, start, stop, limit)
        ]
    assert store.keys(Table.MESSAGE, b"\x0a", b"\x0b", 100) == []
    assert store.keys(Table.KEY, b"", END, 100) == []


def test_scan_stops_at_limit(store: Store) -> None:
    store.commit(batch_of(*((Table.MESSAGE, bytes([n]), b"v") for n in range(10))))
    assert [key[0] for key, _ in store.scan(Table.MESSAGE, b"", END, 4)] == [0, 1, 2, 3]
    assert store.scan(Table.MESSAGE, b"", END, 0) == []


@pytest.mark.parametrize(
    ("bytes_max", "found"), [(1, 1), (10, 1), (11, 2), (20, 2), (25, 3), (1000, 5)]
)
def test_scan_stops_at_byte_limit_after_one_row(store: Store, bytes_max: int, found: int) -> None:
    store.commit(batch_of(*((Table.MESSAGE, bytes([n]), b"v" * 10) for n in range(5))))
    assert len(store.scan(Table.MESSAGE, b"", END, 100, bytes_max)) == found


def test_last_returns_greatest_key_of_range(store: Store) -> None:
    assert store.last(Table.DELAYED, b"", END) is None
    store.commit(batch_of(*((Table.DELAYED, bytes([n]), bytes([n, n])) for n in (2, 4, 6))))
    assert store.last(Table.DELAYED, b"", END) == (b"\x06", b"\x06\x06")
    assert store.last(Table.DELAYED, b"\x01", b"\x06") == (b"\x04", b"\x04\x04")
    assert store.last(Table.DELAYED, b"\x04", b"\x05") == (b"\x04", b"\x04\x04")
    assert store.last(Table.DELAYED, b"\x05", b"\x06") is None
    assert store.last(Table.DELAYED, b"\x00", b"\x01") is None
    assert store.last(Table.DELAYED, b"\x07", END) is None


@pytest.mark.parametrize("key", [b"", b"k" * (KEY_BYTES_MAX + 1)], ids=["empty", "too long"])
def test_invalid_key_raises_and_changes_nothing(store: Store, key: bytes) -> None:
    with pytest.raises(ValueError, match="key"):
        store.commit(batch_of((Table.KEY, b"good", b"1"), (Table.MESSAGE, key, b"1")))
    assert all_rows(store, Table.KEY) == []
    store.commit(batch_of((Table.KEY, b"k" * KEY_BYTES_MAX, b"1")))
    assert store.get(Table.KEY, b"k" * KEY_BYTES_MAX) == b"1"


def test_large_value_is_stored(store: Store) -> None:
    value = bytes(range(256)) * 16 * 1024
    store.commit(batch_of((Table.MESSAGE, b"big", value), (Table.MESSAGE, b"small", b"s")))
    assert store.get(Table.MESSAGE, b"big") == value
    assert store.scan(Table.MESSAGE, b"", END, 10) == [(b"big", value), (b"small", b"s")]


def test_used_bytes_grow_with_data_and_shrink_with_deletes(store: Store) -> None:
    keys = [n.to_bytes(4, "big") for n in range(2000)]
    before = store.stat().used_bytes
    store.commit(batch_of(*((Table.MESSAGE, key, b"v" * 500) for key in keys)))
    store.commit(Batch())
    store.commit(Batch())  # then the sizes include all earlier commits
    full = store.stat()
    assert full.used_bytes - before >= 2000 * 500
    assert full.file_bytes >= full.used_bytes
    assert full.writable
    store.commit(batch_of(*((Table.MESSAGE, key, None) for key in keys)))
    store.commit(Batch())
    store.commit(Batch())
    assert store.stat().used_bytes < before + 100_000


def test_other_threads_see_complete_batches(store: Store, request: pytest.FixtureRequest) -> None:
    request.addfinalizer(partial(sys.setswitchinterval, sys.getswitchinterval()))
    # otherwise the writer can wait 5 ms for the reader after each row
    sys.setswitchinterval(0.0001)
    done = threading.Event()
    torn: list[object] = []

    def read() -> None:
        while not done.is_set():
            values = {value for _, value in store.scan(Table.STATE, b"", END, 100)}
            if len(values) > 1:
                torn.append(values)

    reader = threading.Thread(target=read)
    reader.start()
    for number in range(200):
        store.commit(batch_of(*((Table.STATE, bytes([n]), b"%d" % number) for n in range(20))))
    done.set()
    reader.join()
    assert torn == []


Change = tuple[int, bytes, bytes | None]
changes = st.lists(
    st.tuples(
        st.integers(0, len(Table) - 1),
        st.binary(min_size=1, max_size=3),
        st.none() | st.binary(max_size=20),
    ),
    max_size=30,
)


@pytest.mark.slow
@hypothesis.settings(
    suppress_health_check=[
        hypothesis.HealthCheck.function_scoped_fixture,
        hypothesis.HealthCheck.too_slow,
    ]
)
@hypothesis.given(
    batches=st.lists(changes, max_size=5),
    start=st.binary(max_size=3),
    stop=st.binary(min_size=1, max_size=3),
)
def test_store_equals_dict_after_any_batches(
    store: Store, batches: list[list[Change]], start: bytes, stop: bytes
) -> None:
    wipe = Batch()
    for table in Table:
        for key, _ in all_rows(store, table):
            if (table, key) != (Table.META, FORMAT_KEY) and key != b"commit":
                wipe.delete(table, key)
    store.commit(wipe)
    model: dict[tuple[int, bytes], bytes] = {}
    for rows in batches:
        store.commit(batch_of(*((Table(table), key, value) for table, key, value in rows)))
        for number, key, value in rows:
            if value is None:
                model.pop((number, key), None)
            else:
                model[number, key] = value
    for table in Table:
        if table == Table.META:
            continue
        expected = sorted(
            (key, value)
            for (number, key), value in model.items()
            if number == table and start <= key < stop
        )
        assert store.scan(table, start, stop, 1000) == expected
        assert store.last(table, start, stop) == (expected[-1] if expected else None)
        for key, value in expected:
            assert store.get(table, key) == value


def test_full_memory_store_accepts_deletes_only() -> None:
    store = MemoryStore(MemoryBudget(10_000))
    store.commit(batch_of((Table.MESSAGE, b"a", b"v" * 9_700)))
    assert not store.stat().writable
    with pytest.raises(Exception, match="storage full"):
        store.commit(batch_of((Table.MESSAGE, b"b", b"v" * 200)))
    assert store.get(Table.MESSAGE, b"b") is None
    store.commit(batch_of((Table.MESSAGE, b"a", None)))
    assert store.stat().writable
    store.commit(batch_of((Table.MESSAGE, b"b", b"v" * 200)))
