"""Decides whether the parts for `mq9 restore --merge` are one backup, and contain everything that was acknowledged."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from broker_node.restoration.slot_copies import NO_ENTRY, BrokerDisk, Position
from broker_node.storage.backup import STOPPED, Manifest
from meta_service.change import View, holders
from meta_service.elections import order
from mq9.cli import output
from mq9.errors import error

_NOT_ONE_MOMENT: Final = "the parts were copied one after the other, so messages between slots can be lost or doubled"


def check_moments(manifests: Mapping[str, Manifest], brokers: Sequence[BrokerDisk], view: View | None) -> tuple[Manifest, bool]:
    """One manifest for all parts, and whether they are of one moment. Raises INVALID_REQUEST if they are of several backups."""
    clusters = {broker.cluster_id for broker in brokers if broker.cluster_id} | ({view.config.cluster_id} if view else set())
    moments = {manifest.moment for manifest in manifests.values()}
    if len(clusters) > 1 or len(moments - {None, "", STOPPED}) > 1:
        raise error("INVALID_REQUEST", reason=f"these are parts of several backups; keep those of one: {', '.join(manifests)}")
    is_one_moment = len(moments) == 1 and all(moments)
    if not is_one_moment and len(brokers) > 1:
        output.note(f"warning: {_NOT_ONE_MOMENT}")
    files = {f"{url}/{name}": file for url, manifest in manifests.items() for name, file in manifest.files.items()}
    oldest = min(manifests.values(), key=lambda manifest: manifest.created)
    return Manifest(oldest.version, oldest.release, oldest.created, files, oldest.moment), is_one_moment


def find_losses(view: View | None, brokers: Sequence[BrokerDisk], newest: Mapping[int, Position], *, is_one_moment: bool) -> str:
    """What the parts may lack; empty if nothing.

    A slot needs the copy of a holder, because only holders have every committed entry. Its newest copy must also reach the
    mark, but a meta node that was copied later has later marks.
    """
    if view is None:
        return "the backup lacks the meta service, which has the users and grants, and knows whether all brokers are there"
    by_id = {broker.disk_id: broker for broker in brokers}
    present = {name: by_id[broker.disk_id] for name, broker in view.brokers.items() if broker.disk_id in by_id}
    lost, missing = 0, set[str]()
    for number, slot in view.slots.items():
        has_holder = any(name in present and number not in present[name].incomplete for name in holders(slot))
        is_behind = is_one_moment and number in view.marks and newest.get(number, NO_ENTRY) < order(view.marks[number])
        if slot.replicas and (slot.lost_disk or is_behind or not has_holder):
            lost += 1
            missing.update(name for name in holders(slot) if name not in present)
    if not lost:
        return ""
    parts = f"; it lacks an intact part of {', '.join(sorted(missing))}" if missing else ""
    return f"the backup has no complete copy of {lost} of {len(view.slots)} slots{parts}"
