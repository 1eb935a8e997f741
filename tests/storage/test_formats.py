"""Directories of every format open and hold the same rows as on the day when they were made.

A fixture is the data file of a store with one row of every kind, and a text file of its rows. It is named
after the format version, the number of tables and the level. After a change of the format, or of a record, add a fixture
and keep the older ones: python -m tests.storage.test_formats
"""

import json
import lzma
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.msgpack import encode

from broker_node.mailbox.idempotency import ENTRY
from broker_node.protocols.jetstream.streams.stream_keys import (
    copy_position_key,
    stream_schedule_key,
    stream_state_key,
    subject_key,
    subject_summary_key,
)
from broker_node.protocols.kafka.offset_keys import kafka_offset_key
from broker_node.storage import layout, object_rows, records
from broker_node.storage.findings import Finding
from broker_node.storage.format import COMMIT_KEY, FORMAT_ROW
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.layout import FORMAT_KEY
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.verify_child import check_directory
from mq9.lmdb_format.lmdb_file import DATA_FILE
from mq9.protocol.message import StoredMessage
from tests.storage.stored_directories import CURRENT, FIXTURES, needs_this_machine, unpack_fixture

FORMATS = sorted(path.stem for path in FIXTURES.glob("v*.json"))
MAILBOX = layout.mailbox_id(b"box", 1)
MESSAGE = StoredMessage(
    1_700_000_000_000,
    1_800_000_000_000,
    b"NATS/1.0\r\nmq9-key: k\r\n\r\n",
    b"k",
    b"a,b",
    b"_INBOX.1",
    b"body",
)
STATE = records.MailboxState(7, (1, 0, 0, 0), 150, 1, 1_700_000_000_000, b"box")


def one_of_each() -> Batch:
    """A row of every table, as a broker would write it."""
    batch = Batch()

    def put(table: Table, key: bytes, payload: bytes) -> None:
        batch.put(table, key, records.with_checksum(key, payload))

    message_key = layout.message_key(MAILBOX, 0, 7)
    delayed_key = layout.delayed_key(MAILBOX, 1_800_000_000_000, 1)
    state_key = layout.pack_u64(MAILBOX)
    batch.put(Table.MESSAGE, message_key, records.pack_message(message_key, MESSAGE))
    batch.put(Table.DELAYED, delayed_key, records.pack_message(delayed_key, MESSAGE))
    batch.put(Table.STATE, state_key, records.pack_state(state_key, STATE))
    put(Table.META, layout.SEQUENCE_KEY, layout.pack_u64(1) + layout.pack_u64(1))
    put(Table.MAILBOX, layout.mailbox_key(b"box"), b"\x90")
    put(Table.KEY, layout.compaction_key(MAILBOX, b"k"), layout.compaction_value(0, 7))
    put(Table.DEDUP, layout.dedup_key(MAILBOX, b"once"), layout.pack_u64(7))
    put(
        Table.EXPIRY,
        layout.expiry_key(0, 1_800_000_000_000, layout.ExpiryKind.MESSAGE, message_key),
        b"",
    )
    put(Table.GROUP, layout.group_key(MAILBOX, b"workers"), b"\x90")
    put(Table.ACKED, layout.acked_key(MAILBOX, 1, 0, 5), layout.pack_u64(6))
    put(Table.TRASH, layout.pack_u64(MAILBOX + 1), b"")
    put(Table.AGENT, layout.agent_key(b"agent"), b"{}")
    put(Table.AGENT_VECTOR, layout.agent_key(b"agent"), bytes(8))
    put(Table.ACCOUNT, layout.account_key("planner", None), b"\x90")
    put(Table.DELIVERY, layout.delivery_key(MAILBOX, 1, 7), b"\x90")
    put(Table.TASK, layout.task_key(MAILBOX, b"task", layout.TaskRow.EVENT, 1), b"\x90")
    put(Table.TASK_ORDER, layout.task_order_key(MAILBOX, 1_700_000_000_000, b"task"), b"\0")
    put(Table.TRANSFER, layout.transfer_key(0, layout.Direction.OUT, 1, 1), b"\x90")
    put(Table.AUDIT, layout.audit_key(0, 1), b"\x90")
    put(Table.ARCHIVE, layout.archive_key(MAILBOX, 0, 6), b"\x90")
    put(Table.KAFKA_OFFSET, kafka_offset_key(0, b"readers", b"mq9.audit", 0), b"\x90")
    put(
        Table.IDS,
        layout.ids_key(layout.ids_scope(None), b"onc"),
        ENTRY.pack(ord("e"), 7, 1_800_000_000_000, MAILBOX),
    )
    put(Table.PEER, bytes(19), b"\x90")
    for table in (Table.SCHEDULE, Table.FAIR_KEY, Table.TASK_GROUP, Table.DELAY_ID, Table.WEBHOOK):
        put(table, layout.pack_u64(MAILBOX), b"\x90")
    _put_stream_rows(put)
    _put_object_rows(put)
    put(Table.MQTT_SESSION, bytes(19), b"\x90")
    put(
        Table.STEP,
        layout.step_key(MAILBOX, layout.StepRow.STEP, 9, 1),
        b'{"kind":"step","name":"draft","number":1}',
    )
    return batch


def _put_stream_rows(put: Callable[[Table, bytes, bytes], None]) -> None:
    put(
        Table.SUBJECT, stream_state_key(MAILBOX), layout.pack_u64(47) + layout.pack_u64(1) + b"once"
    )
    put(
        Table.SUBJECT, subject_summary_key(MAILBOX, b"a.b"), layout.pack_u64(7) + layout.pack_u64(1)
    )
    put(Table.SUBJECT, subject_key(MAILBOX, b"a.b", 7), b"")
    put(Table.SUBJECT, stream_schedule_key(MAILBOX, 7), encode((1_800_000_000_000, None)))
    put(
        Table.SUBJECT,
        copy_position_key(MAILBOX, bytes(16)),
        layout.pack_u64(1_700_000_000_000) + layout.pack_u64(7),
    )
    put(Table.CONSUMER, layout.pack_u64(MAILBOX), b"\x90")


def _put_object_rows(put: Callable[[Table, bytes, bytes], None]) -> None:
    digest = object_rows.object_digest(b"box", b"0" * 32)
    put(
        Table.OBJECT,
        object_rows.header_key(None, digest),
        encode(object_rows.ObjectHeader(b"box", MAILBOX, 9, 4, 1, 1, 1)),
    )
    put(Table.OBJECT, object_rows.hold_key(None, digest, 0), encode(1))
    put(Table.OBJECT, object_rows.part_key(MAILBOX, 9, 0), b"file")
    put(
        Table.OBJECT,
        object_rows.message_link_key(MAILBOX, 7),
        encode(object_rows.ObjectLink(b"box", digest, 4, 1)),
    )


def contents(store: Store) -> dict[str, list[list[str]]]:
    """Every row of every table in hexadecimal, except the commit row."""
    return {
        table.name: [
            [key.hex(), value.hex()]
            for key, value in store.scan(table, b"", b"\xff" * 64, 1000)
            if key != COMMIT_KEY
        ]
        for table in Table
    }


def expected_contents(name: str) -> dict[str, list[list[str]]]:
    """The rows of a fixture, with the format row of today, which the upgrade writes."""
    rows: dict[str, list[list[str]]] = {table.name: [] for table in Table}
    rows |= json.loads((FIXTURES / f"{name}.json").read_text())
    rows["META"] = [
        [key, FORMAT_ROW.hex() if key == FORMAT_KEY.hex() else value] for key, value in rows["META"]
    ]
    return rows


@needs_this_machine
@pytest.mark.parametrize("name", FORMATS)
def test_directory_of_every_format_opens_with_all_rows(name: str, tmp_path: Path) -> None:
    unpack_fixture(name, tmp_path / "data")
    findings: list[Finding] = []
    check_directory(tmp_path / "data", findings.append)
    assert not findings
    store = LmdbStore(tmp_path / "data", ballast_bytes=0)
    assert contents(store) == expected_contents(name)
    key = layout.message_key(MAILBOX, 0, 7)
    state_key = layout.pack_u64(MAILBOX)
    assert records.unpack_message(key, store.get(Table.MESSAGE, key) or b"") == MESSAGE
    assert records.unpack_state(state_key, store.get(Table.STATE, state_key) or b"") == STATE
    store.close()


def test_store_writes_the_bytes_of_the_current_fixture(tmp_path: Path) -> None:
    """Fails when the bytes on disk change, or a table is added, without a new fixture."""
    store = LmdbStore(tmp_path / "data", ballast_bytes=0)
    store.commit(one_of_each())
    assert contents(store) == json.loads((FIXTURES / f"{CURRENT}.json").read_text())
    store.close()


def make_fixture() -> None:
    """Write the fixture of the current format."""
    FIXTURES.mkdir(exist_ok=True)
    directory = Path(tempfile.mkdtemp())
    store = LmdbStore(directory, ballast_bytes=0)
    store.commit(one_of_each())
    (FIXTURES / f"{CURRENT}.json").write_text(json.dumps(contents(store), indent=1) + "\n")
    store.close()
    packed = lzma.compress((directory / DATA_FILE).read_bytes(), preset=9)
    (FIXTURES / f"{CURRENT}.mdb.xz").write_bytes(packed)
    shutil.rmtree(directory)


if __name__ == "__main__":
    make_fixture()
