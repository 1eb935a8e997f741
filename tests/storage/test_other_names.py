"""Programs of earlier releases use these names of modules."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from broker_node.storage.lmdb_store import LmdbStore


@pytest.mark.parametrize(
    ("other", "module", "name"),
    [
        ("mq9.storage.interface", "broker_node.storage.interface", "Store"),
        ("mq9.storage.memory_store", "broker_node.storage.memory_store", "MemoryStore"),
        ("mq9.storage.lmdb_store", "broker_node.storage.lmdb_store", "LmdbStore"),
        ("mq9.registry.hub", "broker_node.registry.hub", "download"),
        ("mq9.registry.download", "mq9.cards.download", "is_public"),
    ],
)
def test_other_name_has_the_same_objects(other: str, module: str, name: str) -> None:
    assert getattr(import_module(other), name) is getattr(import_module(module), name)


@pytest.mark.slow
def test_earlier_release_can_start_the_check_of_a_directory(tmp_path: Path) -> None:
    LmdbStore(tmp_path, sync=False).close()
    assert subprocess.check_output(
        [sys.executable, "-m", "mq9.storage.verify_child", tmp_path], timeout=60
    )
