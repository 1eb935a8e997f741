"""Routing with the real registry: in a tenant of a cluster that loses a broker."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from hashlib import sha256
from pathlib import Path

import pytest

import mq9
from broker_node.cli.clusters.cluster_session import change_cluster
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.tenants import key_of, tenant_lines

pytestmark = [pytest.mark.anyio, pytest.mark.slow]
AGENTS = ("payer.1", "payer.2", "payer.3")
NEED = mq9.Capability("pays invoices")
TASKS = 90


async def test_duplicates_run_once_across_a_crash(tmp_path: Path) -> None:
    async def has_tenant() -> bool:
        return all("the access document has changed" in each.log for each in cluster.running)

    async with Cluster(tmp_path, metas=1) as cluster, AsyncExitStack() as stack:
        async with cluster.client() as meta:
            access = {"document": "\n".join(tenant_lines("shop")), "previous": sha256(b"").digest()}
            await change_cluster(meta, configure={"access": access})
        await until("the tenant", has_tenant, 60)
        connecting = [
            mq9.connect(each.url, token=key_of("shop"), tenant="shop", timeout_s=90)
            for each in cluster.running
        ]
        clients = [await stack.enter_async_context(each) for each in connecting]
        for name in AGENTS:
            await clients[0].agent_register({"name": name, "description": "pays invoices"})
        await clients[0].submit(NEED, "x", msg_id="0")

        calls = [
            asyncio.ensure_future(each.submit(NEED, "x", msg_id=str(index)))
            for index in range(TASKS)
            for each in clients
        ]
        await calls[len(clients)]
        cluster.kill(cluster.names[-1])
        tasks = await asyncio.gather(*calls)

        ids = {task.id for task in tasks}
        stored = {name: (await clients[0].mailbox_info(name)).messages for name in AGENTS}
        assert len(ids) == TASKS
        assert Counter(each.partition("/")[0] for each in ids) == Counter(stored)
        assert max(stored.values()) < TASKS
        routing = (await tasks[-1].status()).routing
        assert routing is not None
        assert {each.agent for each in routing.candidates} == set(AGENTS)


async def test_each_broker_reaches_the_judge(tmp_path: Path) -> None:
    seen = []

    async def decide(call: dict) -> str:
        seen.append({each["name"] for each in call["agents"]})
        return call["request"].removeprefix("number ").replace("x", "agent.")

    cards = {f"agent.{number}": f"Knows subject{number}" for number in range(6)}
    settings = {"embedding": "none", "routing_judge": "judge", "routing_judge_timeout_s": 30}
    async with Cluster(tmp_path, metas=1, **settings) as cluster, AsyncExitStack() as stack:
        connecting = [mq9.connect(each.url, timeout_s=90) for each in cluster.running]
        clients = [await stack.enter_async_context(each) for each in connecting]
        for name, description in cards.items():
            await clients[0].agent_register({"name": name, "description": description})
        me = await stack.enter_async_context(clients[0].agent("judge"))
        await stack.enter_async_context(me.work(decide))
        for number, client in enumerate(clients):
            task = await client.submit(mq9.Capability(f"number x{number}"), "x")
            routing = (await task.status()).routing
            assert (routing.agent, routing.judge.outcome) == (f"agent.{number}", "chosen")
    assert seen == [set(cards)] * len(clients)
