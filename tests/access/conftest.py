"""Fixtures for the tests of access control."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.later import PLACES, Scene, open_scene


@pytest.fixture(params=PLACES)
def scene(request: pytest.FixtureRequest) -> Iterator[Scene]:
    with open_scene(request.param) as scene:
        yield scene
