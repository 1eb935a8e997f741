"""The functions for replicated slots write the rows that `ShardLog` reads."""

from typing import Any

from hypothesis import example, given
from hypothesis import strategies as st

from broker_node.base.loops import pack_slot_row, stage_entry
from broker_node.cluster.replication.shard_log import LogRow, SlotRow, encode
from broker_node.storage.interface import Batch, Table
from broker_node.storage.records import with_checksum

# Both sides of each limit at which msgpack uses more bytes.
NUMBERS = st.sampled_from(
    [number - less for number in (1, 1 << 7, 1 << 8, 1 << 16, 1 << 32, 1 << 63) for less in (0, 1)]
)
KEYS = st.binary(min_size=1, max_size=20) | st.sampled_from((b"k" * 255, b"k" * 256, b"k" * 511))
CHANGES = st.dictionaries(KEYS, st.none() | st.binary(max_size=5), max_size=17)
ROWS = st.dictionaries(
    st.sampled_from((Table.META, Table.MESSAGE, int(Table.STATE), Table.IDS)), CHANGES
)


@given(ROWS, st.integers(0, 4095), NUMBERS, NUMBERS)
@example({Table.MESSAGE: dict.fromkeys(number.to_bytes(3) for number in range(1 << 16))}, 1, 1, 1)
@example(
    {table: {b"key": b""} for table in Table if table not in (Table.SLOT, Table.SLOT_LOG)}, 1, 1, 1
)
def test_rows_of_an_entry_have_the_format(rows: Any, slot: int, first: int, last: int) -> None:
    slot_key, history = slot.to_bytes(2), [(3, 1), (700, 9)]
    log_key, row_end = slot_key + last.to_bytes(8), encode(history) + encode(False)
    log_row = with_checksum(
        log_key, encode(LogRow(first, {table: list(changes) for table, changes in rows.items()}))
    )
    slot_row = with_checksum(slot_key, encode(SlotRow(last, history)))
    wanted = rows | {Table.SLOT_LOG: {log_key: log_row}, Table.SLOT: {slot_key: slot_row}}
    wanted[Table.MESSAGE] = {b"earlier": b"stays"} | rows.get(Table.MESSAGE, {})
    batch = Batch()
    batch.put(Table.MESSAGE, b"earlier", b"stays")
    assert stage_entry(batch.tables, rows, slot, first, last, row_end) == len(log_row)
    assert batch.tables == wanted
    assert pack_slot_row(slot, last, row_end) == slot_row
