"""`mq9 backup` and `mq9 restore`: copy the data of a server, or of a cluster.

A backup is made in one of three ways:

- `_back_up_alone` copies the directory of one process.
- `_back_up_cluster` copies the directories of all processes of a local cluster.
- `run_parts` runs one `mq9 backup --part` for each process of a cluster on several machines, and
  each of these follows its steps in `_serve_part`.

The last two copy one moment of the whole cluster (backup_moment.py). A restore *marks* the data of
each broker, so that new messages do not get the ids of those that were sent after the backup.

The functions import the server packages themselves, because `--help` must work without them.
"""

from __future__ import annotations

import math
import os
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import arguments, output
from mq9.cli.common.command import Json, command
from mq9.cli.common.parameters import argument, option
from mq9.errors import error

if TYPE_CHECKING:
    from broker_node.storage.backup import BrokerCopier, Manifest

app = click.Group()

_EARLIER_RELEASE: Final = (
    "warning: an earlier release has written this backup, so new messages get the ids of lost ones. "
    "Restart the clients that read by id, or restore with --skip-ids"
)
_NOT_ONE_MOMENT: Final = (
    "If the brokers are of different moments, messages between slots can be lost or doubled after a restore. "
    "`mq9 cluster backup` copies one moment"
)


@command(app, "backup")
def backup(
    directory: Annotated[
        Path,
        argument(
            "Data directory of a broker, a meta node or `mq9 cluster up`. The server may run."
        ),
    ],
    target: Annotated[str, argument("Empty directory, or s3://BUCKET/PREFIX.")],
    json: Json = False,
    part: Annotated[
        bool,
        option(help="Follow the steps on standard input. `mq9 cluster backup` adds this option."),
    ] = False,
    deadline: Annotated[
        float | None,
        option(type=arguments.duration, help="Give up after this time."),
    ] = None,
    stage_dir: Annotated[
        Path | None,
        option(help="For S3: copy the data to this directory first, to release the server sooner."),
    ] = None,
) -> None:
    """Take and verify a point-in-time backup of a running server."""
    from broker_node.storage.backup import BrokerCopier  # noqa: PLC0415
    from broker_node.storage.backup_progress import BackupProgress  # noqa: PLC0415

    copier = BrokerCopier(BackupProgress(_print_progress, deadline or math.inf), stage_dir)
    with _disk_errors():
        if part:
            _serve_part(directory, target, copier)
            return
        has_cluster = (directory / "cluster.json").exists()
        has_server = (directory / "data.mdb").exists()
        if has_cluster and has_server:
            output.note(
                f"warning: the backup has the data of the server in {directory}, but not the cluster beside it"
            )
        if has_cluster and not has_server:
            manifest = _back_up_cluster(directory, target, copier)
        else:
            manifest = _back_up_alone(directory, target, copier)
    _print(f"backup of {directory} in {target}", _summary(manifest), as_json=json)


@command(app, "restore")
def restore(
    source: Annotated[str, argument("Backup directory, or s3://BUCKET/PREFIX.")],
    directory: Annotated[Path, argument("Empty directory, which the server then uses.")],
    json: Json = False,
    keep_ids: Annotated[
        bool,
        option(
            help="Leave no gap in the ids. Safe only if the server has not run since the backup."
        ),
    ] = False,
    skip_ids: Annotated[
        bool, option(help="Skip the ids of lost messages even for an older release's backup.")
    ] = False,
    merge: Annotated[
        bool, option(help="Write a single server's directory. SOURCE can have a folder per part.")
    ] = False,
    lose_data: Annotated[
        bool, option(help="With --merge: continue even if parts are missing or corrupt.")
    ] = False,
    if_empty: Annotated[
        bool, option(help="With --merge: do nothing, and succeed, if the directory has data.")
    ] = False,
) -> None:
    """Copy a backup to a new data directory.

    With --merge, any deployment's backup becomes a directory for a server, worker processes or a
    new cluster.
    """
    from broker_node.restoration import mark_restored  # noqa: PLC0415
    from broker_node.storage import backup as files  # noqa: PLC0415
    from broker_node.storage.backup_progress import BackupProgress  # noqa: PLC0415

    if keep_ids and skip_ids:
        raise error("INVALID_REQUEST", reason="use only one of --keep-ids and --skip-ids")
    if (lose_data or if_empty) and not merge:
        raise error("INVALID_REQUEST", reason="--lose-data and --if-empty need --merge")
    now_ms = round(1000 * time.time())
    has_cluster_member = False

    def mark(path: Path, manifest: Manifest) -> None:
        nonlocal has_cluster_member
        moment = manifest.moment or os.urandom(8).hex()
        skips_ids = skip_ids or manifest.moment is not None
        has_cluster_member |= mark_restored(path, moment, now_ms, skips_ids=skips_ids)

    marker = None if keep_ids else mark
    progress = BackupProgress(_print_progress)
    with _disk_errors():
        if merge:
            from mq9.cli.restore_merge import has_data, restore_merged  # noqa: PLC0415

            if if_empty and has_data(directory):
                text = f"{directory} has data, so nothing is restored"
                output.result({"files": 0, "size": 0}, text, as_json=json)
                return
            manifest = restore_merged(
                source, directory, marker, lose_data=lose_data, progress=progress
            )
        else:
            manifest = files.restore(source, directory, marker, progress)

    is_of_earlier_release = manifest.moment is None
    if is_of_earlier_release and not (keep_ids or skip_ids):
        output.note(_EARLIER_RELEASE)
    if has_cluster_member and not manifest.moment:
        output.note(
            f"warning: the brokers of this cluster were copied one after the other. {_NOT_ONE_MOMENT}"
        )
    _print(f"restored {source} to {directory}", _summary(manifest), as_json=json)


@contextmanager
def _disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as failure:
        raise error("STORAGE_FAILED", reason=str(failure)) from failure


def _summary(manifest: Manifest) -> dict[str, Any]:
    size = sum(file.size for file in manifest.files.values())
    return {
        "files": len(manifest.files),
        "size": size,
        "created": manifest.created,
        "release": manifest.release,
    }


def _print(text: str, values: dict[str, Any], *, as_json: bool) -> None:
    size = output.size_text(values["size"])
    created = output.time_text(values["created"])
    summary = f"{size}, data of {created}, mq9 {values['release']}"
    output.result(values, f"{text}: {summary}", as_json=as_json)


def _print_progress(step: str, done_bytes: int, total_bytes: int) -> None:
    sizes = f"{output.size_text(done_bytes)} of {output.size_text(total_bytes)}"
    output.note(f"{step}: {sizes} ({done_bytes / total_bytes:.0%})")


def _back_up_alone(directory: Path, target: str, copier: BrokerCopier) -> Manifest:
    """Copy the directory of one process, without pausing it."""
    from broker_node.cluster.membership.disk_identity import CLUSTER_KEY  # noqa: PLC0415
    from broker_node.storage.backup import STOPPED, back_up  # noqa: PLC0415
    from broker_node.storage.journal import unfinished_checkpoint  # noqa: PLC0415
    from mq9.cli.backup_part import LocalPart  # noqa: PLC0415

    with closing(LocalPart(directory, lambda *_: None, copier)) as part:
        part.hold()
        is_running = unfinished_checkpoint(directory) is not None
        lacks_others = is_running and part.data.meta_row(CLUSTER_KEY) is not None
        if lacks_others:
            output.note(
                f"warning: {directory} is one broker of a running cluster, and is copied alone. {_NOT_ONE_MOMENT}"
            )
        moment = "" if is_running else STOPPED
        manifest = back_up(target, part.copy, moment, copier)
        if not lacks_others:
            part.finish()
        return manifest


def _serve_part(directory: Path, target: str, copier: BrokerCopier) -> None:
    """Copy the directory of one process, following the steps that `run_parts` sends."""
    from broker_node.storage.backup import back_up  # noqa: PLC0415
    from mq9.cli.backup_part import LocalPart, serve  # noqa: PLC0415

    def store(part: LocalPart, moment: str) -> dict[str, Any]:
        facts = {"target": target, "is_broker": part.is_broker(), "brokers": part.count_brokers()}
        return _summary(back_up(target, part.copy, moment, copier)) | facts

    with closing(LocalPart(directory, store, copier)) as part:
        serve(part)


def _back_up_cluster(directory: Path, target: str, copier: BrokerCopier) -> Manifest:
    """Copy a local cluster, and note the backup for the metrics of its brokers."""
    from broker_node.storage.backup import back_up  # noqa: PLC0415
    from broker_node.storage.backup_age import note_attempt, note_completion  # noqa: PLC0415
    from mq9.cli.clusters.cluster_files import load  # noqa: PLC0415
    from mq9.common.files.backups import is_backup  # noqa: PLC0415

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
    from mq9.cli.backup_moment import back_up_parts  # noqa: PLC0415
    from mq9.cli.backup_part import LocalPart  # noqa: PLC0415
    from mq9.cli.clusters.cluster_files import FILE, load  # noqa: PLC0415  # needs a Unix system
    from mq9.lmdb_format.lmdb_file import DATA_FILE  # noqa: PLC0415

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
        back_up_parts(parts)
    for name in other_metas:
        shutil.copytree(folder / first_meta, folder / name)
    return max(levels)


def run_parts(commands: Sequence[str], *, as_json: bool) -> None:
    """`mq9 cluster backup`: run these commands `mq9 backup` so that they copy the same moment."""
    import shlex  # noqa: PLC0415  # as the next ones: --help does not need it
    import subprocess  # noqa: PLC0415

    from mq9.cli.backup_moment import back_up_parts, finish_parts, remote_part  # noqa: PLC0415

    with ExitStack() as stack:
        parts = []
        for text in commands:
            try:
                words = [*shlex.split(text), "--part"]
                process = stack.enter_context(
                    subprocess.Popen(  # noqa: S603  # the user's own command
                        words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
                    )
                )
            except (OSError, ValueError) as failure:
                reason = f"cannot run `{text}`: {failure}. Each argument is a command; for a directory, use `mq9 backup`"
                raise error("INVALID_REQUEST", reason=reason) from None
            assert process.stdin is not None
            assert process.stdout is not None
            parts.append(remote_part(f"`{text}`", process.stdin.write, process.stdout.readline))
        results = back_up_parts(parts, warn=output.note)
        finish_parts(parts, results)
    stored = [result for result in results if result]
    known = max(result["brokers"] for result in stored)
    copied = len(stored) - 1  # One part is a meta node.
    if known > copied:
        output.note(
            f"warning: the cluster has {known} brokers, and the backup only {copied}: the others count as lost disks"
        )
    for result in stored:
        kind = "a broker" if result["is_broker"] else "the meta service"
        _print(f"backup of {kind} in {result['target']}", result, as_json=as_json)
