"""Starts a member of a cluster whose files may be damaged (docs/design/storage.md#corruption).

If other brokers have replicas of all its slots, the broker accepts the loss: it continues with an older state or an empty disk,
and replication gives it the rest. Otherwise it does not start, like a single server.
"""

from __future__ import annotations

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
from broker_node.storage.directory import is_damage_accepted
from broker_node.storage.interface import Store
from broker_node.storage.page_check import check_pages
from broker_node.storage.repair import accept_loss, damaged_folders, set_aside
from mq9.errors import Mq9Error, error
from mq9.limits import DAMAGED_FOLDERS_MAX, PAGE_CHECK_S
from mq9.settings import Settings, check_cluster
from mq9.v1 import meta_pb2 as meta

log = logging.getLogger("mq9.cluster")

_POLL_S: Final = 0.2
# the old session of this broker ends earlier, unless another process has its name
_SESSION_END_S: Final = 15.0


async def start_member(
    settings: Settings, build: Callable[[Store], Broker], wait: StartWait
) -> Broker:
    """Open the store, and `build` the broker. Raises an Mq9Error."""
    check_cluster(settings)
    if not settings.weight:
        return build(empty_store(settings))
    for may_keep_data in (True, False):
        try:
            return _build(settings, build)
        except Mq9Error as failure:
            if failure.code != "DATA_DAMAGED":
                raise
            repair(
                Path(settings.data_dir),
                await wait.until(partial(_own_slots, settings, failure)),
                settings.node_id,
                failure,
                may_keep_data=may_keep_data,
            )
    return _build(settings, build)


def _build(settings: Settings, build: Callable[[Store], Broker]) -> Broker:
    store = open_disk_store(settings)
    try:
        _check_pages(store.directory)
        # the broker reads it only after it has registered, which is too late for a repair
        read_id(store, CLUSTER_KEY)
        return build(store)
    except Mq9Error:
        store.close()
        raise


def _check_pages(directory: Path) -> None:
    """A leader with a wrong page would hide messages that the other replicas have."""
    if not is_damage_accepted(directory) and not check_pages(directory, PAGE_CHECK_S):
        log.warning(
            "the data file is too large to check all its pages in %d s: `mq9 verify` checks them",
            PAGE_CHECK_S,
        )


async def _own_slots(settings: Settings, damage: Mq9Error) -> list[meta.Slot]:
    """The slots of which this broker has a replica. Raises `damage` if the broker must not repair itself."""
    state = None
    async with client_of(settings) as client:
        view = await client.view(deadline_s=START_ATTEMPT_S)
        with anyio.move_on_after(_SESSION_END_S):
            # Until the old session has ended, the in-sync sets are out of date, and the meta service rejects a new disk.
            while state != meta.FENCED:
                view = await client.view()
                state = next(
                    (broker.state for broker in view.brokers if broker.id == settings.node_id), None
                )
                if state is None:
                    raise damage  # the data is not of this cluster
                await anyio.sleep(_POLL_S)
    return [slot for slot in view.slots if settings.node_id in (*slot.replicas, *slot.adding)]


def repair(
    directory: Path, slots: list[meta.Slot], node: str, damage: Mq9Error, *, may_keep_data: bool
) -> None:
    """Accept the loss of the broker `node`, which has replicas of `slots`. Raises `damage` if one of them has no other."""
    if any(set(slot.replicas) <= {node} for slot in slots):
        raise damage
    # others have all that this broker had
    is_spare = all(set(slot.isr) - {node} and not slot.lost_disk for slot in slots)
    folders = damaged_folders(directory)
    while is_spare and len(folders) >= DAMAGED_FOLDERS_MAX:
        shutil.rmtree(folders.pop(0), ignore_errors=True)
    if len(folders) >= 2 * DAMAGED_FOLDERS_MAX:
        reason = f"{_reason(damage)}; {folders[0].parent} may contain the last copy of some slots: move it to another disk"
        raise error("DATA_DAMAGED", reason=reason)
    # A request that reads a damaged record gets an error. After other damage, the broker would serve a slot with missing rows.
    folder = _keep_data(directory, () if is_spare else ("record",)) if may_keep_data else None
    state = "the commits before the damage" if folder else "an empty disk"
    log.error(
        "damaged data: %s. The broker continues with %s, and gets the rest from other replicas. The damaged files are in %s",
        _reason(damage),
        state,
        folder or set_aside(directory),
    )


def _keep_data(directory: Path, tolerated: tuple[str, ...]) -> Path | None:
    """The folder with the damaged files; None if the data file cannot be used."""
    try:
        return accept_loss(directory, None, tolerated=tolerated).folder
    except Mq9Error as failure:
        if failure.code != "DATA_DAMAGED":
            raise
        return None


def _reason(damage: Mq9Error) -> str:
    """Without the addresses of mailboxes, which are secrets, and without the advice for a single server."""
    return damage.text.removeprefix("damaged data: ").partition("; ")[0]
