"""The checkers with invented histories: each one accepts what the product may do, and reports what it must not do."""

import io
import math
from typing import Any

import pytest

from tests.mixed.findings import LOST, REPEATED, WRONG, kinds
from tests.mixed.history import History
from tests.mixed.run import FAULTS, Options, plan
from tests.mixed.verdict import Kind, Verdict
from tests.mixed.workloads.base import Ledger
from tests.mixed.workloads.mailboxes import Attempt, Attempts
from tests.mixed.workloads.register import Operation, check_register
from tests.mixed.workloads.streams import Delivery, check_deliveries
from tests.mixed.workloads.workers import Call, check_key_limits, check_results


def ledger(times: dict[int, float]) -> Ledger:
    made = Ledger("send")
    made.update(dict.fromkeys(times))
    made.times = times
    return made


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        ([1, 2], set()),
        ([1, 2, 3], set()),
        ([2], {LOST}),
        ([1, 2, 1], {REPEATED}),
        ([1, 2, 3, 3], {REPEATED}),
        ([2, 1], {WRONG}),
    ],
)
def test_mailbox(found: list[int], expected: set[Kind]) -> None:
    assert kinds(Verdict.once_in_order, "box", [1, 2], found) == expected


FIRST, SECOND = Attempt(1, 10), Attempt(1, 11)


@pytest.mark.parametrize(
    ("attempts", "left", "right", "expected"),
    [
        (Attempts(confirmed={SECOND: 0}, refused={FIRST}), [SECOND], [SECOND], set()),
        (Attempts(), [FIRST], [FIRST], set()),  # the reply to the ACK was lost
        (Attempts(confirmed={FIRST: 0}), [], [], {LOST}),
        (Attempts(), [FIRST], [], {LOST}),
        (Attempts(), [FIRST], [SECOND], {LOST}),
        (Attempts(), [FIRST, SECOND], [FIRST, SECOND], {REPEATED}),
        (Attempts(confirmed={FIRST: 0, SECOND: 0}), [SECOND], [SECOND], {WRONG}),
        (Attempts(refused={FIRST}), [FIRST], [FIRST], {WRONG}),
        # a backup has the output, but not its input
        (Attempts(), [FIRST, Attempt(2, 12)], [FIRST, Attempt(2, 12)], {WRONG}),
    ],
)
def test_outputs(
    attempts: Attempts, left: list[Attempt], right: list[Attempt], expected: set[Kind]
) -> None:
    assert kinds(attempts.check, [1], {"left": left, "right": right}) == expected


@pytest.mark.parametrize(
    ("results", "outputs", "expected"),
    [
        ({1: [1, 7]}, [[1, 7]], set()),
        ({1: [1, 7]}, [], {LOST}),
        ({}, [[1, 7], [1, 8]], {REPEATED}),
        ({1: [1, 7]}, [[1, 8]], {WRONG}),
        ({1: [1, 7], 2: [1, 7]}, [[1, 7]], {WRONG}),
        ({}, [[1, 7], [2, 8]], {WRONG}),
    ],
)
def test_tasks(results: dict[int, Any], outputs: list[list[int]], expected: set[Kind]) -> None:
    assert kinds(check_results, "tasks", [1], results, outputs) == expected


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        ([Call(1, "a", 1, 0, 1), Call(2, "b", 3, 0, 1), Call(2, "a", 2, 1, 2)], set()),
        # the first worker has lost its lease
        ([Call(1, "a", 1, 0, 9), Call(2, "a", 1, 1, 2), Call(2, "a", 2, 2, 3)], set()),
        ([Call(1, "a", 1, 0, 2), Call(2, "a", 2, 1, 3)], {WRONG}),
        ([Call(1, "a", 2, 0, 1), Call(2, "a", 1, 1, 2)], {WRONG}),
        ([Call(1, "a", 1, 0, 1), Call(1, "a", 2, 1, 2), Call(1, "a", 1, 2, 3)], {REPEATED}),
    ],
)
def test_fair_keys(calls: list[Call], expected: set[Kind]) -> None:
    assert kinds(check_key_limits, "fair", calls) == expected


@pytest.mark.parametrize(
    ("deliveries", "expected"),
    [
        ([Delivery(1, 1, 2), Delivery(1, 1, 4)], set()),
        ([], {LOST}),
        ([Delivery(1, 1, 2), Delivery(1, 2, 3)], {REPEATED}),
        ([Delivery(1, 1, 2), Delivery(1, 1, 6)], {REPEATED}),
    ],
)
def test_work_queue(deliveries: list[Delivery], expected: set[Kind]) -> None:
    assert kinds(check_deliveries, "jobs", ledger({1: 1}), ledger({1: 5}), deliveries) == expected


def read(begin_s: float, revision: int, value: str) -> Operation:
    return Operation(begin_s, begin_s + 1, value, revision)


def write(
    begin_s: float, value: str, expected: int, revision: int | None, duration_s: float = 1
) -> Operation:
    return Operation(begin_s, begin_s + duration_s, value, revision, expected)


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ([read(2.5, 1, "first"), write(4, "b", 1, None), read(6, 2, "a")], set()),
        ([write(4, "b", 2, None, math.inf), write(5, "c", 2, None), read(7, 3, "b")], set()),
        # no read has shown whether `b` is stored
        ([write(4, "b", 2, None, math.inf), write(5, "c", 2, None)], set()),
        ([read(4, 1, "first")], {WRONG}),
        ([read(4, 0, "")], {WRONG}),
        ([write(2, "b", 1, 2)], {LOST}),
        ([write(4, "b", 1, 3)], {LOST}),
        ([write(4, "b", 2, None), read(6, 2, "a")], {WRONG}),
        ([write(4, "b", 2, None), read(6, 3, "b")], {WRONG}),
    ],
)
def test_register(later: list[Operation], expected: set[Kind]) -> None:
    assert (
        kinds(check_register, "register", [read(0, 1, "first"), write(2, "a", 1, 2), *later])
        == expected
    )


def test_register_after_a_restore_has_earlier_writes() -> None:
    assert kinds(check_register, "register", [read(0, 5, "a")], 5) == set()
    assert kinds(check_register, "register", [read(0, 4, "a")], 5) == {WRONG}


def test_restore_excuses_only_later_confirmations() -> None:
    sent = ledger({1: 10, 2: 20, 3: 30})
    sent.forget(20)
    assert list(sent) == [1]


def test_violation_is_printed_and_counted_once() -> None:
    output = io.StringIO()
    history, verdict = History(io.StringIO(), output), Verdict()
    verdict.once("box", [1, 2, 3], [3, 3])
    history.accept(verdict, [REPEATED])
    assert history.summary().endswith("0 lost, 1 repeated, 0 wrongly confirmed, 0 other failures")
    history.accept(verdict)
    history.accept(verdict)
    assert history.summary().endswith("2 lost, 1 repeated, 0 wrongly confirmed, 0 other failures")
    assert output.getvalue().count("VIOLATION box") == 2


def test_plan_has_every_fault_that_the_machine_can_cause() -> None:
    def first(seed: int, *skipped: str) -> list[str]:
        return [
            name for name, _ in zip(plan(Options(3600, seed), skipped), range(60), strict=False)
        ]

    assert set(first(1)) == set(FAULTS)
    assert "partition" not in first(1, "partition")
    assert first(1) == first(1) != first(2)
    assert list(plan(Options(0, 1, ["restore", "partition"]), ())) == ["restore", "partition"]
