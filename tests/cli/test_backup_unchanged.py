"""No program that looks at a backup changes it, `mq9 verify` notices a change, and a backup has the mark of its data."""

import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from broker_node.maintenance import cluster_files
from broker_node.maintenance.verify_backup import verify_backups
from broker_node.storage.backup import back_up, check_copy, restore
from broker_node.storage.format import read_format
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.repair import accept_loss
from meta_service.disk import Disk, check_rows, set_aside
from mq9.access import operator_key
from mq9.common.config.features import FEATURE_LEVEL
from mq9.common.files.backups import MANIFEST, PARTIAL_FILE, STATUS, check_no_restore, is_backup
from mq9.errors import Mq9Error
from tests.cli.conftest import Cli
from tests.storage.copies import copy_data
from tests.storage.stored_directories import CURRENT, needs_this_machine, unpack_fixture

pytestmark = needs_this_machine
OF_RELEASE_0_5 = "v3-34"


def files_of(folder: Path) -> dict[Path, tuple[int, bytes]]:
    """With the times of the folders, which show a file that has existed only for a moment."""
    return {
        path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"")
        for path in (folder, *folder.rglob("*"))
    }


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    """The backup of a cluster with one broker and one meta node."""
    Disk(tmp_path / "meta", sync=False).close()

    def copy(folder: Path) -> int:
        unpack_fixture(CURRENT, folder / "broker1")
        copy_data(tmp_path / "meta", folder / "meta1")
        (folder / "cluster.json").write_text("{}")
        return FEATURE_LEVEL

    back_up(str(tmp_path / "backup"), copy)
    return tmp_path / "backup"


def test_no_owner_of_a_directory_accepts_a_backup(backup: Path, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(backup / "broker1")
    before = files_of(backup)
    for directory in (backup, backup / "broker1", backup / "meta1", tmp_path / "link"):
        for use in (LmdbStore, Disk, set_aside, cluster_files.lock, operator_key.read_or_create):
            with pytest.raises(
                Mq9Error,
                match=f"is a backup, which must not change: run `mq9 restore {backup} DIR`",
            ):
                use(directory)
    with pytest.raises(Mq9Error, match="is a backup"):
        accept_loss(backup / "broker1", None)
    copy_data(backup / "broker1", tmp_path / "broker")
    copy_data(backup / "meta1", tmp_path / "node")
    assert check_rows(tmp_path / "node") == 0
    assert files_of(backup) == before


def test_folder_of_parts_is_a_backup_and_data_beside_one_is_not(
    backup: Path, tmp_path: Path
) -> None:
    parts = tmp_path / "parts"
    shutil.copytree(backup, parts / "b0")
    (parts / STATUS).touch()
    with pytest.raises(Mq9Error, match=f"contains only backups.*mq9 restore --merge {parts} DIR"):
        LmdbStore(parts)
    (parts / "data.mdb").touch()
    assert not any(map(is_backup, (parts, tmp_path, backup / "other", tmp_path / "missing")))


def test_backup_that_an_earlier_release_has_served_stays_in_use(backup: Path) -> None:
    directory, manifest = backup / "broker1", (backup / MANIFEST).read_bytes()
    (directory / "mq9.lock").touch()  # a release that rejects the data leaves it
    assert is_backup(directory)
    (backup / MANIFEST).unlink()
    LmdbStore(directory, sync=False, ballast_bytes=1 << 20).close()
    with (directory / "data.mdb").open("ab") as file:
        file.write(bytes(4096))
    (backup / MANIFEST).write_bytes(manifest)
    LmdbStore(directory, sync=False, ballast_bytes=0).close()
    assert is_backup(backup / "meta1")


@pytest.mark.parametrize("name", ["cluster.json", "meta1/data.mdb", MANIFEST])
def test_verify_notices_each_changed_file(backup: Path, name: str) -> None:
    shutil.rmtree(backup / "broker1")
    with (backup / name).open("ab") as file:
        file.write(b"x")
    report = verify_backups(backup)
    assert report is not None
    expected = (
        ["cannot be read"]
        if name == MANIFEST
        else ["broker1/data.mdb is missing", f"{name} has changed"]
    )
    assert [
        text in str(finding) for text, finding in zip(expected, report.findings, strict=True)
    ] == [True] * len(expected)


def test_new_disk_is_empty_for_backup_and_restore(tmp_path: Path) -> None:
    for name in ("backup", "restored"):
        (tmp_path / name / "lost+found").mkdir(parents=True)
        (tmp_path / name / "lost+found" / "#12").touch()
    manifest = back_up(str(tmp_path / "backup"), lambda folder: (folder / "a").write_text(""))
    assert list(manifest.files) == ["a"]
    restore(str(tmp_path / "backup"), tmp_path / "restored")
    with pytest.raises(Mq9Error, match="is not empty: it contains a"):
        restore(str(tmp_path / "backup"), tmp_path / "restored")


@pytest.mark.parametrize("newer", [{"version": 3}, {"level": FEATURE_LEVEL + 1}])
def test_backup_of_a_newer_release_is_not_restored(
    backup: Path, tmp_path: Path, newer: dict[str, int]
) -> None:
    (backup / MANIFEST).write_text(json.dumps(json.loads((backup / MANIFEST).read_text()) | newer))
    with pytest.raises(Mq9Error, match="use a newer mq9"):
        restore(str(backup), tmp_path / "restored")
    assert [path.name for path in (tmp_path / "restored").rglob("*")] == [PARTIAL_FILE]


@pytest.mark.parametrize("target", ["disk", "disk/new/data", "new/../disk"])
def test_failed_restore_stops_a_start_until_it_is_repeated(tmp_path: Path, target: str) -> None:
    (tmp_path / "disk").mkdir()
    directory = (tmp_path / target).resolve()
    with pytest.raises(Mq9Error, match="no complete backup"):
        restore(str(tmp_path / "backup"), tmp_path / target)
    assert list(tmp_path.iterdir()) == [tmp_path / "disk"]
    with pytest.raises(Mq9Error, match="has not finished"):
        check_no_restore(directory)
    back_up(str(tmp_path / "backup"), lambda folder: (folder / "a").write_text(""))
    restore(str(tmp_path / "backup"), tmp_path / target)
    assert list(directory.iterdir()) == [directory / "a"]


def test_failed_restore_keeps_the_draft_that_stops_a_server(backup: Path, tmp_path: Path) -> None:
    (backup / "broker1" / "data.mdb").write_bytes(b"damaged")
    with pytest.raises(Mq9Error, match="has changed"):
        restore(str(backup), tmp_path / "restored")
    with pytest.raises(Mq9Error, match="has not finished"):
        check_no_restore(tmp_path / "restored")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fixture", "version", "level"), [(OF_RELEASE_0_5, 1, 0), (CURRENT, 2, FEATURE_LEVEL)]
)
def test_backup_has_the_mark_of_its_data(
    offline: Cli, tmp_path: Path, fixture: str, version: int, level: int
) -> None:
    """Releases before 0.6 restore only version 1."""
    unpack_fixture(fixture, tmp_path / "data")
    offline.ok("backup", str(tmp_path / "data"), str(tmp_path / "backup"))
    manifest = json.loads((tmp_path / "backup" / MANIFEST).read_text())
    assert (manifest["version"], manifest["level"], check_copy(tmp_path / "backup")) == (
        version,
        level,
        level,
    )
    assert read_format(tmp_path / "data" / "data.mdb").level == level


@pytest.mark.slow
def test_no_command_changes_a_backup(offline: Cli, tmp_path: Path) -> None:
    with closing(LmdbStore(tmp_path / "data", ballast_bytes=0)):
        offline.ok("backup", str(tmp_path / "data"), backup := str(tmp_path / "backup"))
    before = files_of(Path(backup))
    for words in (
        "server --port 0 --data-dir",
        "server --port 0 --workers 2 --data-dir",
        "meta --port 0 --data-dir",
        "cluster up --port 0 --detach --data-dir",
        "console --key --data-dir",
        "repair --lose-data",
    ):
        result = offline(*words.split(), backup)
        assert (result.code, "is a backup" in result.err) == (1, True), words
    assert "intact" in offline.ok("verify", backup).out
    offline.ok("backup", backup, str(tmp_path / "second"))
    offline.ok("restore", backup, str(tmp_path / "restored"))
    assert files_of(Path(backup)) == before
    with Path(backup, "data.mdb").open("ab") as file:
        file.write(bytes(4096))
    result = offline("verify", backup)
    assert (result.code, "has changed since the backup" in result.out) == (1, True)
