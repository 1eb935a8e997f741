"""Changes the directory of one kind of local deployment into another.

    kind               its directory has
    single server      one store (DATA_FILE)
    workers            cluster.json (FILE) with `is_shared`, and a folder for each process
    `mq9 cluster up`   the same without `is_shared`

Each change has one step that decides it. Before this step the old deployment can start, and after
it, each start continues.

    change                 deciding step                    meanwhile
    workers -> one store   cluster.json moves to merging/   merging/ has the new store
    one store -> cluster   the conversion's transaction     the file `converting` says that
                                                            cluster.json has no data yet

See docs/design/deployment.md#growth.
"""

import os
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from broker_node.access.rules.policy import Policy
from broker_node.cluster.membership import archive_owner, server_data
from broker_node.cluster.membership.combined_store import combine_stores
from broker_node.cluster.membership.server_data import CARRIED_FILE, CONVERTING_FILE, MERGING_FOLDER
from broker_node.maintenance import cluster_files
from broker_node.maintenance.cluster_files import FILE, FIRST_BROKER
from broker_node.maintenance.folders import sync_directory
from broker_node.maintenance.stopped_stores import has_joined_cluster
from meta_service import settings as meta_settings
from meta_service.stored_state import read_state
from mq9.cli.common import output
from mq9.common.config.settings import ENV_PREFIX, Settings
from mq9.common.files.file_systems import check_local
from mq9.errors import error
from mq9.lmdb_format.lmdb_file import DATA_FILE


def check_directory(root: Path, settings: Settings) -> None:
    """Raise INVALID_REQUEST if the processes of a local cluster must not start in `root`.

    The meta nodes share the disk, so they inherit the consent to a network file system.
    """
    if settings.allow_network_disk:
        os.environ[f"{meta_settings.ENV_PREFIX}ALLOW_NETWORK_DISK"] = "true"
    else:
        check_local(root, ENV_PREFIX)
    archive_owner.check_owner(root, settings.archive)


# --- `mq9 cluster up` -----------------------------------------------------------------------------


def prepare_for_cluster(root: Path, access_file: str, *, has_brokers: bool) -> bool:
    """Prepare the data of a server in `root` for a cluster, and return whether there is any.

    If there is, it is a single store in `root` afterwards. The caller must have locked `root`.

    Raises INVALID_REQUEST if this data cannot become that of the cluster.
    """
    finish_merge(root)
    has_workers = (root / FILE).exists() and cluster_files.load(root).is_shared
    if not (has_workers or (root / DATA_FILE).exists()):
        (root / CONVERTING_FILE).unlink(missing_ok=True)
        return False
    if has_two_deployments(root):
        raise error("INVALID_REQUEST", reason=way_out(root))
    if not has_brokers:
        raise error(
            "INVALID_REQUEST",
            reason=f"{root} has the data of a server, which needs a broker: use --nodes 1 or more",
        )
    if has_workers:
        _replace_workers(root)
        if not (root / DATA_FILE).exists():
            return False
    server_data.check_not_copied(root)
    has_joined = has_joined_cluster(root)  # This fails while the server runs.
    if has_joined and not (root / CONVERTING_FILE).exists():
        raise error(
            "INVALID_REQUEST",
            reason=f"{root} is the data directory of one member of a cluster: use `mq9 broker`",
        )
    # This raises an error for a missing file, or a wrong line.
    Policy(server_data.users_of(root, access_file))
    server_data.write_file(
        root / CONVERTING_FILE, "`mq9 cluster up` converts the data of a server.\n"
    )
    return True


def finish_conversion(root: Path) -> None:
    """The store in `root` belongs to the cluster: move it to the first broker."""
    with _disk_errors(root):
        server_data.move_store(root, root / FIRST_BROKER)
        for name in (CARRIED_FILE, server_data.ACCESS_PATH_FILE, CONVERTING_FILE):
            (root / name).unlink(missing_ok=True)


def has_two_deployments(root: Path) -> bool:
    """Whether an earlier release has created a cluster beside the data of a server."""
    has_server = (root / DATA_FILE).exists() and not (root / CONVERTING_FILE).exists()
    return has_server and _has_cluster(root)


def _has_cluster(root: Path) -> bool:
    """Whether the directory has a cluster of `mq9 cluster up`, as opposed to workers."""
    return (root / FILE).exists() and not cluster_files.load(root).is_shared


def way_out(root: Path) -> str:
    """Return the advice for a directory for which `has_two_deployments` is true."""
    files = cluster_files.load(root)
    other = shlex.quote(f"{root.resolve()}-cluster")
    names = [name for name in (FILE, *files.meta, *files.brokers) if (root / name).exists()]
    command = f"mkdir {other} && (cd {shlex.quote(str(root))} && mv {' '.join(names)} {other})"
    return (
        f"{root} has the data of a server, and a cluster without this data. Move the cluster away: `{command}`. Then "
        f"`mq9 cluster up` makes the server a cluster with its data, and --data-dir {other} starts the other cluster"
    )


# --- `mq9 server` ---------------------------------------------------------------------------------


def prepare_for_server(root: Path, workers: int) -> bool:
    """Prepare a directory for `mq9 server`, and return whether it needs workers.

    Raises INVALID_REQUEST for the directory of `mq9 cluster up`.
    """
    is_interrupted = (root / MERGING_FOLDER / FILE).exists() or (root / CONVERTING_FILE).exists()
    if is_interrupted:
        with cluster_files.lock(root):
            finish_merge(root)
            _abandon_conversion(root)
    if has_two_deployments(root):
        if workers > 1 or (root / CARRIED_FILE).exists():
            raise error("INVALID_REQUEST", reason=way_out(root))
        output.note(f"warning: {way_out(root)}")
        return False
    if _has_cluster(root):
        command = f"mq9 cluster up --data-dir {shlex.quote(str(root))}"
        raise error(
            "INVALID_REQUEST",
            reason=f"{root} is the directory of `mq9 cluster up`: start it with `{command}`",
        )
    # CARRIED_FILE has the users of workers whose stores were merged.
    has_had_workers = (root / FILE).exists() or (root / CARRIED_FILE).exists()
    return workers > 1 or has_had_workers


def _abandon_conversion(root: Path) -> None:
    """Delete the meta nodes of a cluster that has not got the data."""
    if not (root / CONVERTING_FILE).exists() or not server_data.is_outside_cluster(root):
        return
    output.note(f"`mq9 cluster up` has not converted {root}, so it stays the directory of a server")
    with _disk_errors(root):
        _delete_processes(root, root)
        for name in (server_data.GROWTH_FILE, CONVERTING_FILE):
            (root / name).unlink(missing_ok=True)


def _delete_processes(root: Path, folder: Path) -> None:
    """Delete the directories in `root` that the cluster.json in `folder` names, then that file."""
    if (folder / FILE).exists():
        files = cluster_files.load(folder)
        for name in (*files.meta, *files.brokers):
            if (root / name).exists():
                shutil.rmtree(root / name)
        sync_directory(root)
        (folder / FILE).unlink()
        sync_directory(folder)


# --- Workers --------------------------------------------------------------------------------------


def merge_workers(source: Path, target: Path) -> None:
    """Merge the stores of the workers in `source` into one store in `target`.

    See `MergeWorkers` in server_data.py.
    """
    with cluster_files.lock(source):
        finish_merge(source)
        if has_two_deployments(source):
            raise error("INVALID_REQUEST", reason=way_out(source))
        if _has_cluster(source):
            reason = f"{source} is the directory of `mq9 cluster up`: move its data with `mq9 backup` and `mq9 restore --merge`"
            raise error("INVALID_REQUEST", reason=reason)
        if source == target:
            _replace_workers(source)
        elif (source / FILE).exists():
            _merge(source, target)
        else:
            server_data.copy_store(source, target)


def _replace_workers(root: Path) -> None:
    """Replace the workers in `root`, if there are any, with one store that has all their data."""
    if not (root / FILE).exists():
        return
    folder = root / MERGING_FOLDER
    with _disk_errors(root):
        if not server_data.has_processes(root):  # No worker has ever started.
            _delete_processes(root, root)
            return
        shutil.rmtree(folder, ignore_errors=True)
        try:
            _merge(root, folder)
        except BaseException:  # The workers need the space again.
            shutil.rmtree(folder, ignore_errors=True)
            raise
        (root / FILE).replace(folder / FILE)  # This is the deciding step.
        sync_directory(folder)
        sync_directory(root)
    finish_merge(root)


def _merge(root: Path, folder: Path) -> None:
    """Write the store and the users of all workers to `folder`."""
    if (root / DATA_FILE).exists():
        reason = f"{root} has the data of a single broker ({DATA_FILE}) and that of workers: move one away"
        raise error("INVALID_REQUEST", reason=reason)
    files = cluster_files.load(root)
    output.note(f"merging the data of the workers in {root}")
    meta = root / next(iter(files.meta))
    meta_copy = folder / meta.name
    view = None
    if (meta / DATA_FILE).exists():
        shutil.copytree(meta, meta_copy)
        view = read_state(meta_copy).view
    shutil.rmtree(meta_copy, ignore_errors=True)

    replicas: set[str] = set()
    users = ""
    if view is not None:
        replicas = {name for slot in view.slots.values() for name in slot.replicas}
        users = view.config.access
    elif not server_data.is_outside_cluster(root / FIRST_BROKER):
        raise error(
            "INVALID_REQUEST",
            reason=f"{meta} is missing, which has the users of the workers: restore a backup",
        )
    # Only a worker without slots may lack its store.
    stores = [
        root / name
        for name in files.brokers
        if name in replicas or (root / name / DATA_FILE).exists()
    ]
    combine_stores(stores, folder)
    server_data.write_file(folder / CARRIED_FILE, users or server_data.carried_users(root))


def finish_merge(root: Path) -> None:
    """If the merged store is complete, replace the workers with it.

    The caller has locked `root`.
    """
    folder = root / MERGING_FOLDER
    if not (folder / FILE).exists():
        return
    if (folder / DATA_FILE).exists() and (root / DATA_FILE).exists():
        raise error(
            "INVALID_REQUEST",
            reason=f"{folder} has the data of workers, but {root / DATA_FILE} exists: move it away",
        )
    with _disk_errors(root):
        if (folder / CARRIED_FILE).exists():
            (folder / CARRIED_FILE).replace(root / CARRIED_FILE)
        if (folder / DATA_FILE).exists():
            server_data.move_store(folder, root)
        _delete_processes(root, folder)
        shutil.rmtree(folder)


@contextmanager
def _disk_errors(root: Path) -> Iterator[None]:
    try:
        yield
    except OSError as failure:
        raise error(
            "STORAGE_FAILED",
            reason=f"{root} cannot be converted: {failure}. Correct this, and start again",
        ) from failure
