"""Distributes the seeds or examples of a random test among `make test`, `make slow` and `make long`."""

import os
from collections.abc import Callable

import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

# For property tests whose examples take long to generate. `make fuzz` still runs many.
FEW_EXAMPLES = settings(max_examples=int(os.environ.get("MQ9_TEST_EXAMPLES", "40")))


def seeds(fast: int, *, slow: int = 0, long: int = 0) -> list[object]:
    """Values for `parametrize`, from 0. Each number is the end of the seeds of that run."""
    marks = [
        () if seed < fast else pytest.mark.slow if seed < slow else pytest.mark.long
        for seed in range(max(slow, long))
    ]
    return [pytest.param(seed, marks=mark) for seed, mark in enumerate(marks)]


def machine_test(
    machine: type[RuleBasedStateMachine], steps: int, fast: int = 20
) -> Callable[[int], None]:
    """The test of a state machine, with `fast` examples in `make test`.

    They should need at most 2 s of CPU, so that a busy machine that is ten times slower keeps the
    time limit of a test. MQ9_TEST_EXAMPLES sets the number of examples in `make long`.
    """

    @pytest.mark.parametrize(
        "examples",
        [
            fast,
            pytest.param(int(os.environ.get("MQ9_TEST_EXAMPLES", "200")), marks=pytest.mark.long),
        ],
    )
    def test(examples: int) -> None:
        run_state_machine_as_test(
            machine, settings=settings(stateful_step_count=steps, max_examples=examples)
        )

    return test
