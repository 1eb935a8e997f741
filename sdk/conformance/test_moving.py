"""A connection moves to the broker that has its mailboxes: in a real cluster, with TLS, and in a tenant."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from broker_node.cli.clusters.cluster_session import change_cluster
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sdks import trusting_driver
from tests.client.proxy import Proxy
from tests.cluster.processes import Cluster
from tests.conftest import MakeServer
from tests.support.certificates import Authority
from tests.support.tenants import key_of, tenant_lines

pytestmark = [pytest.mark.anyio, pytest.mark.long, pytest.mark.timeout(300)]

AFTER = 20  # messages after the event for which a client has waited


class WrongWay(Proxy):
    """The address that one broker announces. The first client gets no answer there, and the second one finds another server."""

    count = 0

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.count += 1
        if self.count > 1:
            await super()._accepted(reader, writer)
            return
        try:
            with suppress(OSError):
                await reader.read()
        finally:
            writer.close()


class ClusterWithMoves:
    """A cluster whose clients begin at b0. They can move to b1, but not to b2."""

    def __init__(self, cluster: Cluster, driver: Driver, wrong_way: WrongWay) -> None:
        self.cluster, self.driver, self.wrong_way = cluster, driver, wrong_way

    async def connect(self, name: str) -> Any:
        url = f"tls://localhost:{self.cluster.brokers['b0'].port}"
        return await self.driver.connect(
            url, name=name, token=key_of("shop"), timeout_s=15, connect_timeout_s=15
        )

    async def box_at(self, broker: str, client: Any, prefix: str) -> str:
        for number in itertools.count():
            if await self.cluster.owner(f"shop.{prefix}{number}") == broker:
                break
        await client.mailbox_create(f"{prefix}{number}")
        return f"{prefix}{number}"

    async def moved(self) -> int:
        page = await self.cluster.varz("b0")
        return int(page["cluster"]["moved_connections"]) if page else 0


@pytest.fixture
async def scene(
    sdk: Driver, start_server: MakeServer, tmp_path: Path
) -> AsyncIterator[ClusterWithMoves]:
    authority = Authority(tmp_path)
    pair = authority.issue("broker")
    tls: dict[str, Any] = {"tls_cert": str(pair.cert), "tls_key": str(pair.key)}
    async with WrongWay(start_server(embedding="none", **tls).port) as wrong_way:
        cluster = Cluster(tmp_path, metas=1, brokers=2, **tls)
        cluster.add("b2", client_advertise=wrong_way.url.removeprefix("nats://"))
        async with cluster:
            async with cluster.client() as meta:
                access = {
                    "document": "\n".join(tenant_lines("shop")),
                    "previous": sha256(b"").digest(),
                }
                await change_cluster(meta, configure={"access": access})
            driver = await trusting_driver(sdk.language, authority.cert, tmp_path)
            try:
                yield ClusterWithMoves(cluster, driver, wrong_way)
            finally:
                await driver.close_clients()
                driver.close()


async def exchange(client: Any, box: str, is_over: Callable[[], Any]) -> None:
    """The client reads its own messages. Each one must arrive once, and in order."""
    consumer = await client.consume(box)
    last = None
    for number in itertools.count():
        await client.send(box, b"%d" % number)
        message = await consumer.next()
        assert (message.payload, message.deliveries) == (b"%d" % number, 1)
        if last is None and not number % AFTER and await is_over():
            last = number + AFTER
        if number == last:
            return


async def test_connection_follows_its_work(scene: ClusterWithMoves) -> None:
    """C10: a client moves with a running task and an open window. Two others stay, and their calls do not wait."""
    # a JVM may need longer for its first handshake than the server allows
    with suppress(DriverError):
        await scene.connect("first")
    clients = [await scene.connect(name) for name in ("moves", "stays", "stays too")]
    boxes = [
        await scene.box_at(*each)
        for each in zip(("b1", "b2", "b2"), clients, ("a.", "b.", "c."), strict=True)
    ]
    jobs = await scene.box_at("b0", clients[0], "jobs.")
    worker, task = await clients[0].work(jobs), await clients[0].submit(jobs, "long")
    run = await worker.event("run")
    connections = 2 if scene.driver.language == "python" else 1  # it reads over a second one

    async def is_over() -> bool:
        return await scene.moved() >= connections and scene.wrong_way.count >= 2 * connections

    await asyncio.gather(
        *(exchange(client, box, is_over) for client, box in zip(clients, boxes, strict=True))
    )
    await run.finish("done")
    assert await task.result() == "done"
    assert (await task.status()).attempt == 1
    assert await scene.moved() == connections
    pages = [await scene.cluster.varz(name) for name in ("b1", "b2")]
    assert [page and page["connections"] for page in pages] == [connections, 0]
