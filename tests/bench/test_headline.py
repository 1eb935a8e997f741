"""The figures of the README are those of the page of benchmarks, and their command works. No figure is asserted."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from bench.paired import Cost, Pair, format_row
from tests.support.releases import PREVIOUS, skip_without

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


def test_paired_row_has_ratio_and_standard_error() -> None:
    release = Cost(servers_s=6e-6, client_s=4e-6)
    rounds = [Pair(Cost(5e-6, 3e-6), release), Pair(Cost(7e-6, 3e-6), release)]
    assert format_row("consume", rounds) == "| consume | 6.0 | 3.0 | 6.0 | 4.0 | 0.900 ± 0.100 |"


@pytest.mark.long
@pytest.mark.timeout(600)
def test_paired_command_compares_each_row(tmp_path: Path) -> None:
    skip_without(PREVIOUS)
    command = [sys.executable, "-m", "bench.paired", "--rounds", "2", "--only", "server"]
    output = subprocess.check_output([*command, "--directory", tmp_path], cwd=ROOT, text=True)
    _hardware, _header, _, *rows = output.splitlines()
    assert len(rows) == 4
    assert all(
        re.fullmatch(r"\| server: [^|]+\|( [\d,.]+ \|){4} [\d.]+ ± [\d.]+ \|", r) for r in rows
    )
