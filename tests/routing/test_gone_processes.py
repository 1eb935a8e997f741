"""An agent leaves a tenant of a real cluster, which also loses a broker."""

import asyncio
from contextlib import AsyncExitStack
from hashlib import sha256
from pathlib import Path

import pytest

import mq9
from broker_node.cli.clusters.cluster_session import change_cluster
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.tenants import key_of, tenant_lines

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.long]
NEED, CARD = mq9.Capability("pays invoices"), "pays invoices"


async def pay(invoice: str) -> str:
    return f"paid {invoice}"


async def delegate(invoice: str, task: mq9.RunningTask) -> str:
    return await (await task.submit(NEED, invoice)).result()


async def watch(client: mq9.Client, statuses: dict[str, str]) -> None:
    async for update in client.agent_watch():
        if update.is_snapshot:
            statuses.clear()
        statuses.update({each["name"]: each["status"] for each in update.changed})
        for name in update.removed:
            statuses.pop(name, None)


@pytest.mark.timeout(400)
async def test_work_and_watch_outlast_an_agent_and_a_broker(tmp_path: Path) -> None:
    statuses: dict[str, str] = {}

    async def has_tenant() -> bool:
        return all("the access document has changed" in each.log for each in cluster.running)

    async def until_shown(**expected: str) -> None:
        async def is_shown() -> bool:
            return statuses == expected

        await until(f"the statuses {expected}", is_shown, 60)

    async with Cluster(tmp_path, metas=1) as cluster, AsyncExitStack() as stack:
        async with cluster.client() as meta:
            access = {"document": "\n".join(tenant_lines("shop")), "previous": sha256(b"").digest()}
            await change_cluster(meta, configure={"access": access})
        await until("the tenant", has_tenant, 60)
        urls = [each.url for each in cluster.running]
        options = {"token": key_of("shop"), "tenant": "shop", "timeout_s": 90}
        client = await stack.enter_async_context(mq9.connect(urls, **options))
        leaving = await stack.enter_async_context(mq9.connect(urls, **options))
        stack.callback(asyncio.create_task(watch(client, statuses)).cancel)

        await leaving.agent("old", CARD).__aenter__()
        boss = await stack.enter_async_context(client.agent("boss", "plans the week"))
        await stack.enter_async_context(boss.work(delegate))
        single, parent = await client.submit(NEED, "1"), await client.submit("boss", "2")
        batch = await client.submit_many(NEED, ["3", "4"])

        async def has_all_tasks() -> bool:
            return (await client.mailbox_info("old")).messages == 4

        await until("the subtask", has_all_tasks, 60)
        await until_shown(old="online", boss="online")
        await leaving.close()  # without UNREGISTER, as after a crash
        await until_shown(old="offline", boss="online")
        cluster.kill(cluster.names[-1])
        new = await stack.enter_async_context(client.agent("new", CARD))
        await stack.enter_async_context(new.work(pay))

        assert await single.result(timeout_s=200) == "paid 1"
        assert await parent.result(timeout_s=100) == "paid 2"
        assert await batch.results(timeout_s=100) == ["paid 3", "paid 4"]
        await client.agent_exclude("new")
        await until_shown(old="offline", boss="online", new="unavailable")
