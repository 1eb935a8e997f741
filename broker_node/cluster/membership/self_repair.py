"""Starts a member of a cluster whose files may be corrupt (docs/design/storage.md#corruption).

If other brokers have replicas of all its slots, the broker accepts the loss: it continues with an
older state or an empty disk, and replication gives it the rest. Otherwise it does not start, like a
single server.
"""

import logging
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import anyio

from broker_node.base.start_wait import StartWait
from broker_node.cluster.membership.broker_session import START_ATTEMPT_S
from broker_node.cluster.membership.disk_identity import CLUSTER_KEY, read_id
from broker_node.cluster.membership.first_broker import client_of
from broker_node.cluster.membership.without_storage import empty_store
from broker_node.dispatch.broker import Broker, open_disk_store
from broker_node.storage.directory import is_corruption_accepted
from broker_node.storage.interface import Store
from broker_node.storage.page_check import check_pages
from broker_node.storage.repair import accept_loss, corrupt_folders, set_aside
from broker_node.storage.trimming import allocated_bytes
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import DAMAGED_FOLDERS_MAX, PAGE_CHECK_S
from mq9.common.config.settings import Settings, check_cluster
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE

log = logging.getLogger("mq9.cluster")

_POLL_S: Final = 0.2
# The old session of this broker ends within this time, unless another process has its name.
_SESSION_END_S: Final = 15.0


async def start_member(
    settings: Settings, build: Callable[[Store], Broker], wait: StartWait
) -> Broker:
    """Open the store, and `build` the broker. Raises an Mq9Error."""
    check_cluster(settings)
    if not settings.weight:
        return build(empty_store(settings))
    # The first repair tries to keep the commits before the corruption. If the result is still
    # corrupt, the second one begins with an empty disk.
    for may_keep_data in (True, False):
        try:
            return _build(settings, build)
        except Mq9Error as failure:
            if failure.code != "DATA_DAMAGED":
                raise
            slots = await wait.until(partial(_own_slots, settings, failure))
            directory = Path(settings.data_dir)
            repair(directory, slots, settings.node_id, failure, may_keep_data=may_keep_data)
    return _build(settings, build)


def _build(settings: Settings, build: Callable[[Store], Broker]) -> Broker:
    store = open_disk_store(settings)
    try:
        _check_pages(store.directory)
        # The broker reads this row only after it has registered, which is too late for a repair.
        read_id(store, CLUSTER_KEY)
        return build(store)
    except Mq9Error:
        store.close()
        raise


def _check_pages(directory: Path) -> None:
    """Check the data file: a leader with a wrong page would hide messages of the other replicas."""
    if not is_corruption_accepted(directory) and not check_pages(directory, PAGE_CHECK_S):
        log.warning(
            "the data file is too large to check all its pages in %d s: `mq9 verify` checks them",
            PAGE_CHECK_S,
        )


async def _own_slots(settings: Settings, corruption: Mq9Error) -> list[meta.Slot]:
    """Return the slots of which this broker has a replica, once its old session has ended.

    Raises `corruption` if the cluster does not know this broker, which then must not repair itself.
    """
    state = None
    async with client_of(settings) as client:
        view = await client.view(deadline_s=START_ATTEMPT_S)
        with anyio.move_on_after(_SESSION_END_S):
            # Until the old session has ended, the in-sync sets are out of date, and the meta
            # service rejects a new disk.
            while state != meta.FENCED:
                view = await client.view()
                state = next(
                    (broker.state for broker in view.brokers if broker.id == settings.node_id), None
                )
                if state is None:
                    raise corruption  # The data is not that of this cluster.
                await anyio.sleep(_POLL_S)
    return [slot for slot in view.slots if settings.node_id in (*slot.replicas, *slot.adding)]


def repair(
    directory: Path, slots: list[meta.Slot], node: str, corruption: Mq9Error, *, may_keep_data: bool
) -> None:
    """Accept the loss of data on the broker `node`, which has replicas of `slots`.

    The corrupt files are set aside. Raises `corruption` if one of the slots has no other replica.
    """
    if any(set(slot.replicas) <= {node} for slot in slots):
        raise corruption
    others_have_everything = all(set(slot.isr) - {node} and not slot.lost_disk for slot in slots)

    # The files of earlier repairs are deleted only if they cannot be the last copy of anything.
    folders = corrupt_folders(directory)
    while others_have_everything and len(folders) >= DAMAGED_FOLDERS_MAX:
        shutil.rmtree(folders.pop(0), ignore_errors=True)
    if len(folders) >= 2 * DAMAGED_FOLDERS_MAX:
        reason = (
            f"{_reason(corruption)}; {folders[0].parent} may contain the last copy of some slots: "
            "move it to another disk"
        )
        raise error("DATA_DAMAGED", reason=reason)

    # Only corrupt records are tolerated, because a request that reads one gets an error. After
    # other corruption, the broker would serve a slot with missing rows.
    tolerated = () if others_have_everything else ("record",)
    folder = _keep_data(directory, tolerated) if may_keep_data else None
    state = "the commits before the damage" if folder else "an empty disk"
    corrupt_files = folder or set_aside(directory)
    log.error(
        "damaged data: %s. The broker continues with %s, and gets the rest from other replicas. "
        "The damaged files are in %s",
        _reason(corruption),
        state,
        corrupt_files,
    )
    # After a crash of all brokers, each is still in sync, and each may be corrupt. Only a leader
    # shows that another copy is usable.
    others_serve_everything = all(slot.primary not in ("", node) for slot in slots)
    if others_have_everything and others_serve_everything and folder is None:
        _make_space_for_copy(corrupt_files / DATA_FILE)


def _make_space_for_copy(corrupt: Path) -> None:
    """Delete a corrupt data file if its replacement might not fit beside it.

    The leaders would otherwise delete their history for this disk, or could not repair it at all.
    Twice the size leaves space for the reserve and the watermark.
    """
    if corrupt.exists() and shutil.disk_usage(corrupt).free < 2 * allocated_bytes(corrupt):
        corrupt.unlink()
        log.warning("%s is deleted, because the repair needs its space", corrupt)


def _keep_data(directory: Path, tolerated: tuple[str, ...]) -> Path | None:
    """Keep the commits before the corruption, and return the folder with the corrupt files.

    Return None if the data file cannot be used.
    """
    try:
        return accept_loss(directory, None, tolerated=tolerated).folder
    except Mq9Error as failure:
        if failure.code != "DATA_DAMAGED":
            raise
        return None


def _reason(corruption: Mq9Error) -> str:
    """Return only the cause in the text of an error.

    The rest can contain addresses of mailboxes, which are secrets, and advice for a single server.
    """
    return corruption.text.removeprefix("damaged data: ").partition("; ")[0]
