"""Runs of `python -m tests.mixed`: all features at once on real processes lose nothing, and a sabotaged run is noticed."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from broker_node.installed import FOLDERS
from tests.cluster.namespaces import unavailable
from tests.mixed.faults import DISK_FAULTS, NETWORK_FAULTS, PROCESS_FAULTS
from tests.mixed.full_disks import FULL_DISK_FAULTS
from tests.support.server import ROOT, environment
from tests.support.small_disk import mounted_disk

CLEAN: Final = "0 lost, 0 repeated, 0 wrongly confirmed, 0 other failures"
SHORT: Final = (
    "kill-kv-leader",
    "partition",
    "restore",
    "changed-bit-and-crash",
    "join-or-drain-in-fault",
)


def mixed(directory: Path, *arguments: str) -> tuple[int, str]:
    """The exit code and the output."""
    command = [sys.executable, "-m", "tests.mixed", "--keep", str(directory), *arguments]
    with subprocess.Popen(
        command, cwd=ROOT, env=environment({}), stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            output, _ = process.communicate()
        finally:
            # at the time limit of the test: the program then ends its processes
            process.terminate()
    print(output)  # noqa: T201  # pytest shows it after a failure
    return process.returncode, output


def survive(directory: Path, faults: list[str], seed: int = 1) -> None:
    """Each of the faults happens once."""
    code, output = mixed(
        directory, "--seconds", "0", "--seed", str(seed), "--faults", ",".join(faults)
    )
    assert re.search(
        rf"RESULT ok, seed {seed}: \d{{3,}} operations, {len(faults)} faults in \d+ s: {CLEAN}\n$",
        output,
    )
    assert code == 0


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_all_features_survive_some_faults(tmp_path: Path) -> None:
    survive(tmp_path, [name for name in SHORT if name not in NETWORK_FAULTS or not unavailable()])


@pytest.mark.long
def test_all_features_survive_faults_of_processes(tmp_path: Path) -> None:
    survive(tmp_path, list(PROCESS_FAULTS))


@pytest.mark.long
def test_all_features_survive_faults_of_the_network(tmp_path: Path) -> None:
    if reason := unavailable():
        pytest.skip(reason)
    survive(tmp_path, list(NETWORK_FAULTS) * 2)


@pytest.mark.long
def test_all_features_survive_faults_of_disks(tmp_path: Path) -> None:
    survive(tmp_path, list(DISK_FAULTS) * 2)


@pytest.mark.long
def test_all_features_survive_maintenance(tmp_path: Path) -> None:
    survive(
        tmp_path,
        ["join-or-drain", "restore", "join-or-drain", *["join-or-drain-in-fault"] * 6, "restore"],
    )


@pytest.mark.long
def test_all_features_survive_a_meta_service_that_loses_its_data(tmp_path: Path) -> None:
    survive(tmp_path, ["restore-meta", "restore-meta", "rebuild-meta"] * 2)


@pytest.mark.long
def test_all_features_survive_full_disks(tmp_path: Path) -> None:
    with mounted_disk(tmp_path / "probe", "1m"):  # skips the test without the right to mount
        pass
    survive(tmp_path / "run", [*FULL_DISK_FAULTS] * 2)


@pytest.mark.long
def test_every_checker_notices_sabotage(tmp_path: Path) -> None:
    """The clients send some messages twice, and all disks return to an earlier state."""
    code, output = mixed(tmp_path, "--seconds", "0", "--faults", "sabotage")
    found = set(
        re.findall(r"VIOLATION ([\w.$]+)0\b[^:]*: \d+ (lost|repeated|wrongly confirmed)", output)
    )
    lost = {
        "pipe.in",
        "session",
        "dead",
        "tasks.in",
        "groups",
        "files.kept",
        "$js.KV_watched",
        "robot",
        "DEVICES",
        "offline",
    }
    repeated = {
        "pipe.in", "pipe.left", "pipe.far", "session", "dead", "ticks.every", "ticks.cron", "far",
        "near", "tasks.out", "groups", "files.kept", "watched", "COPY", "JOBS", "robot", "online",
        "offline",
    }  # fmt: skip
    if "protocols.mqtt" not in FOLDERS:
        lost, repeated = (
            names - {"robot", "DEVICES", "online", "offline"} for names in (lost, repeated)
        )
    for protocol, name in {"amqp": "fan.left", "http": "web.in", "kafka": "records"}.items():
        if f"protocols.{protocol}" in FOLDERS:
            lost.add(name)
            repeated |= {name} - {"fan.left"}  # AMQP permits repetitions
    assert {name for name, kind in found if kind == "lost"} >= lost
    assert {name for name, kind in found if kind == "repeated"} >= repeated
    assert {name for name, kind in found if kind == "wrongly confirmed"} >= {"register", "fair"}
    assert code == 1
