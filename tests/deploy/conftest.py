"""Fixtures for the deployment tests."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy.composition import Composition


@pytest.fixture
def composition(tmp_path: Path) -> Iterator[Composition]:
    """The services of docker-compose.yml as local processes, not started. Each must exit with 0."""
    if sys.platform != "linux":
        pytest.skip("only Linux supports all addresses of 127.0.0.0/8")
    directory = tmp_path / "composition"
    directory.mkdir()
    services = Composition(directory)
    services.make_keys()
    yield services
    codes = services.close()
    logs = "\n".join(process.log for process in services.processes.values())
    assert set(codes.values()) <= {0}, f"{codes}\n{logs}"
    assert "Traceback" not in logs, logs
