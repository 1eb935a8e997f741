"""Raises the replication of a small cluster as it gets more brokers (--raise-replication).

The replication factor rises first, and the controller copies the slots. `min_in_sync` follows when
every slot has all its replicas in sync, so no write fails because of the change. Neither number
falls while the cluster has data.
"""

import asyncio
import logging
from collections.abc import Container, Sequence
from typing import Final

import anyio

from meta_service.api.data_brokers import planned_places
from meta_service.api.slow_brokers import lagging_replicas
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import View
from meta_service.engine import Engine, NotLeader, OutcomeUnknown
from meta_service.sessions import Sessions
from meta_service.settings import MetaSettings
from meta_service.watch_cache import WatchCache
from mq9.common.base.clock import Clock
from mq9.errors import Mq9Error

log = logging.getLogger(__name__)

INTERVAL_S: Final = 0.5


def next_step(
    view: View,
    settings: MetaSettings,
    unlinked: Container[str] = (),
    slow_brokers: Sequence[meta.SlowBroker] = (),
) -> meta.Configure | None:
    """Return the change of the configuration that is safe now, if there is one.

    The brokers in `unlinked` could not receive the further replicas. A slow broker on standby has
    its replicas, and may never be in sync.
    """
    if not view.is_bootstrapped:
        return None
    config, slots = view.config, view.slots.values()
    replicas, in_sync = settings.replication_factor, settings.min_in_sync
    # A cluster without data may be waiting for more brokers than it will get. It takes the values
    # of the flags, even if they are lower.
    if not any(slot.replicas for slot in slots):
        is_same = (config.replication_factor, config.min_in_sync) == (replicas, in_sync)
        return None if is_same else meta.Configure(replication_factor=replicas, min_in_sync=in_sync)
    running = [broker for broker in view.brokers.values() if broker.state != meta.FENCED]
    brokers = len(planned_places(running, slots, unlinked))
    replicas = max(replicas, min(brokers, settings.replication_factor_max))
    if config.replication_factor < replicas:
        return meta.Configure(replication_factor=replicas) if brokers >= replicas else None
    if config.replication_factor >= settings.replication_factor_max:
        in_sync = max(in_sync, settings.min_in_sync_max)
    if config.min_in_sync >= in_sync:
        return None

    def count_copies(slot: meta.Slot) -> int:
        return len({*slot.replicas, *slot.isr}) - len(lagging_replicas(slot, slow_brokers))

    if all(count_copies(slot) >= config.replication_factor for slot in slots):
        return meta.Configure(min_in_sync=in_sync)
    return None


async def raise_replication(
    engine: Engine, cache: WatchCache, sessions: Sessions, clock: Clock, settings: MetaSettings
) -> None:
    """Propose the steps while this node leads, until cancelled."""
    while True:
        await anyio.sleep(INTERVAL_S)
        if not sessions.is_leader:
            continue
        view, balancer = cache.view, sessions.balancer
        step = next_step(view, settings, balancer.cuts.unlinked(view), balancer.slow_brokers)
        if step is None:
            continue
        try:
            await asyncio.wrap_future(
                engine.propose(pb.MetaCommand(configure=step, now_ms=clock.real_ms()))
            )
        except (NotLeader, OutcomeUnknown, Mq9Error) as failure:
            log.info("the replication is not raised yet: %r", failure)
        else:
            log.info(
                "replication of the cluster: %s",
                ", ".join(f"{field.name} is {value}" for field, value in step.ListFields()),
            )
