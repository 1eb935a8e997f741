"""`mq9 backup` and `mq9 restore`: copy the data of a server, or of a cluster that `mq9 cluster up` runs."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Final

import click

from mq9.cli import output
from mq9.cli.command import Json, command
from mq9.cli.parameters import argument
from mq9.errors import error

app = click.Group()

ATTEMPTS: Final = 3
REST_S: Final = 3  # without a change of the slots, before the next attempt
REST_WAIT_S_MAX: Final = 120


@command(app, "backup")
def backup(
    directory: Annotated[Path, argument("Data directory of a broker, a meta node or `mq9 cluster up`. The server may run.")],
    target: Annotated[str, argument("Empty directory, or s3://BUCKET/PREFIX.")],
    json: Json = False,
) -> None:
    """Copy the data of a running server as it is at one moment, and verify the copy."""
    from mq9 import backup as files  # noqa: PLC0415  # needs the server packages

    copy = _copy_cluster if (directory / "cluster.json").exists() else _copy_process
    with _disk_errors():
        manifest = files.back_up(target, lambda folder: copy(directory, folder))
    _print(f"backup of {directory} in {target}", manifest, as_json=json)


@command(app, "restore")
def restore(
    source: Annotated[str, argument("Directory of a backup, or s3://BUCKET/PREFIX.")],
    directory: Annotated[Path, argument("Empty directory, which the server then uses.")],
    json: Json = False,
) -> None:
    """Copy a backup to a new data directory."""
    from mq9 import backup as files  # noqa: PLC0415  # needs the server packages

    with _disk_errors():
        manifest = files.restore(source, directory)
    _print(f"restored {source} to {directory}", manifest, as_json=json)


@contextmanager
def _disk_errors() -> Iterator[None]:
    try:
        yield
    except OSError as failure:
        raise error("STORAGE_FAILED", reason=str(failure)) from failure


def _print(text: str, manifest: Any, *, as_json: bool) -> None:
    size = sum(file.size for file in manifest.files.values())
    values = {"files": len(manifest.files), "size": size, "created": manifest.created, "release": manifest.release}
    summary = f"{output.size_text(size)}, data of {output.time_text(manifest.created)}, mq9 {manifest.release}"
    output.result(values, f"{text}: {summary}", as_json=as_json)


def _copy_process(directory: Path, folder: Path) -> None:
    from meta_service.disk import check_rows  # noqa: PLC0415  # see above
    from mq9.backup import check_copy, copy_data  # noqa: PLC0415

    copy_data(directory, folder)
    is_meta = (directory / "mq9-meta.lock").exists()
    (check_rows if is_meta else check_copy)(folder)


def _copy_cluster(directory: Path, folder: Path) -> None:
    """Copy a cluster, and do it again if slots have moved meanwhile. They move for a while after each start of a broker."""
    for attempt in range(1, ATTEMPTS + 1):
        if _copy_slots(directory, folder):
            shutil.copyfile(directory / "cluster.json", folder / "cluster.json")
            return
        for each in list(folder.iterdir()):
            shutil.rmtree(each)
        if attempt < ATTEMPTS:
            output.note("replicas or leaders changed during the backup; it starts again when they rest")
            _wait_for_rest(directory)
    raise error("UNAVAILABLE", reason="replicas or leaders changed during the backup: repeat it later")


def _wait_for_rest(directory: Path) -> None:
    slots, _ = _slots(directory)
    for _attempt in range(REST_WAIT_S_MAX // REST_S):
        time.sleep(REST_S)
        before, (slots, _) = slots, _slots(directory)
        if slots == before:
            return


def _copy_slots(directory: Path, folder: Path) -> bool:
    """Returns whether the copy can be used. The meta service is copied last: it must know every epoch that the brokers have seen.

    A replica that joined the in-sync set meanwhile may lack messages in its copy, so the slots must not change. All meta nodes
    get the data of their leader, because the nodes may not lose what they have acknowledged to each other.
    """
    from mq9.cli.cluster_files import load  # noqa: PLC0415  # needs a Unix system

    files = load(directory)
    before, _ = _slots(directory)
    for name in files.brokers:
        _copy_process(directory / name, folder / name)
    first, *others = files.meta
    _, leader = _slots(directory)
    _copy_process(directory / leader, folder / first)
    for name in others:
        shutil.copytree(folder / first, folder / name)
    after, _ = _slots(directory)
    return after == before


def _slots(directory: Path) -> tuple[list[dict[str, Any]], str]:
    """The slots of a running cluster, and the leader of its meta service."""
    import asyncio  # noqa: PLC0415  # --help does not need it, nor the next imports

    from mq9.cli.cluster_session import ClusterSession  # noqa: PLC0415
    from mq9.cli.cluster_status import ClusterStatus, meta_leader, slot_fields  # noqa: PLC0415

    for _attempt in range(ATTEMPTS):  # during an election, no node reports itself as the leader; `read` waits for its end
        status = asyncio.run(ClusterStatus.read(ClusterSession(data_dir=str(directory))))
        if leader := meta_leader(status.meta_nodes):
            return [slot_fields(slot) for slot in status.view.slots], leader
    raise error("UNAVAILABLE", reason="the leader of the meta service changes again and again: repeat the backup later")
