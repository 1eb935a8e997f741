"""Runs a server with options that it must refuse."""

import sys
from pathlib import Path

import pytest

from tests.support.process import Process, StartError
from tests.support.server import environment


def failed_start(directory: Path, module: str, *flags: object) -> StartError:
    """The exit code and the log. The process must end without a line of output."""
    process = Process(
        [sys.executable, "-m", module, *map(str, flags)], directory / "failed.log", environment({})
    )
    process.log_path.unlink(missing_ok=True)
    process.spawn()
    with pytest.raises(StartError) as caught:
        process.read_line()
    return caught.value
