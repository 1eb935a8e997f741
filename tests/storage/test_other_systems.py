"""The storage tests without the functions that macOS does not have (tests/support/fewer_functions), in processes of their own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FUNCTIONS = ROOT / "tests" / "support" / "fewer_functions"
QUICK = (
    "tests/storage/test_journal.py",
    "tests/storage/test_disk_full.py::test_file_size_limit_counts_as_full_disk",
    "tests/broker/test_process.py::test_second_process_on_a_data_directory_is_rejected",
)


def run(*selected: str) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", *selected]
    environment = {**os.environ, "PYTHONPATH": str(FUNCTIONS)}
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout[-4000:]


@pytest.mark.slow
def test_journal_and_server_work_without_linux_functions() -> None:
    run(*QUICK)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_storage_works_without_linux_functions() -> None:
    # test_powercut_tool.py tests a tool that reads the system calls of Linux.
    run(
        "tests/storage",
        f"--ignore={Path(__file__)}",
        "--ignore=tests/storage/test_powercut_tool.py",
    )
