"""The figures of the README are those of the page of benchmarks, and their command works. No figure is asserted."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def table(page: str) -> str:
    [found] = re.findall(
        r"^\| per second \|.*\n(?:\|.*\n)+", (ROOT / page).read_text(), re.MULTILINE
    )
    return found


def test_readme_has_the_table_of_the_benchmarks() -> None:
    assert table("README.md") == table("docs/reference/benchmarks.md")


@pytest.mark.long
@pytest.mark.timeout(600)
def test_command_prints_a_full_table(tmp_path: Path) -> None:
    command = [
        sys.executable,
        "-m",
        "bench.headline",
        "--seconds",
        "0.1",
        "--directory",
        str(tmp_path),
    ]
    _hardware, header, _, *rows = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert table("README.md").startswith(header)
    assert len(rows) == 8
    assert all(
        re.fullmatch(r"\| (server|cluster): [^|]+\|( [1-9][\d,]* \|){3}", row) for row in rows
    )
