"""Decides whether the parts for `mq9 restore --merge` are one backup, and whether it is complete.

It is complete if it contains everything that was acknowledged. The meta service's part shows this.
It names the *holders* of each slot, which have every committed entry, and can have a *mark* for
each shard: a position that its log has reached.

Raft entries that the meta node has not applied count too. A missing or corrupt part is fatal only
if no other has its data.
"""

from collections.abc import Iterator, Mapping, Sequence

from broker_node.restoration.slot_copies import NO_COPY, BrokerDisk, Copy
from broker_node.storage.backup import STOPPED, Manifest
from meta_service.api.shards import origin_of, shard_of, shards_in
from meta_service.change import View, holders
from meta_service.elections import order
from mq9.errors import error


def check_moments(
    manifests: Mapping[str, Manifest], brokers: Sequence[BrokerDisk], view: View | None
) -> tuple[Manifest, bool]:
    """Return one manifest for all parts, and whether they are of one moment.

    Raises INVALID_REQUEST if they are of several backups.
    """
    clusters = {broker.cluster_id for broker in brokers if broker.cluster_id}
    if view:
        clusters.add(view.config.cluster_id)
    moments = {manifest.moment for manifest in manifests.values()}
    # A part that was copied alone, or by an earlier release, has no id of a moment.
    moment_ids = moments - {None, "", STOPPED}
    if len(clusters) > 1 or len(moment_ids) > 1:
        raise error(
            "INVALID_REQUEST",
            reason=f"these are parts of several backups; keep those of one: {', '.join(manifests)}",
        )
    is_one_moment = len(moments) == 1 and all(moments)  # STOPPED counts as a moment here.
    files = {
        f"{url}/{name}": file
        for url, manifest in manifests.items()
        for name, file in manifest.files.items()
    }
    oldest = min(manifests.values(), key=lambda manifest: manifest.created)
    merged = Manifest(oldest.version, oldest.release, oldest.created, files, oldest.moment)
    return merged, is_one_moment


def find_losses(
    view: View | None,
    brokers: Sequence[BrokerDisk],
    newest: Mapping[int, Copy],
    *,
    is_one_moment: bool,
) -> str:
    """What the parts may lack; empty if nothing.

    A slot needs the copy of a holder, because only holders have every committed entry. Its newest
    copy must also reach the mark, but a meta node that was copied later has later marks.
    """
    if view is None:
        return "the backup lacks the meta service, which knows whether all brokers are there"
    by_id = {broker.disk_id: broker for broker in brokers}
    present = {
        name: by_id[broker.disk_id]
        for name, broker in view.brokers.items()
        if broker.disk_id in by_id
    }
    behind = set(_behind(view, newest) if is_one_moment else ())
    lost = 0
    missing: set[str] = set()
    for number, slot in view.slots.items():
        has_holder = any(
            name in present and number not in present[name].incomplete for name in holders(slot)
        )
        is_complete = has_holder and not slot.lost_disk and number not in behind
        if slot.replicas and not is_complete:
            lost += 1
            missing.update(name for name in holders(slot) if name not in present)
    if not lost:
        return ""
    parts = f"; it lacks an intact part of {', '.join(sorted(missing))}" if missing else ""
    return f"the backup has no complete copy of {lost} of {len(view.slots)} slots{parts}"


def _behind(view: View, newest: Mapping[int, Copy]) -> Iterator[int]:
    """The slots whose copy does not reach the mark of their shard."""
    for first in shards_in(view.slots.values()):
        if first.slot not in view.marks:
            continue
        mark = order(view.marks[first.slot])
        copies = {slot: newest.get(slot, NO_COPY) for slot in shard_of(first)}
        origin = origin_of((copy.shard, *copy.position) for copy in dict.fromkeys(copies.values()))
        # Directly after a split or a merge, the brokers have all rows, but still the old logs.
        has_just_changed = origin == first.origin and mark <= (first.origin_epoch, 0)
        if not has_just_changed:
            yield from (slot for slot, copy in copies.items() if copy.position < mark)
