"""A replica rebuild survives a crash, or the return of its broker, at each of its steps."""

import pytest

from meta_service import controller, rules
from meta_service.replacements import Replacement, Replacements
from meta_service.replica_rebuilds import ReplicaRebuilds
from tests.cluster import rebuilds
from tests.cluster.simulated_broker import InvariantError

SEED = 1
FIRST_MOVE_STEP = 3  # after the fencing and the declaration


@pytest.mark.slow
@pytest.mark.parametrize(("crash", "replicas"), [("return", 3), ("meta_leader", 2)])
def test_rebuild_survives_a_crash_during_its_copies(crash, replicas):
    counts = rebuilds.run_crash(SEED, crash, FIRST_MOVE_STEP, replicas).counts
    assert (counts["declare_lost"], counts[crash]) == (1, 1)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("crash", "replicas"), rebuilds.CASES)
def test_rebuild_survives_a_crash_at_each_step(crash, replicas):
    undisturbed = rebuilds.run_crash(SEED, crash, 0, replicas)
    assert undisturbed.counts["declare_lost"] == 1
    assert undisturbed.steps > FIRST_MOVE_STEP
    for step in range(1, undisturbed.steps + 1):
        assert rebuilds.run_crash(SEED, crash, step, replicas).counts[crash] == 1


def count_time_twice(patch):
    count = ReplicaRebuilds._count_time
    patch.setattr(
        ReplicaRebuilds, "_count_time", lambda self, missing, now_s: count(self, missing, 2 * now_s)
    )


def start_no_rebuild(patch):
    patch.setattr(controller, "_rebuilding_moves", lambda *_: ())


def remove_without_a_copy(patch):
    patch.setattr(Replacements, "_choose", lambda _, __, remove: Replacement((), remove))


def stay_lost_after_a_return(patch):
    register = rules.register

    def keep_mark(change, op):
        result = register(change, op)
        before = change.before.brokers.get(op.node)
        change.brokers[op.node].is_lost = before is not None and before.is_lost
        return result

    patch.setattr(rules, "register", keep_mark)


@pytest.mark.long
@pytest.mark.parametrize(
    ("mutant", "finding"),
    [
        (count_time_twice, "too early"),
        (start_no_rebuild, "all shards are replicated"),
        (remove_without_a_copy, "wrong number of replicas"),
        (stay_lost_after_a_return, "gets no share"),
    ],
)
def test_simulation_detects_a_removed_rule(mutant, finding, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(InvariantError, match=finding):
        rebuilds.run_crash(SEED, "meta_leader", 1)
