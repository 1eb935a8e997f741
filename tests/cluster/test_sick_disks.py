"""A real broker whose fsync becomes slow, and then hangs. tests/cluster/whole/test_health.py has the other faults."""

import asyncio
import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

import mq9
from tests.cluster.monitor_pages import IN_SYNC, metrics, wait_for
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.machine import Machine
from tests.support.server import environment

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

HOUR_MS = 3_600_000
LIMIT_S = 60


async def check(cluster: Cluster) -> dict:
    command = [sys.executable, "-m", "mq9.cli", "check", "cluster", "--json"]
    command += ["--meta", cluster.metas.addresses[0]]
    variables = environment({"cluster_token": cluster.token})
    done = await asyncio.to_thread(subprocess.run, command, env=variables, capture_output=True)
    return json.loads(done.stdout) | {"exit": done.returncode}


@pytest.mark.timeout(300)
async def test_operator_sees_a_slow_and_a_hung_disk(tmp_path: Path) -> None:
    machine, other_machine = Machine(tmp_path / "first"), Machine(tmp_path / "second")
    cluster = Cluster(tmp_path, metas=1, commit="thread")
    sick = cluster.add("b0", environment=machine.environment)
    cluster.add("b2", environment=other_machine.environment)
    async with cluster, mq9.connect(cluster.brokers["b1"].url, timeout_s=LIMIT_S) as client:
        box = await client.mailbox_create("box")

        async def check_until(status: str, text: str) -> int:
            async def is_reported() -> bool:
                result.update(await check(cluster))
                return result["status"] == status and text in result["text"]

            result: dict = {}
            await until(f"the check to say {text}", is_reported, LIMIT_S)
            return result["exit"]

        async def is_left_out() -> bool:
            await client.send(box, "an order")
            return not any("b0" in slot.isr for slot in (await cluster.view()).slots)

        machine.set(sync_ms=300)
        await until("b0 to be on standby", is_left_out, LIMIT_S)
        assert await check_until("OK", "b0 is slow") == 0
        await wait_for(sick.ready.monitor_port, IN_SYNC, 200)
        assert metrics(sick)["mq9_cluster_slow"] == 1

        machine.set(sync_ms=HOUR_MS)
        assert await check_until("WARNING", "the disk of b0 hangs") == 1
        await wait_for(sick.ready.monitor_port, "/healthz", 503, "hangs")
        assert metrics(sick)["mq9_commit_stuck_seconds"] > 2
        await client.send(box, "served without b0")

        other_machine.set(sync_ms=HOUR_MS)

        async def is_unconfirmed() -> bool:
            with suppress(mq9.UnavailableError):
                await client.send(box, "lacks a second replica", timeout_s=1)
                return False
            return True

        await until("the second disk to hang", is_unconfirmed, LIMIT_S)
        assert await check_until("CRITICAL", "stalled_slots") == 2
        cluster.kill(*cluster.names)  # Their last changes can never end.
