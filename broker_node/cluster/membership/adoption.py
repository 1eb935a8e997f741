"""Converts the data of a server, if a broker brings any, before the broker joins its cluster.

The data changes only after the meta service has given all slots to this broker, and then in one
transaction. Until then, `mq9 server` can use it. A broker whose data the cluster cannot take does
not start. See docs/design/deployment.md#growth.
"""

import asyncio
import logging
import shutil
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from broker_node.cluster.membership import disk_identity, first_broker, server_data
from broker_node.cluster.membership.archive_owner import check_owner
from broker_node.cluster.membership.conversion import convert
from broker_node.cluster.membership.first_broker import Growth
from broker_node.cluster.membership.protection import users_for_cluster
from broker_node.cluster.membership.server_data import MergeWorkers, cannot_merge
from broker_node.storage.directory import locked_for_reading, make_directory
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.receipts import split_receipts
from meta_service.api.client import MetaClient
from mq9.common.config.settings import Settings
from mq9.common.files.backups import check_no_backup
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE

log = logging.getLogger("mq9.cluster")

Show = Callable[[str], Awaitable[None]]  # tells operators and probes why the start takes long
_REASON: Final = "it converts the data of a server"


async def _show_nothing(_: str) -> None:
    """The default of `show`."""


async def _in_thread(work: Callable[..., None], *arguments: object) -> None:
    """Run `work` in a thread. A cancellation waits for it, as the caller then closes its files."""
    future = asyncio.get_running_loop().run_in_executor(None, work, *arguments)
    try:
        await asyncio.shield(future)
    finally:
        await asyncio.wait([future])


async def adopt(
    settings: Settings,
    client: MetaClient,
    merge_workers: MergeWorkers = cannot_merge,
    show: Show = _show_nothing,
) -> None:
    """Convert the data of a server in --data-dir or --server-dir.

    Raises an Mq9Error. After UNAVAILABLE, call this again.
    """
    directory = Path(settings.data_dir)
    if (directory / DATA_FILE).exists() and not server_data.is_outside_cluster(directory):
        copied_file = Path(settings.server_dir) / server_data.COPIED_FILE
        if _has_server_to_copy(settings) and not copied_file.exists():
            _warn_not_copied(settings, "this broker already is a member of a cluster")
        return
    check_no_backup(directory)
    if server_data.has_processes(directory):
        _check_first(settings)
        view = await first_broker.current_view(client)
        if reason := first_broker.obstacle(view, settings.node_id, b""):
            raise first_broker.refusal(directory, reason)
        await show(_REASON)
        await _in_thread(merge_workers, directory, directory)
    if (directory / DATA_FILE).exists() and await _convert_own(settings, client, show):
        return
    if _has_server_to_copy(settings):
        await _copy_server(settings, client, merge_workers, show)


def _check_first(settings: Settings) -> None:
    """Raise INVALID_REQUEST unless this broker is the first broker of its cluster."""
    if settings.first_broker != settings.node_id:
        reason = (
            f"{settings.data_dir} has the data of a server, "
            "which only the first broker can bring into a cluster: "
            f"set --first-broker {settings.node_id} on all brokers of a new cluster, "
            "or give this broker an empty --data-dir"
        )
        raise error("INVALID_REQUEST", reason=reason)


async def _convert_own(settings: Settings, client: MetaClient, show: Show) -> bool:
    """Convert the store in --data-dir in place. Return False if it has nothing to convert."""
    directory = Path(settings.data_dir)
    with closing(LmdbStore(directory)) as store:
        has_users = any(
            (directory / name).exists()
            for name in (server_data.ACCESS_PATH_FILE, server_data.CARRIED_FILE)
        )
        if not (server_data.has_data(store) or has_users):
            return False
        disk_id = disk_identity.read_id(store, disk_identity.DISK_KEY)
        # The first worker gets converted data and starts alone, so it needs no --first-broker.
        if settings.first_broker or not disk_id:
            _check_first(settings)
        server_data.check_not_copied(directory)
        users = users_for_cluster(directory, settings)
        view = await first_broker.current_view(client)
        growth = first_broker.plan_growth(view, directory, disk_id)
        await first_broker.claim_slots(client, settings.node_id, directory, growth, users)
        await show(_REASON)
        await _in_thread(_convert, store, growth)
    (directory / server_data.ACCESS_PATH_FILE).unlink(missing_ok=True)  # The cluster has the ACL.
    return True


def _convert(store: LmdbStore, growth: Growth) -> None:
    log.info("converting %s for the cluster", store.directory)
    try:
        split_receipts(store.directory, store.directory)
        convert(store, growth.disk_id, growth.cluster_id)
    except (Mq9Error, OSError) as failure:
        cause = failure.text if isinstance(failure, Mq9Error) else failure.strerror
        remedy = "Make room on the disk, and start again; `mq9 server` can still use the data"
        raise error(
            "STORAGE_FAILED", reason=f"{store.directory} cannot be converted: {cause}. {remedy}"
        ) from failure


# --- The data of a server in another directory ----------------------------------------------------


def _has_server_to_copy(settings: Settings) -> bool:
    """Return whether --server-dir has data that this broker should copy, or is still copying."""
    source, directory = Path(settings.server_dir), Path(settings.data_dir)
    if not settings.server_dir or settings.first_broker != settings.node_id:
        return False
    is_copied = (source / server_data.COPIED_FILE).exists()
    if is_copied and not (directory / server_data.GROWTH_FILE).exists():
        return False
    return (source / DATA_FILE).exists() or server_data.has_processes(source)


def _warn_not_copied(settings: Settings, reason: str) -> None:
    log.warning(
        "the cluster does NOT have the data of the server in %s, because %s. "
        "Only a cluster whose meta nodes and brokers all "
        "start with empty data directories copies it",
        settings.server_dir,
        reason,
    )


async def _copy_server(
    settings: Settings, client: MetaClient, merge_workers: MergeWorkers, show: Show
) -> None:
    """Copy the data in --server-dir, convert the copy, and move it to --data-dir.

    So the store appears there only when it is complete. Each attempt makes a new copy, because the
    server may have run in between.
    """
    source, directory = Path(settings.server_dir), Path(settings.data_dir)
    check_no_backup(source)
    check_owner(source, settings.archive)
    view = await first_broker.current_view(client)
    growth = first_broker.plan_growth(view, directory)
    if reason := first_broker.obstacle(view, settings.node_id, growth.disk_id):
        if not any(slot.replicas for slot in view.slots):
            raise first_broker.refusal(source, reason)
        # This broker has lost its disk. It must start, because its cluster needs it.
        _warn_not_copied(settings, reason)
        return
    await show(_REASON)
    folder = directory / server_data.MERGING_FOLDER
    shutil.rmtree(folder, ignore_errors=True)
    make_directory(folder)
    try:
        has_workers = server_data.has_processes(source)
        if not has_workers:
            if not server_data.is_outside_cluster(source):
                reason = (
                    f"{source} (--server-dir) is damaged, or has the data of a member of a "
                    "cluster: run `mq9 verify` for it"
                )
                raise error("INVALID_REQUEST", reason=reason)
            # After a crash, this writes the last commits to the data file.
            LmdbStore(source).close()
        with locked_for_reading(source):
            log.info("copying the data of the server in %s", source)
            if has_workers:
                await _in_thread(merge_workers, source, folder)
            else:
                await _in_thread(server_data.copy_store, source, folder)
            users = server_data.carried_users(folder) or users_for_cluster(source, settings)
            await first_broker.claim_slots(client, settings.node_id, directory, growth, users)
            with closing(LmdbStore(folder)) as store:
                await _in_thread(_convert, store, growth)
            server_data.mark_copied(source)
            server_data.move_store(folder, directory)
    except OSError as failure:
        raise error(
            "STORAGE_FAILED", reason=f"{source} cannot be copied to {directory}: {failure}"
        ) from failure
    finally:
        shutil.rmtree(folder, ignore_errors=True)
