"""A history of real processes, with stock nats-py, satisfies the table of the manual."""

from contextlib import aclosing
from pathlib import Path

import pytest

from tests.cluster.consistency.on_processes import SPARE, ProcessTarget
from tests.cluster.consistency.recorder import OPERATOR, Recorder
from tests.cluster.consistency.workloads import check, run_races
from tests.cluster.namespaces import Network, unavailable
from tests.cluster.processes import Cluster

pytestmark = [pytest.mark.long, pytest.mark.anyio]


async def test_history_with_faults(tmp_path: Path) -> None:
    if reason := unavailable():
        pytest.skip(reason)
    settings = {"token": OPERATOR, "open": False, "webhook_networks": "127.0.0.0/8"}
    with Network(["n0", "n1", "n2", "b0", "b1", "b2", SPARE]) as network:
        async with (
            Cluster(tmp_path, network=network, **settings) as cluster,
            aclosing(ProcessTarget(cluster, seed=1)) as target,
        ):
            for name in target.names:
                await target.connect(name, OPERATOR)
            recorder = Recorder(target, seed=1, pause_s=0.8)
            await run_races(recorder, target.strike)
            check(recorder)
