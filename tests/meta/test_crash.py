"""Killed and paused nodes and empty disks under load: no acknowledged write is lost, and the service
continues."""

import asyncio
import os
import shutil
import time
from pathlib import Path

import pytest

from tests.meta.cluster import STORE, Load, MetaCluster, bootstrapped, judge, until
from tests.meta.faults import copy_of, put_back

pytestmark = pytest.mark.anyio


async def kill_all(directory: Path, rounds: int, writes: int) -> None:
    async with MetaCluster(directory, **STORE) as cluster:
        await bootstrapped(cluster)
        async with Load(cluster) as load:
            for _ in range(rounds):
                await load.acknowledged(writes)
                cluster.kill()
                cluster.start()
            await load.acknowledged(10)
        judge(await load.check())


@pytest.mark.slow
async def test_killing_all_nodes_loses_no_acknowledged_write(tmp_path: Path) -> None:
    """The journal is shortened every 2,000 entries, so some nodes are killed while they do that."""
    await kill_all(tmp_path, rounds=3, writes=800)


@pytest.mark.long
@pytest.mark.timeout(3600)
async def test_killing_all_nodes_often_loses_no_acknowledged_write(tmp_path: Path) -> None:
    await kill_all(tmp_path, rounds=40, writes=2500)


async def kill_leaders(directory: Path, rounds: int) -> list[float]:
    """Kill the leader while another node is behind. The result is the time from each kill to the next
    acknowledged write. It includes the wait of the late node if that has not heard the leader."""
    gaps: list[float] = []
    async with MetaCluster(directory, **STORE, peer_wait_s=1) as cluster:
        await bootstrapped(cluster)
        async with Load(cluster) as load:
            for _ in range(rounds):
                leader = await cluster.leader()
                behind = next(name for name in cluster.names if name != leader)
                cluster.kill(behind)
                await load.acknowledged(700)
                cluster.start(behind)  # it is 700 entries behind
                killed_s = time.monotonic()
                cluster.kill(leader)
                await load.acknowledged(20)
                gaps.append(load.silence_after(killed_s))
                cluster.start(leader)
                await load.acknowledged(20)
        judge(await load.check())
    return gaps


@pytest.mark.slow
async def test_killing_a_leader_with_a_late_follower_loses_nothing(tmp_path: Path) -> None:
    await kill_leaders(tmp_path, rounds=2)


@pytest.mark.long
@pytest.mark.timeout(3600)
async def test_killing_many_leaders_loses_nothing(tmp_path: Path) -> None:
    gaps = sorted(await kill_leaders(tmp_path, rounds=20))
    print(  # noqa: T201
        f"kill of the leader to the next write: median {gaps[len(gaps) // 2]:.3f} s, max {gaps[-1]:.3f} s"
    )


@pytest.mark.long
@pytest.mark.timeout(3600)
async def test_time_without_writes_after_a_killed_leader(tmp_path: Path) -> None:
    """Print the times from kill -9 of the leader to the next acknowledged write of sixteen writers."""
    gaps: list[float] = []
    async with MetaCluster(tmp_path, **STORE) as cluster:
        await bootstrapped(cluster)
        async with Load(cluster) as load:
            for _ in range(20):
                leader = await cluster.leader()
                await load.acknowledged(50)
                killed_s = time.monotonic()
                cluster.kill(leader)
                await load.acknowledged(20)
                gaps.append(load.silence_after(killed_s))
                cluster.start(leader)
        judge(await load.check())
    gaps.sort()
    print(f"kill of the leader to the next write: median {gaps[10]:.3f} s, max {gaps[-1]:.3f} s")  # noqa: T201


@pytest.mark.slow
async def test_a_full_disk_stops_only_its_node(tmp_path: Path, small_disk: Path) -> None:
    """The original PySyncObj dies of SIGBUS and loses the data in the page cache."""
    async with MetaCluster(tmp_path, **{**STORE, "log_entries_max": 1_000_000}) as cluster:
        await bootstrapped(cluster)
        async with Load(cluster) as load:
            code = await asyncio.to_thread(cluster.processes[small_disk.name].wait, 60.0)
            await load.acknowledged(100)
        assert code == 1
        assert "this meta node stops: storage failed" in cluster.processes[small_disk.name].log
        judge(await load.check())


@pytest.mark.slow
async def test_a_stopping_leader_hands_over(tmp_path: Path) -> None:
    async with MetaCluster(tmp_path, **STORE) as cluster:
        await bootstrapped(cluster)
        async with Load(cluster) as load:
            await load.acknowledged(100)
            leader = await cluster.leader()
            assert cluster.processes[leader].stop() == 0
            await load.acknowledged(100)
            cluster.start(leader)
        judge(await load.check())


@pytest.mark.slow
async def test_a_node_with_an_empty_disk_becomes_a_member(tmp_path: Path) -> None:
    async with MetaCluster(tmp_path, **STORE) as cluster:
        await bootstrapped(cluster)
        async with Load(cluster) as load:
            # the journal has fewer entries, so the empty node needs a snapshot
            await load.acknowledged(3000)
            wiped = next(name for name in cluster.names if name != "n0")
            cluster.kill(wiped)
            shutil.rmtree(cluster.data(wiped))
            cluster.start(wiped)
            await until(f"{wiped} to be a member again", lambda: _is_member(cluster, wiped))
            await load.acknowledged(100)
            others = [name for name in cluster.names if name != wiped]
            cluster.kill(others[0])  # from now on, every commit needs the new member
            await load.acknowledged(100)
            cluster.start(others[0])
        judge(await load.check())
        assert "installing the snapshot" in cluster.log()


@pytest.mark.slow
async def test_an_old_copy_and_a_corrupt_file_lose_no_write(tmp_path: Path) -> None:
    """Only n1 has the last writes, and it returns last. Later its data file is cut short."""
    async with MetaCluster(tmp_path, **STORE, peer_wait_s=600) as cluster:
        await bootstrapped(cluster)
        cluster.kill("n0")
        old = copy_of(cluster.data("n0"))
        cluster.start("n0")
        await cluster.leader()
        cluster.kill("n2")
        async with Load(cluster, writers=4) as load:
            await load.acknowledged(100)
        cluster.kill("n0", "n1")
        put_back(cluster.data("n0"), old)
        cluster.start("n0", "n2")
        with pytest.raises(AssertionError, match="no result"):
            await until("an election without n1", lambda: _is_member(cluster, "n0"), deadline_s=2)
        cluster.start("n1")
        judge(await load.check())

        cluster.kill()
        os.truncate(cluster.data("n1") / "data.mdb", 12_288)
        cluster.start()
        await until("n1 to be a member again", lambda: _is_member(cluster, "n1"))
        await cluster.leader()
        cluster.kill("n0")  # from now on, every read needs the repaired node
        judge(await load.check())
        assert "damaged data" in cluster.processes["n1"].log
        assert [path.stat().st_size for path in cluster.data("n1").glob("damaged/*/data.mdb")] == [
            12_288
        ]


@pytest.mark.slow
async def test_the_only_node_reports_a_file_that_is_cut_short(tmp_path: Path) -> None:
    async with MetaCluster(tmp_path, size=1, **STORE) as cluster:
        await bootstrapped(cluster)
        cluster.kill()
        os.truncate(cluster.data("n0") / "data.mdb", 12_288)
        assert await asyncio.to_thread(cluster.spawn("n0").wait, 60.0) == 1
        assert "damaged data" in cluster.log()
        assert "restore a backup" in cluster.log()


async def _is_member(cluster: MetaCluster, name: str) -> bool:
    status = await cluster.status(name)
    return status is not None and status.role in {"follower", "leader"}


@pytest.mark.slow
async def test_two_empty_disks_never_form_a_new_cluster(tmp_path: Path) -> None:
    """Two of three nodes have lost their data. They are a majority, but must not agree on an empty state."""
    async with MetaCluster(tmp_path, **STORE) as cluster:
        view = await bootstrapped(cluster)
        cluster.kill()
        for name in ("n1", "n2"):
            shutil.rmtree(cluster.data(name))
        cluster.start()

        async def joining() -> bool:
            statuses = [await cluster.status(name) for name in ("n1", "n2")]
            return all(
                status is not None and status.role == "joining" and status.connected
                for status in statuses
            )

        await until("the empty nodes to join", joining)
        for name in cluster.names:
            status = await cluster.status(name)
            assert status is not None
            assert status.role != "leader"
            assert status.cluster_id in {b"", view.config.cluster_id}
