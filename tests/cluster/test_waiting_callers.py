"""Callers of one mailbox wait at a real broker. With `-s`, the test prints the processor time and the memory that they need."""

import asyncio
import itertools
import os
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

import mq9
from broker_node.storage.layout import slot_of
from meta_service.api.summary import balancing_transfers
from tests.cluster.processes import SETTLE_S, Cluster
from tests.conftest import MakeServer
from tests.meta.cluster import until

pytestmark = [pytest.mark.anyio, pytest.mark.long, pytest.mark.timeout(900)]

TIMEOUT_S: Final = 300
TASKS: Final = 500


class ServedMailbox(NamedTuple):
    """A mailbox on real brokers, and the URL at which callers reach it."""

    url: str
    box: str
    brokers: dict[str, int]  # their processes, by role


@pytest.fixture(params=["single", "cluster"])
async def site(
    request: pytest.FixtureRequest, start_server: MakeServer, tmp_path: Path
) -> AsyncIterator[ServedMailbox]:
    """In a cluster, the callers use a broker that does not lead the mailbox."""
    if request.param == "single":
        server = start_server()
        yield ServedMailbox(server.url, "box", {"broker": server.pid})
        return
    async with Cluster(
        tmp_path, metas=1, meta_settings={"lease_s": 10.0, "session_s": 15.0}
    ) as cluster:

        async def is_balanced() -> bool:
            view = await cluster.view()
            return not balancing_transfers(view.brokers, view.slots)

        await until("the leaders to be balanced", is_balanced, SETTLE_S)
        await cluster.settled()
        leaders = {each.slot: each.primary for each in (await cluster.view()).slots}
        names = (f"box{number}" for number in itertools.count())
        box = next(name for name in names if leaders[slot_of(name.encode(), cluster.slots)] == "b1")
        yield ServedMailbox(
            cluster.brokers["b0"].url,
            box,
            {"leader": cluster.brokers["b1"].pid, "other": cluster.brokers["b0"].pid},
        )


def usage(pid: int) -> tuple[float, float]:
    """The processor time of a process in seconds, and its memory in MB."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"), int(
        fields[21]
    ) * os.sysconf("SC_PAGE_SIZE") / 1e6


async def wait(task: mq9.Task, kind: int) -> Any:
    """The callers alternate between the three ways to wait."""
    if kind % 3 == 0:
        return await task.result()
    if kind % 3 == 1:
        return [part async for part in task.stream()][-1].value
    assert [event async for event in task.events(after=1)][-1].state == "completed"
    return await task.result()


@pytest.mark.parametrize(("count", "connections"), [(5000, 1), (50_000, 1), (50_000, 500)])
async def test_callers_wait(site: ServedMailbox, count: int, connections: int) -> None:
    """All callers cancel their waits once, and begin again."""
    async with AsyncExitStack() as stack:
        connect = (
            mq9.connect(site.url, timeout_s=TIMEOUT_S, silence_s=TIMEOUT_S)
            for _ in range(connections + 1)
        )
        worker, *clients = [await stack.enter_async_context(each) for each in connect]
        await worker.mailbox_create(site.box)
        ids = [
            task.id
            for task in await asyncio.gather(
                *(worker.submit(site.box, number) for number in range(TASKS))
            )
        ]
        tasks = [
            clients[number % connections].task(ids[number * TASKS // count])
            for number in range(count)
        ]

        async def begin() -> asyncio.Future[list[Any]]:
            waiting = asyncio.gather(*map(wait, tasks, itertools.count()))
            await asyncio.wait([waiting], timeout=0.01)
            # it follows their requests
            await asyncio.gather(*(client.mailbox_info(site.box) for client in clients))
            assert not waiting.done()
            return waiting

        processes = {**site.brokers, "client": os.getpid()}
        before, start_s = {name: usage(pid) for name, pid in processes.items()}, time.monotonic()
        waiting = await begin()
        used = {
            name: [now - then for now, then in zip(usage(pid), before[name], strict=True)]
            for name, pid in processes.items()
        }
        print(f"\n{count} callers wait after {time.monotonic() - start_s:.1f} s;", end="")  # noqa: T201  # the measurement
        print(  # noqa: T201  # the same
            *(f" {name}: {cpu_s:.2f} s, {memory:.0f} MB" for name, (cpu_s, memory) in used.items())
        )
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        waiting = await begin()

        async def echo(number: int) -> int:
            return number

        before, start_s = {name: usage(pid) for name, pid in processes.items()}, time.monotonic()
        async with worker.work(site.box, echo, concurrency=50):
            assert await waiting == [number * TASKS // count for number in range(count)]
        times = [
            f"{name}: {usage(pid)[0] - before[name][0]:.2f} s" for name, pid in processes.items()
        ]
        print(f"all tasks are done after {time.monotonic() - start_s:.1f} s;", *times)  # noqa: T201  # the same
