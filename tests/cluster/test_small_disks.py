"""Real processes on small file systems: history never fills them, and tasks stop at the floor."""

import asyncio
import os
import shutil
import subprocess
import urllib.request
from contextlib import ExitStack
from functools import partial

import pytest

import mq9
from tests.cli.conftest import Cli
from tests.cluster.load import pause
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.small_disk import mounted_disk

pytestmark = pytest.mark.anyio

MIB = 1 << 20
PAYLOAD = b"x" * 200_000
# Of each queue and caller. A disk of a few dozen MiB is full seconds after its watermark.
INTERVAL_S = 0.25
PATIENCE_S = 120


@pytest.fixture
def mount(tmp_path):
    """mount(name, mebibytes) -> the directory of a new file system."""
    with ExitStack() as stack:
        yield lambda name, size: stack.enter_context(mounted_disk(tmp_path / name, f"{size}m"))


def cluster_on(disks, directory, reserve_bytes, **meta_settings):
    """One machine for each disk, with a broker and a meta node."""
    cluster = Cluster(directory, brokers=0, meta_settings=meta_settings)
    cluster.metas.directory.mkdir(exist_ok=True)
    for number, disk in enumerate(disks):
        cluster.add(f"b{number}", data_dir=str(disk / "broker"), disk_reserve=reserve_bytes)
        (disk / "meta").mkdir()
        cluster.metas.data(f"n{number}").symlink_to(disk / "meta")
    return cluster


def enlarge(disk):
    subprocess.run(["mount", "-o", "remount,size=400m", disk], check=True)


def metrics_of(broker):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{broker.monitor_url}/metrics", timeout=PATIENCE_S) as reply:
        lines = reply.read().decode().splitlines()
    samples = (line.rpartition(" ") for line in lines if not line.startswith("#"))
    return {name: float(value) for name, _, value in samples}


def is_alerting(metrics):
    """The condition of Mq9DiskAlmostFull."""
    reserve = metrics["mq9_disk_reserve_bytes"]
    return (
        metrics["mq9_disk_available_bytes"] < reserve / 2
        or metrics["mq9_disk_free_bytes"] < reserve / 4
    )


async def use_queue(client, box, count):
    """Acknowledge each message at once. A refusal raises an error."""
    await client.mailbox_create(box)

    async def pass_one():
        await client.send(box, PAYLOAD)
        (message,) = await client.fetch(box, group_name="workers", max_wait_s=PATIENCE_S)
        await client.ack(box, "workers", [message.msg_id])

    for _ in range(count):
        await asyncio.gather(pass_one(), pause(INTERVAL_S))


async def use_agent(client, count):
    async def run_one():
        task = await client.submit("writer", "Bees")
        assert len(await task.result(timeout_s=PATIENCE_S)) == len(PAYLOAD)

    for _ in range(count):
        await asyncio.gather(run_one(), pause(INTERVAL_S))


async def write(topic: str, task: mq9.RunningTask) -> str:
    await task.step("draft", lambda: os.urandom(len(PAYLOAD) // 2).hex(), type=str)
    return os.urandom(len(PAYLOAD) // 2).hex()


async def research(topic: str, task: mq9.RunningTask) -> str:
    await task.step("page", lambda: os.urandom(400_000), type=bytes)
    await task.wait_for("approved", timeout_s=86400)
    return topic


async def approve(task):
    try:
        return await task.signal("approved")
    except mq9.CapacityError:
        return False


@pytest.mark.slow
async def test_queues_without_a_backlog_get_no_storage_full(mount, start_server):
    disk = mount("disk", 60)
    server = start_server(data_dir=str(disk / "data"), disk_reserve=20 * MIB, monitor_port=0)
    async with await mq9.connect(server.url) as client:
        await asyncio.gather(*(use_queue(client, f"jobs{number}", 44) for number in range(6)))
    assert not is_alerting(metrics_of(server))
    assert "the disk is full" not in server.log
    assert "a disk needs room: deleted" in server.log


@pytest.mark.slow
async def test_check_warns_of_a_disk_that_is_almost_full(mount, start_server):
    disk = mount("disk", 60)
    server = start_server(data_dir=str(disk / "data"), disk_reserve=20 * MIB, monitor_port=0)
    check = partial(
        asyncio.to_thread, Cli(None), "check", "server", "--monitor", server.monitor_url
    )
    assert (await check()).code == 0
    (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - 24 * MIB))

    async def has_noticed():
        return is_alerting(metrics_of(server))

    await until("the broker to see the filler", has_noticed, PATIENCE_S)
    found = await check()
    assert (found.code, "the disk is almost full" in found.out) == (1, True)


@pytest.mark.slow
async def test_leaders_make_space_for_the_smallest_disk(mount, tmp_path):
    """The other disks are far from their watermarks, and their brokers lead most mailboxes."""
    disks = [mount(f"disk{number}", size) for number, size in enumerate((70, 500, 500))]
    async with cluster_on(disks, tmp_path, 20 * MIB) as cluster:
        async with await mq9.connect(cluster.brokers["b1"].url) as client:
            await asyncio.gather(*(use_queue(client, f"jobs{number}", 50) for number in range(6)))
        small = cluster.brokers["b0"]
        assert not is_alerting(metrics_of(small))
        assert "the disk is full" not in small.log
        await cluster.settled()


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_accepted_tasks_stop_at_the_floor_and_continue_later(mount, tmp_path, caplog):
    reserve = 40 * MIB
    disks = [mount(f"disk{number}", 80) for number in range(3)]
    cluster = cluster_on(disks, tmp_path, reserve, disk_reserve=reserve)

    async def has_waited_for_space():
        return "The overdraft for accepted tasks is used up" in caplog.text

    async with cluster, await mq9.connect(cluster.brokers["b0"].url) as client:
        await client.mailbox_create("notes")
        note_id = await client.send("notes", b"old")
        async with client.agent("researcher") as agent:
            tasks = [await client.submit("researcher", "Bees") for _ in range(100)]
            async with agent.work(research, concurrency=8):
                await until("a step to be refused", has_waited_for_space, PATIENCE_S)

                # At the floor, everything starts again, and clients read and delete.
                everything = (*cluster.metas.names, *cluster.names)
                cluster.kill(*everything)
                await asyncio.to_thread(cluster.start)
                await cluster.settled()
                assert [each.payload for each in await client.query("notes")] == [b"old"]
                await client.delete("notes", note_id)
                assert min(shutil.disk_usage(disk).free for disk in disks) > reserve // 4
                assert all(is_alerting(metrics_of(broker)) for broker in cluster.running)

                for disk in disks:
                    enlarge(disk)
                for task in tasks:
                    await until("room for a signal", partial(approve, task), PATIENCE_S)
                results = [await task.result(timeout_s=PATIENCE_S) for task in tasks]
                assert results == ["Bees"] * len(tasks)


@pytest.mark.long
@pytest.mark.timeout(1800)
async def test_cluster_takes_twenty_times_the_size_of_its_disks(mount, tmp_path):
    """Half of the bytes are messages, and half are the steps and results of tasks."""
    size_mib, reserve, queues, callers = 100, 20 * MIB, 6, 3
    rounds = 20 * size_mib * MIB // (len(PAYLOAD) * (queues + 2 * callers)) + 1
    disks = [mount(f"disk{number}", size_mib) for number in range(3)]
    samples = []

    async def watch(cluster):
        while True:
            samples.extend([await asyncio.to_thread(metrics_of, each) for each in cluster.running])
            await pause(1)

    async with (
        cluster_on(disks, tmp_path, reserve) as cluster,
        await mq9.connect(cluster.brokers["b0"].url) as client,
        client.agent("writer") as agent,
        agent.work(write, concurrency=callers),
    ):
        watcher = asyncio.create_task(watch(cluster))
        await asyncio.gather(
            *(use_queue(client, f"jobs{number}", rounds) for number in range(queues)),
            *(use_agent(client, rounds) for _ in range(callers)),
        )
        assert not watcher.done()
        watcher.cancel()
        await asyncio.wait([watcher])
        logs = "".join(broker.log for broker in cluster.running)

    least_free = min(each["mq9_disk_free_bytes"] for each in samples)
    least_available = min(each["mq9_disk_available_bytes"] for each in samples)
    print(  # noqa: T201  # the figures, for `pytest -s`
        f"{rounds * queues} messages and {rounds * callers} tasks; in {len(samples)} samples, at "
        f"least {least_free / MIB:.1f} MiB free and {least_available / MIB:.1f} MiB available"
    )
    assert not any(map(is_alerting, samples))
    assert "the disk is full" not in logs
