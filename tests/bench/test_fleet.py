"""The benchmark of a fleet runs through all its phases. No figure is asserted."""

import shutil
import subprocess
import sys

import pytest

from bench.fleet.agents import PARTS

HAS_ETCD = shutil.which("etcd") is not None


@pytest.mark.slow
@pytest.mark.real_cluster
def test_all_phases_are_measured():
    sizes = ["--agents", "6", "--per-client", "3", "--seconds", "0.1"]
    command = [
        sys.executable,
        "-m",
        "bench.fleet",
        *sizes,
        *([] if HAS_ETCD else ["--parts", *PARTS]),
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    assert done.stdout.count("6 agents online") == 2
    for phase in ("all start", "all reconnect", "all crash and restart", "a broker is killed"):
        assert f"  {phase}: " in done.stdout
    assert ("0 leases expired" in done.stdout) == HAS_ETCD


@pytest.mark.long
@pytest.mark.real_cluster
def test_cards_are_found_after_each_failure():
    command = [sys.executable, "-m", "bench.fleet", "--cards", "300"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    recalls = [float(line.split()[-1]) for line in done.stdout.splitlines() if "recall@10" in line]
    assert len(recalls) == 3
    assert min(recalls) > 0.98  # half precision can swap two cards


@pytest.mark.slow
def test_load_is_split_into_its_parts():
    command = [sys.executable, "-m", "bench.fleet.load", "--cards", "300", "--rounds", "1"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-2000:]
    for subject in ("restart", "failover", "read rows", "keyword index", "vector index"):
        assert f"for each card  {subject}\n" in done.stdout
