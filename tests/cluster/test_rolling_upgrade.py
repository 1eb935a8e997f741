"""A cluster of the previous release is upgraded, one process after the other, while clients use it."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from mq9.cli.cluster_session import ClusterSession
from mq9.cli.cluster_status import ClusterStatus
from mq9.features import FEATURE_LEVEL
from tests.cluster import faults
from tests.cluster.load import Load
from tests.cluster.processes import Cluster
from tests.cluster.replicas import wait_until_equal
from tests.meta.cluster import until
from tests.support.server import ROOT

pytestmark = pytest.mark.anyio

# The commit of the previous release and its feature level: change both after each release.
PREVIOUS: Final = "fc89770d"
PREVIOUS_LEVEL: Final = 6
PACKAGES: Final = ("mq9", "broker_node", "meta_service")
INVALIDATE: Final = """
import sys
from pathlib import Path
from broker_node.cluster.replication import shard_logs
from broker_node.storage.interface import Batch
from broker_node.storage.lmdb_store import LmdbStore
store, batch = LmdbStore(Path(sys.argv[1])), Batch()
log_class = getattr(shard_logs, "ShardLog", None) or shard_logs.SlotLog  # its name in the previous release
for shard in shard_logs.stored_shards(store):
    log_class(store, shard).restart(batch, 0, needs_snapshot=True)
store.commit(batch)
store.close()
"""


@pytest.fixture(scope="session")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return release(PREVIOUS, tmp_path_factory.mktemp("previous"))


def release(commit: str, directory: Path) -> Path:
    """Fill a directory with the code of an earlier release."""
    git = ["git", "-C", str(ROOT)]
    if subprocess.run(
        [*git, "cat-file", "-e", commit], capture_output=True, check=False
    ).returncode:
        pytest.skip(f"this copy of the repository does not contain the release {commit}")
    archive = subprocess.run([*git, "archive", commit, *PACKAGES], capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    # Otherwise an editable installation provides the compiled module of this release, whose functions have other results.
    (directory / "mq9" / "_loops.py").write_text("raise ImportError")
    return directory


class MixedCluster(Cluster):
    """A cluster whose processes run the previous release until they are upgraded."""

    def __init__(self, directory: Path, previous: Path) -> None:
        self.upgraded: set[str] = set()
        # `python -m` imports packages from the working directory first.
        self._in_previous = ["sh", "-c", 'cd "$0" && exec "$@"', str(previous)]
        super().__init__(directory, wrap=self._release_of, dedup_window_s=86_400)

    def _release_of(self, name: str) -> list[str]:
        return [] if name in self.upgraded else self._in_previous

    async def upgrade(self, name: str) -> None:
        """Stop a process, and start the current release with the same data and the same ports."""
        process = self.process(name)
        process.signal(signal.SIGTERM)
        code = await asyncio.to_thread(process.wait)
        assert code == 0, f"{name} exited {code}\n{self.log()}"
        self.upgraded.add(name)
        if name in self.brokers:
            self.brokers[name].command = self.command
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


@pytest.mark.slow
async def test_upgrade_under_load_loses_nothing(tmp_path: Path, previous: Path) -> None:
    """The meta nodes first, then the brokers, as docs/run/upgrading.md says."""
    async with MixedCluster(tmp_path, previous) as cluster:
        load = Load(cluster)
        await load.begin()
        try:
            for name in (*cluster.metas.names, *cluster.names):
                await load.acknowledged(faults.SENDS)
                assert await cluster.feature_level() == PREVIOUS_LEVEL
                await cluster.upgrade(name)
                await cluster.settled()
            await load.acknowledged(faults.SENDS)
            await load.finish()
        finally:
            await load.disconnect()
        (await load.check("rolling upgrade")).check()
        await wait_until_equal(cluster)
        assert await cluster.feature_level() == FEATURE_LEVEL


@pytest.mark.long
@pytest.mark.parametrize(("commit", "level"), [(PREVIOUS, PREVIOUS_LEVEL), ("b1f81583", 3)])
async def test_upgrade_ends_by_itself_if_the_brokers_come_first(
    tmp_path: Path, commit: str, level: int
) -> None:
    """Kubernetes replaces both kinds at the same time."""
    (tmp_path / "old").mkdir()
    async with MixedCluster(tmp_path, release(commit, tmp_path / "old")) as cluster:
        *first, last = cluster.metas.names
        for name in (*cluster.names, *first):
            await cluster.upgrade(name)
            await cluster.settled()
        assert await cluster.feature_level() == level
        assert (
            (await cluster.status()).upgrade
            == f"feature level {FEATURE_LEVEL} waits until meta nodes {last} run the new release"
        )
        incarnations = {each.id: each.incarnation for each in (await cluster.view()).brokers}
        await cluster.upgrade(last)

        async def has_ended() -> bool:
            return await cluster.feature_level() == FEATURE_LEVEL

        await until("the new feature level", has_ended)
        assert (await cluster.status()).upgrade == ""
        assert {
            each.id: each.incarnation for each in (await cluster.view()).brokers
        } == incarnations


@pytest.mark.slow
async def test_both_releases_copy_shards_to_each_other(tmp_path: Path, previous: Path) -> None:
    """Each broker whose data is incomplete gets its snapshots from the other release."""
    async with MixedCluster(tmp_path, previous) as cluster:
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
