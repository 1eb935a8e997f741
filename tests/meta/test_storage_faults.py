"""Faults of disks in a minority of the meta nodes lose no committed command, and the nodes repair themselves.

test_wrong_members.py runs the same nodes with wrong lists of members.

MQ9_META_SCHEDULES=10000 pytest -s -m long tests/meta/test_storage_faults.py
"""

import logging
import os
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from meta_service.comparison import Progress
from meta_service.contracts import RaftBroken
from meta_service.raft import RaftNode
from tests.meta import faulty_fleet
from tests.meta.faults import copy_of, put_back
from tests.meta.faulty_fleet import FaultyFleet, VotesWithAnEmptyDisk
from tests.meta.fleet import Fleet, SafetyError

LONG_RUNS = int(os.environ.get("MQ9_META_SCHEDULES", "5000"))


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def run_many(
    directory: Path, runs: int, size: int, kind: type[RaftNode] = RaftNode, first_seed: int = 0
) -> None:
    totals: Counter[str] = Counter()
    for seed in range(first_seed, first_seed + runs):
        try:
            done = faulty_fleet.run(directory / "fleet", seed, size, kind)
        except Exception as failure:
            failure.add_note(f"seed {seed}, {size} nodes")
            raise
        repairs = len(list(directory.glob("fleet/*/damaged/*")))
        totals += done.faults + Counter(
            acknowledged=len(done.acknowledged), crashes=done.crashes, repairs=repairs
        )
        shutil.rmtree(directory / "fleet")
    print(f"{size} nodes, {runs} schedules: {dict(totals)}")  # noqa: T201
    assert (
        min(totals["acknowledged"], totals["old directory"], 4 * totals["repairs"]) > runs // 2
    ), totals


@pytest.mark.parametrize(("size", "runs"), [(3, 6), pytest.param(5, 4, marks=pytest.mark.slow)])
def test_no_committed_command_is_lost(ram: Path, size: int, runs: int) -> None:
    run_many(ram, runs, size)


@pytest.mark.long
@pytest.mark.timeout(14_400)
@pytest.mark.parametrize("size", [3, 5])
def test_many_schedules_lose_no_committed_command(ram: Path, size: int) -> None:
    run_many(ram, LONG_RUNS, size)


# --- Nodes without one of the rules: the same schedules must find each of them ----------------------------------------


class DoesNotWait(RaftNode):
    """It votes as soon as it has heard a majority."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.comparison._wait_s = 0


class IgnoresLongerLogs(RaftNode):
    """It waits for all peers, but then compares a candidate only with its own log."""

    def on_hello(self, peer: str, is_blank: bool, progress: Progress) -> None:
        super().on_hello(peer, is_blank, Progress(progress.term))


class IgnoresLaterTerms(RaftNode):
    """It follows a leader that it had helped to replace."""

    def on_hello(self, peer: str, is_blank: bool, progress: Progress) -> None:
        super().on_hello(peer, is_blank, progress._replace(term=0))


class KeepsAcknowledgements(RaftNode):
    """The original PySyncObj: a leader never lowers what it knows about the log of a peer."""

    def _forget_acknowledgements(self, peer: str) -> None:
        return


@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        (DoesNotWait, 5),
        (IgnoresLongerLogs, 4),
        (IgnoresLaterTerms, 154),
        (KeepsAcknowledgements, 1),
        (VotesWithAnEmptyDisk, 85),
    ],
)
def test_the_schedules_find_a_missing_rule(ram: Path, kind: type[RaftNode], seed: int) -> None:
    """The search begins at a seed that is known to find it, to save time."""
    with pytest.raises((SafetyError, RaftBroken)):
        run_many(ram, 400, 3, kind, seed)


# --- After the wait ---------------------------------------------------------------------------------------------------


class Impatient(FaultyFleet):
    """Every node ends its wait."""

    def end_wait(self, raft: RaftNode) -> None:
        Fleet.end_wait(self, raft)


@pytest.fixture
def forgotten(ram: Path) -> Iterator[Impatient]:
    """Three nodes that are off. Only n1 has the last commands: n0 has forgotten them, and n2 never got them."""
    fleet = Impatient(ram, seed=1)
    fleet.commit()
    fleet.crash("n2")
    old = copy_of(ram / "n0")
    for _ in range(5):
        fleet.commit()
    fleet.crash("n0")
    fleet.crash("n1")
    put_back(ram / "n0", old)
    yield fleet
    fleet.close()


def test_no_leader_lacks_an_entry_that_was_announced_committed(forgotten: Impatient) -> None:
    forgotten.start("n0")
    forgotten.start("n1")
    forgotten.crash("n1")
    forgotten.start("n2")
    with pytest.raises(SafetyError, match="no service"):
        forgotten.commit()
    forgotten.heal()


def test_a_node_that_returns_too_late_stops_and_keeps_its_data(forgotten: Impatient) -> None:
    """This loss cannot be prevented, but it must be noticed."""
    used_terms = set(forgotten.leaders)
    forgotten.agreed.clear()
    forgotten.start("n0")
    forgotten.start("n2")
    forgotten.commit()
    assert min(node.raft.term for node in forgotten.up.values()) > max(used_terms) + 100
    forgotten.start("n1")
    kept = dict(forgotten.up["n1"].history.entries)
    with pytest.raises(RaftBroken, match="where it is committed"):
        forgotten.serve(20)
    assert forgotten.up["n1"].history.entries == kept


def test_nodes_that_are_all_corrupt_never_form_a_new_cluster(ram: Path) -> None:
    fleet = Impatient(ram, seed=1)
    fleet.commit()
    for name in fleet.names:
        fleet.crash(name)
        os.truncate(ram / name / "data.mdb", 100)
    for _ in range(2):  # the nodes remember the corruption after another restart
        fleet.start_all()
        fleet.serve(50)
        assert {node.raft.role for node in fleet.up.values()} == {"joining"}
        for name in fleet.names:
            fleet.crash(name)
    assert [path.stat().st_size for path in ram.glob("*/damaged/*/data.mdb")] == [100] * 3
