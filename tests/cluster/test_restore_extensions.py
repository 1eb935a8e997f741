"""A restore needs no extension, unless the backup has rows that only this extension can place."""

import ast
from contextlib import closing
from pathlib import Path

import pytest

from broker_node import restoration
from broker_node.restoration.data_files import FileReader, FileWriter
from broker_node.restoration.other_slots import change_slots
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_key
from mq9.errors import Mq9Error
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster


def _change_without_extensions(folder: Path) -> None:
    with (
        closing(FileReader(folder / "cluster")) as source,
        closing(FileWriter(folder / "changed")) as target,
    ):
        change_slots(source, target, SLOTS, extensions=())


def test_restore_imports_no_extension() -> None:
    trees = [ast.parse(path.read_text()) for path in Path(restoration.__file__).parent.glob("*.py")]
    modules = {
        node.module or ""
        for tree in trees
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
    }
    assert "broker_node.installed" in modules
    assert not [
        each
        for each in modules
        if each.startswith(("broker_node.protocols", "broker_node.features"))
    ]


def test_mailboxes_get_new_slots_without_extensions(tmp_path: Path) -> None:
    cluster = InProcessCluster("a")
    client = cluster["a"].client()
    assert not client.command("MAILBOX.CREATE", {"name": "box"})["error"]
    client.send("box", b"hello")
    with closing(FileWriter(tmp_path / "cluster")) as target:
        for table in Table:
            for row in cluster.store.scan(table, b"", b"\xff" * 9, 1000):
                target.put(table, *row)
        target.flush()
    _change_without_extensions(tmp_path)
    with closing(FileReader(tmp_path / "changed")) as changed:
        assert [key for key, _ in changed.rows(Table.MAILBOX)] == [mailbox_key(b"box")]
        assert [key[:2] for key, _ in changed.rows(Table.MESSAGE)] == [mailbox_key(b"box")[:2]]


@pytest.mark.parametrize(
    "table", [Table.KAFKA_OFFSET, Table.MQTT_SESSION, Table.PEER, Table.SCHEDULE]
)
def test_rows_of_a_missing_extension_are_named(tmp_path: Path, table: Table) -> None:
    with closing(FileWriter(tmp_path / "cluster")) as target:
        target.put_payload(table, bytes(32), b"")
        target.flush()
    with pytest.raises(
        Mq9Error, match=f"table {table.name}, and the extension for them is not installed"
    ):
        _change_without_extensions(tmp_path)
