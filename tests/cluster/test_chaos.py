"""Real processes under load while brokers and meta nodes are killed, stopped, wiped and restarted.

No acknowledged message may be lost, none may be stored twice, and none may be delivered again after its ACK
has a reply.
"""

import random
from pathlib import Path

import pytest

from tests.cluster import faults
from tests.cluster.fault_runs import run_faults

pytestmark = pytest.mark.anyio

LONG_ROUNDS = 40

# A CI run has time for these. `make long` runs all faults.
BROKER_FAULTS = (faults.kill_owner, faults.pause_owner, faults.wipe)
OTHER_FAULTS = (faults.kill_meta_leader, faults.kill_brokers, faults.rolling_restart)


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
