"""Real brokers: a group with very many leases delays a split, the status says so, and then the split happens."""

import asyncio
import json
from pathlib import Path

import pytest

import mq9
from broker_node.mailbox.reading.hand_over import SHARD_DELIVERIES_MAX
from broker_node.storage.layout import slot_of
from meta_service.api.shards import shard_of
from tests.cluster.processes import Cluster, cluster_command
from tests.meta.cluster import until

pytestmark = [pytest.mark.slow, pytest.mark.anyio, pytest.mark.timeout(600)]

SLOTS, PAGE = 48, 1000
LEASES = SHARD_DELIVERIES_MAX + PAGE
BOX = next(
    name
    for name in (f"jobs{number}" for number in range(1000))
    if slot_of(name.encode(), SLOTS) == 0
)


async def test_many_leases_do_not_block_a_split(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1, meta_settings={"slots": SLOTS}) as cluster:
        await cluster.settled()
        assert "from 0.1" in (await cluster_command(cluster, "copy-rate", "0.001")).stderr
        assert (
            await cluster_command(cluster, "copy-rate", "50")
        ).stdout == "each broker copies at most 50.0 MiB per second\n"
        async with mq9.connect([broker.url for broker in cluster.running], timeout_s=120) as client:
            await client.mailbox_create(BOX)
            leased = []
            while len(leased) < LEASES:
                await asyncio.gather(*(client.send(BOX, "work") for _ in range(PAGE)))
                leased += await client.fetch(
                    BOX,
                    group_name="g",
                    deliver="earliest",
                    num_msgs=PAGE,
                    ack_wait_s=3600,
                    hold=True,
                )
            width = len(shard_of((await cluster.view()).slots[0]))
            cluster.add("b3")
            await asyncio.to_thread(cluster.start, "b3")

            async def names_the_leases() -> bool:
                jobs = json.loads((await cluster_command(cluster, "status", "--json")).stdout)[
                    "jobs"
                ]
                return ("split", "clients hold very many leases") in {
                    (job["kind"], job["reason"]) for job in jobs
                }

            async def is_split() -> bool:
                return len(shard_of((await cluster.view()).slots[0])) < width

            await until("the status to name the leases", names_the_leases, 120)
            await until("the split", is_split, 180)
            assert await client.fetch(BOX, group_name="g", max_wait_s=0, hold=True) == []
            await client.ack(BOX, "g", leased[0].msg_id)
            await client.mailbox_remove(BOX)
