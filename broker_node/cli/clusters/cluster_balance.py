"""`mq9 cluster rebalance`: asks the meta service to distribute the leaders, and waits for that."""

import asyncio
import time
from typing import Final

from meta_service.api.client import MetaClient
from meta_service.api.data_brokers import data_brokers
from meta_service.api.placement import places_of
from meta_service.api.shard_plan import follows_plan, plan_shards
from meta_service.api.shards import shard_of
from meta_service.api.summary import balancing_transfers
from meta_service.api.v1 import meta_pb2 as meta

POLL_S: Final = 0.2
# After this time without a change, the leaders of the remaining slots do not hand them over.
STALLED_S: Final = 8.0


async def distribute_leaders(client: MetaClient) -> tuple[int, int]:
    """Rebalance slot leadership, and wait until that is complete or has stalled.

    Returns the number of slots whose leader changed, and the number that are still misplaced.
    """
    before = {slot.slot: slot.primary for slot in (await client.view()).slots}
    await client.admin(meta.AdminRequest(balance=meta.Balance()))
    leaders = before
    changed_s = time.monotonic()
    while True:
        view = await client.view()
        latest = {slot.slot: slot.primary for slot in view.slots}
        if latest != leaders:
            leaders = latest
            changed_s = time.monotonic()
        remaining = misplaced_slots(view)
        has_stalled = time.monotonic() - changed_s > STALLED_S
        if not remaining or has_stalled:
            transferred = sum(leaders[slot] != leader for slot, leader in before.items())
            return transferred, remaining
        await asyncio.sleep(POLL_S)


def misplaced_slots(view: meta.Delta) -> int:
    """How many slots should get another of their in-sync replicas as their leader."""
    if not follows_plan(view.config):
        transfers = balancing_transfers(view.brokers, view.slots)
        return sum(len(shard_of(slot)) for slot, _ in transfers)
    # Only replicas can lead, and an empty broker may never get the share that it is planned.
    counted = data_brokers(view.brokers, view.slots)
    places = places_of(broker for broker in view.brokers if broker.id in counted)
    plan = plan_shards(view.config, places, view.slots)
    return sum(bool(plan.next_leader(slot)) for slot in view.slots)
