"""Clusters of real processes with too little processor time."""

import asyncio
from pathlib import Path

import pytest

from tests.cluster.processes import Cluster
from tests.cluster.throttle import Throttle
from tests.meta.cluster import until
from tests.support.raw import RawClient

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


BOXES = [f"box{number}" for number in range(64)]
LIMIT_S = 90.0


def call(client: RawClient, command: str, body: object = None, **headers: str) -> dict[str, object]:
    return client.call(f"$mq9.AI.{command}".encode(), body, headers=headers)


async def create_boxes(cluster: Cluster, name: str) -> None:
    def create() -> None:
        with cluster.brokers[name].raw() as client:
            for box in BOXES:
                assert not call(client, "MAILBOX.CREATE", {"name": box})["error"]

    await asyncio.to_thread(create)


@pytest.mark.timeout(300)
async def test_busy_brokers_take_over_the_slots_of_another_one(tmp_path: Path) -> None:
    """They have a twentieth of a processor each. If they lost their leases because of the additional work, they would never
    finish it."""
    async with Cluster(tmp_path, metas=1, meta_settings={"slots": 256}) as cluster:
        await create_boxes(cluster, "b0")
        pids = [cluster.process(name).pid for name in ("b0", "b1")]
        sessions = {
            name: page["cluster"]["incarnation"]
            for name in ("b0", "b1")
            if (page := await cluster.varz(name))
        }
        with Throttle(dict.fromkeys(pids, 0.05)) as throttle:
            cluster.kill("b2")
            served: dict[str, int] = {}

            async def serves_all() -> bool:
                for name in sessions:
                    page = await cluster.varz(name)
                    if page is not None:
                        served[name] = page["cluster"]["slots_served"]
                return sum(served.values()) == cluster.slots

            await until("all slots to be served", serves_all, LIMIT_S)
            throttle.shares = dict.fromkeys(pids, 0.2)
            await cluster.settled(replicas=2)
        pages = {
            name: page["cluster"]["incarnation"]
            for name in sessions
            if (page := await cluster.varz(name))
        }
        assert pages == sessions, "a broker has lost its session"
