"""The benchmark of workloads runs through. No figure is asserted."""

import subprocess
import sys

import pytest

from bench.workloads.rows import ROWS

_SAMPLE = "replay"  # It starts one server. The other rows start several.


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == _SAMPLE else pytest.mark.long) for name in ROWS]
)
def test_row_has_its_figures(name: str) -> None:
    command = [sys.executable, "-m", "bench.workloads", name, "--scales", "0.02"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    _, _, *cells, _ = done.stdout.splitlines()[-1].split("|")
    row = ROWS[name]
    measures = row.mq9, row.jetstream, row.baseline, row.baseline
    assert [bool(cell.strip()) for cell in cells] == [each is not None for each in measures]
