"""A command for one slot succeeds although a replica changes that slot at the same time."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from broker_node.cli.clusters.cluster_session import change_slot, read_slot, slot_version
from broker_node.cli.clusters.cluster_transfer import transfer_shard
from meta_service.api.client import MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from mq9.errors import Mq9Error
from tests.meta.cluster import DEADLINE_S, STORE, MetaCluster, bootstrapped

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


class OvertakenClient(MetaClient):
    """The leader of slot 0 reports its in-sync set just before each of the next operations."""

    reports = 0
    operations = 0

    async def admin(self, request: meta.AdminRequest) -> meta.AdminReply:
        self.operations += 1
        if self.operations <= self.reports:
            await self._report()
        return await super().admin(request)

    async def _report(self) -> None:
        view = await self.view()
        slot = view.slots[0]
        incarnations = {each.id: each.incarnation for each in view.brokers}
        change = meta.IsrChange(
            **slot_version(slot),
            isr=slot.isr,
            incarnations=[incarnations[name] for name in slot.isr],
        )
        await self.alter_isr(
            meta.AlterIsrRequest(
                node=slot.primary, incarnation=incarnations[slot.primary], changes=[change]
            )
        )


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[OvertakenClient]:
    settings = {**STORE, "replication_factor": 3, "min_in_sync": 2}
    async with MetaCluster(tmp_path, size=1, **settings) as cluster:
        await bootstrapped(cluster, brokers=3)
        async with OvertakenClient(cluster.addresses, deadline_s=DEADLINE_S) as client:
            yield client


async def test_overtaken_change_is_applied_once(client: OvertakenClient) -> None:
    slot = await read_slot(client, 0)
    follower = next(name for name in slot.isr if name != slot.primary)
    client.reports = 2
    changed = await transfer_shard(client, slot, follower)
    assert (changed.primary, changed.epoch, client.operations) == (follower, slot.epoch + 1, 3)


@pytest.mark.parametrize(
    ("reports", "operations", "reason"),
    [(1, 2, "in-sync members that are serving"), (100, 10, "changed at the same time")],
)
async def test_refusal_or_endless_changes_end_the_attempts(
    client: OvertakenClient, reports: int, operations: int, reason: str
) -> None:
    client.reports = reports
    with pytest.raises(Mq9Error, match=reason):
        await change_slot(
            client, 0, lambda slot: {"unclean_elect": {**slot_version(slot), "to": "b1"}}
        )
    assert client.operations == operations
