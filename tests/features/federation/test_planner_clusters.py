"""A planner with remote subtasks, approvals and files, while links are cut and brokers killed.

Each of the two clusters has three brokers. Their links have TLS, and a round trip of 80 ms.
"""

import asyncio
from collections import defaultdict
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from typing import Any, Final

import pytest

import mq9
from bench.federation import SlowNetwork
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from tests.chaos.result import report
from tests.client.proxy import Proxy
from tests.cluster.load import pause
from tests.cluster.processes import Cluster
from tests.features.federation.linked_servers import DOCUMENT, TOKEN, us_settings
from tests.meta.cluster import until
from tests.support.certificates import Authority

pytestmark = [pytest.mark.anyio, pytest.mark.long, pytest.mark.timeout(1500)]

ROUND_TRIP_S: Final = 0.08
PATIENCE_S: Final = 240
SEALED_MARKER: Final = "marker-of-a-sealed-task"
PLAIN_MARKER: Final = "marker-of-a-plain-task"  # It proves that the search can find a marker.
PARTS: Final = ("hotel", "flight")


def sealing(text: str, recipient: str) -> dict[str, Any]:
    return {"seal_for": recipient} if SEALED_MARKER in text else {}


async def plan(order: dict[str, Any], task: mq9.RunningTask) -> list[Any]:
    options = sealing(order["text"], "translator")
    children = [
        await task.submit("booking@eu", order | {"part": part}, name=part, **options)
        for part in PARTS
    ]
    return [await child.result() for child in children]


class Trips:
    """The callers of the planner, and the agent that books."""

    def __init__(self, caller: mq9.Client) -> None:
        self.is_ordering = True
        self.completed = 0
        self.bookings = defaultdict[str, list[str]](list)  # the task of each execution, by order
        self._caller = caller
        self._numbers = count()

    async def book(self, order: dict[str, Any], task: mq9.RunningTask) -> dict[str, Any]:
        name = f"{order['text']} {order['part']}"
        assert await task.approve(f"Book {name}?")
        await task.step("book", lambda: self.bookings[name].append(task.message.task))
        return {"name": name, "ticket": mq9.File(await order["passport"].aread() + b" booked")}

    async def order(self, marker: str) -> None:
        while self.is_ordering:
            text = f"{marker} {next(self._numbers)}"
            order = {"text": text, "passport": mq9.File(text.encode() * 500)}
            task = await self._caller.submit("planner", order, **sealing(text, "planner"))
            async for part in task.stream(questions=True):
                if part.kind == "question":
                    await task.answer(True, question=part.value)
            for name, result in zip(PARTS, await task.result(), strict=True):
                assert result["name"] == f"{text} {name}"
                assert await result["ticket"].aread() == text.encode() * 500 + b" booked"
            self.completed += 1

    async def progress(self) -> None:
        goal = self.completed + 2

        async def is_reached() -> bool:
            return self.completed >= goal

        await until(f"{goal} trips", is_reached, PATIENCE_S)


async def distant(stack: AsyncExitStack, port: int) -> Proxy:
    server = await asyncio.start_server(SlowNetwork(port, ROUND_TRIP_S, 0).serve, "127.0.0.1", 0)
    stack.callback(server.close)
    return await stack.enter_async_context(Proxy(server.sockets[0].getsockname()[1]))


async def cut(links: list[Proxy]) -> None:
    """First only the data of `eu` is lost, and then the connections."""
    for link in links:
        link.lose_replies = True
    await pause(1)
    for link in links:
        link.cut()
        link.lose_replies = False


def files_with(marker: str, directory: Path) -> list[Path]:
    files = [each for each in directory.rglob("*") if each.is_file()]
    return [each for each in files if marker.encode() in each.read_bytes()]


async def test_no_subtask_is_lost_or_doubled(tmp_path: Path) -> None:
    pair = Authority(tmp_path / "ca").issue("eu")
    async with AsyncExitStack() as stack:

        async def connect(cluster: Cluster, **options: Any) -> mq9.Client:
            urls = ",".join(each.url for each in cluster.running)
            client = mq9.connect(urls, token=TOKEN, timeout_s=PATIENCE_S, **options)
            return await stack.enter_async_context(client)

        tls: dict[str, Any] = {"tls_cert": str(pair.cert), "tls_key": str(pair.key)}
        eu = Cluster(tmp_path / "eu", metas=1, cluster_name="eu", peers="us", token=TOKEN, **tls)
        there = await connect(
            await stack.enter_async_context(eu), tls_ca=str(pair.ca), **TRANSLATOR
        )
        await there.access_set(DOCUMENT, "")
        network = await stack.enter_async_context(AsyncExitStack())
        links = [await distant(network, each.port) for each in eu.running]
        urls = ",eu=".join(each.url.replace("nats:", "tls:") for each in links)
        us = Cluster(tmp_path / "us", metas=1, **us_settings(urls), peer_ca=str(pair.ca))
        here = await connect(await stack.enter_async_context(us), **PLANNER)
        # A peer is a client, and must have gone when a stopping cluster is checked for leaks.
        stack.push_async_callback(network.aclose)

        trips = Trips(here)
        await here.mailbox_create("planner")
        await there.mailbox_create("booking")
        await stack.enter_async_context(here.work("planner", plan))
        await stack.enter_async_context(there.work("booking", trips.book))
        async with asyncio.TaskGroup() as callers:
            for marker in (SEALED_MARKER, PLAIN_MARKER) * 2:
                callers.create_task(trips.order(marker))
            # The leaders of the subtasks, their proxies, their reports and their parents.
            leaders = ((eu, "booking"), (us, "booking@eu"), (eu, "booking@us"), (us, "planner"))
            for cluster, address in leaders:
                await trips.progress()
                await cut(links)
                await trips.progress()
                name = await cluster.owner(address)
                await asyncio.to_thread(cluster.kill, name)
                await trips.progress()
                await asyncio.to_thread(cluster.start, name)
                await cluster.settled()
            trips.is_ordering = False

        subtasks = (await there.command("TASK.LIST", "booking", fields={"limit": 1000}))["tasks"]
        executions = sum(map(len, trips.bookings.values()))
        report(
            "federation", f"trips {trips.completed}, subtasks {len(subtasks)}, steps {executions}"
        )
        assert len(subtasks) == len(trips.bookings) == executions == len(PARTS) * trips.completed
    for name in ("us", "eu"):
        assert files_with(PLAIN_MARKER, tmp_path / name)
    assert files_with(SEALED_MARKER, tmp_path) == []
