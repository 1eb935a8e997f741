"""After any failed disk call the store acknowledges nothing more, and keeps all earlier acknowledged
commits."""

import errno
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker_node.storage.journal import JOURNAL_FILE
from mq9.common.config.limits import CHECKPOINT_BYTES
from mq9.lmdb_format.lmdb_file import DATA_FILE
from tests.storage import workload
from tests.storage.conftest import OpenLmdb
from tests.storage.failing_calls import library
from tests.storage.processes import ROOT, command

__all__ = ["library"]  # a fixture

BEFORE = 5  # commits before the failure


class StoreProcess:
    """The program `interactive` with the library of failing calls."""

    def __init__(self, directory: Path, library: Path, order: Path) -> None:
        self._order = order
        self._process = subprocess.Popen(
            command("interactive", str(directory)),
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "LD_PRELOAD": str(library), "MQ9_FAIL": str(order)},
        )

    def send(self, what: str) -> str:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(what + "\n")
        self._process.stdin.flush()
        return self._process.stdout.readline().strip()

    def fail(self, file: str, call: str, number: int) -> None:
        self._order.write_text(f"{file} {call} {number}\n")

    def repair(self) -> None:
        self._order.write_text("")

    def end(self) -> None:
        with self._process:
            assert self._process.stdin is not None
            self._process.stdin.close()


@pytest.fixture
def store_process(library: Path, tmp_path: Path) -> Iterator[StoreProcess]:
    process = StoreProcess(tmp_path / "data", library, tmp_path / "order")
    for number in range(1, BEFORE + 1):
        assert process.send("commit") == f"committed {number}"
    yield process
    process.end()


def commit_until_error(process: StoreProcess) -> int:
    """Returns the number of the last acknowledged commit."""
    acknowledged = BEFORE
    while process.send("commit") == f"committed {acknowledged + 1}":
        acknowledged += 1
        assert acknowledged < CHECKPOINT_BYTES / 10_000
    return acknowledged


@pytest.mark.slow
@pytest.mark.parametrize("call", ["sync", "write"])
def test_store_acknowledges_nothing_after_failed_call(
    store_process: StoreProcess, call: str, tmp_path: Path, open_lmdb: OpenLmdb
) -> None:
    """Not even after the disk works again: the kernel forgets which pages it could not write."""
    store_process.fail(JOURNAL_FILE, call, errno.EIO)
    assert store_process.send("commit").startswith("error STORAGE_FAILED")
    store_process.repair()
    for _ in range(3):
        assert store_process.send("commit").startswith("error STORAGE_FAILED")
    assert store_process.send("writable") == "writable False"
    store_process.end()
    assert workload.check(open_lmdb(tmp_path / "data")) == BEFORE


@pytest.mark.slow
@pytest.mark.parametrize("call", ["sync", "write"])
def test_commits_after_failed_call_on_data_file(
    store_process: StoreProcess, call: str, tmp_path: Path, open_lmdb: OpenLmdb
) -> None:
    """Commits do not wait for the data file, but a later one reports its failure."""
    store_process.fail(DATA_FILE, call, errno.EIO)
    acknowledged = commit_until_error(store_process)
    store_process.repair()
    assert store_process.send("commit").startswith("error STORAGE_FAILED")
    store_process.end()
    assert workload.check(open_lmdb(tmp_path / "data")) == acknowledged


@pytest.mark.parametrize(
    ("file", "call"), [(JOURNAL_FILE, "sync"), (JOURNAL_FILE, "write"), (DATA_FILE, "write")]
)
@pytest.mark.slow
def test_store_is_readable_after_failed_call(
    store_process: StoreProcess, file: str, call: str
) -> None:
    store_process.fail(file, call, errno.EIO)
    acknowledged = commit_until_error(store_process)
    assert store_process.send("read") == f"read {acknowledged}"


@pytest.mark.parametrize(
    "number", [errno.ENOSPC, errno.EDQUOT, errno.EFBIG], ids=errno.errorcode.__getitem__
)
@pytest.mark.parametrize("file", [DATA_FILE, JOURNAL_FILE])
@pytest.mark.slow
def test_full_disk_is_not_a_failed_disk(
    store_process: StoreProcess, file: str, number: int
) -> None:
    store_process.fail(file, "write", number)
    acknowledged = commit_until_error(store_process)
    assert store_process.send("commit") == "error STORAGE_FULL storage full"
    assert store_process.send("read") == f"read {acknowledged}"
    store_process.repair()
    # The workload has continued with the next number; the test only needs a successful commit.
    assert store_process.send("commit") == f"committed {acknowledged + 3}"


@pytest.mark.slow
def test_control_without_failed_call(
    store_process: StoreProcess, tmp_path: Path, open_lmdb: OpenLmdb
) -> None:
    assert store_process.send("commit") == f"committed {BEFORE + 1}"
    store_process.end()
    assert workload.check(open_lmdb(tmp_path / "data")) == BEFORE + 1
