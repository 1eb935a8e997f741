"""The workloads cover the table of the manual, and the checker rejects false histories."""

from dataclasses import replace

import pytest

from broker_node.commands.request import Effect
from tests.broker.changes import ROWS
from tests.cluster.consistency import table
from tests.cluster.consistency.history import ALWAYS, PORCUPINE, Operation, violations, was
from tests.cluster.consistency.workloads import (
    NOT_CHECKED,
    WORKLOADS,
)
from tests.cluster.processes import DEFAULT_TIMES
from tests.cluster.whole.runner import Job, run_shared
from tests.interop.programs import prepare

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def scripted() -> list[Operation]:
    """A history without races and faults."""
    prepare(PORCUPINE)
    outcome = run_shared(Job("tests.cluster.whole.run", "run_without_faults", {}, 1))
    assert not outcome.problem, outcome.problem
    return outcome.result


def test_table_has_each_command_once() -> None:
    assert sorted(name for row in table.rows() for name in row.commands) == sorted(ROWS)


def test_bound_of_a_revocation_is_the_lease() -> None:
    assert table.stale_s("revocation") == DEFAULT_TIMES["lease_s"]


def test_each_change_is_checked_or_has_a_reason(scripted: list[Operation]) -> None:
    changes = {name for name, row in ROWS.items() if row.effect is not Effect.READ}
    succeeded = {each.command for each in scripted if each.is_success}
    assert changes - succeeded == NOT_CHECKED.keys()


def test_history_without_any_one_change_fails(scripted: list[Operation]) -> None:
    """So some read observes the effect of each command."""
    doctored = []
    for number, change in enumerate(scripted):
        if change.key != "access" and (change.claim.writes or change.claim.counter):
            others = [each for each in scripted if each.key == change.key and each is not change]
            key = f"{number}: {change.key} without {change.command}"
            doctored += [replace(each, key=key, stale_s=0) for each in others]
    keys = {each.key for each in doctored}
    assert len(keys) > len(WORKLOADS)
    assert violations(doctored).keys() == keys


def test_stale_read_fails_only_beyond_its_bound() -> None:
    history = []
    for key, start_s in ("within", 4.4), ("beyond", 4.6):
        history += [
            Operation(key, "write", ALWAYS.sets(value="new"), 1, 2),
            Operation(key, "read", was(value=""), start_s, 5, stale_s=2.5),
        ]
    [report] = violations(history).values()
    assert report.startswith("beyond: no order explains 4.600 to 5.000: read")


def test_change_without_a_reply_counts_at_most_once() -> None:
    counts = {"never": (0, 0), "late": (0, 1), "twice": (1, 2), "undone": (1, 0)}
    history = []
    for key, (first, second) in counts.items():
        history += [
            Operation(key, "send", ALWAYS.increments("count"), 1, None),
            Operation(key, "refused", was(count=9).sets(count=2), 1, None),
            Operation(key, "read", was(count=first), 2, 3),
            Operation(key, "read", was(count=second), 4, 5),
        ]
    assert violations(history).keys() == {"twice", "undone"}
