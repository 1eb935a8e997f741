"""Changes the leader of a shard for `mq9 cluster transfer`.

The present leader is asked to hand the shard over, so that leases continue and no request fails.
If it cannot, the meta service imposes the change (docs/design/cluster.md#hand-over).
"""

from typing import Final

import anyio

from broker_node.cli.clusters.cluster_session import Operation, change_slot, read_slot, slot_version
from meta_service.api.client import MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import TRANSFER_HAND_OVER_S

_POLL_S: Final = 0.1


async def transfer_shard(client: MetaClient, slot: meta.Slot, node: str) -> meta.Slot:
    """Make `node` the leader of the shard of this slot, and return the changed slot.

    Raises INVALID_REQUEST or UNAVAILABLE if the meta service rejects the change.
    """
    deadline_s = anyio.current_time() + TRANSFER_HAND_OVER_S

    def transfer_for(latest: meta.Slot) -> Operation | None:
        # The hand-over may have ended just before this request. In contrast, a transfer to the
        # broker that led from the start is sent, so that the operator sees the refusal.
        has_arrived = latest.primary == node and slot.primary != node
        if has_arrived:
            return None
        is_in_time = anyio.current_time() < deadline_s
        return {"transfer": {**slot_version(latest), "to": node}, "prefers_hand_over": is_in_time}

    while True:
        latest = await change_slot(client, slot.slot, transfer_for)
        if latest.primary != node:
            latest = await _await_next_epoch(client, latest, deadline_s)
        # The next epoch can also come from a split, or from an earlier plan for another leader.
        if latest.primary == node:
            return latest


async def _await_next_epoch(client: MetaClient, slot: meta.Slot, deadline_s: float) -> meta.Slot:
    """Return the slot when its epoch has changed, or as it is at the deadline."""
    latest = slot
    while latest.epoch == slot.epoch and anyio.current_time() < deadline_s:
        await anyio.sleep(_POLL_S)
        latest = await read_slot(client, slot.slot)
    return latest
