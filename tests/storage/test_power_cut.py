"""A power cut at any moment loses no acknowledged commit. Without fsync it does, and the replay detects
it."""

import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests.storage.processes import ROOT, Checker, command
from tests.support import powercut
from tests.support.powercut import Trace

COMMITS = 150
CUTS = 120
LONG_COMMITS = 1000
LONG_CUTS = 3000


@pytest.fixture(scope="module", autouse=True)
def _strace() -> None:
    reason = powercut.unavailable()
    if reason:
        pytest.skip(reason)


def record(directory: Path, commits: int, *options: str) -> Trace:
    """The trace of a process that committed and acknowledged `commits` times."""
    trace_file = directory / "trace"
    program = command("commit_workload", str(directory / "data"), str(commits), *options)
    subprocess.run(
        powercut.strace_command(program, trace_file),
        cwd=ROOT,
        check=True,
        stdout=subprocess.DEVNULL,
        timeout=600,
    )
    return Trace.parse(trace_file, directory / "data")


def replay(trace: Trace, directory: Path, cuts: int, seed: int) -> Counter[str]:
    """The number of cuts by outcome: `intact`, `lost`, or `rejected` with the error."""
    outcomes: Counter[str] = Counter()
    after = directory / "after"
    with Checker() as checker:
        for cut in powercut.power_cuts(trace, directory / "data", cuts, seed):
            cut.write_to(after)
            acknowledged = [int(number) for number in re.findall(rb"ack (\d+)", cut.output())]
            [line] = checker.check(after)
            status, _, rest = line.partition(" ")
            if status != "ok":
                outcomes["rejected: " + rest.partition(" ")[0]] += 1
            elif int(rest) < max(acknowledged, default=0):
                outcomes["lost"] += 1
            else:
                outcomes["intact"] += 1
    return outcomes


@pytest.mark.slow  # tests/chaos/test_power_cut.py tests the same with a whole broker
@pytest.mark.parametrize(
    "options",
    [("inline",), ("thread",), ("inline", "checkpoints"), ("thread", "checkpoints")],
    ids="-".join,
)
def test_power_cut_keeps_acknowledged_commits(tmp_path: Path, options: tuple[str, ...]) -> None:
    trace = record(tmp_path, COMMITS, *options)
    assert replay(trace, tmp_path, CUTS, seed=1) == {"intact": CUTS}


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["nosync", "no_data_sync", "no_transaction"])
def test_replay_finds_losses(tmp_path: Path, missing: str) -> None:
    """The positive control: a replay that finds nothing here cannot find anything in the other tests."""
    trace = record(tmp_path, COMMITS, "checkpoints", missing)
    # LMDB rarely uses a page that a recovery needs
    cuts = CUTS // 2 if missing == "no_transaction" else CUTS // 4
    outcomes = replay(trace, tmp_path, cuts, seed=1)
    assert outcomes["intact"] < cuts, outcomes


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_many_power_cuts_keep_acknowledged_commits(tmp_path: Path) -> None:
    trace = record(tmp_path, LONG_COMMITS, "inline", "checkpoints")
    assert replay(trace, tmp_path, LONG_CUTS, seed=2) == {"intact": LONG_CUTS}
