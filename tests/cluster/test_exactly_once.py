"""Exactly-once processing: each input causes one output, while processes are killed, paused and wiped."""

import random
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.cluster import faults
from tests.cluster.exactly_once import Pipeline
from tests.cluster.faulty_brokers import CRASH_AT_ARRIVAL
from tests.cluster.processes import Cluster

# If a paused broker does not reply, nats-py forgets the connection without closing it.
pytestmark = [
    pytest.mark.anyio,
    pytest.mark.filterwarnings("ignore:unclosed <StreamWriter:ResourceWarning"),
]

LONG_INPUTS: Final = 100_000
LONG_FAULTS: Final = 200


class ClusterWithoutFences(Cluster):
    """Its brokers accept outdated fencing tokens."""

    command = [sys.executable, "-m", "tests.cluster.faulty_brokers", "fences"]  # noqa: RUF012  # as in the base class


class ForgetfulCluster(Cluster):
    """Its brokers do not remember which messages they have received from other slots."""

    command = [sys.executable, "-m", "tests.cluster.faulty_brokers", "numbers"]  # noqa: RUF012  # as in the base class


async def run(cluster: Cluster, todo: list[faults.Fault], inputs: int = 0) -> tuple[int, int]:
    """Cause the faults one after the other. Returns the numbers of lost inputs and repeated outputs."""
    pipeline = Pipeline(cluster)

    async def cause_faults() -> None:
        for fault in todo:
            await fault(cluster, pipeline)
        while pipeline.arrived < inputs:
            await pipeline.acknowledged(faults.SENDS)

    return await pipeline.run(cause_faults)


@pytest.mark.slow
async def test_each_input_causes_one_output(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        assert await run(
            cluster, [faults.kill_owner, faults.pause_owner, faults.wipe, faults.kill_meta_leader]
        ) == (0, 0)


@pytest.mark.long
@pytest.mark.timeout(7200)
async def test_each_input_causes_one_output_for_long(tmp_path: Path) -> None:
    rng = random.Random(5)
    async with Cluster(tmp_path) as cluster:
        assert await run(
            cluster, [rng.choice(faults.FAULTS) for _ in range(LONG_FAULTS)], LONG_INPUTS
        ) == (0, 0)


async def _report_too_late(_: Cluster, pipeline: Pipeline) -> None:
    await pipeline.report_too_late()


async def _crash_at_arrival(cluster: Cluster, pipeline: Pipeline) -> None:
    (cluster.directory / CRASH_AT_ARRIVAL).touch()
    await faults.return_from_fault_point(cluster)
    await pipeline.acknowledged(faults.SENDS)


@pytest.mark.long
@pytest.mark.parametrize(
    ("faulty", "fault"),
    [(ClusterWithoutFences, _report_too_late), (ForgetfulCluster, _crash_at_arrival)],
)
async def test_violations_are_detected(
    tmp_path: Path, faulty: type[Cluster], fault: faults.Fault
) -> None:
    """Without it, the tests above prove little."""
    async with faulty(tmp_path, metas=1) as cluster:
        _, repeated = await run(cluster, [fault])
        assert repeated
