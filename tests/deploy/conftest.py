"""Fixtures for the deployment tests."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy.composition import COMPOSE, Composition


@pytest.fixture
def composition(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Composition]:
    """The services of docker-compose.yml, or of the file that is the parameter, as local processes, not started. Running
    processes must exit with code 0."""
    if sys.platform != "linux":
        pytest.skip("only Linux supports all addresses of 127.0.0.0/8")
    directory = tmp_path / "composition"
    directory.mkdir()
    services = Composition(directory, getattr(request, "param", COMPOSE))
    services.make_keys()
    yield services
    codes = services.close()
    logs = "\n".join(process.log for process in services.processes.values())
    assert set(codes.values()) <= {0}, f"{codes}\n{logs}"
    assert "Traceback" not in logs, logs
