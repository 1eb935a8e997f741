"""What tests of the meta service share."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.small_disk import mounted_disk


@pytest.fixture
def ram() -> Iterator[Path]:
    """A directory in memory, if there is one: these nodes crash thousands of times, and need no real disk."""
    parent = "/dev/shm" if Path("/dev/shm").is_dir() else None  # noqa: S108  # the test creates a directory of its own there
    with tempfile.TemporaryDirectory(dir=parent, prefix="mq9-fleet-") as directory:
        yield Path(directory)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """The data directory of a node n1, with space for 700 kB."""
    with mounted_disk(tmp_path / "n1", "700k") as path:
        yield path
