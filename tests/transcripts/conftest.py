"""The fixture for the option --rewrite-transcripts."""

import pytest


@pytest.fixture
def rewriting(request: pytest.FixtureRequest) -> bool:
    return bool(request.config.getoption("--rewrite-transcripts"))
