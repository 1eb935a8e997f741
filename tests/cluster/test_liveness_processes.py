"""The leases of agents survive the loss of a real broker."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.processes import Cluster
from tests.meta.cluster import until

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

LEASE, AGENTS = "a" * 32, 24


async def test_next_leaders_know_the_lease_and_notice_its_end(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1) as cluster:
        client = cluster.brokers["b1"].raw()

        async def call(verb: str, **body: Any) -> dict[str, Any]:
            return await asyncio.to_thread(
                client.call, f"$mq9.AI.AGENT.{verb}".encode(), body, headers={"mq9-lease": LEASE}
            )

        async def is_renewed() -> bool:
            count = (await call("KEEPALIVE", lease=LEASE)).get("agents")
            assert count in (None, AGENTS)
            return count is not None and (await call("DISCOVER"))["total"] == AGENTS

        async def is_offline() -> bool:
            return bool((await call("DISCOVER", status="offline"))["total"] == AGENTS)

        for number in range(AGENTS):
            assert (await call("REGISTER", name=f"agent{number}", instance="one", heartbeat=1))[
                "leased"
            ]
        await until("the lease to be renewed", is_renewed)
        cluster.kill("b0")
        await until("the lease to be renewed by the next leaders", is_renewed)
        await until("the agents to be offline", is_offline)
        await until("the agents to return", is_renewed)
