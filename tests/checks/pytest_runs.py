"""Runs pytest in another process, on test files that a test supplies."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.server import ROOT

HEADER = """
import os, pathlib, warnings
import pytest

def record(name):
    with open(name, "a") as file:
        file.write(f"{os.getpid()}\\n")

record("collections")
"""


def run(directory: Path, tests: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run pytest in `directory`, on a file that has HEADER and the source `tests`."""
    (directory / "pytest.ini").write_text("[pytest]\nmarkers = real_cluster\n")
    (directory / "test_all.py").write_text(HEADER + tests)
    plugins = ["--disable-plugin-autoload", "-p", "tests.support.parallel"]
    command = [sys.executable, "-m", "pytest", *plugins, "--processes=3", "-ra", *arguments]
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(
        command, cwd=directory, env=env, capture_output=True, text=True, timeout=100, check=False
    )
