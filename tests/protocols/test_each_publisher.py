"""The publishers of all protocols in a planned stop and in a burst: exactly the confirmed messages are stored."""

import asyncio
import itertools
import logging
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress

import pytest

import mq9
from tests.cluster.broker_processes import BrokerProcesses, nodes
from tests.cluster.monitor_pages import cluster, metrics
from tests.conftest import MakeServer
from tests.meta.cluster import until
from tests.protocols.publishers import PORTS, PUBLISHERS, TIMEOUT_S, Send, stored
from tests.support.server import ServerProcess

__all__ = ["nodes"]  # a fixture
# of the libraries, in their failures
pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

LAST_REPLIES_S = 2.0  # for the clients to read what the broker has written before its end


@pytest.fixture(autouse=True)
def _without_logs() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


class Loops:
    """The loops of all publishers. Each ends with its first error."""

    def __init__(self) -> None:
        self.confirmed: dict[str, list[bytes]] = {}
        self.tasks: list[asyncio.Task[None]] = []
        self._ending = asyncio.get_running_loop().create_future()
        self._numbers = itertools.count()

    async def start(self, stack: AsyncExitStack, server: ServerProcess) -> None:
        """Each library has a connection with one loop, and if possible another one with several."""
        sends = []
        async with mq9.connect(server.url, timeout_s=TIMEOUT_S) as client:
            for name, publisher in PUBLISHERS.items():
                for count in (1, 8) if publisher.is_concurrent else (1,):
                    box = await client.mailbox_create(f"{name}{count}")
                    self.confirmed[box] = []
                    sends += [
                        (box, await stack.enter_async_context(publisher.connect(server, box)))
                    ] * count
        self.tasks = [asyncio.create_task(self._run(*each)) for each in sends]

        async def have_begun() -> bool:
            return all(self.confirmed.values())

        await until("a confirmation for each publisher", have_begun)

    async def _run(self, box: str, send: Send) -> None:
        with suppress(Exception):
            while not self._ending.done():
                body = b"%d" % next(self._numbers)
                await send(body)
                self.confirmed[box].append(body)
                await asyncio.wait([self._ending], timeout=0.02)  # leaves time for the other loops

    async def end(self) -> None:
        self._ending.set_result(None)
        for task in (await asyncio.wait(self.tasks, timeout=LAST_REPLIES_S))[1]:
            task.cancel()
        await asyncio.wait(self.tasks)

    async def differences(self, url: str) -> dict[str, int]:
        """How many more messages than confirmations each mailbox has."""
        async with mq9.connect(url, timeout_s=TIMEOUT_S) as client:
            found = {box: sorted(await stored(client, box)) for box in self.confirmed}
        return {
            box: len(found[box]) - len(each)
            for box, each in self.confirmed.items()
            if sorted(each) != found[box]
        }


async def test_planned_stop_confirms_what_it_stores(start_server: MakeServer) -> None:
    server = start_server(**PORTS, embedding="none", lame_duck_grace_s=0, lame_duck_close_s=1)
    loops = Loops()
    async with AsyncExitStack() as stack:
        await loops.start(stack, server)
        assert await asyncio.to_thread(server.stop) == 0
        await loops.end()
    assert await loops.differences(server.start().url) == {}


@pytest.mark.long
async def test_planned_stop_of_a_member_confirms_what_it_stores(nodes: BrokerProcesses) -> None:
    stopping, other, _ = await nodes.start(
        "a", "b", "c", **PORTS, lame_duck_grace_s=1, lame_duck_close_s=1
    )
    await nodes.wait_until_served()
    loops = Loops()
    async with AsyncExitStack() as stack:
        await loops.start(stack, stopping)
        assert await asyncio.to_thread(stopping.stop) == 0
        # the libraries that connect again repeat their requests
        await asyncio.wait(loops.tasks, timeout=5)
        await loops.end()
    assert await loops.differences(other.url) == {}


async def test_burst_of_all_protocols_is_slowed_down_and_stored(nodes: BrokerProcesses) -> None:
    """All clients, except those of Kafka, use one broker, which leads a third of the mailboxes."""
    brokers = await nodes.start("a", "b", "c", **PORTS)
    await nodes.wait_until_served()
    bodies = [b"%020d" % number for number in range(6)]
    before = [cluster(each)["incarnation"] for each in brokers]

    async def publish(name: str, send: Send) -> None:
        sends = [send(body.ljust(900_000)) for body in bodies]
        for each in [asyncio.gather(*sends)] if PUBLISHERS[name].is_concurrent else sends:
            await each

    async with (
        mq9.connect(brokers[0].url, timeout_s=TIMEOUT_S) as client,
        AsyncExitStack() as stack,
    ):
        sends = {}
        for name, publisher in PUBLISHERS.items():
            sends[name] = await stack.enter_async_context(
                publisher.connect(brokers[0], await client.mailbox_create(name))
            )
        await asyncio.gather(*itertools.starmap(publish, sends.items()))
        assert {name: sorted(await stored(client, name)) for name in sends} == dict.fromkeys(
            sends, bodies
        )
    assert metrics(brokers[0])["mq9_slowed_inputs_total"] > 0
    assert [metrics(each)["mq9_slowed_connections"] for each in brokers] == [0, 0, 0]
    assert [cluster(each)["incarnation"] for each in brokers] == before
