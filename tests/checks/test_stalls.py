"""Stalls make a test fail that needs luck, and `make check-changed` finds the tests to stall."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.checks.pytest_runs import run

pytestmark = pytest.mark.slow

NEEDS_QUICK_LOOP = """
import asyncio

def test_lucky():
    async def main():
        async with asyncio.timeout(0.5):
            for _ in range(200):
                await asyncio.sleep(0)
    asyncio.run(main())
"""
NEEDS_QUICK_THREADS = """
import threading

def test_lucky():
    for _ in range(200):
        thread = threading.Thread()
        thread.start()
        thread.join(0.015)
        if thread.is_alive():
            raise TimeoutError
"""


@pytest.mark.parametrize("tests", [NEEDS_QUICK_LOOP, NEEDS_QUICK_THREADS], ids=["loop", "threads"])
def test_failure_names_the_seed(tmp_path: Path, tests: str) -> None:
    done = run(tmp_path, tests, "-p", "tests.support.stalls", "--stalls=7")
    assert "TimeoutError" in done.stdout
    assert "REPEAT pytest --stalls 7 -m '' test_all.py::test_lucky\n" in done.stdout


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_only_new_and_changed_tests_are_selected(tmp_path: Path) -> None:
    (tmp_path / "test_all.py").write_text("def test_same(): pass\ndef test_changed(): pass\n")
    (tmp_path / "test_old.py").write_text("raise ImportError\n")
    for arguments in (["init"], ["add", "."], ["commit", "-m", "first"]):
        git = ["git", "-c", "user.name=a", "-c", "user.email=a@b", *arguments]
        subprocess.run(git, cwd=tmp_path, capture_output=True, check=True)
    (tmp_path / "test_new.py").write_text("def test_new(): pass\n")
    tests = "def test_same():\n    pass  # a comment\ndef test_changed(): assert 1\n"
    done = run(tmp_path, tests, "-p", "tests.support.levels", "--edited-since=HEAD", "-rp")
    passed = {line.split()[1] for line in done.stdout.splitlines() if line.startswith("PASSED")}
    assert (done.returncode, passed) == (0, {"test_all.py::test_changed", "test_new.py::test_new"})
