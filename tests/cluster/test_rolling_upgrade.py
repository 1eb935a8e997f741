"""A cluster of the previous release is upgraded, one process after the other, while clients use it."""

import asyncio
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from broker_node.cli.clusters.cluster_session import ClusterSession
from broker_node.cli.clusters.cluster_status import ClusterStatus
from mq9.common.config.features import FEATURE_LEVEL
from tests.cluster import faults
from tests.cluster.load import Load
from tests.cluster.mixed_shops import MixedShops
from tests.cluster.processes import Cluster
from tests.cluster.replicas import wait_until_equal
from tests.meta.cluster import until
from tests.support.releases import PREVIOUS, packages_of, running_in

pytestmark = pytest.mark.anyio

INVALIDATE: Final = """
import sys
from pathlib import Path
from broker_node.cluster.replication import shard_logs
from broker_node.storage.interface import Batch
from broker_node.storage.lmdb_store import LmdbStore
store, batch = LmdbStore(Path(sys.argv[1])), Batch()
for shard in shard_logs.stored_shards(store):
    shard_logs.ShardLog(store, shard).restart(batch, 0, needs_snapshot=True)
store.commit(batch)
store.close()
"""


class MixedCluster(Cluster):
    """A cluster whose processes run the previous release until they are upgraded."""

    def __init__(self, directory: Path) -> None:
        self.upgraded: set[str] = set()
        self.old_packages = packages_of(PREVIOUS, directory / "old")
        super().__init__(directory, wrap=self._release_of, dedup_window_s=86_400)

    def _release_of(self, name: str) -> list[str]:
        return [] if name in self.upgraded else running_in(self.old_packages)

    async def upgrade(self, name: str) -> None:
        """Stop a process, and start the current release with the same data and the same ports."""
        await self._terminate(name)
        self.upgraded.add(name)
        await self._start_again(name)

    async def roll_back(self, name: str) -> None:
        """Return a process to the previous release. A broker gets an empty directory."""
        await self._terminate(name)
        self.upgraded.remove(name)
        if name in self.brokers:
            self.wipe(name)
        await self._start_again(name)

    async def _terminate(self, name: str) -> None:
        process = self.process(name)
        process.signal(signal.SIGTERM)
        code = await asyncio.to_thread(process.wait)
        assert code == 0, f"{name} exited {code}\n{self.log()}"

    async def _start_again(self, name: str) -> None:
        if name in self.brokers:
            self.brokers[name].command = [*self._release_of(name), *self.command]
        else:
            del self.metas.processes[name]
        await faults.start(self, name)

    async def invalidate(self, name: str) -> None:
        """Restart a broker with the mark that its data is incomplete. Its own release writes the mark."""
        process = self.process(name)
        process.signal(signal.SIGTERM)
        await asyncio.to_thread(process.wait)
        command = [
            *self._release_of(name),
            sys.executable,
            "-c",
            INVALIDATE,
            str(self.brokers[name].data_dir),
        ]
        await asyncio.to_thread(subprocess.run, command, check=True)
        await faults.start(self, name)

    async def status(self) -> ClusterStatus:
        return await ClusterStatus.read(
            ClusterSession(
                meta=",".join(self.metas.addresses), cluster_token=self.token, timeout=60
            )
        )

    async def feature_level(self) -> int:
        return (await self.view()).config.feature_level

    async def has_new_level(self) -> bool:
        return await self.feature_level() == FEATURE_LEVEL


async def upgrade_under_load(cluster: MixedCluster, names: list[str]) -> None:
    """Upgrade the processes in this order, while orders wait and plain messages flow.

    Old and new workers and callers are active at each stage. So this covers applications that are
    upgraded before the cluster, during its upgrade, and after it.
    """
    urls = [broker.url for broker in cluster.brokers.values()]
    load = Load(cluster)
    await load.begin()
    try:
        async with MixedShops(urls, cluster.old_packages, cluster.directory) as shops:
            await shops.begin_orders()
            for name in names:
                await load.acknowledged(faults.SENDS)
                assert await cluster.feature_level() == PREVIOUS.feature_level
                await cluster.upgrade(name)
                await cluster.settled()
                if name in cluster.brokers or name == names[-1]:
                    await shops.finish_orders()
                    await shops.begin_orders()
            await until("the new feature level", cluster.has_new_level)
            await shops.finish_orders()
            await shops.check()
        await load.acknowledged(faults.SENDS)
        await load.finish()
    finally:
        await load.disconnect()
    (await load.check("rolling upgrade")).check()
    await wait_until_equal(cluster)


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_upgrade_under_load_loses_nothing(tmp_path: Path) -> None:
    """The meta nodes first, then the brokers, as docs/run/upgrading.md says."""
    async with MixedCluster(tmp_path) as cluster:
        names = [*cluster.metas.names, *cluster.names]
        await upgrade_under_load(cluster, names)


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_upgrade_with_the_brokers_first_loses_nothing(tmp_path: Path) -> None:
    async with MixedCluster(tmp_path) as cluster:
        names = [*cluster.names, *cluster.metas.names]
        await upgrade_under_load(cluster, names)


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_rollback_before_the_last_broker_loses_nothing(tmp_path: Path) -> None:
    """First the brokers, then the meta nodes, as docs/run/upgrading.md says."""
    async with MixedCluster(tmp_path) as cluster:
        names = [*cluster.metas.names, *cluster.names[:-1]]
        load = Load(cluster)
        await load.begin()
        try:
            for change, order in ((cluster.upgrade, names), (cluster.roll_back, names[::-1])):
                for name in order:
                    await change(name)
                    await cluster.settled()
                    await load.acknowledged(faults.SENDS)
            await load.finish()
        finally:
            await load.disconnect()
        (await load.check("a rollback")).check()
        await wait_until_equal(cluster)
        assert await cluster.feature_level() == PREVIOUS.feature_level


@pytest.mark.long
async def test_upgrade_ends_by_itself_if_the_brokers_come_first(tmp_path: Path) -> None:
    """Kubernetes replaces both kinds at the same time."""
    async with MixedCluster(tmp_path) as cluster:
        *first, last = cluster.metas.names
        for name in (*cluster.names, *first):
            await cluster.upgrade(name)
            await cluster.settled()
        assert await cluster.feature_level() == PREVIOUS.feature_level
        assert (
            (await cluster.status()).upgrade
            == f"feature level {FEATURE_LEVEL} waits until meta nodes {last} run the new release"
        )
        incarnations = {each.id: each.incarnation for each in (await cluster.view()).brokers}
        await cluster.upgrade(last)
        await until("the new feature level", cluster.has_new_level)
        assert (await cluster.status()).upgrade == ""
        assert {
            each.id: each.incarnation for each in (await cluster.view()).brokers
        } == incarnations


@pytest.mark.slow
async def test_both_releases_copy_shards_to_each_other(tmp_path: Path) -> None:
    """Each broker whose data is incomplete gets its snapshots from the other release."""
    async with MixedCluster(tmp_path) as cluster:
        load = Load(cluster)
        await load.begin()
        try:
            for name in (*cluster.metas.names, "b0"):
                await cluster.upgrade(name)
            for incomplete, upgraded in (("b0", "b1"), ("b2", "b2")):
                await cluster.settled()
                await load.acknowledged(faults.SENDS)
                await cluster.invalidate(incomplete)
                await cluster.settled()
                await cluster.upgrade(upgraded)
            await load.finish()
        finally:
            await load.disconnect()
        (await load.check("snapshots between releases")).check()
        await wait_until_equal(cluster)
        assert [
            f"to {name}, which is too far behind" in cluster.log() for name in ("b0", "b2")
        ] == [True, True]
