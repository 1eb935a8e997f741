"""The benchmark of steps runs through, and names the peers that it leaves out. No figure is asserted."""

import json
import subprocess
import sys

import pytest


@pytest.mark.slow
def test_all_parts_are_measured():
    sizes = ["--seconds", "0.1", "--steps", "100", "--waits", "10", "--sleepers", "600"]
    command = [
        sys.executable,
        "-m",
        "bench.steps",
        *sizes,
        "--systems",
        "mq9",
        "Temporal",
        "--temporal",
        "absent",
        "--json",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    assert "Temporal is left out" in done.stderr
    tables = json.loads(done.stdout)
    assert list(tables["rates"]) == ["no steps: mq9", "5 steps: mq9"]
    # the worker caches the run once its journal is long
    assert 1 < tables["long"]["100 steps, 10 waits"]["runs"] < 11
    assert tables["sleepers"]["600 sleeping tasks"]["memory MB"] > 0
