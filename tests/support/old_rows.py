"""Turns stored rows into those of an earlier release, which lacks some fields and kinds of rows.

Restart the broker afterwards, because it keeps rows in memory.
"""

from collections.abc import Callable

import msgspec

from broker_node.mailbox.model import Definition
from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.mailbox.tasks.task_groups import GroupRecord
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.layout import StepRow
from broker_node.storage.records import verified_payload, with_checksum

_ALL = b"", b"\xff" * 64, 1 << 30
_TABLES = {Definition: Table.MAILBOX, TaskRecord: Table.TASK, GroupRecord: Table.TASK_GROUP}
_RECORD = bytes(10)  # ends the key of the record of a task or of a task group


def rewrite[T](store: Store, form: type[T], change: Callable[[T], object]) -> None:
    """Store `change(row)` in place of each row of this form."""
    table, batch = _TABLES[form], Batch()
    for key, row in store.scan(table, *_ALL):
        if form is Definition or key.endswith(_RECORD):
            old = change(msgspec.msgpack.decode(verified_payload(key, row), type=form))
            batch.put(table, key, with_checksum(key, msgspec.msgpack.encode(old)))
    assert batch.tables[table], "no such row"
    store.commit(batch)


def cut(store: Store, form: type[msgspec.Struct], first_missing: str) -> None:
    """End each row of this form before a field. Releases only append fields."""
    count = form.__struct_fields__.index(first_missing)
    rewrite(store, form, lambda row: msgspec.structs.astuple(row)[:count])


def delete(store: Store, table: Table, is_newer: Callable[[bytes], bool]) -> None:
    """Delete the rows with these keys."""
    batch = Batch()
    for key in filter(is_newer, store.keys(table, *_ALL)):
        batch.delete(table, key)
    assert batch.tables[table], "no such row"
    store.commit(batch)


def delete_step_rows(store: Store, *kinds: StepRow) -> None:
    """Delete the rows of these kinds in the table STEP."""
    delete(store, Table.STEP, lambda key: key[8] in kinds)
