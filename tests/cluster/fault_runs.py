"""Runs a real cluster under load through a list of faults, and checks the result."""

from pathlib import Path
from typing import Any

from tests.cluster import faults
from tests.cluster.load import Load
from tests.cluster.processes import Cluster
from tests.cluster.replicas import wait_until_equal

DAY_S = 86_400


async def run_faults(
    directory: Path, todo: list[faults.Fault], seed: int = 1, **options: Any
) -> None:
    """Cause one fault after the other, and check the result at the end. `options` are those of the cluster."""
    async with Cluster(directory, dedup_window_s=DAY_S, **options) as cluster:
        load = Load(cluster, seed=seed)
        await load.begin()
        try:
            await load.acknowledged(faults.SENDS)
            for fault in todo:
                await fault(cluster, load)
            await load.finish()
        finally:
            await load.disconnect()
        tally = await load.check(", ".join(fault.__name__ for fault in todo))
        tally.check()
        assert tally.acknowledged > faults.SENDS * len(todo), str(tally)
        await wait_until_equal(cluster)
