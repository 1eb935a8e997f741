"""Fixtures for the tests of access control."""

from collections.abc import Iterator

import pytest

from tests.support.later import PLACES, BrokersWithUsers, open_scene


@pytest.fixture(params=PLACES)
def scene(request: pytest.FixtureRequest) -> Iterator[BrokersWithUsers]:
    with open_scene(request.param) as scene:
        yield scene
