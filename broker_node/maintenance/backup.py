"""Backs up the data directory of a server, or of a local cluster, in one of three ways.

- `_back_up_alone` copies the directory of one process.
- `_back_up_cluster` copies the directories of all processes of a local cluster.
- `serve_part` copies one process of a cluster on several machines, in the steps that
  remote_backup.py sends.

The last two copy one moment of the whole cluster (backup_moment.py).
"""

import os
import shutil
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

from broker_node.cluster.membership.disk_identity import CLUSTER_KEY
from broker_node.maintenance import directory_notes
from broker_node.maintenance.backup_moment import back_up_parts
from broker_node.maintenance.backup_part import LocalPart, serve
from broker_node.maintenance.cluster_files import FILE, load
from broker_node.storage.backup import STOPPED, BrokerCopier, Manifest, back_up
from broker_node.storage.backup_age import note_attempt, note_completion
from broker_node.storage.backup_progress import BackupProgress, Report
from broker_node.storage.journal import unfinished_checkpoint
from mq9.common.files.backups import is_backup
from mq9.errors import error
from mq9.lmdb_format.lmdb_file import DATA_FILE

NOT_ONE_MOMENT: Final = (
    "If the brokers are of different moments, messages between slots can be lost or doubled after a restore. "
    "`mq9 cluster backup` copies one moment"
)


def new_copier(report: Report, deadline_s: float, stage_dir: Path | None) -> BrokerCopier:
    """Return the copier for one backup. `report` gets its progress."""
    return BrokerCopier(BackupProgress(report, deadline_s), stage_dir)


def back_up_directory(
    directory: Path, target: str, copier: BrokerCopier, warn: Callable[[str], None]
) -> Manifest:
    """Copy the data of a server or of a local cluster to a folder, or to an S3 URL."""
    has_cluster = (directory / FILE).exists()
    has_server = (directory / DATA_FILE).exists()
    if has_cluster and not has_server:
        return _back_up_cluster(directory, target, copier)
    if has_cluster:
        warn(
            f"warning: the backup has the data of the server in {directory}, but not the cluster beside it"
        )
    return _back_up_alone(directory, target, copier, warn)


def summary_of(manifest: Manifest) -> dict[str, Any]:
    """What the commands report about a backup, as JSON values."""
    size = sum(file.size for file in manifest.files.values())
    return {
        "files": len(manifest.files),
        "size": size,
        "created": manifest.created,
        "release": manifest.release,
    }


def _back_up_alone(
    directory: Path, target: str, copier: BrokerCopier, warn: Callable[[str], None]
) -> Manifest:
    """Copy the directory of one process, without pausing it."""
    with closing(LocalPart(directory, lambda *_: None, copier)) as part:
        part.hold()
        is_running = unfinished_checkpoint(directory) is not None
        lacks_others = is_running and part.data.meta_row(CLUSTER_KEY) is not None
        if lacks_others:
            warn(
                f"warning: {directory} is one broker of a running cluster, and is copied alone. {NOT_ONE_MOMENT}"
            )
        moment = "" if is_running else STOPPED
        manifest = back_up(target, part.copy, moment, copier)
        if not lacks_others:
            part.finish()
        return manifest


def serve_part(directory: Path, target: str, copier: BrokerCopier) -> None:
    """Copy the directory of one process, following the steps that remote_backup.py sends."""

    def store(part: LocalPart, moment: str) -> dict[str, Any]:
        facts = {"target": target, "is_broker": part.is_broker(), "brokers": part.count_brokers()}
        return summary_of(back_up(target, part.copy, moment, copier)) | facts

    with closing(LocalPart(directory, store, copier)) as part:
        serve(part)


def _back_up_cluster(directory: Path, target: str, copier: BrokerCopier) -> Manifest:
    """Copy a local cluster, and note the backup for the metrics of its brokers."""
    brokers = [] if is_backup(directory) else [directory / name for name in load(directory).brokers]
    for broker in brokers:
        note_attempt(broker)
    moment = os.urandom(8).hex()
    manifest = back_up(
        target, lambda folder: _copy_cluster(directory, folder, copier), moment, copier
    )
    for broker in brokers:
        note_completion(broker)
    return manifest


def _copy_cluster(directory: Path, folder: Path, copier: BrokerCopier) -> int:
    """Copy the data of a local cluster to `folder`, and return its highest feature level.

    All meta nodes get the data of one of them, because they may not lose what they have
    acknowledged to each other.
    """

    def processes_with_data() -> list[str]:
        files = load(directory)
        return [
            name
            for name in (*files.brokers, *files.meta)
            if (directory / name / DATA_FILE).exists()
        ]

    first_meta, *other_metas = load(directory).meta
    copied = processes_with_data()
    levels: list[int] = []

    def store(part: LocalPart, _moment: str) -> None:
        if processes_with_data() != copied:
            raise error(
                "UNAVAILABLE", reason="brokers were added or removed during the backup: repeat it"
            )
        name = part.data.directory.name if part.is_broker() else first_meta
        levels.append(part.copy(folder / name))

    with ExitStack() as stack:
        parts = [
            stack.enter_context(closing(LocalPart(directory / name, store, copier)))
            for name in copied
        ]
        shutil.copyfile(directory / FILE, folder / FILE)
        directory_notes.copy_notes(directory, folder, directory_notes.ALL)
        back_up_parts(parts)
    for name in other_metas:
        shutil.copytree(folder / first_meta, folder / name)
    return max(levels)
