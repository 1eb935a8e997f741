"""Random changes of a stream, several in one commit, with restarts and failed commits, compared with a simple model."""

import pytest

from tests.protocols.jetstream.stream_model import Run


def check(seed: int, steps: int) -> None:
    run = Run(seed)
    for _ in range(steps):
        run.step()
        run.compare()
    run.broker.close()


@pytest.mark.parametrize(
    "seed", [0, 4, 8, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2, 3, 5, 6, 7))]
)
def test_a_stream_behaves_like_its_model(seed: int) -> None:
    check(seed, 25)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 140))
def test_a_stream_behaves_like_its_model_for_long(seed: int) -> None:
    check(seed, 60)
