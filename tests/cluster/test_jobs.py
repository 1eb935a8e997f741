"""Each copy, move, split, merge, hand-over and drain ends, under faults that repeat and with clients that never rest.

python -m tests.cluster.jobs --runs 10000    # takes longer
"""

from collections import Counter

import pytest

from broker_node.cluster.membership.delays import DelayedJobs
from broker_node.cluster.replication.shard_log import ShardLog
from meta_service import balancer
from meta_service.jobs import Jobs
from meta_service.late_splits import LateSplits
from tests.cluster import jobs
from tests.cluster.simulated_broker import InvariantError
from tests.cluster.simulation_steps import Mutant
from tests.fuzz.seeds import seeds

PARTS_IN_CI, PARTS = 1, 200
PART_SCHEDULES = 8
MUTANT_SCHEDULES = 40


@pytest.mark.parametrize("part", seeds(0, slow=PARTS_IN_CI, long=PARTS))
def test_each_job_ends_under_faults_that_repeat(part: int) -> None:
    counts: Counter[str] = Counter()
    for seed in range(part * PART_SCHEDULES, (part + 1) * PART_SCHEDULES):
        counts.update(jobs.run(seed).counts)
    assert all(counts[kind] for kind in ("finish_move", "split", "merged", "transfer", "drain")), (
        counts
    )


# --- Removed repairs --------------------------------------------------------------------------------------------------


def keep_full_leaders(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(balancer, "_leader_with_space", lambda *_: "")


def wait_for_each_split(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LateSplits, "_choose", lambda *_: {})


def wait_for_clients_for_ever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DelayedJobs, "is_overdue", lambda *_: False)


def list_no_jobs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Jobs, "update", lambda *_: None)


def keep_long_logs(patch: pytest.MonkeyPatch) -> None:
    set_long = ShardLog.set_long
    patch.setattr(ShardLog, "set_long", lambda self, _: set_long(self, is_long=True))


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutant", "finding"),
    [
        (keep_full_leaders, "all slots accept messages"),
        (wait_for_each_split, "gets data"),
        (wait_for_clients_for_ever, "all jobs end"),
        (list_no_jobs, "no job is listed"),
        (keep_long_logs, "keeps a long log"),
    ],
)
def test_simulation_detects_a_removed_repair(
    mutant: Mutant, finding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    with pytest.raises(InvariantError, match=finding):
        list(map(jobs.run, range(MUTANT_SCHEDULES)))
