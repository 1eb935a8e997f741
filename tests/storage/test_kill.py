"""kill -9 under load: the next start finds all acknowledged commits, and no partial one."""

import random
import subprocess
from pathlib import Path

import pytest

from tests.storage.processes import ROOT, Checker, command

ROUNDS = 3
LONG_ROUNDS = 100


def commit_and_kill(directory: Path, acknowledgements: int, *options: str) -> int:
    """Kill a process after so many acknowledged commits. Returns the number of the last acknowledged one."""
    process = subprocess.Popen(
        command("commit_workload", str(directory), "1000000", *options),
        cwd=ROOT,
        stdout=subprocess.PIPE,
        text=True,
    )
    with process:
        assert process.stdout is not None
        try:
            lines = [process.stdout.readline() for _ in range(acknowledgements)]
        finally:
            process.kill()
        lines += process.stdout  # acknowledged before the signal arrived
    return max(int(line.removeprefix("ack ")) for line in lines if line.endswith("\n"))


def kill_repeatedly(directory: Path, rounds: int, *options: str) -> int:
    """Commit, kill and check repeatedly. Returns the number of acknowledged commits."""
    rng = random.Random(3)
    acknowledged = 0
    with Checker() as checker:
        for _ in range(rounds):
            acknowledged = commit_and_kill(directory, rng.randint(1, 80), *options)
            [line] = checker.check(directory)
            assert line.startswith("ok "), line
            durable = int(line.removeprefix("ok "))
            assert durable >= acknowledged, (
                f"{acknowledged - durable} acknowledged commits are lost"
            )
    return acknowledged


@pytest.mark.parametrize(
    "mode",
    ["checkpoints", *(pytest.param(mode, marks=pytest.mark.slow) for mode in ("inline", "thread"))],
)
def test_kill_under_load_keeps_acknowledged_commits(tmp_path: Path, mode: str) -> None:
    assert kill_repeatedly(tmp_path / "data", ROUNDS, mode) > 2 * ROUNDS


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_many_kills_keep_acknowledged_commits(tmp_path: Path) -> None:
    assert kill_repeatedly(tmp_path / "data", LONG_ROUNDS, "inline") > LONG_ROUNDS
