"""A release with one more table opens the directories of the present release, and the present release rejects
its directories.

The newer release is a copy of the source code with one more member of `Table`.
"""

import lzma
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from broker_node.storage.interface import TABLE_COUNT, Batch, Table
from broker_node.storage.verify import verify_directory
from mq9.errors import StorageError
from mq9.lmdb_format.lmdb_file import DATA_FILE
from tests.storage.conftest import OpenLmdb
from tests.storage.processes import ROOT, command, run
from tests.storage.stored_directories import CURRENT, FIXTURES, needs_this_machine, unpack_fixture
from tests.support import powercut
from tests.support.powercut import Output, Trace

CUTS = 24
NEWER = f"{TABLE_COUNT + 1} tables; .* {TABLE_COUNT} tables: use a newer mq9"

pytestmark = needs_this_machine


@pytest.fixture(scope="module")
def newer_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The source tree of a release with one more table."""
    root = tmp_path_factory.mktemp("newer")
    shutil.copytree(
        ROOT / "broker_node", root / "broker_node", ignore=shutil.ignore_patterns("__pycache__")
    )
    for name in ("mq9", "meta_service", "tests"):
        (root / name).symlink_to(ROOT / name)
    source = root / "broker_node/storage/interface.py"
    head, end, tail = source.read_text().partition("\n\n\nTABLE_COUNT")
    source.write_text(f"{head}\n    ADDED = {TABLE_COUNT}{end}{tail}")
    return root


def upgrade(newer_release: Path, *directories: Path) -> list[list[int]]:
    """Open the directories with the newer release; the number of rows by table."""
    result = run("upgrade", *map(str, directories), root=newer_release)
    assert result.returncode == 0, result.stderr
    return [[int(word) for word in line.split()] for line in result.stdout.splitlines()]


@pytest.mark.slow
def test_new_table_is_created_in_old_directory(
    newer_release: Path, tmp_path: Path, open_lmdb: OpenLmdb
) -> None:
    data = tmp_path / "data"
    unpack_fixture(CURRENT, data)
    store = open_lmdb(data)
    rows = [len(store.scan(table, b"", b"\xff" * 64, 1000)) for table in Table]
    store.close()
    assert upgrade(newer_release, data) == [[*rows, 1]]
    content = (data / DATA_FILE).read_bytes()
    with pytest.raises(StorageError, match=NEWER):
        open_lmdb(data)
    with pytest.raises(StorageError, match=NEWER):
        verify_directory(data)
    assert (data / DATA_FILE).read_bytes() == content


def test_newer_release_verifies_old_directory(newer_release: Path, tmp_path: Path) -> None:
    """A table that the old format does not have is not corruption. Otherwise a start after a crash would fail."""
    unpack_fixture(CURRENT, tmp_path / "data")
    verify = [*command()[:2], "broker_node.storage.verify_child", str(tmp_path / "data")]
    result = subprocess.run(
        verify,
        cwd=newer_release,
        env={**os.environ, "PYTHONPATH": str(newer_release)},
        capture_output=True,
        check=True,
    )
    assert result.stdout.startswith(b'{"type":"done"'), result.stdout


@pytest.mark.slow
def test_missing_table_of_the_format_is_corruption(tmp_path: Path, open_lmdb: OpenLmdb) -> None:
    """The store does not create such a table again: its rows would be lost without an error."""
    unpack_fixture(CURRENT, tmp_path / "data")
    file = tmp_path / "data" / DATA_FILE
    file.write_bytes(file.read_bytes().replace(b"SLOT_LOG", b"SLOT_LOH"))
    with pytest.raises(StorageError, match="damaged data"):
        open_lmdb(tmp_path / "data")
    assert "no table SLOT_LOG" in verify_directory(tmp_path / "data").summary()


@pytest.mark.slow
def test_power_cut_during_upgrade_loses_nothing(newer_release: Path, tmp_path: Path) -> None:
    reason = powercut.unavailable()
    if reason:
        pytest.skip(reason)
    source, data, trace_file = tmp_path / "old.mdb", tmp_path / "data", tmp_path / "trace"
    source.write_bytes(lzma.decompress((FIXTURES / f"{CURRENT}.mdb.xz").read_bytes()))
    program = powercut.strace_command(
        command("copy_and_upgrade", str(source), str(data)), trace_file
    )
    environment = {**os.environ, "PYTHONPATH": str(newer_release)}
    subprocess.run(
        program, cwd=newer_release, env=environment, check=True, stdout=subprocess.DEVNULL
    )
    trace = Trace.parse(trace_file, data)
    copied = next(event for event in trace.events if event.change == Output(b"copied\n"))
    directories = []
    for number, cut in enumerate(
        powercut.power_cuts(trace, data, CUTS, seed=1, first_moment=copied.end)
    ):
        directories.append(tmp_path / f"cut{number}")
        cut.write_to(directories[-1])
    [expected] = upgrade(newer_release, data)
    assert upgrade(newer_release, *directories) == [expected] * CUTS


def test_batch_rejects_rows_of_unknown_table() -> None:
    """A replica gets them from a leader of a newer release. It must store all rows of an entry or none."""
    batch = Batch()
    with pytest.raises(StorageError, match="newer release"):
        batch.update({Table.MESSAGE: {b"key": b"value"}, TABLE_COUNT: {b"key": b"value"}})
    assert len(batch) == batch.bytes_staged == 0
