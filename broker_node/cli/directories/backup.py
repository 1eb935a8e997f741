"""`mq9 backup` and `mq9 restore`: copy the data of a server, or of a cluster.

The work is done in broker_node/maintenance. The functions import it themselves, because `--help`
must work without the packages of the server.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

import click

from mq9.cli.common import arguments, output
from mq9.cli.common.command import Json, command
from mq9.cli.common.parameters import argument, option
from mq9.errors import error

app = click.Group()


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
    from broker_node.maintenance.backup import back_up_directory, new_copier, serve_part, summary_of  # noqa: PLC0415

    copier = new_copier(_print_progress, deadline or math.inf, stage_dir)
    with _disk_errors():
        if part:
            serve_part(directory, target, copier)
            return
        manifest = back_up_directory(directory, target, copier, output.note)
    _print(f"backup of {directory} in {target}", summary_of(manifest), as_json=json)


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
    take_archive: Annotated[
        bool, option(help="The original never runs again, so the copy may use its --archive URL.")
    ] = False,
) -> None:
    """Copy a backup to a new data directory.

    With --merge, any deployment's backup becomes a directory for a server, worker processes or a
    new cluster.
    """
    from broker_node.maintenance.backup import summary_of  # noqa: PLC0415
    from broker_node.maintenance.restore import BackupProgress, RestoreOptions, restore_directory  # noqa: PLC0415
    from broker_node.maintenance.restore_merge import has_data  # noqa: PLC0415

    if keep_ids and skip_ids:
        raise error("INVALID_REQUEST", reason="use only one of --keep-ids and --skip-ids")
    if (lose_data or if_empty) and not merge:
        raise error("INVALID_REQUEST", reason="--lose-data and --if-empty need --merge")
    options = RestoreOptions(
        keep_ids=keep_ids,
        skip_ids=skip_ids,
        merge=merge,
        lose_data=lose_data,
        take_archive=take_archive,
    )
    progress = BackupProgress(_print_progress)
    with _disk_errors():
        if if_empty and has_data(directory):
            text = f"{directory} has data, so nothing is restored"
            output.result({"files": 0, "size": 0}, text, as_json=json)
            return
        manifest = restore_directory(source, directory, options, progress, output.note)
    _print(f"restored {source} to {directory}", summary_of(manifest), as_json=json)


@contextmanager
def _disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as failure:
        raise error("STORAGE_FAILED", reason=str(failure)) from failure


def _print(text: str, values: dict[str, Any], *, as_json: bool) -> None:
    size = output.size_text(values["size"])
    created = output.time_text(values["created"])
    summary = f"{size}, data of {created}, mq9 {values['release']}"
    output.result(values, f"{text}: {summary}", as_json=as_json)


def _print_progress(step: str, done_bytes: int, total_bytes: int) -> None:
    sizes = f"{output.size_text(done_bytes)} of {output.size_text(total_bytes)}"
    output.note(f"{step}: {sizes} ({done_bytes / total_bytes:.0%})")


def run_parts(commands: Sequence[str], *, as_json: bool) -> None:
    """`mq9 cluster backup`: run these commands `mq9 backup` so that they copy the same moment."""
    from broker_node.maintenance.remote_backup import back_up_remotely  # noqa: PLC0415

    for result in back_up_remotely(commands, output.note):
        kind = "a broker" if result["is_broker"] else "the meta service"
        _print(f"backup of {kind} in {result['target']}", result, as_json=as_json)
