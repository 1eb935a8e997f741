"""Whatever --members says on which node, there is one history, and a healthy majority serves.

MQ9_META_SCHEDULES=10000 pytest -s -m long tests/meta/test_wrong_members.py
"""

import logging
import os
import shutil
from collections import Counter

import pytest

from meta_service.contracts import RaftBroken
from meta_service.members import Members
from meta_service.raft import RaftNode
from tests.meta import misconfigured_fleet
from tests.meta.fleet import SafetyError
from tests.meta.misconfigured_fleet import MisconfiguredFleet

LONG_RUNS = int(os.environ.get("MQ9_META_SCHEDULES", "1000"))

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL)


def run_many(directory, seeds, size, kind=RaftNode, fleet_kind=MisconfiguredFleet):
    """Run the schedules, and return how often each event has occurred."""
    totals = Counter()
    for seed in seeds:
        try:
            fleet = misconfigured_fleet.run(directory / "fleet", seed, size, kind, fleet_kind)
        except Exception as failure:
            failure.add_note(f"seed {seed}, {size} nodes")
            raise
        totals += fleet.faults
        shutil.rmtree(directory / "fleet")
    return totals


@pytest.mark.parametrize("size", [3, 5])
def test_wrong_members_leave_one_history_that_serves(ram, size):
    totals = run_many(ram, range(4), size)
    assert {"refused", "mistakes", "changes", "second histories"} <= totals.keys()


@pytest.mark.long
@pytest.mark.timeout(14_400)
@pytest.mark.parametrize("size", [3, 5])
def test_many_schedules_with_wrong_members(ram, size):
    run_many(ram, range(LONG_RUNS), size)


def test_a_node_with_another_list_leads_if_no_other_node_can(ram):
    """n2 is dead and gets replaced. n0 has the new list first, and a longer log than n1."""
    fleet = MisconfiguredFleet(ram, 0, 3)
    fleet.correct()
    fleet.crash("n1")
    fleet.commit()
    fleet.crash("n2")
    fleet.start("n1")
    fleet.restart("n0", frozenset({"n0", "n1", "n3"}))
    fleet.serve(20)
    assert not fleet.up["n0"].raft.is_leader
    fleet.commit()
    assert fleet.up["n0"].raft.members.stored == (fleet.members,)
    fleet.close()


def test_the_new_list_alone_commits_nothing_during_a_change(ram):
    fleet = MisconfiguredFleet(ram, 0, 5)
    fleet.correct()
    kept = frozenset({"n0", "n1", "n2"})
    for name in sorted(kept):
        fleet.restart(name, kept)
    for _ in range(200):
        fleet.serve(1)
        changing = [name for name in kept if len(fleet.up[name].raft.members.stored) == 2]
        if changing:
            break

    (leader,) = changing
    fleet.crash(min(kept - {leader}))
    committed = fleet.up[leader].raft.progress.committed
    fleet.serve(20)
    assert fleet.up[leader].raft.progress.committed == committed
    fleet.members = kept
    fleet.correct()
    fleet.close()


# --- Nodes without one of the rules: the same schedules must find each of them --------------------


class CountsItsFlag(Members):
    """It counts majorities among the nodes in --members."""

    def elects(self, peers):
        return 2 * (len(set(peers)) + 1) > len(self.configured)

    def majority_index(self, last_indexes):
        return max(last_indexes.values())


class OnlyRefusesAtItsStart(RaftNode):
    """It refuses a list without most of its members, but obeys any other list at once."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.members.__class__ = CountsItsFlag


class RefusesNoList(MisconfiguredFleet):
    def check_start(self, name):
        return


class AcceptsEveryHistory(MisconfiguredFleet):
    def has_other_history(self, receiver, sender):
        return False


@pytest.mark.parametrize(
    ("kind", "fleet_kind", "seed"),
    [
        (OnlyRefusesAtItsStart, RefusesNoList, 4),
        (OnlyRefusesAtItsStart, MisconfiguredFleet, 9),
        (RaftNode, AcceptsEveryHistory, 0),
    ],
)
def test_the_schedules_find_a_missing_rule(ram, kind, fleet_kind, seed):
    """The search begins at a seed that is known to find it, to save time."""
    with pytest.raises((SafetyError, RaftBroken)):
        run_many(ram, range(seed, seed + 200), 3, kind, fleet_kind)
