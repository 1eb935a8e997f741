"""Copies a backup to a new data directory.

A restore *marks* the data of each broker, so that new messages do not get the ids of those that
were sent after the backup. restore_merge.py has the variant that writes a single server's data.
"""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from broker_node.maintenance.backup import NOT_ONE_MOMENT
from broker_node.maintenance.restore_archive import settle_archives
from broker_node.maintenance.restore_merge import MergeHooks, restore_merged
from broker_node.restoration import mark_restored
from broker_node.storage.backup import Manifest, restore
from broker_node.storage.backup_progress import BackupProgress as BackupProgress  # noqa: PLC0414  # for callers
from mq9.common.files.access_notes import default_file, noted_file

_EARLIER_RELEASE: Final = (
    "warning: an earlier release has written this backup, so new messages get the ids of lost ones. "
    "Restart the clients that read by id, or restore with --skip-ids"
)


@dataclass(frozen=True, slots=True)
class RestoreOptions:
    """The flags of `mq9 restore` with the same names."""

    keep_ids: bool
    skip_ids: bool
    merge: bool
    lose_data: bool
    take_archive: bool


def restore_directory(
    source: str,
    directory: Path,
    options: RestoreOptions,
    progress: BackupProgress,
    warn: Callable[[str], None],
) -> Manifest:
    """Restore the backup in a folder, or at an S3 URL, and return its manifest."""
    now_ms = round(1000 * time.time())
    has_cluster_member = False

    def mark(path: Path, manifest: Manifest) -> None:
        nonlocal has_cluster_member
        moment = manifest.moment or os.urandom(8).hex()
        skips_ids = options.skip_ids or manifest.moment is not None
        has_cluster_member |= mark_restored(path, moment, now_ms, skips_ids=skips_ids)

    def prepare(folder: Path) -> None:
        for url in settle_archives(folder, takes_over=options.take_archive):
            warn(f"the archive {url} stays that of the original: use another --archive URL")

    marker = None if options.keep_ids else mark
    if options.merge:
        hooks = MergeHooks(marker, prepare, warn)
        manifest = restore_merged(source, directory, hooks, progress, lose_data=options.lose_data)
    else:
        manifest = restore(source, directory, marker, progress, prepare)

    if noted_file(directory) and not default_file(directory):
        warn("the data is protected by an ACL: start the server with --access-file")
    is_of_earlier_release = manifest.moment is None
    if is_of_earlier_release and not (options.keep_ids or options.skip_ids):
        warn(_EARLIER_RELEASE)
    if has_cluster_member and not manifest.moment:
        warn(
            f"warning: the brokers of this cluster were copied one after the other. {NOT_ONE_MOMENT}"
        )
    return manifest
