"""Real processes under load while brokers and meta nodes are killed, stopped, wiped and restarted.

No acknowledged message may be lost, none may be stored twice, and none may be delivered again after its ACK
has a reply.
"""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from tests.cluster import faults
from tests.cluster.load import Load
from tests.cluster.processes import Cluster
from tests.cluster.replicas import wait_until_equal

pytestmark = pytest.mark.anyio

DAY_S = 86_400
LONG_ROUNDS = 40

# A CI run has time for these. `make long` runs all faults.
BROKER_FAULTS = (faults.kill_owner, faults.pause_owner, faults.wipe)
OTHER_FAULTS = (faults.kill_meta_leader, faults.kill_brokers, faults.rolling_restart)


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


@pytest.mark.slow
@pytest.mark.parametrize(
    "todo",
    [BROKER_FAULTS, OTHER_FAULTS],
    ids=lambda todo: "+".join(fault.__name__ for fault in todo),
)
async def test_acknowledged_messages_survive_faults(
    tmp_path: Path, todo: tuple[faults.Fault, ...]
) -> None:
    await run_faults(tmp_path, list(todo), metas=3 if faults.kill_meta_leader in todo else 1)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", faults.FAULTS, ids=lambda fault: fault.__name__)
async def test_acknowledged_messages_survive_repeated_faults(
    tmp_path: Path, fault: faults.Fault
) -> None:
    await run_faults(tmp_path, [fault] * 5, seed=7)


@pytest.mark.long
@pytest.mark.timeout(7200)
async def test_acknowledged_messages_survive_random_faults(tmp_path: Path) -> None:
    rng = random.Random(11)
    await run_faults(tmp_path, [rng.choice(faults.FAULTS) for _ in range(LONG_ROUNDS)], seed=11)
