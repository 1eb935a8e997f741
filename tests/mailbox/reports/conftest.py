"""Fixtures for the reports about tasks."""

from collections.abc import Iterator

import pytest

from tests.support.later import PLACES, BrokersWithUsers, open_scene


@pytest.fixture(
    params=[PLACES[0], *(pytest.param(each, marks=pytest.mark.slow) for each in PLACES[1:])]
)
def scene(request: pytest.FixtureRequest) -> Iterator[BrokersWithUsers]:
    with open_scene(request.param) as scene:
        yield scene
