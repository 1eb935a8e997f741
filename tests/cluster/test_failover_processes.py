"""Real processes: after each fault, the clients of all brokers are served again, and no running task starts a second time.

With `-s`, the tests print how long that took.
"""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Final

import pytest

import mq9
from broker_node.storage.layout import slot_of
from mq9.common.config.limits import RECONNECT_S
from tests.chaos.result import report
from tests.cluster.failover import connect, until_sent
from tests.cluster.load import pause
from tests.cluster.namespaces import Network, unavailable
from tests.cluster.processes import Cluster
from tests.cluster.throttle import Throttle
from tests.meta.cluster import until

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(300)]

LIMIT_S: Final = 60.0
_ids = count()


@pytest.fixture
def network() -> Iterator[Network]:
    if reason := unavailable():
        pytest.skip(reason)
    with Network(["n0", "b0", "b1", "b2"]) as network:
        yield network


async def leaders(cluster: Cluster) -> set[str]:
    return {slot.primary for slot in (await cluster.view()).slots}


async def until_leaders(cluster: Cluster, is_reached: Callable[[set[str]], bool]) -> None:
    async def has_other_leaders() -> bool:
        return is_reached(await leaders(cluster))

    await until("other leaders", has_other_leaders, LIMIT_S)


async def create_boxes(cluster: Cluster, prefix: str) -> list[str]:
    """One mailbox at each leader."""
    leader_of = {slot.slot: slot.primary for slot in (await cluster.view()).slots}
    boxes = {
        leader_of[slot_of(box.encode(), cluster.slots)]: box
        for box in (f"{prefix}{number}" for number in range(64))
    }
    async with mq9.connect(cluster.brokers["b0"].url, timeout_s=LIMIT_S) as client:
        return [await client.mailbox_create(box) for box in boxes.values()]


async def send_through(cluster: Cluster, names: list[str], boxes: list[str]) -> None:
    """Returns when each mailbox has taken a message through each of these brokers."""
    links = [await connect(cluster, name) for name in names]
    try:
        async with asyncio.timeout(LIMIT_S):
            await asyncio.gather(
                *(until_sent(link, box, f"id{next(_ids)}") for link in links for box in boxes)
            )
    finally:
        for link in links:
            link.close()


@asynccontextmanager
async def running_tasks(cluster: Cluster) -> AsyncIterator[None]:
    """A worker at each broker runs a task of each leader until the end. It has capacity for more, so it would get repetitions."""
    starts: Counter[str] = Counter()
    may_end = asyncio.Event()

    async def work(name: str) -> str:
        starts[name] += 1
        await may_end.wait()
        return name

    async def have_started() -> bool:
        return len(starts) == len(tasks)

    urls = [broker.url for broker in cluster.brokers.values()]
    tasks = {}
    async with AsyncExitStack() as stack:
        caller = await stack.enter_async_context(mq9.connect(urls, timeout_s=LIMIT_S))
        for name, broker in cluster.brokers.items():
            worker = await stack.enter_async_context(mq9.connect(broker.url, timeout_s=LIMIT_S))
            for box in await create_boxes(cluster, f"{name}.work"):
                tasks[box] = await caller.submit(box, box)
                await stack.enter_async_context(
                    worker.work(box, work, concurrency=2, ack_wait_s=RECONNECT_S)
                )
        stack.callback(may_end.set)
        await until("all tasks to start", have_started, LIMIT_S)
        yield
        may_end.set()
        assert [await task.result() for task in tasks.values()] == list(tasks)
    assert starts == dict.fromkeys(tasks, 1)


async def _cut(
    cluster: Cluster, network: Network, pairs: list[tuple[str, str]], *, excluded: set[str]
) -> list[str]:
    for sender, receiver in pairs:
        network.block(sender, receiver)
    await until_leaders(cluster, lambda names: not names & excluded)
    return cluster.names if len(excluded) > 1 else ["b1", "b2"]


async def cut_two_brokers(cluster: Cluster, network: Network) -> list[str]:
    """Only the third broker reaches all, so it leads everything. Each fault returns the brokers that keep their clients."""
    return await _cut(cluster, network, [("b0", "b1")], excluded={"b0", "b1"})


async def cut_to_brokers(cluster: Cluster, network: Network) -> list[str]:
    return await _cut(cluster, network, [("b0", "b1"), ("b0", "b2")], excluded={"b0"})


async def cut_from_brokers(cluster: Cluster, network: Network) -> list[str]:
    return await _cut(cluster, network, [("b1", "b0"), ("b2", "b0")], excluded={"b0"})


async def cut_to_meta(cluster: Cluster, network: Network) -> list[str]:
    return await _cut(cluster, network, [("b0", "n0")], excluded={"b0"})


async def cut_from_meta(cluster: Cluster, network: Network) -> list[str]:
    return await _cut(cluster, network, [("n0", "b0")], excluded={"b0"})


async def kill(cluster: Cluster, _: Network) -> list[str]:
    cluster.kill("b0")
    return ["b1", "b2"]


Fault = Callable[[Cluster, Network], Awaitable[list[str]]]


async def check_fault(directory: Path, network: Network, fault: Fault, *, lasts_s: float) -> None:
    async with Cluster(directory, metas=1, network=network) as cluster:
        boxes = await create_boxes(cluster, "box")
        async with running_tasks(cluster):
            begun_s = time.monotonic()
            names = await fault(cluster, network)
            await send_through(cluster, names, boxes)
            report(
                fault.__name__, f"all mailboxes are served after {time.monotonic() - begun_s:.1f} s"
            )
            serving = await leaders(cluster)
            await pause(lasts_s)
            assert await leaders(cluster) == serving


@pytest.mark.slow
async def test_clients_of_two_brokers_that_lose_each_other_are_served(
    tmp_path: Path, network: Network
) -> None:
    await check_fault(tmp_path, network, cut_two_brokers, lasts_s=0)


@pytest.mark.long
@pytest.mark.parametrize(
    "fault", [cut_two_brokers, cut_to_brokers, cut_from_brokers, cut_to_meta, cut_from_meta, kill]
)
async def test_workers_keep_their_tasks_while_a_fault_lasts(
    tmp_path: Path, network: Network, fault: Fault
) -> None:
    await check_fault(tmp_path, network, fault, lasts_s=1.5 * RECONNECT_S)


@pytest.mark.long
async def test_leaders_stay_if_the_whole_machine_is_slow(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1) as cluster, running_tasks(cluster):
        boxes = await create_boxes(cluster, "box")
        epochs = [slot.epoch for slot in (await cluster.view()).slots]
        with Throttle({cluster.process(name).pid: 0.25 for name in (*cluster.names, "n0")}, 1.2):
            for _ in range(15):
                await send_through(cluster, cluster.names, boxes)
                await pause(1)
        assert [slot.epoch for slot in (await cluster.view()).slots] == epochs
