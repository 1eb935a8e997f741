"""Leaders are distributed while clients work: no request fails, and no message is repeated or lost."""

from collections import Counter
from pathlib import Path

import pytest

from meta_service.api.v1 import meta_pb2 as meta
from tests.chaos.actors import Consumer
from tests.cluster.load import Load
from tests.cluster.processes import SLOTS, Cluster
from tests.meta.cluster import until

pytestmark = pytest.mark.anyio

SENDS = 400


async def led(cluster: Cluster) -> Counter[str]:
    return Counter(slot.primary for slot in (await cluster.view()).slots)


async def lead_everything(cluster: Cluster, name: str) -> None:
    """Make one broker the leader of all slots, as after a failure."""
    async with cluster.client() as client:

        async def is_done() -> bool:
            for slot in (await client.view()).slots:
                if slot.primary != name:
                    change = meta.TransferPrimary(
                        slot=slot.slot, epoch=slot.epoch, ver=slot.ver, to=name
                    )
                    await client.admin(meta.AdminRequest(transfer=change))
            return await led(cluster) == {name: SLOTS}

        await until(f"{name} to lead all slots", is_done)


@pytest.mark.slow
async def test_clients_do_not_notice_that_leaders_are_distributed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1) as cluster:
        await lead_everything(cluster, "b0")
        await cluster.settled()
        load = Load(cluster, agents=False)
        await load.begin()
        try:
            await load.acknowledged(SENDS)
            async with cluster.client() as client:
                await client.admin(meta.AdminRequest(balance=meta.Balance()))

            async def is_balanced() -> bool:
                return max((await led(cluster)).values()) <= SLOTS // 3 + 1

            await until("every broker to lead its share", is_balanced, 60)
            await load.acknowledged(SENDS)
            assert not load.history.rejections, dict(load.history.rejections)
            repeated = [
                each
                for actor in load.actors
                if isinstance(actor, Consumer)
                for each in actor.redelivered
            ]
            assert not repeated, repeated
            await load.finish()
        finally:
            await load.disconnect()
        (await load.check("hand-overs")).check()
