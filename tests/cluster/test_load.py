"""The load of the chaos tests itself."""

import asyncio
from pathlib import Path

import pytest

from tests.cluster.load import Load
from tests.cluster.processes import Cluster

pytestmark = pytest.mark.anyio


@pytest.mark.slow
async def test_load_finishes_when_its_last_client_loses_its_broker(tmp_path: Path) -> None:
    single = {"replication_factor": 1, "min_in_sync": 1}
    async with Cluster(tmp_path, metas=1, brokers=1, meta_settings=single) as cluster:
        load = Load(cluster, mailboxes=())  # the only client registers agents
        await load.begin()
        await load.until(lambda: len(load.history.replies) > 10)
        cluster.pause("b0")  # the client waits for a reply
        finishing = asyncio.ensure_future(load.finish())
        await asyncio.to_thread(kill_and_start, cluster)
        await finishing
        (await load.check("lost its broker")).check()


def kill_and_start(cluster: Cluster) -> None:
    cluster.kill("b0")
    cluster.start("b0")
