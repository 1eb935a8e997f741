"""A sick broker costs seconds, and nobody is demoted who is not sick. All times are simulated."""

import asyncio
import math
from statistics import median

import pytest

from tests.cluster.consistency.recorder import Call
from tests.cluster.whole.cluster import Cluster
from tests.cluster.whole.runner import simulated

pytestmark = pytest.mark.slow

FSYNC_S = 0.004  # as on a cloud volume, so commits run on a thread
NAMES = ("b1", "b2", "b3")


class Traffic:
    """Sends to one mailbox of each broker through b2, and keeps when and how fast it is confirmed."""

    def __init__(self, cluster: Cluster, boxes: list[str], interval_s: float) -> None:
        self._cluster = cluster
        self.boxes = boxes
        self._confirmed: dict[str, list[tuple[float, float]]] = {box: [] for box in boxes}
        self._sends: set[asyncio.Task] = set()
        self.task = asyncio.create_task(self._run(interval_s))

    async def _run(self, interval_s: float) -> None:
        while True:
            self._sends = {each for each in self._sends if not each.done()}
            self._sends |= {asyncio.create_task(self._send(box)) for box in self.boxes}
            await self._cluster.pause(interval_s)

    async def _send(self, box: str) -> None:
        if (latency_s := await self._cluster.send(box, "b2", timeout_s=10)) is not None:
            self._confirmed[box].append((self._cluster.now_s, latency_s))

    async def longest_gap_s(self, seconds: float) -> float:
        """The longest time without a confirmation for one mailbox, from now on."""
        began_s = self._cluster.now_s
        await self._cluster.pause(seconds)
        gaps = []
        for confirmed in self._confirmed.values():
            times = [began_s, *(at_s for at_s, _ in confirmed if at_s > began_s), began_s + seconds]
            gaps += map(float.__sub__, times[1:], times)
        return max(gaps)

    async def median_s(self, seconds: float = 3) -> float:
        """The median latency of the slowest mailbox, from now on."""
        began_s = self._cluster.now_s
        await self._cluster.pause(seconds)
        return max(
            median(latency_s for at_s, latency_s in confirmed if at_s > began_s)
            for confirmed in self._confirmed.values()
        )


async def started(cluster: Cluster, *, interval_s: float = 0.5, **options) -> Traffic:
    await cluster.start(**{"fsync_s": FSYNC_S, "commit": "thread"} | options)
    boxes = [await cluster.mailbox_at(name) for name in NAMES]
    await cluster.pause(2)
    return Traffic(cluster, boxes, interval_s)


def is_left_out(cluster: Cluster, name: str = "b1") -> bool:
    return all(name not in slot.isr for slot in cluster.slots())


def leads(cluster: Cluster, name: str = "b1") -> bool:
    return any(slot.primary == name for slot in cluster.slots())


def versions(cluster: Cluster) -> list[int]:
    """They change with each leader and each in-sync set."""
    return [slot.ver for slot in cluster.slots()]


def slow_brokers(cluster: Cluster) -> list[str]:
    return cluster.brokers["b2"].node.stats()["slow_brokers"]


async def freeze_often(cluster: Cluster, names=("b1",), frozen_s=3.0, period_s=10.0) -> None:
    while True:
        await asyncio.gather(*(cluster.freeze(name, frozen_s) for name in names))
        await cluster.pause(period_s - frozen_s)


async def memory_mailbox(cluster: Cluster) -> str:
    box = next(each for each in map("m{}".format, range(99)) if cluster.slot(each).primary == "b1")
    await cluster.request("b1", Call("MAILBOX.CREATE", {"name": box, "storage": "memory"}))
    await cluster.pause(2)
    return box


async def put_on_standby(cluster: Cluster) -> None:
    cluster["b1"].disk.fsync_s = 0.3
    await cluster.until(lambda: is_left_out(cluster))
    await cluster.pause(2)


# --- A sick broker ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("commit", "fsync_s"), [("thread", math.inf), ("inline", math.inf), ("thread", 5)]
)
@simulated
async def test_hung_disk_costs_seconds(cluster: Cluster, commit: str, fsync_s: float) -> None:
    traffic = await started(cluster, commit=commit)
    cluster["b1"].disk.fsync_s = fsync_s
    assert await traffic.longest_gap_s(20) < 6
    assert is_left_out(cluster)
    if commit == "thread":  # Otherwise the whole process waits.
        assert "the disk of b1 hangs" in cluster.health("b1")
        assert any("the disk of b1 hangs" in line for line in cluster.log_of("b1"))
    cluster["b1"].disk.fsync_s = FSYNC_S
    await cluster.until(cluster.is_whole)


@pytest.mark.parametrize("fault", ["disk", "distance"])
@simulated
async def test_slow_broker_stays_ready_and_returns(cluster: Cluster, fault: str) -> None:
    def set_fault(*, is_on: bool) -> None:
        if fault == "disk":
            cluster["b1"].disk.fsync_s = FSYNC_S + 0.05 * is_on
        else:
            cluster.delay("b1", 0.3 * is_on)

    traffic = await started(cluster)
    healthy_s = await traffic.median_s()
    set_fault(is_on=True)
    await cluster.until(lambda: is_left_out(cluster), 40)
    await cluster.pause(3)
    before = versions(cluster)
    assert await traffic.median_s(35) < 2 * healthy_s
    assert versions(cluster) == before
    assert slow_brokers(cluster) == ["b1"]
    assert not cluster.readiness("b1")

    set_fault(is_on=False)
    await cluster.until(lambda: cluster.is_whole() and leads(cluster))


@simulated
async def test_broker_that_often_freezes_delays_nobody(cluster: Cluster) -> None:
    traffic = await started(cluster)
    freezes = asyncio.create_task(freeze_often(cluster))
    await cluster.pause(30)
    assert await traffic.longest_gap_s(60) < 0.6
    assert not freezes.done()


@pytest.mark.parametrize(("frozen_s", "period_s"), [(0.2, 0.43), (1, 5)])
@simulated
async def test_short_stalls_add_up(cluster: Cluster, frozen_s: float, period_s: float) -> None:
    await cluster.start()
    freezes = asyncio.create_task(freeze_often(cluster, frozen_s=frozen_s, period_s=period_s))
    await cluster.until(lambda: is_left_out(cluster), 60)
    assert not freezes.done()


@simulated
async def test_replicas_of_a_hung_disk_are_rebuilt(cluster: Cluster) -> None:
    await cluster.start(4, commit="thread", meta_settings={"rebuild_after_s": 10})
    box = await cluster.mailbox_at("b1")
    cluster["b1"].disk.fsync_s = math.inf
    await cluster.time_until_served(box, through="b2")
    await cluster.until(lambda: all("b1" not in slot.replicas for slot in cluster.slots()), 100)
    cluster["b1"].disk.fsync_s = FSYNC_S
    await cluster.until(cluster.is_whole)


@simulated
async def test_idle_cluster_finds_the_illness_and_its_end(cluster: Cluster) -> None:
    await cluster.start(fsync_s=FSYNC_S)
    cluster["b1"].disk.fsync_s = 0.3
    await cluster.mailbox_at("b2")  # the only write
    await cluster.until(lambda: is_left_out(cluster))
    cluster["b1"].disk.fsync_s = FSYNC_S
    await cluster.until(cluster.is_whole)


@simulated
async def test_new_meta_leader_keeps_the_verdict(cluster: Cluster) -> None:
    await started(cluster)
    await put_on_standby(cluster)
    before = versions(cluster)
    cluster[cluster.meta_leader()].kill()
    await cluster.pause(15)
    assert versions(cluster) == before


@simulated
async def test_slow_broker_is_ready_after_its_restart(cluster: Cluster) -> None:
    await started(cluster)
    await put_on_standby(cluster)
    cluster["b1"].kill()
    cluster["b1"].start()
    await cluster.until(lambda: cluster["b1"].is_ready and not cluster.readiness("b1"), 20)
    assert is_left_out(cluster)


# --- The cluster needs the slow broker ----------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["crash", "hung disk", "stop"])
@simulated
async def test_standby_replaces_another_broker(cluster: Cluster, fault: str) -> None:
    traffic = await started(cluster, interval_s=0.1, catch_up_wait_s=30, lame_duck_grace_s=1)
    await put_on_standby(cluster)
    if fault == "hung disk":
        cluster["b3"].disk.fsync_s = math.inf
    else:
        (cluster["b3"].kill if fault == "crash" else cluster["b3"].stop)()
    assert await traffic.longest_gap_s(12) < (2 if fault == "stop" else 7)
    assert all(set(slot.isr) == {"b1", "b2"} for slot in cluster.slots())
    assert fault != "stop" or not cluster["b3"].process.is_alive


@simulated
async def test_replica_that_is_a_little_slower_rejoins_under_load(cluster: Cluster) -> None:
    await started(cluster, interval_s=0.01)
    cluster.delay("b1", 0.012)
    cluster["b1"].kill()
    cluster["b1"].start()
    await cluster.until(lambda: is_left_out(cluster))
    await cluster.until(cluster.is_whole, 10)


@simulated
async def test_only_replica_of_a_zone_stays_in_sync(cluster: Cluster) -> None:
    await started(cluster, zones="abb")
    cluster["b1"].disk.fsync_s = 0.3
    for _ in range(40):
        await cluster.pause(0.5)
        assert all("b1" in slot.isr for slot in cluster.slots())
    assert not leads(cluster)


@simulated
async def test_new_broker_gets_its_share_beside_a_standby(cluster: Cluster) -> None:
    """That needs splits, and they need all replicas."""
    await started(cluster, interval_s=0.1, meta_settings={"slots": 24})
    await put_on_standby(cluster)
    cluster.add_broker()
    await cluster.until(lambda: sum("b4" in slot.isr for slot in cluster.slots()) == 18, 120)
    await cluster.until(lambda: is_left_out(cluster))


@simulated
async def test_short_delay_costs_no_memory_mailbox(cluster: Cluster) -> None:
    await started(cluster)
    box = await memory_mailbox(cluster)
    cluster["b1"].disk.fsync_s = 0.06
    await cluster.until(lambda: slow_brokers(cluster))
    await cluster.pause(15)
    assert await cluster.send(box, "b2") is not None


@pytest.mark.parametrize("fsync_s", [math.inf, 3])
@simulated
async def test_memory_mailbox_survives_one_long_fsync(cluster: Cluster, fsync_s: float) -> None:
    traffic = await started(cluster)
    box = await memory_mailbox(cluster)
    cluster["b1"].disk.fsync_s = math.inf
    await cluster.pause(3.5)
    cluster["b1"].disk.fsync_s = FSYNC_S
    await cluster.pause(8)
    assert await cluster.send(box, "b2") is not None
    cluster["b1"].disk.fsync_s = fsync_s
    assert await traffic.longest_gap_s(10) < 8
    assert not leads(cluster)


# --- Nobody is sick -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fsync_s", [0.06, 1.5])
@simulated
async def test_nothing_changes_if_all_disks_are_slow(cluster: Cluster, fsync_s: float) -> None:
    traffic = await started(cluster)
    before = versions(cluster)
    for name in NAMES:
        cluster[name].disk.fsync_s = fsync_s
    assert await traffic.longest_gap_s(40) < 1 + 3 * fsync_s
    assert versions(cluster) == before
    assert not slow_brokers(cluster)


@simulated
async def test_nobody_is_demoted_if_all_disks_hang(cluster: Cluster) -> None:
    await started(cluster)
    before = [slot.epoch for slot in cluster.slots()]
    for name in NAMES:
        cluster[name].disk.fsync_s = math.inf
    await cluster.pause(8)
    assert all("the disk hangs" in cluster.brokers[name].server.broker.health() for name in NAMES)
    status = await cluster.admin.status(f"{cluster[cluster.meta_leader()].machine.ip}:9323")
    assert sum(each.health.stalled_slots for each in status.heard) == len(cluster.slots())
    for name in NAMES:
        cluster[name].disk.fsync_s = FSYNC_S
    await cluster.pause(5)
    assert cluster.is_whole()
    assert [slot.epoch for slot in cluster.slots()] == before


@simulated
async def test_nobody_is_slow_if_all_brokers_freeze(cluster: Cluster) -> None:
    await started(cluster)
    freezes = asyncio.create_task(freeze_often(cluster, NAMES))
    await cluster.pause(45)
    assert not any("is slow" in record.getMessage() for _, record in cluster.logs)
    assert not freezes.done()


@simulated
async def test_one_freeze_moves_no_shard(cluster: Cluster) -> None:
    await started(cluster)
    await cluster.freeze("b1", 3)
    await cluster.until(cluster.is_whole, 5)
    await cluster.pause(5)
    assert leads(cluster)
    assert not slow_brokers(cluster)


@pytest.mark.parametrize("fsync_s", [0.3, 2.2])
@simulated
async def test_last_two_brokers_keep_their_shards(cluster: Cluster, fsync_s: float) -> None:
    traffic = await started(cluster)
    cluster["b3"].kill()
    await cluster.pause(8)
    before = versions(cluster)
    cluster["b1"].disk.fsync_s = fsync_s
    assert await traffic.longest_gap_s(30) < 1 + 3 * fsync_s
    assert versions(cluster) == before
