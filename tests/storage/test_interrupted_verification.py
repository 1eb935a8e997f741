"""A verification that is killed from outside says nothing about the data."""

import signal
from pathlib import Path

import pytest

from broker_node.cluster.membership.self_repair import repair
from broker_node.storage.directory import CRASH_FILE
from broker_node.storage.interface import Table
from broker_node.storage.records import with_checksum
from broker_node.storage.repair import corrupt_folders
from meta_service.api.v1 import meta_pb2 as meta
from mq9.errors import StorageError, error
from tests.storage.conftest import OpenLmdb, batch_of

pytestmark = pytest.mark.slow

ROW = with_checksum(b"key", b"value")


@pytest.fixture
def crashed(tmp_path: Path, open_lmdb: OpenLmdb) -> Path:
    """Intact data, which the next start verifies."""
    store = open_lmdb()
    store.commit(batch_of((Table.META, b"key", ROW)))
    store.close()
    (store.directory / CRASH_FILE).write_text("Fatal Python error: Segmentation fault\n")
    return store.directory


def end_verifications(monkeypatch: pytest.MonkeyPatch, folder: Path, number: int) -> None:
    """Each new Python process gets this signal."""
    program = (
        "import os, resource\n"
        "resource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n"
        f"os.kill(os.getpid(), {number:d})\n"
    )
    (folder / "sitecustomize.py").write_text(program)
    monkeypatch.setenv("PYTHONPATH", str(folder))


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_killed_verification_is_not_corruption(
    crashed: Path,
    open_lmdb: OpenLmdb,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    number: signal.Signals,
) -> None:
    end_verifications(monkeypatch, crashed.parent, number)
    with pytest.raises(StorageError, match=number.name) as failure:
        open_lmdb()
    assert failure.value.code == "STORAGE_FAILED"
    monkeypatch.delenv("PYTHONPATH")
    caplog.clear()
    assert open_lmdb().get(Table.META, b"key") == ROW
    assert "verifying" in caplog.text


def test_killed_verification_sets_no_replica_aside(
    crashed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    end_verifications(monkeypatch, crashed.parent, signal.SIGKILL)
    slots, corruption = (
        [meta.Slot(replicas="abc", isr="bc")],
        error("DATA_DAMAGED", reason="a record"),
    )
    with pytest.raises(StorageError, match="SIGKILL"):
        repair(crashed, slots, "a", corruption, may_keep_data=True)
    assert not corrupt_folders(crashed)


def test_verification_that_crashes_is_corruption(
    crashed: Path, open_lmdb: OpenLmdb, monkeypatch: pytest.MonkeyPatch
) -> None:
    end_verifications(monkeypatch, crashed.parent, signal.SIGBUS)
    with pytest.raises(StorageError, match="SIGBUS") as failure:
        open_lmdb()
    assert failure.value.code == "DATA_DAMAGED"
